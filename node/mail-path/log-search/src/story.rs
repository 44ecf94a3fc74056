//! Describes the events of a message in words, for `ppswctl log` and the help desk.

use std::collections::BTreeSet;

use crate::{
    event::{Event, Kind},
    progress::MessageHistory,
};

/// The most addresses that one line names.
const ADDRESSES_MAX: usize = 5;

/// Returns the events that are worth telling, each with its text. `list_transport` is the name of
/// the transport that leads to the list program.
pub fn timeline<'a>(history: &'a MessageHistory, list_transport: &str) -> Vec<(&'a Event, String)> {
    let drop_events = history.events.iter().filter(|event| event.verb == "dropped");
    let dropped: BTreeSet<&String> = drop_events.flat_map(|event| &event.addresses).collect();

    let mut timeline = Vec::new();
    for event in &history.events {
        // Nobody is told of a dropped recipient, so its failure must not appear as a bounce.
        if event.kind == Kind::Failure && dropped.contains(&event.address) {
            continue;
        }
        if let Some(text) = describe(event, list_transport) {
            timeline.push((event, text));
        }
    }
    timeline
}

/// Returns `None` for events that add nothing to the others.
fn describe(event: &Event, list_transport: &str) -> Option<String> {
    Some(match event.kind {
        Kind::Arrival => describe_arrival(event),
        // The text says whether the list has distributed, held or discarded the message.
        Kind::Delivery if event.transport == list_transport && event.host.is_empty() => {
            describe_attempt(event, "handled by the list")
        }
        Kind::Delivery => describe_attempt(event, "delivered to"),
        Kind::Failure => describe_attempt(event, "bounced:"),
        Kind::Deferral => describe_attempt(event, "deferred:"),
        // A release without a name comes from a replica, which records the same when a message
        // merely becomes due.
        Kind::Operator if event.by.is_empty() && event.verb == "released" => return None,
        Kind::Operator => describe_operation(event),
        Kind::BounceDropped => "dropped, because this report cannot be delivered".to_owned(),
        Kind::Change => event.text.to_string(),
        Kind::OutcomeLost => {
            format!("may be delivered twice, because the result was not recorded: {}", event.text)
        }
        Kind::Completion | Kind::Expansion | Kind::Finish | Kind::Abort | Kind::Other => {
            return None;
        }
        Kind::Rejection | Kind::ProtocolError | Kind::ConnectionRefused => return None,
    })
}

fn describe_attempt(event: &Event, result: &str) -> String {
    let via = match event.parents.first() {
        Some(recipient) => format!(" for {recipient}"),
        None => String::new(),
    };
    format!("{result} {}{via}{}", event.address, answer(&event.host, &event.text))
}

fn describe_operation(event: &Event) -> String {
    let by = if event.by.is_empty() { "an operator" } else { &event.by };
    let mut text = format!("{} by {by}{}", event.verb, addresses(&event.addresses));
    if !event.to.is_empty() {
        text += &format!(" to {}", event.to);
    }
    if !event.reason.is_empty() {
        text += &format!(": {}", event.reason);
    }
    text
}

fn describe_arrival(event: &Event) -> String {
    let mut text = if event.about.is_empty() {
        "received".to_owned()
    } else if event.sender.as_ref().is_some_and(|sender| !sender.is_empty()) {
        // Reports and notices have no sender.
        format!("copy of {}", event.about)
    } else {
        format!("report about {}", event.about)
    };
    text += &origin(event);
    text += &addresses(&event.recipients);
    if !event.replaced.is_empty() {
        text += &format!(" (accepted{}, but changed by the policy)", addresses(&event.replaced));
    }
    if event.discarded {
        text += ", and discarded";
    }
    text
}

/// Names the client and the user of an event.
pub fn origin(event: &Event) -> String {
    let mut text = String::new();
    if !event.client.is_empty() {
        let space = if event.client_name.is_empty() { "" } else { " " };
        text += &format!(" from {}{space}[{}]", event.client_name, event.client);
    }
    if !event.authenticated.is_empty() {
        text += &format!(", user {},", event.authenticated);
    }
    text
}

/// Returns ` by host HOST: REPLY`, without the parts that are empty.
pub fn answer(host: &str, reply: &str) -> String {
    let by = if host.is_empty() { String::new() } else { format!(" by host {host}") };
    let colon = if reply.is_empty() { "" } else { ": " };
    format!("{by}{colon}{reply}")
}

/// Returns a phrase such as ` for A, B`, which only counts the recipients after the first few.
pub fn addresses(recipients: &[String]) -> String {
    let shown =
        recipients.iter().take(ADDRESSES_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
    match recipients.len() {
        0 => String::new(),
        count if count > ADDRESSES_MAX => {
            format!(" for {shown} and {} more", count - ADDRESSES_MAX)
        }
        _ => format!(" for {shown}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST_TRANSPORT: &str = "lists";

    fn describe(event: &Event) -> Option<String> {
        super::describe(event, LIST_TRANSPORT)
    }

    #[test]
    fn events_are_short_sentences() {
        let text = |text: &str| text.to_owned();
        let arrival = Event {
            kind: Kind::Arrival,
            client: text("192.0.2.1:99"),
            client_name: text("mail.x"),
            authenticated: text("anna"),
            recipients: (1..8).map(|number| format!("r{number}@x")).collect(),
            ..Event::default()
        };
        assert_eq!(
            describe(&arrival).unwrap(),
            "received from mail.x [192.0.2.1:99], user anna, for r1@x, r2@x, r3@x, r4@x, r5@x and 2 more"
        );
        let delivery = Event {
            kind: Kind::Delivery,
            address: text("a@y"),
            parents: vec![text("list@x"), text("sub@x")],
            host: text("mx.y"),
            text: text("250 ok"),
            ..Event::default()
        };
        assert_eq!(
            describe(&delivery).unwrap(),
            "delivered to a@y for list@x by host mx.y: 250 ok"
        );
        let (transport, host, parents) = (text("lists"), String::new(), Vec::new());
        let held = Event { transport, host, parents, text: text("held"), ..delivery };
        assert_eq!(describe(&held).unwrap(), "handled by the list a@y: held");
        for (sender, expected) in [("a@x", "copy of 1"), ("", "report about 1")] {
            let (about, sender) = (text("1"), Some(text(sender)));
            let made = Event { kind: Kind::Arrival, about, sender, ..Event::default() };
            assert_eq!(describe(&made).unwrap(), expected);
        }
        let dropped = Event {
            kind: Kind::Operator,
            verb: text("dropped"),
            by: text("admin"),
            reason: text("spam"),
            addresses: vec![text("a@x")],
            ..Event::default()
        };
        assert_eq!(describe(&dropped).unwrap(), "dropped by admin for a@x: spam");
    }
}
