//! Shows refusals in SMTP sessions, with the rules that have caused them.

use ppsw_log_search::{
    Event, Kind,
    story::{addresses, origin},
};
use ppsw_mail::message::clean;
use ppsw_policy::POLICY;
use serde::Serialize;

use super::{DeliveryState, Entry, Message, Recipient, text::short_time};
use crate::{non_empty, non_zero};

/// Formats a refusal as lines that are safe to print on a terminal.
pub(super) fn format_lines(event: &Event) -> Vec<String> {
    let sender = event.sender.as_ref().map(|sender| format!(" <{sender}>")).unwrap_or_default();
    let heading = format!("not accepted{sender}");

    let verb = if event.soft_bounce {
        "deferred by soft bounce or a grace period"
    } else if is_permanent(event) {
        "rejected"
    } else {
        "deferred"
    };
    let parties = origin(event.peer()) + &addresses(recipients(event));
    let parties = parties.trim_end_matches(',');
    let time = short_time(&event.time);
    let stage = stage(event);
    let details =
        format!("  {time} node-{} {verb} at {stage}{parties}: {}", event.node, event.text);
    let mut lines = vec![clean(&heading).into_owned(), clean(&details).into_owned()];

    // A rule contains nothing from a client, and `clean` would double its backslashes.
    if let Some(rule) = non_empty(&event.rule_text) {
        lines.push(match event.rule_line {
            0 => format!("  by a built-in rule: {rule}"),
            line => format!("  by the rule at {POLICY}:{line}: {rule}"),
        });
    }
    lines
}

/// Describes a refusal with the same fields as an accepted message, so that scripts can treat both
/// alike. The details are in the additional field `rejected`.
pub(super) fn message(event: &Event) -> Message<'_> {
    let refused = recipients(event).iter().map(|address| Recipient {
        delivery: DeliveryState {
            address,
            state: "rejected",
            time: Some(event.time.as_str()),
            host: None,
            reply: Some(event.text.as_str()),
        },
        led_to: Vec::new(),
    });
    Message {
        id: None,
        sender: event.sender.as_deref(),
        user: non_empty(&event.peer().authenticated),
        client: non_empty(&event.peer().client),
        message_id: None,
        about: None,
        received: &event.time,
        recipients: refused.collect(),
        rejected: Some(Refusal::new(event)),
        entry: Entry::Rejected(event),
    }
}

#[derive(Serialize)]
pub(super) struct Refusal<'a> {
    node: u64,
    stage: &'a str,
    reply: &'a str,
    permanent: bool,
    soft_bounce: bool,
    rule: Option<&'a str>,
    line: Option<u32>,
}

impl<'a> Refusal<'a> {
    fn new(event: &'a Event) -> Self {
        Self {
            node: event.node,
            stage: stage(event),
            reply: &event.text,
            permanent: is_permanent(event),
            soft_bounce: event.soft_bounce,
            rule: non_empty(&event.rule_text),
            line: non_zero(event.rule_line),
        }
    }
}

fn recipients(event: &Event) -> &[String] {
    if event.recipients.is_empty() { event.recipient.as_slice() } else { &event.recipients }
}

fn stage(event: &Event) -> &str {
    match event.kind {
        Kind::ConnectionRefused => "connect",
        Kind::ProtocolError => "command",
        _ => &event.stage,
    }
}

fn is_permanent(event: &Event) -> bool {
    event.permanent || (event.kind == Kind::ProtocolError && event.text.starts_with('5'))
}
