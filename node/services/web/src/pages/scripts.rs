//! The page for API tokens.

use axum::response::Response;
use maud::html;

use super::{Visitor, fields::Field, heading, page, validity};
use crate::{
    entry::Problem,
    form::Form,
    rights::{Kind, ManagedObject},
    site::Site,
    tokens::Token,
};

/// A token in the list.
pub(crate) struct Row {
    pub(crate) token: Token,
    /// The token's creator still has access to the domain or list.
    pub(crate) has_rights: bool,
    /// The visitor may renew the token, which only its creator can do.
    pub(crate) can_renew: bool,
}

/// The result of the last request.
#[derive(Default)]
pub(crate) struct TokensPage {
    /// A token that was just made, which is shown only once.
    pub(crate) new_secret: Option<String>,
    /// The submitted form, if it has to be shown again with its `problems`.
    pub(crate) typed: Form,
    pub(crate) problems: Vec<Problem>,
}

/// Renders the tokens of a domain or list, how to use them, and the form for a new one.
pub(crate) fn scripts(
    site: &Site,
    visitor: &Visitor,
    object: &ManagedObject,
    tokens: &[Row],
    TokensPage { new_secret, typed, problems }: &TokensPage,
) -> Response {
    let url = &site.settings.url;
    let max_lifetime = site.cluster.configuration().options().api_token_expiry;
    let table = match object.kind {
        Kind::Domain => "aliases",
        Kind::List => "members",
    };
    let file_url = format!("{url}{}/{table}.txt", object.page());
    let body = html! {
        (heading(object, &object.name, "API tokens"))
        @if let Some(token) = new_secret {
            div.notice.good role="status" {
                p { "Copy your new token now. It will not be shown again." }
                p { code { (token) } }
            }
        }
        section {
            h2 { "How to use a token" }
            p { "A program can read and replace the " (table) " of " bdi { (object.name) } " with a token in place of a password:" }
            pre { "curl -H 'Authorization: Bearer TOKEN' " (file_url) "\ncurl -H 'Authorization: Bearer TOKEN' -T " (table) ".txt " (file_url) }
            p { "A token works only while its creator is a manager and is not locked." }
        }
        section {
            h2 { "Tokens" }
            @if tokens.is_empty() { p { "No tokens yet." } }
            table {
                tbody {
                    @for Row { token, has_rights, can_renew } in tokens {
                        tr {
                            td {
                                bdi { (token.title) }
                                @if !has_rights { ": disabled, because its creator has no access" }
                                @if let Some(limits) = &token.validity {
                                    (validity::describe(limits, site.cluster.now_ms()))
                                } @else {
                                    ": disabled, because its limits cannot be read"
                                }
                            }
                            td {
                                form method="post" action={ (object.page()) "/scripts" } {
                                    (visitor.key_field())
                                    @if *can_renew {
                                        button.quiet name="renew" value=(token.id)
                                            aria-label={ "Renew " (token.title) } { "Renew" }
                                        " "
                                    }
                                    button.quiet name="revoke" value=(token.id)
                                        aria-label={ "Revoke " (token.title) } { "Revoke" }
                                }
                            }
                        }
                    }
                }
            }
        }
        section {
            h2 { "Create a token" }
            form method="post" action={ (object.page()) "/scripts" } {
                (visitor.key_field())
                (Field { name: "name", label: "Purpose", hint: "For example: Nightly export", problems }.input("text", typed.get("name")))
                (validity::fields(typed, problems, max_lifetime))
                button { "Create" }
            }
        }
    };
    page("API tokens", Some(visitor), body)
}
