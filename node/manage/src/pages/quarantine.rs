//! The spam that is held for a user, and the preview of one message.

use axum::response::Response;
use maud::{Markup, html};
use ppsw_base::{Quarantine, UnixMs};
use ppsw_lists::Received;
use ppsw_policy::accounts::UserPage;
use ppsw_proto::control::HeldSpam;

use super::{
    me::Frame,
    outcome::{gaps, sender},
    paging::{self, Paging},
    success, time,
};
use crate::quarantine::{Listing, author};

pub(crate) const PATH: &str = "/manage/me/quarantine";

/// A user's decision about a held message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Release,
    /// Releases it, and accepts its sender from now on.
    Accept,
    Delete,
}

impl Action {
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Release, Self::Accept, Self::Delete].into_iter().find(|it| it.name() == name)
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Accept => "accept",
            Self::Delete => "delete",
        }
    }

    const fn confirmation(self) -> &'static str {
        match self {
            Self::Release => "The message is on its way to you.",
            Self::Accept => "The message is on its way to you, and you now accept its sender.",
            Self::Delete => "The mail has been deleted. Its sender is not told.",
        }
    }
}

pub(crate) struct QuarantinePage<'a> {
    pub(crate) listing: &'a Listing,
    pub(crate) paging: Paging,
    /// The subjects of the messages on this page.
    pub(crate) subjects: &'a [String],
    pub(crate) search: &'a str,
    pub(crate) done: Option<Action>,
    pub(crate) wants_digest: bool,
}

pub(crate) fn list(frame: &Frame<'_>, what: &QuarantinePage<'_>) -> Response {
    let shown = what.paging.of(&what.listing.messages);
    let body = html! {
        (success(what.done.map(Action::confirmation)))
        (gaps(what.listing.is_complete))
        section {
            h2 { "Held as spam" }
            @if what.paging.found > 1 || !what.search.is_empty() { (paging::search(PATH, what.search, "Sender or domain")) }
            @if !shown.is_empty() {
                (table(frame, &what.paging.caption("message"), shown, what.subjects))
                (what.paging.links(PATH, what.search))
            } @else if what.search.is_empty() && what.listing.is_complete {
                p { "No mail is held for you." }
            } @else {
                p { "No held mail was found." }
            }
            @if shown.len() > 1 { (form(frame, Action::Delete, "Delete all on this page", shown)) }
            @if what.listing.has_more { p.soft { "There is too much to list. More appears when you delete some." } }
        }
        section {
            h2 { "Daily digest" }
            form method="post" action="/manage/me/digest" {
                (frame.visitor.key_field())
                @if what.wants_digest {
                    p { "Each morning, you get a list of the mail that is new here, if there is any." }
                    button.quiet { "Stop the digest" }
                } @else {
                    p { "You are not told when mail is held for you." }
                    input type="hidden" name="digest" value="yes";
                    button.quiet { "Send me a daily digest" }
                }
            }
        }
    };
    frame.page("Quarantine", body)
}

/// Lists the first messages, as many as there are subjects.
pub(super) fn table(
    frame: &Frame<'_>,
    caption: &str,
    messages: &[HeldSpam],
    subjects: &[String],
) -> Markup {
    html! {
        table.quarantine {
            caption { (caption) }
            thead { tr { th scope="col" { "Message" } th scope="col" { "Action" } } }
            tbody {
                @for (message, subject) in messages.iter().zip(subjects) {
                    tr {
                        td {
                            div { strong { (sender(author(message))) } }
                            a href={ (PATH) "/" (message.id) } { "Subject: " bdi { (subject) } }
                            span.soft { (time(message.received_ms)) " · " bdi { (reason(message)) } }
                        }
                        td { (actions(frame, message)) }
                    }
                }
            }
        }
    }
}

pub(crate) fn preview(frame: &Frame<'_>, message: &HeldSpam, content: &Received) -> Response {
    let expiry = frame.configuration.hold_expiry(&message.reason);
    let body = html! {
        section {
            h2 { "Subject: " bdi { (content.subject) } }
            dl {
                dt { "From" } dd { bdi { (content.name) } " " (sender(author(message))) }
                @if message.sender != author(message) { dt { "Sent by" } dd { (sender(&message.sender)) } }
                dt { "To" } dd { bdi { (message.recipient) } }
                dt { "Received" } dd { (time(message.received_ms)) }
                @if let Some(expiry) = expiry { dt { "Kept until" } dd { (time(UnixMs(message.received_ms).plus(expiry).0)) } }
                dt { "Reason" } dd { bdi { (reason(message)) } }
            }
            (actions(frame, message))
            p.soft { "This is the beginning of its text, without pictures and attachments. The sender may be forged." }
            pre dir="auto" { (content.text) }
        }
    };
    frame.page("Quarantine", body)
}

pub(super) fn reason(message: &HeldSpam) -> &str {
    message.reason.strip_prefix(Quarantine::UNWANTED).unwrap_or(&message.reason)
}

fn actions(frame: &Frame<'_>, message: &HeldSpam) -> Markup {
    let one = std::slice::from_ref(message);
    let can_accept = frame.configuration.offers(UserPage::Spam) && !author(message).is_empty();
    html! {
        div.row role="group" aria-label={ "Message from " (author(message)) " of " (time(message.received_ms)) } {
            (form(frame, Action::Release, "Release", one))
            @if can_accept { (form(frame, Action::Accept, "Always accept", one)) }
            (form(frame, Action::Delete, "Delete", one))
        }
    }
}

fn form(frame: &Frame<'_>, action: Action, label: &str, messages: &[HeldSpam]) -> Markup {
    html! {
        form method="post" action=(PATH) {
            (frame.visitor.key_field())
            input type="hidden" name="action" value=(action.name());
            @for message in messages { input type="hidden" name="id" value=(message.id); }
            button.quiet { (label) }
        }
    }
}
