//! Reduces the events of a message to what one user may know. Pure.
//!
//! A recipient learns nothing about the other recipients, and a sender nothing about where an
//! address leads.

use std::collections::BTreeSet;

use ppsw_mail::AddrSpec;
use ppsw_search::{End, Event, Kind, MessageHistory, Party, Recipient, State};

use crate::{
    pages::outcome::{Fate, Outcome, Row},
    search::{Mail, time_ms},
};

/// The user who looks at a message.
pub(super) struct Reader<'a> {
    /// Their names and addresses in this message.
    pub(super) party: &'a Party,
    pub(super) forwarding: Option<&'a str>,
    /// Whether a final address is their mailbox, which may have another name on its store.
    pub(super) is_mailbox: &'a dyn Fn(&str) -> bool,
}

/// Returns a row if the user has sent the mail, and one if it was meant for them.
pub(super) fn rows(mail: Mail, reader: &Reader<'_>) -> Vec<Row> {
    let party = reader.party;
    match mail {
        Mail::Refused(event) => refused(&event, party),
        Mail::Accepted(mut events) => {
            // The names and notes of operators are for their colleagues.
            for event in &mut events {
                (event.by, event.reason) = Default::default();
            }
            let is_sent = events.iter().any(|event| party.has_sent(event));
            let sent = is_sent.then(|| sent(events.clone())).flatten();
            sent.into_iter().chain(received(events, reader)).collect()
        }
    }
}

fn refused(event: &Event, party: &Party) -> Vec<Row> {
    let is_sent = party.has_sent(event);
    let mut row = Row::of_refusal(event);
    row.is_sent = is_sent;
    row.outcomes.retain(|outcome| is_sent || party.owns(&outcome.address));
    Vec::from_iter((!row.outcomes.is_empty()).then_some(row))
}

fn sent(events: Vec<Event>) -> Option<Row> {
    let history = MessageHistory::new(events)?;
    let outcome = |recipient: &Recipient| {
        let detail = match recipient.end.state {
            _ if recipient.led_to.is_empty() => &recipient.end.reply,
            State::Bounced | State::Deferred => {
                "This concerns at least one of the addresses to which it leads."
            }
            _ => "",
        };
        // What a recipient thinks of a sender is private.
        let fate = match Fate::of(&history, &recipient.end) {
            Fate::HeldAsSpam => Fate::Held,
            Fate::Delivered if recipient.is_redirected => Fate::Redirected,
            fate => fate,
        };
        let detail = if fate == Fate::Held { String::new() } else { detail.to_owned() };
        Outcome { address: recipient.given.clone(), fate, detail }
    };
    // A recipient that a rule has added borrows the given address of one that was accepted.
    let is_replaced = |recipient: &&Recipient| recipient.end.state == State::Replaced;
    let (replaced, queued): (Vec<_>, Vec<_>) = history.recipients.iter().partition(is_replaced);
    let mut seen = BTreeSet::new();
    let given = replaced.into_iter().chain(queued).filter(|it| seen.insert(&it.given));
    Some(Row { is_sent: true, outcomes: given.map(outcome).collect(), ..row(&history) })
}

fn received(mut events: Vec<Event>, reader: &Reader<'_>) -> Option<Row> {
    let Reader { party, forwarding, is_mailbox } = *reader;
    // Nodes answer in any order, but the page should always show the same address.
    events.sort();
    let own = |event: &Event| event.all_addresses().find(|address| party.owns(address)).cloned();
    let address = events.iter().find_map(own)?;
    let is_attempt =
        |event: &Event| matches!(event.kind, Kind::Delivery | Kind::Deferral | Kind::Failure);
    events.retain(|event| !is_attempt(event) || party.receives(event));
    let history = MessageHistory::new(events)?;
    // Only the user's own attempts are left, so any other recipient that has led somewhere has led
    // to them.
    let is_mine =
        |recipient: &&Recipient| party.owns(&recipient.address) || !recipient.led_to.is_empty();
    let is_known = |address: &str| {
        party.owns(address) || forwarding.is_some_and(|to| AddrSpec::new(to).is_same(address))
    };
    let mut ends: Vec<(bool, &End)> = Vec::new();
    let mut is_diverted = false;
    for recipient in history.recipients.iter().filter(is_mine) {
        is_diverted |= recipient.is_redirected || !recipient.led_to.is_empty();
        ends.extend(recipient.led_to.iter().map(|(address, end)| (is_known(address), end)));
        ends.extend(recipient.led_to.is_empty().then_some((true, &recipient.end)));
    }
    // Other addresses may be those of an archive, whose copies are none of the user's business.
    let (is_known, end) = ends.into_iter().min_by_key(|(is_known, end)| (!is_known, end.state))?;
    let is_forwarded = |event: &Event| {
        event.kind == Kind::Delivery
            && forwarding.is_some_and(|to| AddrSpec::new(to).is_same(&event.address))
    };
    let is_released = |event: &Event| event.verb == "released" && party.receives(event);
    let was_spam = history.events.iter().any(|event| event.held_as_spam);
    let is_dropped = |event: &Event| event.verb == "dropped" && party.receives(event);
    let is_own_delivery = |event: &Event| {
        event.kind == Kind::Delivery && (party.owns(&event.address) || is_mailbox(&event.address))
    };
    let fate = match end.state {
        State::Bounced if was_spam && history.events.iter().any(is_dropped) => Fate::Deleted,
        State::Delivered if history.events.iter().any(is_forwarded) => Fate::Forwarded,
        State::Delivered if history.events.iter().any(is_released) => Fate::Released,
        State::Delivered if is_diverted && !history.events.iter().any(is_own_delivery) => {
            Fate::Redirected
        }
        _ => Fate::of(&history, end),
    };
    let is_told = is_known && matches!(fate, Fate::Deferred | Fate::Bounced);
    let detail = if is_told { end.reply.clone() } else { String::new() };
    Some(Row { outcomes: vec![Outcome { address, fate, detail }], ..row(&history) })
}

fn row(history: &MessageHistory) -> Row {
    Row {
        time_ms: time_ms(&history.received),
        id: history.id.clone(),
        sender: history.sender.clone(),
        ..Row::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_does_not_depend_on_the_order_of_events() {
        let addresses = vec!["anna@a.example".to_owned(), "anna@store.example".to_owned()];
        let event = |kind| Event { kind, id: "1vN3kq-000001-02".to_owned(), ..Event::default() };
        let arrival = Event { recipients: vec![addresses[0].clone()], ..event(Kind::Arrival) };
        let delivery = Event { address: addresses[1].clone(), ..event(Kind::Delivery) };
        let party = Party { addresses, ..Party::default() };
        for events in [vec![arrival.clone(), delivery.clone()], vec![delivery, arrival]] {
            let reader = Reader { party: &party, forwarding: None, is_mailbox: &|_| false };
            let row = received(events, &reader).unwrap();
            assert_eq!(row.outcomes[0].address, "anna@a.example");
        }
    }
}
