//! The page with a user's application passwords.

use axum::response::Response;
use maud::html;
use ppsw_policy::{Service, accounts::ApplicationPassword};

use super::{fields::Field, me::Frame, success_if, time, validity};
use crate::{entry::Problem, form::Form, site::Site};

/// The result of the last request.
#[derive(Clone, Copy, Default)]
pub(crate) struct PasswordsPage<'a> {
    /// A password that was just made, which is shown only once.
    pub(crate) secret: Option<&'a str>,
    pub(crate) has_revoked: bool,
    pub(crate) has_renewed: bool,
    /// The submitted form, if it has to be shown again with its `problems`.
    pub(crate) typed: Option<&'a Form>,
    pub(crate) problems: &'a [Problem],
}

pub(super) fn last_use(time_ms: Option<u64>) -> String {
    time_ms.map_or_else(|| "Never".to_owned(), time)
}

/// Renders the page. In `passwords`, each password comes with the time of its last use.
pub(crate) fn passwords(
    site: &Site,
    frame: &Frame<'_>,
    user: &str,
    passwords: &[(Option<u64>, ApplicationPassword)],
    form: &Form,
    PasswordsPage { secret, has_revoked, has_renewed, problems, .. }: &PasswordsPage<'_>,
) -> Response {
    let servers = Vec::from_iter(frame.configuration.submission_names());
    let body = html! {
        (success_if(*has_revoked, "The password has been revoked, and its connections have been closed."))
        (success_if(*has_renewed, "The password has been renewed."))
        @if let Some(secret) = secret {
            div.notice.good role="status" {
                p { "Copy your new password now. It will not be shown again." }
                dl {
                    dt { "Password" } dd { code #secret .secret { (secret) } }
                    dt { "User name" } dd { code { (user) } }
                    @if !servers.is_empty() { dt { "Server" } dd { code { (servers.join(", ")) } } }
                    @for (port, service) in &site.settings.ports {
                        dt { "Port" }
                        dd { code { (port) } @if *service == Service::Submissions { ", with TLS" } @else { ", with STARTTLS" } }
                    }
                }
            }
        }
        section {
            h2 { "Your application passwords" }
            p { "Give each printer, script or mail program its own password. It can send mail as you, but cannot read your mail or open these pages." }
            @if passwords.is_empty() {
                p { "You have none yet." }
            } @else {
                table {
                    thead { tr { @for name in ["Name", "May send as", "Last used", "Action"] { th scope="col" { (name) } } } }
                    tbody {
                        @for (last_used_ms, password) in passwords {
                            tr {
                                td {
                                    strong { bdi { (password.name) } }
                                    span.soft { "Created " (time(password.created_ms)) "." }
                                    (validity::describe(&password.validity, site.cluster.now_ms()))
                                }
                                td data-label="May send as" {
                                    bdi { (password.senders.join(", ")) }
                                    span.soft { "To " (password.recipients_per_hour) " recipients an hour" }
                                }
                                td data-label="Last used" { (last_use(*last_used_ms)) }
                                td {
                                    form method="post" action="/manage/me/passwords" {
                                        (frame.visitor.key_field())
                                        @if password.validity.expiry.is_some() {
                                            button.quiet name="renew" value=(password.id())
                                                aria-label={ "Renew " (password.name) } { "Renew" }
                                            " "
                                        }
                                        button.quiet name="revoke" value=(password.id())
                                            aria-label={ "Revoke " (password.name) } { "Revoke" }
                                    }
                                }
                            }
                        }
                    }
                }
            }
        }
        section {
            h2 { "Create a password" }
            form method="post" action="/manage/me/passwords" {
                (frame.visitor.key_field())
                (Field { name: "name", label: "Name", hint: "For example: Printer in room 12", problems }.input("text", form.get("name")))
                (Field { name: "senders", label: "May send as", hint: "Addresses or domains. This gives no rights that you do not have yourself.", problems }
                    .addresses(3, form.get("senders")))
                (Field { name: "rate", label: "Recipients an hour", hint: "A low number limits the harm if the password is stolen.", problems }
                    .input("number", form.get("rate")))
                (validity::fields(form, problems, frame.configuration.options().application_password_expiry))
                button { "Create" }
            }
        }
    };
    frame.page("Application passwords", body)
}
