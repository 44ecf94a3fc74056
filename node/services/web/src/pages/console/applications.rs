//! Renders the console's page about applications.

use axum::response::Response;
use maud::{Html, html};
use ppsw_base::webhook_domain;
use ppsw_control::{listing::span, report::QueueGroups};
use ppsw_log_search::{MessageHistory, Recipient, State};
use ppsw_policy::accounts::Suppression;
use ppsw_proto::control::ApplicationInfo;

use super::frame::{Frame, QUEUE, command_hint, missing_partitions_warning, table_head, warning};
use crate::{
    pages::{address, query, time},
    search::time_ms,
};

const PATH: &str = "/manage/console/applications";

/// The page of a message shows its further recipients.
const RECIPIENTS_MAX: usize = 3;

/// The content of a single application's page.
pub(crate) struct Details<'a> {
    pub(crate) name: &'a str,
    /// The newest first.
    pub(crate) mail: Vec<MessageHistory>,
    /// All logs were searched.
    pub(crate) is_complete: bool,
    pub(crate) suppressions: Vec<Suppression>,
    pub(crate) has_more: bool,
}

/// `events` has a group for each webhook that events wait for.
pub(crate) fn page(
    frame: &Frame,
    all: &[ApplicationInfo],
    events: &QueueGroups,
    details: Option<&Details<'_>>,
) -> Response {
    let body = html! {
        (missing_partitions_warning(events))
        section {
            h2 { (details.map_or("Applications", |details| details.name)) }
            @if all.is_empty() {
                p { "There are no applications yet. An administrator can add one." }
                (command_hint(&["application add NAME --senders ADDRESS"]))
            } @else {
                table {
                    (table_head(&["Name", "Senders", "Webhook", "Suppressed"]))
                    tbody { @for application in all { (row(frame, application, events)) } }
                }
                (command_hint(&["application list"]))
            }
        }
        @if let Some(details) = details {
            section { h2 { "Recent mail" } (recent_mail(details)) }
            section { h2 { "Suppressed addresses" } (suppressions(details)) }
        }
    };
    frame.page("Applications", body)
}

fn row(frame: &Frame, application: &ApplicationInfo, events: &QueueGroups) -> Html {
    let ApplicationInfo { name, senders, webhook, expires_ms, .. } = application;
    let domain = webhook_domain(name);
    let waiting = events.groups.iter().find(|group| group.value == domain);
    html! {
        tr {
            th scope="row" {
                a href={ (PATH) "?" (query(&[("name", name)])) } { (name) }
                @if application.is_locked { span.soft { "locked" } }
                @if (1..=frame.now_ms).contains(expires_ms) { span.soft { "its key has expired" } }
            }
            td data-label="Senders" { @for sender in senders { div { (address(sender)) } } }
            td data-label="Webhook" {
                @if webhook.is_empty() { "none" } @else { bdi { (webhook) } }
                @if let Some(group) = waiting {
                    div {
                        a href={ (QUEUE) "?" (query(&[("domain", &domain)])) } { "Waiting events: " (group.messages) }
                        ", the oldest for " (span(frame.now_ms.saturating_sub(group.oldest.0)))
                    }
                    span.soft { bdi { (group.why) } }
                }
            }
            td.brief data-label="Suppressed" { (application.suppressions) }
        }
    }
}

/// Names the state of a recipient as the application's events do, which tell a suppression from a bounce.
fn state_of(message: &MessageHistory, Recipient { address, end, .. }: &Recipient) -> &'static str {
    let mut suppressed = message.events.iter().filter(|event| event.suppressed);
    if end.state == State::Bounced && suppressed.any(|event| event.address == *address) {
        return "suppressed";
    }
    end.state.name()
}

fn recent_mail(details: &Details<'_>) -> Html {
    html! {
        @if !details.is_complete { (warning("Not all logs could be searched, so messages may be missing.")) }
        @if details.mail.is_empty() {
            p { "No mail of the last week was found." }
        } @else {
            table {
                (table_head(&["Received", "Recipients"]))
                tbody {
                    @for message in &details.mail {
                        tr {
                            th scope="row" {
                                a href={ "/manage/helpdesk/messages/" (message.id) } { (time(time_ms(&message.received))) }
                            }
                            td {
                                @for recipient in message.recipients.iter().take(RECIPIENTS_MAX) {
                                    div { (address(&recipient.given)) ": " (state_of(message, recipient)) }
                                }
                                @if message.recipients.len() > RECIPIENTS_MAX {
                                    span.soft { "and " (message.recipients.len() - RECIPIENTS_MAX) " more" }
                                }
                            }
                        }
                    }
                }
            }
        }
        (command_hint(&["log --user", details.name]))
    }
}

fn suppressions(Details { name, suppressions, has_more, .. }: &Details<'_>) -> Html {
    html! {
        @if let Some(last) = suppressions.last() {
            table {
                (table_head(&["Address", "Origin", "Since"]))
                tbody {
                    @for suppression in suppressions {
                        tr {
                            th scope="row" { (address(&suppression.address)) }
                            td data-label="Origin" { (suppression.origin.name()) }
                            td data-label="Since" { (time(suppression.created_ms)) }
                        }
                    }
                }
            }
            @if *has_more {
                p { a href={ (PATH) "?" (query(&[("name", name), ("after", &last.address)])) } { "Further addresses" } }
            }
            (command_hint(&["application suppressions", name, "--remove ADDRESS"]))
        } @else {
            p { "No address is suppressed." }
        }
    }
}
