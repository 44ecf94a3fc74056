//! The messages that wait for a moderator.

use axum::response::Response;
use maud::{Html, html};
use ppsw_mail::message::Part;

use super::{
    Visitor, heading, page,
    paging::{Paging, search},
    time,
};
use crate::{cluster::Held, rights::ManagedObject};

/// The most attachments that are listed for one message.
const ATTACHMENTS_MAX: usize = 20;

/// The content of the page.
pub(crate) struct HeldPage<'a> {
    pub(crate) object: &'a ManagedObject,
    /// Moderators who are not managers cannot open the other pages of the list.
    pub(crate) is_manager: bool,
    pub(crate) posts: &'a [Post<'a>],
    pub(crate) paging: Paging,
    pub(crate) search: &'a str,
    /// The whole queue could be searched.
    pub(crate) is_complete: bool,
    /// More messages wait than were listed.
    pub(crate) has_more: bool,
    /// The result of the last decision.
    pub(crate) done: Option<String>,
    /// The reason that was typed for a decision that has failed.
    pub(crate) reason: &'a str,
    pub(crate) problem: Option<&'a str>,
}

/// A message as a moderator sees it.
pub(crate) struct Post<'a> {
    pub(crate) held: &'a Held,
    /// The content could be fetched from a node that stores it.
    pub(crate) is_readable: bool,
    pub(crate) authors: Vec<String>,
    pub(crate) subject: String,
    pub(crate) text: String,
    pub(crate) header: String,
    pub(crate) parts: Vec<Part>,
    /// The message is too large or too odd for all its parts to be known.
    pub(crate) may_have_more: bool,
}

/// Renders the held posts, each with its buttons, and a form to moderate several at once.
pub(crate) fn held(visitor: &Visitor, view: &HeldPage<'_>) -> Response {
    let path = format!("{}/held", view.object.page());
    let hidden_fields = html! {
        (visitor.key_field())
        input type="hidden" name="q" value=(view.search);
        input type="hidden" name="page" value=(view.paging.number);
    };
    let ids: Vec<&str> = view.posts.iter().map(|post| post.held.id.as_str()).collect();
    let body = html! {
        @if view.is_manager {
            (heading(view.object, &view.object.name, "Held messages"))
        } @else {
            h1 { bdi { (view.object.name) } }
        }
        @if let Some(done) = &view.done { div.notice.good role="status" { p { (done) } } }
        @if let Some(problem) = view.problem { div.notice.bad role="alert" { p { (problem) } } }
        @if !view.is_complete {
            div.notice.warn role="alert" {
                p { "A part of the queue cannot be searched at the moment, so messages may be missing here. Reload this page in a minute." }
            }
        }
        @if !ids.is_empty() || !view.search.is_empty() {
            (search(&path, view.search, "Sender or reason"))
            p {
                (view.paging.caption("message")) ", the newest first."
                @if view.has_more { " More are waiting, and will appear when these are moderated." }
            }
        } @else if view.is_complete {
            p { "No messages are waiting for moderation." }
        }
        (view.paging.links(&path, view.search))
        @if ids.len() > 1 {
            section {
                h2 { "Selected messages" }
                form #selected method="post" action=(path) {
                    (hidden_fields)
                    div.field {
                        label {
                            input type="checkbox" name="id" value=(ids.join(" "));
                            "All " (ids.len()) " messages on this page"
                        }
                    }
                    (decision_controls(view.reason, " selected"))
                }
            }
        }
        @for post in view.posts {
            section {
                @let subject = if post.subject.is_empty() { "(no subject)" } else { post.subject.as_str() };
                h2 {
                    @if ids.len() > 1 {
                        label { input type="checkbox" form="selected" name="id" value=(post.held.id); bdi { (subject) } }
                    } @else {
                        bdi { (subject) }
                    }
                }
                (post_details(post))
                form method="post" action=(path) {
                    (hidden_fields)
                    input type="hidden" name="id" value=(post.held.id);
                    (decision_controls(if ids.len() == 1 { view.reason } else { "" }, ""))
                }
            }
        }
        (view.paging.links(&path, view.search))
    };
    page("Held messages", Some(visitor), body)
}

fn is_attachment(part: &Part) -> bool {
    !part.names.is_empty() || !matches!(part.content_type.as_str(), "text/plain" | "text/html")
}

/// Renders the sender, the attachments, the text and the header of a post.
fn post_details(post: &Post<'_>) -> Html {
    let Held { sender, size, received_ms, reason, .. } = post.held;
    let attachments: Vec<&Part> = post.parts.iter().filter(|part| is_attachment(part)).collect();
    html! {
        p.soft {
            "From " bdi { @if post.authors.is_empty() { (sender) } @else { (post.authors.join(", ")) } }
            ", " (time(*received_ms)) ", " (size.div_ceil(1_024)) " KiB"
            br; (reason)
        }
        @if !post.is_readable { p.problem { "The content cannot be read at the moment. Reload this page before you decide." } }
        @if !attachments.is_empty() {
            p {
                "Attachments: "
                @for (index, part) in attachments.iter().take(ATTACHMENTS_MAX).enumerate() {
                    @if index > 0 { ", " }
                    bdi { (part.names.join(" or ")) } " (" (part.content_type) ")"
                }
                @if attachments.len() > ATTACHMENTS_MAX { " and " (attachments.len() - ATTACHMENTS_MAX) " more" }
            }
        }
        @if post.may_have_more { p { "This message is large or unusual, and may have attachments that are not listed." } }
        @if post.parts.len() > 1 && post.parts.iter().any(|part| part.content_type == "text/html") {
            p.soft { "It has an HTML part, which members may see instead of this text." }
        }
        details { summary { "Text" } pre { (post.text) } }
        details { summary { "Header" } pre { "Envelope sender: <" (sender) ">\n" (post.header) } }
    }
}

/// Renders the buttons for a decision, and the reason for a rejection. The reason is a text area,
/// because pressing Enter in a one-line input would approve the message.
///
/// `label_suffix` is appended to the labels of the buttons. It is empty in the form of a single
/// message.
fn decision_controls(reason: &str, label_suffix: &str) -> Html {
    html! {
        div.field {
            label.soft {
                "Reason for a rejection, which the author gets"
                textarea name="reason" rows="1" maxlength="2000" { "\n" (reason) }
            }
        }
        div.row {
            button name="decision" value="approve" { "Approve" (label_suffix) }
            button.quiet name="decision" value="reject" { "Reject" (label_suffix) }
            button.quiet name="decision" value="discard" { "Discard" (label_suffix) }
            button.quiet name="decision" value="ban" {
                @if label_suffix.is_empty() { "Ban the sender and discard all their messages" } @else { "Ban the senders and discard all their messages" }
            }
        }
    }
}
