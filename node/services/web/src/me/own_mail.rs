//! Reduces the events of a message to what one user may know.
//!
//! A recipient learns nothing about the other recipients, and a sender nothing about where an
//! address leads.
//!
//! For a sender, all events are replayed, and the results appear under the addresses that they have
//! given. For a recipient, the attempts for other people are removed before the replay.
//!
//! To *replay* events is to build a [`MessageHistory`] from them, in which an [`End`] is the latest
//! result for one address.

use std::collections::BTreeSet;

use ppsw_log_search::{End, Event, Kind, MessageHistory, Party, Recipient, State};
use ppsw_mail::AddrSpec;

use crate::{
    pages::outcome::{DeliveryStatus, RecipientOutcome, Row},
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

impl Reader<'_> {
    fn forwards_to(&self, address: &str) -> bool {
        self.forwarding.is_some_and(|to| AddrSpec::new(to).is_same(address))
    }

    fn receives_at(&self, address: &str) -> bool {
        self.party.owns(address) || (self.is_mailbox)(address)
    }

    /// Whether a queue action such as `released` was applied to the user's copy of a message.
    fn own_copy_was(&self, history: &MessageHistory, verb: &str) -> bool {
        history.events.iter().any(|event| event.verb == verb && self.party.receives(event))
    }
}

/// Returns a row if the user has sent the mail, and one if it was meant for them.
pub(super) fn rows(mail: Mail, reader: &Reader<'_>) -> Vec<Row> {
    let party = reader.party;
    match mail {
        Mail::Refused(event) => refusal_rows(&event, party),
        Mail::Accepted(mut events) => {
            // The names and notes of operators are for their colleagues.
            for event in &mut events {
                event.by.clear();
                event.reason.clear();
            }
            let is_sent = events.iter().any(|event| party.has_sent(event));
            let sent = if is_sent { row_for_sender(events.clone()) } else { None };
            sent.into_iter().chain(row_for_recipient(events, reader)).collect()
        }
    }
}

/// Describes a refusal. Its sender sees all recipients, and a recipient only their own addresses.
fn refusal_rows(event: &Event, party: &Party) -> Vec<Row> {
    let is_sent = party.has_sent(event);
    let mut row = Row::from_refusal(event);
    row.is_sent = is_sent;
    row.outcomes.retain(|outcome| is_sent || party.owns(&outcome.address));
    if row.outcomes.is_empty() { Vec::new() } else { vec![row] }
}

/// Describes a message to its sender, with one outcome for each address that they have given.
fn row_for_sender(events: Vec<Event>) -> Option<Row> {
    let history = MessageHistory::new(events)?;
    // `given` is the address from RCPT. A recipient that a rule has added shares it with an
    // original one. Each is reported once, and a replaced recipient takes precedence.
    let (replaced, queued): (Vec<_>, Vec<_>) =
        history.recipients.iter().partition(|it| it.end.state == State::Replaced);

    let mut reported_addresses = BTreeSet::new();
    let mut outcomes = Vec::new();
    for recipient in replaced.into_iter().chain(queued) {
        if reported_addresses.insert(&recipient.given) {
            outcomes.push(outcome_for_sender(&history, recipient));
        }
    }
    Some(Row { is_sent: true, outcomes, ..base_row(&history) })
}

fn outcome_for_sender(history: &MessageHistory, recipient: &Recipient) -> RecipientOutcome {
    // The sender must not learn that the recipient treats their mail as spam.
    let status = match DeliveryStatus::at_end(history, &recipient.end) {
        DeliveryStatus::HeldAsSpam => DeliveryStatus::Held,
        DeliveryStatus::Delivered if recipient.is_redirected => DeliveryStatus::Redirected,
        status => status,
    };
    let detail = if status == DeliveryStatus::Held { "" } else { detail_for_sender(recipient) };
    RecipientOutcome { address: recipient.given.clone(), status, detail: detail.to_owned() }
}

/// Returns the server's reply, unless it could reveal where the address leads.
fn detail_for_sender(recipient: &Recipient) -> &str {
    if recipient.led_to.is_empty() {
        return &recipient.end.reply;
    }
    match recipient.end.state {
        State::Bounced | State::Deferred => {
            "This concerns at least one of the addresses to which it leads."
        }
        _ => "",
    }
}

/// Describes a message to one of its recipients. Returns `None` if it was not meant for them.
fn row_for_recipient(mut events: Vec<Event>, reader: &Reader<'_>) -> Option<Row> {
    let party = reader.party;
    // Nodes answer in any order, but the page should always show the same address.
    events.sort();
    let address = events.iter().flat_map(Event::all_addresses).find(|it| party.owns(it))?.clone();
    events.retain(|event| !is_attempt(event) || party.receives(event));
    let history = MessageHistory::new(events)?;

    let OwnResults { results, is_diverted } = own_results(&history, reader);
    // Prefer an address that the user knows, because others may be those of an archive. Among
    // equals, take the state that is furthest from being delivered.
    let OwnResult { end, knows_address } =
        results.into_iter().min_by_key(|result| (!result.knows_address, result.end.state))?;
    let status = status_for_recipient(&history, end, reader, is_diverted);
    let shows_reply =
        knows_address && matches!(status, DeliveryStatus::Deferred | DeliveryStatus::Bounced);
    let detail = if shows_reply { end.reply.clone() } else { String::new() };
    Some(Row { outcomes: vec![RecipientOutcome { address, status, detail }], ..base_row(&history) })
}

/// The result at one of the final addresses of the user's copy.
struct OwnResult<'a> {
    end: &'a End,
    /// The address is the user's own, or the one to which they forward.
    knows_address: bool,
}

struct OwnResults<'a> {
    results: Vec<OwnResult<'a>>,
    /// The user's copy was redirected, or its address has led to others.
    is_diverted: bool,
}

/// Collects the results that concern the user. `history` must contain only their own attempts, so
/// that any recipient that has led somewhere has led to them.
fn own_results<'a>(history: &'a MessageHistory, reader: &Reader<'_>) -> OwnResults<'a> {
    let mut results = Vec::new();
    let mut is_diverted = false;
    for recipient in &history.recipients {
        if !recipient.led_to.is_empty() {
            is_diverted = true;
            for (address, end) in &recipient.led_to {
                let knows_address = reader.party.owns(address) || reader.forwards_to(address);
                results.push(OwnResult { end, knows_address });
            }
        } else if reader.party.owns(&recipient.address) {
            is_diverted |= recipient.is_redirected;
            results.push(OwnResult { end: &recipient.end, knows_address: true });
        }
    }
    OwnResults { results, is_diverted }
}

/// Refines a result for the recipient. `is_diverted` means that their address has led to others.
fn status_for_recipient(
    history: &MessageHistory,
    end: &End,
    reader: &Reader<'_>,
    is_diverted: bool,
) -> DeliveryStatus {
    let was_spam = history.events.iter().any(|event| event.held_as_spam);
    match end.state {
        State::Bounced if was_spam && reader.own_copy_was(history, "dropped") => {
            DeliveryStatus::Deleted
        }
        State::Delivered if delivered_to(history).any(|to| reader.forwards_to(to)) => {
            DeliveryStatus::Forwarded
        }
        State::Delivered if reader.own_copy_was(history, "released") => DeliveryStatus::Released,
        State::Delivered
            if is_diverted && !delivered_to(history).any(|to| reader.receives_at(to)) =>
        {
            DeliveryStatus::Redirected
        }
        _ => DeliveryStatus::at_end(history, end),
    }
}

fn delivered_to(history: &MessageHistory) -> impl Iterator<Item = &str> {
    let deliveries = history.events.iter().filter(|event| event.kind == Kind::Delivery);
    deliveries.map(|event| event.address.as_str())
}

fn is_attempt(event: &Event) -> bool {
    matches!(event.kind, Kind::Delivery | Kind::Deferral | Kind::Failure)
}

fn base_row(history: &MessageHistory) -> Row {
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
            let row = row_for_recipient(events, &reader).unwrap();
            assert_eq!(row.outcomes[0].address, "anna@a.example");
        }
    }
}
