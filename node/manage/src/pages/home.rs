//! The start page: what a user manages.

use axum::response::Response;
use maud::html;

use super::{Visitor, page};
use crate::rights::{Kind, ManagedObject};

/// `subjects`, and the lists that the user only moderates, with a few words about each.
pub(crate) fn home(
    visitor: &Visitor,
    subjects: &[(ManagedObject, String)],
    moderated: &[(ManagedObject, String)],
) -> Response {
    let of = |kind: Kind| subjects.iter().filter(move |(subject, _)| subject.kind == kind);
    let body = html! {
        h1 { "Your mail domains and lists" }
        @if visitor.has_own_pages {
            section {
                h2 { "Your own mail" }
                ul.plain { li { a href="/manage/me" { "Your account" span.soft { "The settings for your own address" } } } }
            }
        }
        @if subjects.is_empty() && moderated.is_empty() {
            p { "You are not a manager of any domain or list. Ask one of its managers, or an administrator, to add you." }
        }
        @for (kind, title) in [(Kind::Domain, "Domains"), (Kind::List, "Mailing lists")] {
            @if of(kind).next().is_some() {
                section {
                    h2 { (title) }
                    ul.plain {
                        @for (subject, about) in of(kind) {
                            li { a href=(subject.page()) { bdi { (subject.name) } span.soft { (about) } } }
                        }
                    }
                }
            }
        }
        @if !moderated.is_empty() {
            section {
                h2 { "Lists that you moderate" }
                ul.plain {
                    @for (list, about) in moderated {
                        li { a href={ (list.page()) "/held" } { bdi { (list.name) } span.soft { (about) } } }
                    }
                }
            }
        }
    };
    page("Home", Some(visitor), body)
}
