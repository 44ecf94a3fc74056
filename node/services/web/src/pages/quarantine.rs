//! Renders the spam that is held for a user, and the preview of one message.
//!
//! Each button posts an [`Action`] together with the user's [`Place`] in the list. The handler in
//! `me::quarantine` then redirects to that place, where [`confirmation`] reports the result.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::{Quarantine, UnixMs, units::counted};
use ppsw_list_rules::Received;
use ppsw_policy::accounts::UserPage;
use ppsw_proto::control::HeldSpam;

use super::{
    me::Frame,
    outcome::{gaps, sender},
    paging::{self, Paging},
    query, success, time,
};
use crate::{
    entry::one_address,
    form::Form,
    quarantine::{Listing, author},
};

pub(crate) const PATH: &str = "/manage/me/quarantine";

/// The most attachments that a preview names, and the longest name that it shows.
const ATTACHMENTS_MAX: usize = 20;
const NAME_CHARS_MAX: usize = 255;

/// A user's decision about a held message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Release,
    /// Releases it, and accepts its sender from now on.
    Accept,
    Delete,
    /// Deletes it, and refuses its sender from now on.
    Refuse,
}

impl Action {
    pub(crate) fn named(name: &str) -> Option<Self> {
        [Self::Release, Self::Accept, Self::Delete, Self::Refuse]
            .into_iter()
            .find(|it| it.name() == name)
    }

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::Accept => "accept",
            Self::Delete => "delete",
            Self::Refuse => "refuse",
        }
    }

    /// Whether the action also changes the user's lists of senders.
    pub(crate) const fn concerns_sender(self) -> bool {
        matches!(self, Self::Accept | Self::Refuse)
    }
}

/// Describes the action that has led to a page.
pub(crate) fn confirmation(query: &Form) -> Option<&'static str> {
    Some(match Action::named(query.get("done"))? {
        Action::Release if query.has("several") => "The messages are on their way to you.",
        Action::Release => "The message is on its way to you.",
        Action::Accept => "The message is on its way to you, and you now accept its sender.",
        Action::Delete => "The mail has been deleted. Its sender is not told.",
        Action::Refuse => "The mail has been deleted, and you now refuse its sender.",
    })
}

/// Where a user is in their held mail. Each form and link carries it, and each action returns
/// there.
#[derive(Clone, Copy, Default)]
pub(crate) struct Place<'a> {
    /// The text in the search box.
    search: &'a str,
    /// The page number, as it appears in the URL.
    page: &'a str,
    /// The index of the message on its page.
    row: usize,
    /// The user is on the page "My mail", which also lists held spam.
    is_my_mail: bool,
}

impl<'a> Place<'a> {
    pub(crate) fn read(form: &'a Form) -> Self {
        Self {
            search: form.get("q"),
            page: form.get("page"),
            row: form.get("row").parse().unwrap_or(0),
            is_my_mail: form.get("from") == "mail",
        }
    }

    pub(super) fn my_mail() -> Self {
        Self { is_my_mail: true, ..Self::default() }
    }

    /// Encodes the place for a URL, as in `q=invoice&page=2&row=7`.
    ///
    /// Default values are turned into empty strings, because the helper leaves empty fields out.
    pub(crate) fn query(self) -> String {
        let row = if self.row > 0 { self.row.to_string() } else { String::new() };
        let from = if self.is_my_mail { "mail" } else { "" };
        query(&[("q", self.search), ("page", self.page), ("row", &row), ("from", from)])
    }

    /// Renders the place as hidden fields of a form.
    fn hidden_fields(self) -> Html {
        let form = Form::parse(self.query().as_bytes());
        html! { @for (name, value) in form.fields() { input type="hidden" name=(name) value=(value); } }
    }

    /// Returns the URL of the list at this place, with some `extra` parameters.
    fn list_url(self, extra: &[(&str, &str)]) -> String {
        let path = if self.is_my_mail { "/manage/me/mail" } else { PATH };
        let query = query(&[extra, &[("q", self.search), ("page", self.page)]].concat());
        // The fragment scrolls the browser back to where the user was. Their message may just have
        // been released or deleted, so we aim at the row above it: after an action on row 7, the
        // URL ends with `#row-6`. The first row needs no scrolling.
        match self.row.checked_sub(1) {
            Some(row) => format!("{path}?{query}#row-{row}"),
            None => format!("{path}?{query}"),
        }
    }

    /// Returns the URL to open after an action on `count` messages.
    pub(crate) fn after(self, action: Action, count: usize) -> String {
        self.list_url(&[("done", action.name()), ("several", if count > 1 { "yes" } else { "" })])
    }
}

/// The file names of the attachments of a held message.
pub(crate) struct Attachments {
    pub(crate) names: Vec<String>,
    /// The whole message was read and understood.
    pub(crate) is_complete: bool,
}

pub(crate) struct QuarantinePage<'a> {
    pub(crate) listing: &'a Listing,
    pub(crate) paging: Paging,
    /// The subjects of the messages on this page.
    pub(crate) subjects: &'a [String],
    pub(crate) place: Place<'a>,
    /// The number of messages whose subjects the search could not read.
    pub(crate) unsearched: usize,
    /// The confirmation of the previous action.
    pub(crate) done: Option<&'a str>,
    pub(crate) problem: Option<&'a str>,
    pub(crate) wants_digest: bool,
}

/// Renders one page of the quarantine, and the switch for the daily digest.
pub(crate) fn list(frame: &Frame<'_>, view: &QuarantinePage<'_>) -> Response {
    let shown = view.paging.slice(&view.listing.messages);
    let place = Place { row: 0, is_my_mail: false, ..view.place };
    let body = html! {
        (success(view.done))
        @if let Some(text) = view.problem { div.notice.warn role="alert" { p { (text) } } }
        (gaps(view.listing.is_complete))
        section {
            h2 { "Held as spam" }
            @if view.paging.found > 1 || !place.search.is_empty() {
                (paging::search(PATH, place.search, "Sender or subject"))
            }
            @if !shown.is_empty() {
                (table(frame, &view.paging.caption("message"), shown, view.subjects, place))
                @if shown.len() > 1 { (selection_form(frame, place)) }
                (view.paging.links(PATH, place.search))
            } @else if place.search.is_empty() && view.listing.is_complete {
                p { "No mail is held for you." }
            } @else {
                p { "No held mail was found." }
            }
            @if shown.len() > 1 { (action_button(frame, Action::Delete, "Delete all on this page", place, shown)) }
            @if view.listing.has_more { p.soft { "There is too much to list or search. Older mail appears when you delete some." } }
            @if view.unsearched > 0 { p.soft { "The subjects of " (counted(view.unsearched, "message")) " could not be searched in time." } }
        }
        (digest_section(frame, view, place))
    };
    frame.page("Quarantine", body)
}

/// Renders the button that turns the daily digest on or off.
fn digest_section(frame: &Frame<'_>, view: &QuarantinePage<'_>, place: Place<'_>) -> Html {
    html! {
        section #digest {
            h2 { "Daily digest" }
            form method="post" action="/manage/me/digest" {
                (frame.visitor.key_field())
                (place.hidden_fields())
                @if view.wants_digest {
                    p { "Each morning, you get a list of the mail that is new here, if there is any." }
                    button.quiet { "Stop the digest" }
                } @else {
                    p { "You are not told when mail is held for you." }
                    input type="hidden" name="digest" value="yes";
                    button.quiet { "Send me a daily digest" }
                }
            }
        }
    }
}

/// Renders a table of held messages. `subjects` is in the same order as `messages`, and messages
/// beyond its end are left out.
pub(super) fn table(
    frame: &Frame<'_>,
    caption: &str,
    messages: &[HeldSpam],
    subjects: &[String],
    place: Place<'_>,
) -> Html {
    html! {
        table.quarantine {
            caption { (caption) }
            thead { tr { th scope="col" { "Message" } th scope="col" { "Action" } } }
            tbody {
                @for (row, (message, subject)) in messages.iter().zip(subjects).enumerate() {
                    @let place = Place { row, ..place };
                    tr id={ "row-" (row) } {
                        td {
                            div {
                                // Each row has forms for its own buttons, and HTML forms cannot be
                                // nested. The checkbox therefore joins `selection_form` through its
                                // `form` attribute. That form exists only on the quarantine page,
                                // and only if the page has several messages.
                                @if messages.len() > 1 && !place.is_my_mail {
                                    label {
                                        input type="checkbox" form="selection" name="id" value=(message.id);
                                        (sender(author(message)))
                                    }
                                } @else { strong { (sender(author(message))) } }
                            }
                            @let link = format!("{PATH}/{}?{}", message.id, place.query());
                            a href=(link.trim_end_matches('?')) { "Subject: " bdi { (subject) } }
                            span.soft { (time(message.received_ms)) " · " bdi { (reason(message)) } }
                        }
                        td { (actions(frame, message, place)) }
                    }
                }
            }
        }
    }
}

/// Renders one held message as plain text, with the buttons to release or delete it.
pub(crate) fn preview(
    frame: &Frame<'_>,
    message: &HeldSpam,
    content: &Received,
    attachments: &Attachments,
    place: Place<'_>,
) -> Response {
    let expiry = frame.configuration.hold_expiry(&message.reason);
    let body = html! {
        section {
            h2 { "Subject: " bdi { (content.subject) } }
            dl {
                dt { "From" } dd { bdi { (content.name) } " " (sender(author(message))) }
                @if message.sender != author(message) { dt { "Sent by" } dd { (sender(&message.sender)) } }
                dt { "To" } dd { bdi { (message.recipient) } }
                dt { "Received" } dd { (time(message.received_ms)) }
                @if let Some(expiry) = expiry {
                    dt { "Kept until" } dd { (time(UnixMs(message.received_ms).plus(expiry).0)) }
                }
                dt { "Reason" } dd { bdi { (reason(message)) } }
                @if !attachments.names.is_empty() || !attachments.is_complete {
                    dt { "Attachments" } dd { (attachment_names(attachments)) }
                }
            }
            (actions(frame, message, place))
            p.soft { "This is the beginning of its text, without pictures and attachments. The sender may be forged." }
            pre dir="auto" { (content.text) }
            p { a href=(place.list_url(&[])) { "Back to the list" } }
        }
    };
    frame.page("Quarantine", body)
}

fn attachment_names(Attachments { names, is_complete }: &Attachments) -> Html {
    html! {
        @for name in names.iter().take(ATTACHMENTS_MAX) { div { bdi { (safe_file_name(name)) } } }
        @if !is_complete || names.len() > ATTACHMENTS_MAX { div.soft { "This list may be incomplete." } }
    }
}

/// Whether a character is a control character, or changes the direction of the text.
fn is_hidden(c: char) -> bool {
    c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces the characters with which a sender could disguise the type of a file.
///
/// For example, U+202E reverses the text after it, so a program named `bill<U+202E>fdp.exe` would
/// be displayed as `billexe.pdf`.
fn safe_file_name(name: &str) -> String {
    // A long name loses its beginning, because the extension matters most.
    let skipped = name.chars().count().saturating_sub(NAME_CHARS_MAX);
    name.chars().skip(skipped).map(|c| if is_hidden(c) { '\u{fffd}' } else { c }).collect()
}

/// Renders the form that releases or deletes the messages that are ticked in the table.
fn selection_form(frame: &Frame<'_>, place: Place<'_>) -> Html {
    html! {
        form.row #selection method="post" action=(PATH) {
            (frame.visitor.key_field())
            (place.hidden_fields())
            button.quiet name="action" value="release" { "Release selected" }
            button.quiet name="action" value="delete" { "Delete selected" }
        }
    }
}

/// Returns why a message is held, without the prefix that marks it as unwanted.
///
/// [`Quarantine::UNWANTED`] marks a message that would have been refused if this user had been its
/// only recipient.
pub(super) fn reason(message: &HeldSpam) -> &str {
    message.reason.strip_prefix(Quarantine::UNWANTED).unwrap_or(&message.reason)
}

/// Renders the buttons for one message.
fn actions(frame: &Frame<'_>, message: &HeldSpam, place: Place<'_>) -> Html {
    let this_message = std::slice::from_ref(message);
    // "Always accept" and "Always refuse" add the author to the lists on the user's spam page. They
    // are shown only if the site offers that page, and the author is a single valid address.
    let can_list_sender =
        frame.configuration.offers(UserPage::Spam) && one_address(author(message)).is_ok();
    html! {
        div.row role="group" aria-label={ "Message from " (author(message)) " of " (time(message.received_ms)) } {
            (action_button(frame, Action::Release, "Release", place, this_message))
            @if can_list_sender { (action_button(frame, Action::Accept, "Always accept", place, this_message)) }
            (action_button(frame, Action::Delete, "Delete", place, this_message))
            @if can_list_sender { (action_button(frame, Action::Refuse, "Always refuse", place, this_message)) }
        }
    }
}

/// Renders a button that applies an action to some messages.
fn action_button(
    frame: &Frame<'_>,
    action: Action,
    label: &str,
    place: Place<'_>,
    messages: &[HeldSpam],
) -> Html {
    html! {
        form method="post" action=(PATH) {
            (frame.visitor.key_field())
            (place.hidden_fields())
            input type="hidden" name="action" value=(action.name());
            @for message in messages { input type="hidden" name="id" value=(message.id); }
            button.quiet { (label) }
        }
    }
}
