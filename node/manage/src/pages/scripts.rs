//! The page for API tokens.

use axum::response::Response;
use maud::html;

use super::{Visitor, heading, page};
use crate::rights::{Kind, ManagedObject};

/// `tokens` are ids and descriptions. `new` is a token that was just made, which is shown only once.
pub(crate) fn scripts(
    visitor: &Visitor,
    subject: &ManagedObject,
    url: &str,
    tokens: &[(String, String)],
    new: Option<&str>,
) -> Response {
    let table = match subject.kind {
        Kind::Domain => "aliases",
        Kind::List => "members",
    };
    let file = format!("{url}{}/{table}.txt", subject.page());
    let body = html! {
        (heading(subject, &subject.name, "API tokens"))
        @if let Some(token) = new {
            div.notice.good role="status" {
                p { "Copy your new token now. It will not be shown again." }
                p { code { (token) } }
            }
        }
        section {
            h2 { "How to use a token" }
            p { "A program can read and replace the " (table) " of " bdi { (subject.name) } " with a token in place of a password:" }
            pre { "curl -H 'Authorization: Bearer TOKEN' " (file) "\ncurl -H 'Authorization: Bearer TOKEN' -T " (table) ".txt " (file) }
            p { "A token works only while its creator is a manager and is not locked." }
        }
        section {
            h2 { "Tokens" }
            @if tokens.is_empty() { p { "No tokens yet." } }
            table {
                tbody {
                    @for (id, about) in tokens {
                        tr {
                            td { bdi { (about) } }
                            td {
                                form method="post" action={ (subject.page()) "/scripts" } {
                                    (visitor.key_field())
                                    button.quiet name="revoke" value=(id) aria-label={ "Revoke " (about) } { "Revoke" }
                                }
                            }
                        }
                    }
                }
            }
        }
        section {
            h2 { "Create a token" }
            form method="post" action={ (subject.page()) "/scripts" } {
                (visitor.key_field())
                div.field {
                    label for="name" { "Purpose" }
                    input #name name="name" maxlength="80" required;
                }
                button { "Create" }
            }
        }
    };
    page("API tokens", Some(visitor), body)
}
