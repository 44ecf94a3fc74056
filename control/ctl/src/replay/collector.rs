//! Assembles the log lines of each message into a record, and counts the lines that are unusable.
//!
//! A message is *open* from its first line until it is complete, until the logs end, or until its
//! memory is needed. Its *key* is its queue id, which for Postfix is preceded by the host name.
//!
//! The parsers call [`Collector`] for each line. A refusal fits on one line, and becomes a record
//! at once. An accepted message gathers its arrival and its deliveries until it is closed.
//!
//! Postfix delivers to the remote targets of a local alias by queueing a *copy* with a new id. The
//! original stays open until its copies are closed, and takes over their deliveries.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    net::IpAddr,
};

use ppsw_policy::{
    Stage,
    offline::{Envelope, Unknown, Unknowns},
};

use super::{
    reason,
    record::{Accepted, Body, DeliveryEnd, Handling, LogPosition, Logged, Record, Refused},
};

/// Approximate memory for messages whose last line has not come yet. Beyond it, the oldest are
/// compared as far as they are known.
const OPEN_BYTES_MAX: usize = 96 << 20;

/// Approximate memory of a message and of a delivery, without their texts.
const MESSAGE_BYTES: usize = 1_000;
const DELIVERY_BYTES: usize = 250;

/// The most recipients, and the most deliveries, that are compared for one message.
const ADDRESSES_MAX: usize = 10_000;

/// Counts the lines of the logs by what became of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) used: u64,
    /// Lines that come from other programs, or say nothing about an envelope.
    pub(super) unrelated: u64,
    /// Lines of messages whose client or recipients are not in the logs.
    pub(super) incomplete: u64,
    pub(super) unreadable: u64,
    pub(super) first_unreadable: Option<LogPosition>,
    /// Deliveries of all messages, including those that cannot be replayed.
    pub(super) deliveries: usize,
    /// The instances of Postfix whose lines were read.
    pub(super) instances: BTreeSet<String>,
}

/// Links a forwarded copy to the message from which it was made.
#[derive(Clone, Debug, Default)]
struct Original {
    key: String,
    /// The recipient whose alias has caused the copy.
    recipient: String,
}

/// A message whose lines are being read.
#[derive(Debug, Default)]
pub(super) struct OpenMessage {
    /// `None` until the client is known. It has recipients only if the log lists them.
    pub(super) envelope: Option<Envelope>,
    /// The facts about the session that the log does not give.
    pub(super) unknown: Unknowns,
    pub(super) accepted: Accepted,
    /// The sender before rewriting.
    pub(super) given_sender: Option<String>,
    /// The recipients before rewriting, keyed by their rewritten forms.
    pub(super) given_recipients: BTreeMap<String, String>,
    /// Set if the result was decided by something that cannot be replayed.
    pub(super) unreplayable_cause: Option<Unknown>,
    /// Some of its final addresses cannot be known.
    pub(super) has_unknown_addresses: bool,
    /// Set if this message is a copy that a local alias has caused.
    original: Option<Original>,
    /// The keys of such copies that are still open. A copy of a copy counts for the original.
    copies: BTreeSet<String>,
    /// The position of its first line.
    place: LogPosition,
    /// Its key in [`Collector::by_age`].
    sequence_number: u64,
    lines: u64,
    /// Its estimated memory.
    bytes: usize,
}

impl OpenMessage {
    /// Whether a message has used this entry, so that another arrival must be a new message.
    ///
    /// An entry can exist before the line that names its client, because any line with its key
    /// opens it. So its mere existence does not show that the server has reused an id.
    fn is_in_use(&self) -> bool {
        self.envelope.is_some()
            || self.original.is_some()
            || !self.copies.is_empty()
            || !self.accepted.deliveries.is_empty()
    }

    /// Notes that Exim or ppswitch has rewritten an address. `field` says which one, as the log
    /// names it: `env-from` or `env-to`.
    pub(super) fn record_rewrite(&mut self, field: &str, old: &str, new: &str, rule: u64) {
        match field {
            // ppswitch logs "rule 0" when it decodes a return path that it has signed (SRS or
            // BATV). A replay lacks the cluster's secret, so it cannot check the signature.
            _ if rule == 0 => self.unreplayable_cause = Some(Unknown::Secret),
            "env-from" => {
                // Only the first rewrite starts from the address that the client gave.
                self.given_sender.get_or_insert_with(|| old.to_owned());
            }
            "env-to" => {
                // Collapse a chain of rewrites. After `a` to `b` and `b` to `c`, the map leads from
                // `c` straight to `a`, which is the address that must be replayed.
                let given = self.given_recipients.remove(old).unwrap_or_else(|| old.to_owned());
                self.given_recipients.insert(new.to_owned(), given);
            }
            _ => {}
        }
    }

    /// Takes over the deliveries of a forwarded copy.
    fn absorb(&mut self, copy: Self) {
        let recipient = copy.original.unwrap_or_default().recipient;
        self.lines += copy.lines;
        self.bytes += copy.bytes;
        self.has_unknown_addresses |= copy.has_unknown_addresses;
        // An unfinished copy may have more deliveries, so add one with an unknown address.
        if !copy.accepted.is_complete {
            self.add_attempt(&recipient, None, DeliveryEnd::Local);
        }
        for ((_, address), end) in copy.accepted.deliveries {
            self.add_attempt(&recipient, address.as_deref(), end);
        }
    }

    /// Adds a delivery attempt. `address` is the final address, or `None` if the log omits it.
    ///
    /// Only one result is kept for each recipient and final address, normally the latest. But
    /// `Waiting` and `Failed` name no host, so they replace nothing except `Waiting`. If a host
    /// defers a message until it expires, for example, we keep that host: the replay compares where
    /// mail was routed, and not whether it arrived.
    pub(super) fn add_attempt(&mut self, recipient: &str, address: Option<&str>, end: DeliveryEnd) {
        // Mail for `:blackhole:` has no final address that could be unknown.
        self.has_unknown_addresses |= address.is_none() && end != DeliveryEnd::Discarded;
        let deliveries = &mut self.accepted.deliveries;
        if deliveries.len() >= ADDRESSES_MAX {
            self.has_unknown_addresses = true;
            return;
        }
        let key = (recipient.to_owned(), address.map(str::to_owned));
        let recorded_end = deliveries.entry(key).or_insert(DeliveryEnd::Waiting);
        // The unnamed addresses of a recipient share an entry. One that took the mail counts most.
        if address.is_none() && *recorded_end == DeliveryEnd::Local {
            return;
        }
        if *recorded_end == DeliveryEnd::Waiting
            || !matches!(end, DeliveryEnd::Waiting | DeliveryEnd::Failed)
        {
            *recorded_end = end;
        }
    }
}

/// Turns what the parsers find into records.
pub(super) struct Collector<'a> {
    /// The line that is being read.
    pub(super) place: LogPosition,
    /// The length of that line, from which the memory of its message is estimated.
    pub(super) line_bytes: usize,
    server: Option<IpAddr>,
    /// Receives each finished record.
    on_record: &'a mut dyn FnMut(Record),
    tally: Tally,
    open: HashMap<String, Box<OpenMessage>>,
    /// The keys of the open messages, the oldest first.
    by_age: BTreeMap<u64, String>,
    /// The number of messages that have been opened so far.
    opened_count: u64,
    /// The estimated memory of all open messages.
    bytes: usize,
}

impl<'a> Collector<'a> {
    /// `server` replaces the server addresses in the logs.
    pub(super) fn new(server: Option<IpAddr>, on_record: &'a mut dyn FnMut(Record)) -> Self {
        Self {
            place: LogPosition::default(),
            line_bytes: 0,
            server,
            on_record,
            tally: Tally::default(),
            open: HashMap::new(),
            by_age: BTreeMap::new(),
            opened_count: 0,
            bytes: 0,
        }
    }

    /// Counts a line that says nothing about an envelope.
    pub(super) fn count_unrelated(&mut self) {
        self.tally.unrelated += 1;
    }

    /// Counts a line that its parser has not understood.
    pub(super) fn count_unreadable(&mut self) {
        self.tally.unreadable += 1;
        self.tally.first_unreadable.get_or_insert(self.place);
    }

    /// Counts a line that a parser keeps for a later message.
    pub(super) fn count_used(&mut self) {
        self.tally.used += 1;
    }

    /// Adds a refusal that cannot be replayed.
    pub(super) fn record_unreplayable(&mut self, fact: Unknown) {
        self.count_used();
        (self.on_record)(Record { place: self.place, body: Body::Unreplayable(fact) });
    }

    /// Records a command that was refused before the server saw the content of the message.
    pub(super) fn record_refusal(
        &mut self,
        mut envelope: Envelope,
        unknown: Unknowns,
        stage: Stage,
        is_permanent: bool,
        text: &str,
    ) {
        match reason::infer_causes(text, is_permanent, &mut envelope) {
            Ok(possible_causes) => {
                self.count_used();
                let refused =
                    Refused { stage, is_permanent, text: text.to_owned(), possible_causes };
                self.emit(self.place, Logged { envelope, unknown, result: Err(refused) });
            }
            Err(fact) => self.record_unreplayable(fact),
        }
    }

    /// Returns a message, opening it if necessary, and counts the current line for it. If memory is
    /// short, the oldest messages are closed first.
    pub(super) fn count_message_line(&mut self, key: &str) -> &mut OpenMessage {
        self.close_oldest_while_over_budget();
        let open = self.open.entry(key.to_owned()).or_insert_with(|| {
            self.opened_count += 1;
            self.by_age.insert(self.opened_count, key.to_owned());
            Box::new(OpenMessage {
                place: self.place,
                sequence_number: self.opened_count,
                ..OpenMessage::default()
            })
        });
        let bytes = self.line_bytes + if open.lines == 0 { MESSAGE_BYTES } else { DELIVERY_BYTES };
        open.lines += 1;
        open.bytes += bytes;
        self.bytes += bytes;
        open
    }

    fn close_oldest_while_over_budget(&mut self) {
        while self.bytes > OPEN_BYTES_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.close(&oldest);
        }
    }

    /// Counts the line that names the client of a message, and returns the message. Servers reuse
    /// their ids, so an earlier message with this key is closed first.
    pub(super) fn record_arrival(
        &mut self,
        key: &str,
        envelope: Envelope,
        unknown: Unknowns,
    ) -> &mut OpenMessage {
        if self.open.get(key).is_some_and(|open| open.is_in_use()) {
            self.close(key);
        }
        let open = self.count_message_line(key);
        open.envelope = Some(envelope);
        open.unknown = unknown;
        open
    }

    /// Takes back the recipient that was added to a message last, because it was refused after all.
    pub(super) fn withdraw_recipient(&mut self, key: &str, recipient: &str) {
        if let Some(envelope) = self.open.get_mut(key).and_then(|open| open.envelope.as_mut()) {
            envelope.recipients.pop_if(|last| last == recipient);
        }
    }

    /// Counts the line that says that a message has left the queue.
    pub(super) fn record_completion(&mut self, key: &str) {
        let open = self.count_message_line(key);
        open.accepted.is_complete = true;
        if open.copies.is_empty() {
            self.close(key);
        }
    }

    /// Counts the line that says that the mail for a recipient continues as the message `copy`.
    pub(super) fn record_forwarding(&mut self, key: &str, recipient: &str, copy: &str) {
        let entry = self.count_message_line(copy);
        // Unlike in `is_in_use`, deliveries do not count here. The copy is already in the queue
        // when this line is written, so its own lines may come first.
        let is_new =
            entry.envelope.is_none() && entry.original.is_none() && entry.copies.is_empty();
        let Some(open) = self.open.get_mut(key) else { return };
        if !is_new || key == copy {
            // The id belongs to another message, so the final addresses remain unknown.
            return open.add_attempt(recipient, None, DeliveryEnd::Local);
        }

        // If the forwarding message is itself a copy, link the new one to the first message of the
        // chain. Only that has a client and an envelope that can be replayed.
        let link = match &open.original {
            Some(original) => original.clone(),
            None => Original { key: key.to_owned(), recipient: recipient.to_owned() },
        };
        if let Some(original) = self.open.get_mut(&link.key) {
            original.copies.insert(copy.to_owned());
        }
        if let Some(copy) = self.open.get_mut(copy) {
            copy.original = Some(link);
        }
    }

    fn remove(&mut self, key: &str) -> Option<Box<OpenMessage>> {
        let open = self.open.remove(key)?;
        self.by_age.remove(&open.sequence_number);
        self.bytes -= open.bytes;
        Some(open)
    }

    /// Emits what is known about a message. A forwarded copy is merged into its original instead.
    pub(super) fn close(&mut self, key: &str) {
        let Some(mut open) = self.remove(key) else { return };
        // A copy hands its deliveries to its original, which may have been waiting only for it.
        if let Some(Original { key: original_key, .. }) = open.original.clone()
            && let Some(original) = self.open.get_mut(&original_key)
        {
            self.bytes += open.bytes;
            original.absorb(*open);
            original.copies.remove(key);
            if original.accepted.is_complete && original.copies.is_empty() {
                self.close(&original_key);
            }
            return;
        }

        // An original that is closed early takes over whatever its open copies have so far.
        for key in std::mem::take(&mut open.copies) {
            if let Some(copy) = self.remove(&key) {
                open.absorb(*copy);
            }
        }
        self.emit_message(*open);
    }

    /// Emits a closed message with its envelope as the client gave it. If the logs lack its client,
    /// sender or recipients, its lines are only counted as incomplete.
    fn emit_message(&mut self, open: OpenMessage) {
        self.tally.deliveries += open.accepted.deliveries.len();
        let OpenMessage {
            envelope, unknown, mut accepted, place, lines, unreplayable_cause, ..
        } = open;
        let Some(mut envelope) = envelope else {
            self.tally.incomplete += lines;
            return;
        };
        if let Some(fact) = unreplayable_cause {
            self.tally.used += lines;
            (self.on_record)(Record { place, body: Body::Unreplayable(fact) });
            return;
        }
        if accepted.sender.is_none() {
            self.tally.incomplete += lines;
            return;
        }

        let rewrites = &open.given_recipients;
        undo_rewrites_in_deliveries(&mut accepted, rewrites);
        let recipients = take_given_recipients(&mut envelope, &accepted, rewrites);
        if recipients.is_empty() {
            self.tally.incomplete += lines;
            return;
        }

        // So far, the flag has only meant that the message has left the queue. In the record, it
        // promises that all final addresses are listed, so that any other address to which the
        // policy leads can be reported as a change.
        accepted.is_complete &= !open.has_unknown_addresses;
        envelope.recipients = recipients.into_iter().take(ADDRESSES_MAX).collect();
        envelope.sender = open.given_sender.or_else(|| accepted.sender.clone()).unwrap_or_default();
        self.tally.used += lines;
        self.emit(place, Logged { envelope, unknown, result: Ok(accepted) });
    }

    /// Passes on the messages that are still in the queue at the end of the logs.
    pub(super) fn finish(mut self) -> Tally {
        while let Some((_, oldest)) = self.by_age.pop_first() {
            self.close(&oldest);
        }
        self.tally
    }

    fn emit(&mut self, place: LogPosition, mut logged: Logged) {
        let client = &mut logged.envelope.client;
        client.server = self.server.or(client.server);
        (self.on_record)(Record { place, body: Body::Replayable(Box::new(logged)) });
    }
}

/// Files each delivery under its recipient as the client gave it.
fn undo_rewrites_in_deliveries(accepted: &mut Accepted, rewrites: &BTreeMap<String, String>) {
    for ((recipient, address), end) in std::mem::take(&mut accepted.deliveries) {
        accepted.deliveries.insert((before_rewriting(rewrites, recipient), address), end);
    }
}

/// Empties the envelope's list of recipients, and returns the recipients as the client gave them.
fn take_given_recipients(
    envelope: &mut Envelope,
    accepted: &Accepted,
    rewrites: &BTreeMap<String, String>,
) -> BTreeSet<String> {
    // Prefer the logged list of recipients. The deliveries can miss a recipient that has not been
    // tried yet, or whose final address was already reached through another recipient.
    let mut recipients: BTreeSet<String> = envelope
        .recipients
        .drain(..)
        .map(|recipient| before_rewriting(rewrites, recipient))
        .collect();
    // The lines about a held message name only some of its recipients.
    if recipients.is_empty() || accepted.handling == Handling::Held {
        recipients.extend(accepted.deliveries.keys().map(|(recipient, _)| recipient.clone()));
    }
    recipients
}

fn before_rewriting(rewrites: &BTreeMap<String, String>, recipient: String) -> String {
    rewrites.get(&recipient).cloned().unwrap_or(recipient)
}
