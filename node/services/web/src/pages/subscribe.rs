//! Pages for people who join or leave a list. They need no account.

use axum::response::Response;
use maud::html;
use ppsw_list_rules::{List, MembershipRequest, Settings, Subscription};

use super::{fields::Field, page};
use crate::entry::Problem;

/// The public page of a list.
pub(crate) fn form(
    list: &List<'_>,
    settings: &Settings,
    typed_address: &str,
    problems: &[Problem],
) -> Response {
    let hint = "You will get a mail that asks you to confirm.";
    let body = html! {
        h1 { "Subscribe to " bdi { (list.address()) } }
        @if !settings.description.is_empty() { p { bdi { (settings.description) } } }
        @if settings.subscription == Subscription::Approved { p { "A moderator has to approve new members." } }
        section {
            form method="post" {
                (Field { name: "address", label: "Your mail address", hint, problems }.around(|control| html! {
                    input #address name="address" value=(typed_address) inputmode="email" autocomplete="email" autocapitalize="none"
                        spellcheck="false" aria-describedby=(control.described_by) aria-invalid=[control.invalid]
                        autofocus[control.has_focus] required;
                }))
                button { "Subscribe" }
            }
        }
        p { "To unsubscribe, write to " bdi { (list.other("unsubscribe")) } ". The managers read " bdi { (list.other("owner")) } "." }
    };
    page("Subscribe to a list", None, body)
}

/// Tells the visitor to confirm by following the mail that was sent to their address.
pub(crate) fn check_your_mail(list: &List<'_>, address: &str) -> Response {
    let body = html! {
        h1 { "Check your mail" }
        p { "To subscribe to " bdi { (list.address()) } ", follow the instructions in the mail to " bdi { (address) } "." }
        p {
            "If you have asked before, use the earlier mail: it is not sent again. If none arrives, write to "
            bdi { (list.other("owner")) } "."
        }
    };
    page("Check your mail", None, body)
}

/// Asks somebody who has opened a signed link to confirm that they want to join or leave.
pub(crate) fn confirm(request: &MembershipRequest, list: &str) -> Response {
    let (title, button) = if request.joins {
        ("Subscribe to a list", "Subscribe")
    } else {
        ("Unsubscribe from a list", "Unsubscribe")
    };
    let body = html! {
        h1 { (title) }
        p { "List: " bdi { (list) } }
        p { "Your address: " bdi { (request.address) } }
        form method="post" { button { (button) } }
    };
    page(title, None, body)
}

/// Reports that the address has joined or left the list.
pub(crate) fn confirmed(request: &MembershipRequest, list: &str) -> Response {
    let done = if request.joins { "has been subscribed to" } else { "has been unsubscribed from" };
    page(
        "Done",
        None,
        html! { h1 { "Done" } p { bdi { (request.address) } " " (done) " " bdi { (list) } "." } },
    )
}
