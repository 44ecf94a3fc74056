//! The frame of the help desk's pages, its search, and the path of a message.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::units::counted;
use ppsw_log_search::{MessageHistory, State, story::timeline};
use ppsw_policy::{Configuration, lists::TRANSPORT};

use super::{
    Visitor,
    fields::Field,
    outcome::{DeliveryStatus, Row, gaps, sender},
    page, success_if, tabs,
};
use crate::{entry::Problem, form::Form, organisation, search::time_ms};

/// The most events, and recipients, that are shown for a message. A post to a list has thousands.
const LINES_MAX: usize = 300;

/// The fields of the search that are folded away.
const FOLDED_FIELDS: [&str; 3] = ["message_id", "since", "until"];

/// Puts the help desk's tabs above some content.
pub(super) fn frame(visitor: &Visitor, current_tab: &str, content: Html) -> Response {
    let links = [
        ("Find mail", ""),
        ("Spam", "/spam"),
        ("Users", "/users"),
        ("New list or domain", "/create"),
    ];
    if !visitor.is_help_desk {
        // An operator gets only the search.
        return page(current_tab, Some(visitor), content);
    }
    page(
        current_tab,
        Some(visitor),
        html! { (tabs("Help desk", "/manage/helpdesk", &links, current_tab)) (content) },
    )
}

/// Cuts a reason off after the word "subject". A rule that has held or refused a message may quote
/// its subject, which the help desk must not see.
pub(super) fn without_subject(text: &str) -> &str {
    const NAME: &str = "subject:";
    text.to_ascii_lowercase().find(NAME).map_or(text, |at| &text[..at + NAME.len() - 1])
}

/// One page of the mail that a search has found.
pub(crate) struct Results<'a> {
    pub(crate) rows: &'a [Row],
    /// The query for the next page.
    pub(crate) older: Option<String>,
    /// Whether the search has covered all logs and all addresses.
    pub(crate) is_complete: bool,
}

/// Renders the search form, followed by its results if there was a search.
pub(crate) fn search(
    visitor: &Visitor,
    form: &Form,
    problems: &[Problem],
    results: Option<Results<'_>>,
) -> Response {
    let organisation = organisation::current();
    // The hints are left out beside results, which need the room on a phone.
    let sender_hint = if results.is_some() { "" } else { "A name, an address or a domain" };
    let recipient_hint = if results.is_some() { "" } else { "Also behind aliases and lists" };

    let sender = Field { name: "sender", label: "Sender", hint: sender_hint, problems };
    let recipient = Field { name: "recipient", label: "Recipient", hint: recipient_hint, problems };
    let message_id =
        Field { name: "message_id", label: "Message-ID", hint: "Or the id in our queue", problems };
    let since = Field { name: "since", label: "From", hint: "If empty: seven days ago", problems };
    let until = Field { name: "until", label: "Until", hint: "If empty: now", problems };

    let body = html! {
        section {
            form method="get" action="/manage/helpdesk" role="search" {
                div.columns {
                    (sender.address(form.get(sender.name)))
                    (recipient.address(form.get(recipient.name)))
                }
                details.more open[problems.iter().any(|problem| FOLDED_FIELDS.contains(&problem.field))] {
                    summary {
                        "Message-ID and period"
                        @if FOLDED_FIELDS.iter().any(|name| !form.get(name).is_empty()) { strong { " (in use)" } }
                    }
                    div.columns {
                        (message_id.address(form.get(message_id.name)))
                        (since.input("datetime-local", form.get(since.name)))
                        (until.input("datetime-local", form.get(until.name)))
                    }
                    p.soft { "The time zone is " (organisation.zone.iana_name().unwrap_or("UTC")) "." }
                }
                button { "Search" }
            }
        }
        @if let Some(results) = results { (results_section(&results)) }
        p.soft { "Every search and action is logged with your name." }
    };
    frame(visitor, "Find mail", body)
}

fn results_section(Results { rows, older, is_complete }: &Results<'_>) -> Html {
    html! {
        (gaps(*is_complete))
        section {
            h2 { "Results" }
            @if rows.is_empty() {
                p { "No mail matches. The sender in the envelope often differs from the one that people see, so try the recipient alone." }
            } @else {
                table {
                    thead { tr { @for name in ["Time", "Sender", "Recipients"] { th scope="col" { (name) } } } }
                    tbody {
                        @for row in *rows {
                            tr {
                                td.when {
                                    @if row.id.is_empty() { (row.when()) }
                                    @else { a href={ "/manage/helpdesk/messages/" (row.id) } { (row.when()) } }
                                }
                                td data-label="Sender" { (sender(&row.sender)) }
                                td { (row.outcomes(without_subject)) }
                            }
                        }
                    }
                }
            }
            @if let Some(query) = older { p.pages { a href=(query) { "Older mail" } } }
        }
    }
}

fn message_link(id: &str) -> Html {
    html! { a href={ "/manage/helpdesk/messages/" (id) } { (id) } }
}

/// Renders the recipients and the timeline of one message. `is_done` means that the message has
/// just been retried or released, and `is_complete` that all logs could be searched.
pub(crate) fn message(
    visitor: &Visitor,
    configuration: &Configuration,
    history: &MessageHistory,
    is_done: bool,
    is_complete: bool,
) -> Response {
    let is_held = history.recipients.iter().any(|recipient| recipient.end.state == State::Held);
    let organisation = organisation::current();
    let events = timeline(history, TRANSPORT);
    let body = html! {
        (success_if(is_done, "The message is being delivered. Reload this page to see the result."))
        (gaps(is_complete))
        section {
            h2 { "Message " (history.id) }
            dl {
                dt { "Sender" } dd { (sender(&history.sender)) }
                @if !history.user.is_empty() { dt { "User" } dd { bdi { (history.user) } } }
                @if !history.message_id.is_empty() { dt { "Message-ID" } dd { bdi { (history.message_id) } } }
                @if !history.about.is_empty() { dt { "Made from" } dd { (message_link(&history.about)) } }
                dt { "Recipients" }
                dd {
                    ul.outcomes {
                        @for recipient in history.recipients.iter().take(LINES_MAX) {
                            @let status = DeliveryStatus::for_recipient(configuration, history, recipient);
                            li { (status.markup()) " " bdi { (recipient.address) } }
                        }
                    }
                }
            }
            @if !history.has_ended() && visitor.is_help_desk {
                form method="post" action={ "/manage/helpdesk/messages/" (history.id) } {
                    (visitor.key_field())
                    @if is_held { button name="action" value="release" { "Release to all recipients" } }
                    @else { button name="action" value="retry" { "Retry now" } }
                }
            }
        }
        section {
            h2 { "Its path" }
            ol.timeline {
                @for (event, text) in events.iter().take(LINES_MAX) {
                    li {
                        @let local = organisation.local(time_ms(&event.time));
                        time.soft datetime=(event.time) {
                            (local.strftime("%Y-%m-%d %H:%M:%S %Z").to_string())
                        }
                        bdi { (without_subject(text)) }
                    }
                }
            }
            @if events.len() > LINES_MAX {
                p { "And " (counted(events.len() - LINES_MAX, "more event")) ". Search for a recipient to see their result." }
            }
        }
    };
    frame(visitor, "Find mail", body)
}
