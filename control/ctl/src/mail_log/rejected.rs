//! Shows refusals in SMTP sessions, with the rules that have caused them.

use ppsw_mail::message::clean;
use ppsw_policy::POLICY;
use ppsw_search::{
    Event, Kind,
    story::{addresses, origin},
};
use serde::Serialize;

use super::{Entry, Fate, Message, Recipient, text::short};
use crate::non_empty;

pub(super) fn lines(event: &Event) -> Vec<String> {
    let sender = event.sender.as_ref().map(|sender| format!(" <{sender}>")).unwrap_or_default();
    let how = match (event.soft_bounce, is_permanent(event)) {
        (true, _) => "deferred by soft bounce",
        (_, true) => "rejected",
        (_, false) => "deferred",
    };
    let who = origin(event.peer()) + &addresses(recipients(event));
    let (time, node, stage, reply) = (short(&event.time), event.node, stage(event), &event.text);
    let mut lines = vec![
        format!("not accepted{sender}"),
        format!("  {time} node-{node} {how} at {stage}{}: {reply}", who.trim_end_matches(',')),
    ];
    lines.extend(match (event.rule_line, event.rule_text.as_str()) {
        (_, "") => None,
        (0, rule) => Some(format!("  by a built-in rule: {rule}")),
        (line, rule) => Some(format!("  by the rule at {POLICY}:{line}: {rule}")),
    });
    // `clean` would double the backslashes of a rule, which cannot contain anything from a client.
    lines.iter_mut().take(2).for_each(|line| *line = clean(line).into_owned());
    lines
}

/// Returns the fields of a message, so that scripts can treat both alike, and `rejected`.
pub(super) fn message(event: &Event) -> Message<'_> {
    let refused = recipients(event).iter().map(|address| Recipient {
        fate: Fate {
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
            line: (event.rule_line > 0).then_some(event.rule_line),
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
