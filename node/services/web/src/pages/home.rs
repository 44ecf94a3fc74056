//! The start page: what a user manages.

use axum::response::Response;
use maud::html;

use super::{Visitor, page};
use crate::rights::{Kind, ManagedObject};

/// Lists what the user manages, and the lists that they only moderate. Each comes with a summary.
pub(crate) fn home(
    visitor: &Visitor,
    objects: &[(ManagedObject, String)],
    moderated: &[(ManagedObject, String)],
) -> Response {
    let body = html! {
        h1 { "Your mail domains and lists" }
        @if visitor.has_own_pages {
            section {
                h2 { "Your own mail" }
                ul.plain { li { a href="/manage/me" { "Your account" span.soft { "The settings for your own address" } } } }
            }
        }
        @if objects.is_empty() && moderated.is_empty() {
            p { "You are not a manager of any domain or list. Ask one of its managers, or an administrator, to add you." }
        }
        @for (kind, title) in [(Kind::Domain, "Domains"), (Kind::List, "Mailing lists")] {
            @let rows = Vec::from_iter(objects.iter().filter(|(object, _)| object.kind == kind));
            @if !rows.is_empty() {
                section {
                    h2 { (title) }
                    ul.plain {
                        @for (object, summary) in rows {
                            li {
                                a href=(object.page()) { bdi { (object.name) } span.soft { (summary) } }
                            }
                        }
                    }
                }
            }
        }
        @if !moderated.is_empty() {
            section {
                h2 { "Lists that you moderate" }
                ul.plain {
                    @for (list, summary) in moderated {
                        li {
                            a href={ (list.page()) "/held" } { bdi { (list.name) } span.soft { (summary) } }
                        }
                    }
                }
            }
        }
    };
    page("Home", Some(visitor), body)
}
