//! The help desk's page about a user.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_policy::accounts::Record;
use ppsw_proto::control::UserLock;

use super::{
    Visitor, fields::Field, help_desk::frame, passwords::last_use, settings::destination, success,
    time,
};
use crate::{entry::Problem, form::Form};

/// The facts about a user.
pub(crate) struct Known<'a> {
    pub(crate) name: &'a str,
    pub(crate) addresses: Vec<String>,
    pub(crate) lock: Option<UserLock>,
    pub(crate) record: Record,
    /// The last use of each application password.
    pub(crate) uses: Vec<Option<u64>>,
}

pub(crate) fn users(
    visitor: &Visitor,
    form: &Form,
    problems: &[Problem],
    known: Option<Known<'_>>,
) -> Response {
    let body = html! {
        (success(form.has("done").then_some("Done. The change applies on all servers.")))
        section {
            h2 { "Look up a user" }
            form method="get" action="/manage/helpdesk/users" role="search" {
                (Field { name: "user", label: "User", hint: "Their user name or their address", problems }.address(form.get("user")))
                button { "Look up" }
            }
        }
        @if let Some(known) = known { (user(visitor, &known, form, problems)) }
    };
    frame(visitor, "Users", body)
}

fn user(
    visitor: &Visitor,
    Known { name, addresses, lock, record, uses }: &Known<'_>,
    form: &Form,
    problems: &[Problem],
) -> Markup {
    let post = |content: Markup| {
        html! {
            form method="post" action="/manage/helpdesk/users" {
                (visitor.key_field())
                input type="hidden" name="user" value=(name);
                (content)
            }
        }
    };
    let hint = "A locked user cannot sign in or send mail, and their queued mail waits. They still receive mail.";
    html! {
        section {
            h2 { bdi { (name) } }
            @if addresses.is_empty() {
                p { "This user has no address here. Check the spelling." }
            } @else {
                p { "Addresses: " bdi { (addresses.join(", ")) } }
            }
            @if let Some(lock) = lock {
                div.notice.bad { p { "Locked by " bdi { (lock.by) } " since " (time(lock.since_ms)) ": " bdi { (lock.reason) } } }
                (post(html! { button name="action" value="unlock" { "Unlock" } }))
            } @else {
                (post(html! {
                    (Field { name: "reason", label: "Reason for a lock", hint, problems }.input("text", form.get("reason")))
                    button name="action" value="lock" { "Lock" }
                }))
            }
        }
        section {
            h2 { "Forwarding and application passwords" }
            p { (destination(record.forwarding.as_ref())) }
            @if let Some(pending) = &record.pending { p { bdi { (pending.forwarding.address) } " has been asked to confirm a forwarding." } }
            @if record.passwords.is_empty() { p { "There are no application passwords." } }
            @for (password, used_ms) in record.passwords.iter().zip(uses) {
                p { strong { bdi { (password.name) } } " was created " (time(password.created_ms)) ". Last used: " (last_use(*used_ms)) "." }
            }
            @if record.forwarding.is_some() || record.pending.is_some() || !record.passwords.is_empty() {
                p.soft { "Remove these if somebody else has used the account. A new password does not end them." }
                (post(html! { button.quiet name="action" value="reset" { "Remove all of these" } }))
            }
        }
    }
}
