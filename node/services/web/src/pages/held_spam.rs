//! The help desk's list of held spam. It shows envelopes, but no subjects.

use axum::response::Response;
use maud::{Html, html};
use ppsw_proto::control::HeldSpam;

use super::{
    Visitor,
    help_desk::{frame, without_subject},
    outcome::{gaps, sender},
    paging::{self, Paging},
    quarantine::reason,
    success_if, time,
};
use crate::quarantine::Listing;

pub(crate) const PATH: &str = "/manage/helpdesk/spam";

pub(crate) struct HeldSpamPage<'a> {
    pub(crate) listing: &'a Listing,
    pub(crate) paging: Paging,
    pub(crate) search: &'a str,
    /// Whether a message has just been released.
    pub(crate) is_done: bool,
}

pub(crate) fn list(visitor: &Visitor, page: &HeldSpamPage<'_>) -> Response {
    let shown = page.paging.slice(&page.listing.messages);
    let body = html! {
        (success_if(page.is_done, "The message has been released."))
        (gaps(page.listing.is_complete))
        section {
            h2 { "Held as spam" }
            p.soft { "This is the spam that no user is known to see: that of groups, of people who have left, and of mailboxes without a login. Search for an address to see its spam." }
            (paging::search(PATH, page.search, "Recipient"))
            @if shown.is_empty() {
                p { "No held mail was found." }
            } @else {
                table {
                    caption { (page.paging.caption("message")) }
                    thead { tr { @for name in ["Time", "Sender", "Recipient", "Action"] { th scope="col" { (name) } } } }
                    tbody { @for message in shown { (row(visitor, message, page.search)) } }
                }
                (page.paging.links(PATH, page.search))
            }
            @if page.listing.has_more { p.soft { "Only the newest messages are listed. Use Find mail for older ones." } }
        }
    };
    frame(visitor, "Spam", body)
}

fn row(visitor: &Visitor, message: &HeldSpam, search: &str) -> Html {
    html! {
        tr {
            td.when { a href={ "/manage/helpdesk/messages/" (message.id) } { (time(message.received_ms)) } }
            td data-label="Sender" { (sender(&message.sender)) }
            td data-label="Recipient" {
                div { bdi { (message.recipient) } }
                span.soft { bdi { (without_subject(reason(message))) } }
            }
            td {
                form method="post" action=(PATH) {
                    (visitor.key_field())
                    input type="hidden" name="id" value=(message.id);
                    input type="hidden" name="recipient" value=(message.recipient);
                    input type="hidden" name="q" value=(search);
                    button.quiet { "Release" }
                }
            }
        }
    }
}
