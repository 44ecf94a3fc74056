//! Puts the events of a message together: what became of each recipient.
//!
//! Events come from two sources. The mail log has the details, but only on the node that did the
//! work. The message history is on every replica, and refers to recipients by their numbers.
//!
//! [`MessageHistory::new`] merges both, removes the duplicates, and replays the events in order.
//! Aliases and lists let one recipient lead to many addresses, so each attempt is traced back to an
//! accepted recipient, which keeps the latest result (an [`End`]) for each of its addresses. The
//! least advanced of those results becomes that of the recipient.
//!
//! For example, if `staff@` has led to a delivery to `ann@` and a deferral for `bob@`, it is shown
//! as deferred. The public types come first in this file, then the removal of duplicates, and last
//! the replay in [`Progress`].

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use ppsw_base::{Owner, UnixMs};
use ppsw_mail::{AddrSpec, message::date::rfc3339};

use crate::event::{Event, Id, Kind};

/// The events that the nodes have sent in answer to a search.
#[derive(Debug, Default)]
pub struct Collected {
    /// The events of each message, by its id. Ids sort by the time of reception.
    pub messages: BTreeMap<String, Vec<Event>>,
    pub rejections: Vec<Event>,
}

impl Collected {
    /// Adds the events in some JSON lines.
    pub fn add(&mut self, lines: &[u8]) {
        // A line may be damaged or incomplete.
        for event in lines.split(|byte| *byte == b'\n').filter_map(Event::parse) {
            if event.id.is_empty() {
                self.rejections.push(event);
            } else {
                self.messages.entry(event.id.clone()).or_default().extend(event.split());
            }
        }
    }
}

/// The known facts about a message. Unknown texts are empty.
#[derive(Debug)]
pub struct MessageHistory {
    pub id: String,
    pub sender: String,
    pub user: String,
    pub client: String,
    pub message_id: String,
    /// For a report, the message that it is about.
    pub about: String,
    pub received: String,
    pub recipients: Vec<Recipient>,
    /// In the order of time.
    pub events: Vec<Event>,
}

/// A recipient as the sender named it.
#[derive(Debug)]
pub struct Recipient {
    pub address: String,
    pub end: End,
    /// The addresses that it led to, if there are others than itself.
    pub led_to: BTreeMap<String, End>,
    /// The address in RCPT that has led to it.
    pub given: String,
    /// The account that the address belonged to when the message arrived, if that was recorded.
    pub owner: Owner,
    /// An operator has given it another address.
    pub is_redirected: bool,
}

/// The latest result of the delivery to an address, which need not be final.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct End {
    pub state: State,
    pub time: String,
    pub host: String,
    /// Reply of the host, or the reason of a node or operator.
    pub reply: String,
}

impl End {
    fn from_event(event: &Event, state: State, reply: &str) -> Self {
        Self { state, time: event.time.clone(), host: event.host.clone(), reply: reply.to_owned() }
    }
}

/// The state of an address. A recipient that has led to several addresses takes whichever of their
/// states comes first in this list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum State {
    #[default]
    New,
    Held,
    Deferred,
    /// Given up, whether the sender was told or not.
    Bounced,
    Delivered,
    /// Accepted, but then discarded, removed or replaced by a rule or a filter.
    Replaced,
}

impl State {
    pub const fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Held => "held",
            Self::Deferred => "deferred",
            Self::Bounced => "bounced",
            Self::Delivered => "delivered",
            Self::Replaced => "replaced",
        }
    }

    const fn is_final(self) -> bool {
        matches!(self, Self::Bounced | Self::Delivered | Self::Replaced)
    }
}

impl MessageHistory {
    /// Replays the events of one message. Returns `None` if the message was never accepted.
    pub fn new(events: Vec<Event>) -> Option<Self> {
        let events = without_duplicates(events);
        let first = events.first()?;
        let arrival = if first.kind == Kind::Arrival { Some(first) } else { None };
        let is_logged = events.iter().any(is_from_mail_log);
        // An abort means that the client got an error instead of `250`.
        if !is_logged && events.iter().any(|event| event.kind == Kind::Abort) {
            return None;
        }

        let mut progress = Progress::new(arrival);
        for event in &events {
            progress.apply(event);
        }
        let arrival_facts = arrival.cloned().unwrap_or_default();
        let mut recipients = progress.into_recipients();
        add_facts_of_arrival(&mut recipients, &arrival_facts);

        let sender = events.iter().find_map(|event| event.sender.clone());
        let received = match arrival {
            Some(arrival) => arrival.time.clone(),
            None => time_in_id(&first.id),
        };
        Some(Self {
            id: first.id.clone(),
            sender: sender.unwrap_or_default(),
            user: arrival_facts.authenticated,
            client: arrival_facts.client,
            message_id: arrival_facts.message_id,
            about: arrival_facts.about,
            received,
            recipients,
            events,
        })
    }

    /// Whether nothing is left to do for any recipient.
    pub fn has_ended(&self) -> bool {
        !self.recipients.is_empty()
            && self.recipients.iter().all(|recipient| recipient.end.state.is_final())
    }
}

/// Adds the owners and given addresses of the recipients, and then the replaced recipients.
fn add_facts_of_arrival(recipients: &mut Vec<Recipient>, arrival: &Event) {
    // The owners form one sequence: those of the queued recipients, and then those of the replaced
    // ones. `take` keeps any recipients that the replay has added from using up the latter.
    let mut owners = arrival.owners().map(|(_, owner)| owner);
    for (number, recipient) in recipients.iter_mut().take(arrival.recipients.len()).enumerate() {
        recipient.owner = owners.next().unwrap_or_default();
        if let Some(given) = arrival.given.get(number) {
            recipient.given.clone_from(given);
        }
    }

    let end = End {
        state: State::Replaced,
        time: arrival.time.clone(),
        host: String::new(),
        reply: "accepted, and then redirected or discarded by the policy".to_owned(),
    };
    recipients.extend(arrival.replaced.iter().map(|address| Recipient {
        address: address.clone(),
        end: end.clone(),
        led_to: BTreeMap::new(),
        given: address.clone(),
        owner: owners.next().unwrap_or_default(),
        is_redirected: false,
    }));
}

/// The time in an id.
fn time_in_id(id: &str) -> String {
    rfc3339(UnixMs(Id::new(id).and_then(Id::received_ms).unwrap_or(0)))
}

/// Sorts events by time, and removes those that several files or nodes have.
fn without_duplicates(mut events: Vec<Event>) -> Vec<Event> {
    events.sort();
    // While a log is being compressed, it is there twice.
    events.dedup();

    drop_copies_of_replicas(&mut events);
    prefer_mail_log(&mut events);

    // The arrival must come first even if the clocks of the nodes differ.
    events.sort_by_key(|event| event.kind != Kind::Arrival);
    events
}

/// Keeps the first copy of each entry of the message history. All replicas record the same entries,
/// each with its own time, and the earliest is most accurate.
fn drop_copies_of_replicas(sorted_events: &mut Vec<Event>) {
    let mut seen = BTreeSet::new();
    sorted_events.retain(|event| {
        if is_from_mail_log(event) {
            return true;
        }
        // The insertion succeeds only for the first copy of an entry.
        seen.insert(Event { time: String::new(), ..event.clone() })
    });
}

/// Removes the events of the message history that the mail log also has, with more details.
fn prefer_mail_log(events: &mut Vec<Event>) {
    let logged: BTreeSet<_> =
        events.iter().filter(|event| is_from_mail_log(event)).map(EventKey::new).collect();
    events.retain(|event| is_from_mail_log(event) || !logged.contains(&EventKey::new(event)));
}

/// Only the events of the message history have a partition.
fn is_from_mail_log(event: &Event) -> bool {
    event.partition == 0
}

/// The fields by which the same event is recognised in the mail log and in the message history.
///
/// The time is not among them, because each replica records its own. Instead, `next_due` tells the
/// deferrals of one address apart, and `verb` the kinds of operators' actions.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EventKey {
    kind: Kind,
    address: String,
    next_due: String,
    verb: String,
}

impl EventKey {
    fn new(event: &Event) -> Self {
        Self {
            kind: event.kind,
            address: address_key(&event.address),
            next_due: event.next_due.clone(),
            verb: event.verb.clone(),
        }
    }
}

/// Returns the same text for all spellings of an address.
fn address_key(address: &str) -> String {
    AddrSpec::new(address).key()
}

/// A recipient that was replaced in the queue by several new ones.
struct Expansion {
    /// The number of the old recipient.
    from: u32,
    /// The numbers of the new recipients.
    into: Range<u32>,
}

/// A recipient, with the latest result for each address to which it has led.
struct RecipientProgress {
    address: String,
    ends: BTreeMap<String, End>,
}

impl RecipientProgress {
    /// Sets the result for the recipient's own address.
    fn set_own_end(&mut self, end: End) {
        self.ends.insert(self.address.clone(), end);
    }

    fn has_final_end(&self) -> bool {
        self.ends.values().any(|end| end.state.is_final())
    }

    fn keep_final_ends(&mut self) {
        self.ends.retain(|_, end| end.state.is_final());
    }

    /// Returns the result whose [`State`] is declared first, and among equal states the latest.
    fn least_advanced_end(&self) -> End {
        let end = self.ends.values().min_by_key(|end| (end.state, Reverse(&end.time)));
        end.cloned().unwrap_or_default()
    }
}

/// The recipients of a message, up to one of its events.
#[derive(Default)]
struct Progress {
    recipients: Vec<RecipientProgress>,
    /// Indexes of recipients, by address. After a redirection, the new address leads there, too.
    by_address: BTreeMap<String, Vec<usize>>,
    /// Number of recipients when the message arrived, if that is known.
    accepted_count: Option<u32>,
    expansions: Vec<Expansion>,
    /// Indexes of the recipients that an operator has redirected.
    redirected: BTreeSet<usize>,
    /// The operator's hold that is in force, if any.
    held: Option<End>,
    /// The last time that an operator gave recipients up.
    given_up: Option<End>,
    /// The time at which the message left the queue.
    completed_at: Option<String>,
}

impl Progress {
    fn new(arrival: Option<&Event>) -> Self {
        let mut progress = Self::default();
        if let Some(arrival) = arrival {
            for address in &arrival.recipients {
                progress.add_recipient(address);
            }
            progress.accepted_count = u32::try_from(arrival.recipients.len()).ok();
        }
        progress
    }

    fn add_recipient(&mut self, address: &str) -> usize {
        let index = self.recipients.len();
        self.recipients
            .push(RecipientProgress { address: address.to_owned(), ends: BTreeMap::new() });
        self.by_address.entry(address_key(address)).or_default().push(index);
        index
    }

    fn apply(&mut self, event: &Event) {
        match event.kind {
            Kind::Arrival if event.discarded => {
                let discarded =
                    End::from_event(event, State::Bounced, "accepted and discarded by the policy");
                for recipient in &mut self.recipients {
                    recipient.set_own_end(discarded.clone());
                }
            }
            Kind::Delivery => self.add_attempt(event, State::Delivered),
            Kind::Failure => self.add_attempt(event, State::Bounced),
            Kind::Deferral => self.add_attempt(event, State::Deferred),
            Kind::Operator => self.add_operation(event),
            Kind::Completion => self.completed_at = Some(event.time.clone()),
            Kind::Expansion => {
                let from = event.numbers.first().copied().unwrap_or_default();
                let into = event.first..event.first.saturating_add(event.count);
                self.expansions.push(Expansion { from, into });
            }
            Kind::Finish => self.add_finish(event),
            Kind::Arrival | Kind::BounceDropped | Kind::OutcomeLost | Kind::Abort | Kind::Other => {
            }
            Kind::Change | Kind::Rejection | Kind::ProtocolError | Kind::ConnectionRefused => {}
        }
    }

    /// Marks finished recipients as delivered if they had no attempt of their own, because they
    /// have shared the delivery of another one.
    fn add_finish(&mut self, event: &Event) {
        for &number in &event.numbers {
            let is_expanded = self.expansions.iter().any(|expansion| expansion.from == number);
            if !is_expanded
                && let Some(index) = self.original_recipient(number)
                && let Some(recipient) = self.recipients.get_mut(index)
                && recipient.ends.is_empty()
            {
                recipient.set_own_end(End::from_event(event, State::Delivered, ""));
            }
        }
    }

    fn add_attempt(&mut self, event: &Event, state: State) {
        let end = End::from_event(event, state, &event.text);
        for index in self.recipients_of_attempt(event) {
            if let Some(RecipientProgress { ends, .. }) = self.recipients.get_mut(index) {
                ends.insert(event.address.clone(), end.clone());
            }
        }
    }

    /// Returns the indexes of the recipients that led to the address of an attempt. If they cannot
    /// be determined, the address is added as a recipient of its own.
    fn recipients_of_attempt(&mut self, event: &Event) -> Vec<usize> {
        let by_number: Vec<usize> =
            event.numbers.iter().filter_map(|number| self.original_recipient(*number)).collect();
        if !by_number.is_empty() {
            return by_number;
        }

        // The mail log has no numbers, but names the recipient as the first parent.
        let address = event.parents.first().unwrap_or(&event.address);
        match self.by_address.get(&address_key(address)) {
            Some(indexes) => indexes.clone(),
            // The address is not one that we know, but with a single accepted recipient, nothing
            // else can have led to it.
            None if self.accepted_count == Some(1) => vec![0],
            None => vec![self.add_recipient(address)],
        }
    }

    /// Follows expansions backwards from a recipient's number, to the index of an accepted one.
    ///
    /// Recipients are numbered from 0 at arrival, and an expansion appends further numbers. If a
    /// message arrives for 0 and 1, and the list 0 expands into 2 and 3, then 3 leads back to 0.
    /// The result is `None` if the arrival or an expansion is missing from the events. Requiring
    /// `from < number` makes the loop end even if an event is damaged.
    fn original_recipient(&self, mut number: u32) -> Option<usize> {
        let accepted_count = self.accepted_count?;
        while number >= accepted_count {
            let expansion =
                self.expansions.iter().find(|it| it.into.contains(&number) && it.from < number)?;
            number = expansion.from;
        }
        usize::try_from(number).ok()
    }

    /// Returns the indexes of the recipients that an operator's action names by number or address.
    fn recipients_of_operation(&self, event: &Event) -> Vec<usize> {
        let mut indexes: Vec<usize> =
            event.numbers.iter().filter_map(|number| self.original_recipient(*number)).collect();
        for address in &event.addresses {
            indexes.extend(self.by_address.get(&address_key(address)).into_iter().flatten());
        }
        indexes
    }

    /// Applies an operator's action.
    fn add_operation(&mut self, event: &Event) {
        let by = if event.by.is_empty() { "an operator" } else { &event.by };
        let colon = if event.reason.is_empty() { "" } else { ": " };
        let description = format!("{} by {by}{colon}{}", event.verb, event.reason);
        let indexes = self.recipients_of_operation(event);

        match event.verb.as_str() {
            "held" if !event.addresses.is_empty() => {
                let held = End::from_event(event, State::Held, &description);
                self.end_members(event, Some(&held));
            }
            "partly released" => {
                self.end_holds(|address| event.addresses.iter().any(|it| it == address))
            }
            "held" => self.held = Some(End::from_event(event, State::Held, &description)),
            // A release without addresses ends the hold. One with addresses sends those recipients
            // a copy, while the message stays held for the others.
            "released" if event.addresses.is_empty() => {
                self.held = None;
                self.end_holds(|_| true);
            }
            "released" => self.release_recipients(indexes, event, &description),
            "bounced" | "dropped" => self.give_up_recipients(indexes, event, &description),
            "redirected" => self.redirect_recipients(indexes, event),
            _ => {}
        }
    }

    /// Marks recipients as delivered, because they have got a copy that is a message of its own.
    fn release_recipients(&mut self, indexes: Vec<usize>, event: &Event, description: &str) {
        for index in indexes {
            if let Some(recipient) = self.recipients.get_mut(index) {
                recipient.set_own_end(End::from_event(event, State::Delivered, description));
            }
        }
    }

    /// Marks recipients as bounced, and discards their results that were not final.
    fn give_up_recipients(&mut self, indexes: Vec<usize>, event: &Event, description: &str) {
        let given_up = End::from_event(event, State::Bounced, description);
        for index in indexes {
            if let Some(recipient) = self.recipients.get_mut(index) {
                recipient.keep_final_ends();
                recipient.set_own_end(given_up.clone());
            }
        }
        self.end_members(event, Some(&given_up));
        self.given_up = Some(given_up);
    }

    /// Discards the results that were not final, and links the new address to the recipients.
    fn redirect_recipients(&mut self, mut indexes: Vec<usize>, event: &Event) {
        for index in &indexes {
            if let Some(recipient) = self.recipients.get_mut(*index) {
                recipient.keep_final_ends();
            }
        }
        indexes.extend(self.end_members(event, None));
        self.redirected.extend(&indexes);
        self.by_address.entry(address_key(&event.to)).or_default().extend(indexes);
    }

    /// Forgets the holds of single addresses, which are about to be tried.
    fn end_holds(&mut self, is_released: impl Fn(&str) -> bool) {
        for RecipientProgress { ends, .. } in &mut self.recipients {
            for (_, end) in ends.iter_mut().filter(|(address, _)| is_released(address)) {
                if end.state == State::Held {
                    *end = End::default();
                }
            }
        }
    }

    /// Replaces or removes the deferrals of the addresses behind an alias that an action names.
    /// Returns the indexes of their recipients.
    fn end_members(&mut self, event: &Event, end: Option<&End>) -> Vec<usize> {
        let mut indexes = Vec::new();
        for (index, RecipientProgress { ends, .. }) in self.recipients.iter_mut().enumerate() {
            for address in &event.addresses {
                if ends.get(address).is_some_and(|it| !it.state.is_final()) {
                    ends.remove(address);
                    ends.extend(end.map(|end| (address.clone(), end.clone())));
                    indexes.push(index);
                }
            }
        }
        indexes
    }

    /// Returns the result for the recipients of a completed message that have none of their own.
    ///
    /// Either an operator has given up so many that the log does not name them all, or they have
    /// shared the delivery of another recipient.
    fn end_after_completion(&self) -> Option<End> {
        let time = self.completed_at.as_ref()?;
        let ends = self.recipients.iter().flat_map(|recipient| recipient.ends.values());
        let last_delivery =
            ends.filter(|end| end.state == State::Delivered).max_by_key(|end| &end.time);
        Some(match self.given_up.as_ref().or(last_delivery) {
            Some(end) => end.clone(),
            None => End { state: State::Delivered, time: time.clone(), ..End::default() },
        })
    }

    /// Returns the state of each recipient after the last event.
    fn into_recipients(self) -> Vec<Recipient> {
        let completion_end = self.end_after_completion();
        let mut recipients = Vec::with_capacity(self.recipients.len());
        for (index, mut recipient) in self.recipients.into_iter().enumerate() {
            // Routing can change between attempts: `old@x` may be deferred, become an alias, and
            // then be delivered as `new@x`. No event ends the deferral of `old@x`, so it is dropped
            // here, or a message that has left the queue would seem to be waiting.
            if completion_end.is_some() && recipient.has_final_end() {
                recipient.keep_final_ends();
            }

            let mut end = recipient.least_advanced_end();
            // A completion or a hold concerns the whole message, so it decides for every recipient
            // without a final result. If both have happened, the completion counts.
            if !end.state.is_final()
                && let Some(overall) = completion_end.as_ref().or(self.held.as_ref())
            {
                end = overall.clone();
            }

            let RecipientProgress { address, ends } = recipient;
            let leads_only_to_itself =
                ends.keys().all(|target| address_key(target) == address_key(&address));
            recipients.push(Recipient {
                given: address.clone(),
                address,
                end,
                led_to: if leads_only_to_itself { BTreeMap::new() } else { ends },
                owner: Owner::Unrecorded,
                is_redirected: self.redirected.contains(&index),
            });
        }
        recipients
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "1vN3kq-000001-02";

    fn text(text: &str) -> String {
        text.to_owned()
    }

    fn at(second: u32, kind: Kind, change: impl FnOnce(&mut Event)) -> Event {
        let time = format!("2026-11-23T20:00:{second:02}.000Z");
        let mut event = Event { time, kind, id: text(ID), node: 1, ..Event::default() };
        change(&mut event);
        event
    }

    fn arrival(recipients: &[&str]) -> Event {
        at(0, Kind::Arrival, |event| {
            event.sender = Some(text("s@x"));
            event.recipients = recipients.iter().map(|address| text(address)).collect();
        })
    }

    fn attempt(second: u32, kind: Kind, parents: &[&str], address: &str) -> Event {
        at(second, kind, |event| {
            event.parents = parents.iter().map(|parent| text(parent)).collect();
            event.address = text(address);
            event.text = format!("reply {second}");
        })
    }

    fn operated(second: u32, verb: &str, addresses: &[&str], to: &str) -> Event {
        at(second, Kind::Operator, |event| {
            (event.verb, event.by, event.reason, event.to) =
                (text(verb), text("admin"), text("why"), text(to));
            event.addresses = addresses.iter().map(|address| text(address)).collect();
        })
    }

    /// An event from the message history of a replica.
    fn kept(index: u64, event: Event) -> Event {
        Event { node: 0, partition: 2, index, parents: Vec::new(), ..event }
    }

    fn states(events: Vec<Event>) -> Vec<(String, &'static str, String)> {
        let history = MessageHistory::new(events).unwrap();
        let shown = history.recipients.into_iter();
        shown.map(|r| (r.address, r.end.state.name(), r.end.reply)).collect()
    }

    fn is(address: &str, state: &'static str, reply: &str) -> (String, &'static str, String) {
        (text(address), state, text(reply))
    }

    use Kind::{Completion, Deferral, Delivery, Failure};

    #[test]
    fn last_attempt_counts_and_files_may_overlap() {
        let mut events = vec![
            attempt(9, Delivery, &[], "a@x"),
            attempt(3, Deferral, &[], "a@x"),
            attempt(3, Failure, &[], "B@X"),
            arrival(&["a@x", "b@x", "c@x"]),
        ];
        let expected = [
            is("a@x", "delivered", "reply 9"),
            is("b@x", "bounced", "reply 3"),
            is("c@x", "new", ""),
        ];
        assert_eq!(states(events.clone()), expected);
        events.extend(events.clone());
        let history = MessageHistory::new(events).unwrap();
        assert_eq!((history.events.len(), history.has_ended()), (4, false));
        assert_eq!(history.received, "2026-11-23T20:00:00.000Z");
    }

    #[test]
    fn lists_and_aliases_have_the_state_of_what_they_led_to() {
        let mut events = vec![
            arrival(&["list@x", "alias@x", "other@x"]),
            attempt(1, Delivery, &["list@x"], "m@y"),
            attempt(2, Deferral, &["list@x", "sub@x"], "n@y"),
            attempt(3, Delivery, &["alias@x"], "a@y"),
        ];
        let expected = [
            is("list@x", "deferred", "reply 2"),
            is("alias@x", "delivered", "reply 3"),
            is("other@x", "new", ""),
        ];
        assert_eq!(states(events.clone()), expected);
        assert_eq!(MessageHistory::new(events.clone()).unwrap().recipients[0].led_to.len(), 2);
        // `other@x` leads to an address that was served already.
        events.push(attempt(5, Failure, &["list@x", "sub@x"], "n@y"));
        events.push(at(6, Completion, |_| ()));
        let expected = [
            is("list@x", "bounced", "reply 5"),
            is("alias@x", "delivered", "reply 3"),
            is("other@x", "delivered", "reply 3"),
        ];
        assert_eq!(states(events), expected);
    }

    #[test]
    fn deferral_is_forgotten_once_another_address_has_got_the_mail() {
        let events = vec![
            arrival(&["old@x"]),
            attempt(1, Deferral, &[], "old@x"),
            attempt(2, Delivery, &["old@x"], "new@x"),
            at(3, Completion, |_| ()),
        ];
        let history = MessageHistory::new(events).unwrap();
        assert_eq!(Vec::from_iter(history.recipients[0].led_to.keys()), ["new@x"]);
    }

    #[test]
    fn operators_hold_redirect_bounce_and_drop() {
        let start = vec![arrival(&["a@x", "b@x"]), attempt(1, Deferral, &[], "a@x")];
        let with = |more: &[Event]| states([&start, more].concat());
        let held = operated(2, "held", &[], "");
        let expected =
            [is("a@x", "held", "held by admin: why"), is("b@x", "held", "held by admin: why")];
        assert_eq!(with(std::slice::from_ref(&held)), expected);
        let expected = [is("a@x", "deferred", "reply 1"), is("b@x", "new", "")];
        assert_eq!(with(&[held, operated(3, "released", &[], "")]), expected);
        let for_one = with(&[operated(2, "held", &[], ""), operated(3, "released", &["b@x"], "")]);
        assert_eq!((for_one[0].1, for_one[1].1), ("held", "delivered"));
        let redirected = operated(2, "redirected", &["a@x"], "z@y");
        assert_eq!(with(std::slice::from_ref(&redirected))[0], is("a@x", "new", ""));
        let delivered = attempt(3, Delivery, &[], "z@y");
        assert_eq!(with(&[redirected, delivered])[0], is("a@x", "delivered", "reply 3"));
        let mut deferral = Event { kind: Deferral, ..operated(1, "", &[], "") };
        deferral.address = "m@y".to_owned();
        deferral.parents = vec!["a@x".to_owned()];
        let for_member = with(&[deferral, operated(2, "held", &["m@y"], "")]);
        assert!(for_member[0].1 == "held" && for_member[1].1 != "held", "{for_member:?}");
        let dropped = operated(2, "dropped", &["a@x"], "");
        let expected = [is("a@x", "bounced", "dropped by admin: why"), is("b@x", "new", "")];
        assert_eq!(with(std::slice::from_ref(&dropped)), expected);
        // The log names only some of very many addresses.
        let ended = with(&[dropped, at(3, Completion, |_| ())]);
        assert_eq!(ended[1], is("b@x", "bounced", "dropped by admin: why"));
        let discarded = at(0, Kind::Arrival, |event| {
            event.recipients = vec![text("a@x")];
            event.discarded = true;
        });
        assert_eq!(states(vec![discarded])[0].1, "bounced");
    }

    #[test]
    fn replicas_know_what_dead_nodes_did() {
        let numbered = |number, event: Event| Event { numbers: vec![number], ..event };
        let expansion = at(1, Kind::Expansion, |event| (event.first, event.count) = (2, 2));
        let mut events = vec![
            kept(1, arrival(&["list@x", "b@x"])),
            kept(2, numbered(0, expansion)),
            kept(3, numbered(2, attempt(2, Delivery, &[], "m@y"))),
            kept(3, numbered(3, attempt(2, Deferral, &[], "n@y"))),
            kept(3, numbered(1, attempt(2, Deferral, &[], "b@x"))),
            kept(3, at(2, Kind::Finish, |event| event.numbers = vec![0, 2])),
        ];
        // Another replica applied the same entries later.
        let later =
            |event: &Event| Event { time: text("2026-11-23T21:00:00.000Z"), ..event.clone() };
        events.extend(events.clone().iter().skip(1).map(later));
        let expected = [is("list@x", "deferred", "reply 2"), is("b@x", "deferred", "reply 2")];
        assert_eq!(states(events.clone()), expected);
        assert_eq!(MessageHistory::new(events.clone()).unwrap().events.len(), 6);
        // The next leader logs what it does, and its replicas know the same.
        events.push(attempt(8, Delivery, &["list@x"], "n@y"));
        events.push(kept(9, numbered(3, attempt(8, Delivery, &[], "n@y"))));
        let history = MessageHistory::new(events).unwrap();
        assert_eq!(history.recipients[0].end.state, State::Delivered);
        assert_eq!(history.events.iter().filter(|event| event.time.contains(":08.")).count(), 1);
        let aborted = vec![kept(1, arrival(&["a@x"])), kept(2, at(1, Kind::Abort, |_| ()))];
        assert!(MessageHistory::new(aborted).is_none());
    }

    #[test]
    fn missing_arrival_is_replaced_by_attempts() {
        let sent = Event { sender: Some(text("s@x")), ..attempt(1, Delivery, &["a@x"], "b@y") };
        let history = MessageHistory::new(vec![sent, at(2, Completion, |_| ())]).unwrap();
        assert_eq!(
            (history.sender.as_str(), history.recipients[0].address.as_str()),
            ("s@x", "a@x")
        );
        assert!(history.received.starts_with("20") && history.has_ended());
    }
}
