//! The queue index: the deterministic state of a partition, and the effect of each entry on it.
//!
//! It does not depend on the time or on who leads. The only exceptions are the takeover grace, the
//! loans, the backlog and the totals, which matter only on the leader.
//!
//! The *grace* is the time for which a new leader holds back the messages that its predecessor may
//! still be delivering.
//!
//! A *loan* is a due message that the delivery code has taken, and the *backlog* consists of the
//! due messages that it has not tried yet. A [`Turn`] tells first attempts from retries.
//!
//! Each message is stored once, encoded in a [`Slot`]. The due times, pins, holds and totals are
//! derived from the slots, and [`Index::add`], [`Index::replace`] and [`Index::remove`] keep them
//! in step. The rules for each kind of entry are in [`apply`].
//!
//! A message that is not held has its due time in exactly one of three sets: `loans.due` while it
//! is lent, `grace.waiting` during the grace, and `due` otherwise. Only `due` is searched for work.
//!
//! "Tried" has two meanings. A slot's [`AttemptFlags`] come from the log, and say whether an
//! outcome is recorded and whether a `Begin` entry has *marked* an attempt as in progress. The
//! backlog's `note_tried` is local, and only stops counting the message as waiting for this node.

mod apply;
mod backlog;
mod class;
mod holds;
mod key;
mod loans;
mod needed;
mod pins;
mod slot;
mod totals;
#[cfg(test)]
mod view;
mod written;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use self::{
    backlog::Backlog,
    holds::Holds,
    key::Due,
    loans::Loans,
    pins::Pins,
    slot::{Head, Slot},
    totals::Totals,
    written::Changed,
};
pub use self::{
    class::{Class, Recipients},
    holds::quarantine_key,
    totals::ClassTotal,
};
pub(super) use self::{key::Key, needed::Pin, written::LoadedMessages};
#[cfg(test)]
pub(super) use view::View;

use bytes::Bytes;
use ppsw_base::{MessageId, NodeId, UnixMs};

use super::{
    entry::{self, AttemptFlags, Remembered},
    history::{History, Volume},
    imports::Imports,
    keys::Keys,
    message::{QueuedMessage, RecipientEntry, Turn},
};
use crate::group::Position;

/// The queue after a certain entry of the log.
#[derive(Clone, Debug, Default)]
pub(super) struct Index {
    /// Index of the last applied entry.
    applied: Option<u64>,
    /// Term of the last applied entry.
    term: u64,
    messages: BTreeMap<Key, Slot>,
    /// Uploads: chunks without an `Accept`.
    uploads: BTreeMap<MessageId, PendingUpload>,
    /// Queued messages by turn and due time, except those in `grace` and `loans`.
    due: BTreeSet<Due>,
    /// Messages that have an attempt without an outcome. This mirrors the flag in their slots.
    begun: BTreeSet<Key>,
    grace: Grace,
    /// Messages that the deliverer has taken.
    loans: Loans,
    /// Counts the due messages that nobody has tried yet.
    backlog: Backlog,
    /// Index of the oldest record of every message and upload.
    pins: Pins,
    /// The recent entries on which the treatment of later ones depends.
    history: History,
    /// Approximate size of the log, by index.
    volume: Volume,
    /// Total size of all messages.
    bytes: u64,
    /// Approximate size of the log entries that the messages need.
    live_log_bytes: u64,
    /// Messages on hold.
    held: BTreeSet<Key>,
    /// The held messages again, by who may release them.
    holds: Holds,
    /// The message counts for the summaries that operators see.
    totals: Totals,
    /// The highest id seen from each node. It outlives the messages, so that a node which restarts
    /// does not issue an id again.
    highest: BTreeMap<u16, MessageId>,
    handover: Option<Handover>,
    /// The former ids of messages that were salvaged from other clusters, so that none is imported
    /// twice.
    imports: Imports,
    /// The idempotency keys, so that no request of an application is accepted twice.
    keys: Keys,
    /// Messages that the local checkpoint lacks. Not replicated.
    changed: Changed,
}

/// The chunks of a message that is not yet accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PendingUpload {
    /// The index and the length of each chunk of the body, by number.
    chunks: BTreeMap<u32, (u64, u64)>,
    /// Index and content of the chunks with the record of a rewrite.
    record_chunks: BTreeMap<u32, (u64, Bytes)>,
    /// Index of the first chunk.
    pin: u64,
    /// Term of the first chunk.
    term: u64,
}

/// Messages that a former leader may have in flight, and how long they wait. Not replicated.
#[derive(Clone, Debug, Default)]
struct Grace {
    until: UnixMs,
    waiting: BTreeSet<Due>,
}

/// The last planned change of leader in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Handover {
    pub(super) term: u64,
    pub(super) to: NodeId,
}

/// Effects of an entry, for the metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Effects {
    pub(super) accepted: u64,
    pub(super) completed: u64,
    pub(super) aborted: u64,
}

/// Totals of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of messages that wait for an attempt.
    pub queued: usize,
    /// Number of messages on hold.
    pub held: usize,
    /// Number of held messages, except spam from clients that have not logged in and may not relay.
    pub for_review: usize,
    /// Number of messages that are being received.
    pub uploads: usize,
    /// Total size of all messages.
    pub bytes: u64,
    /// When the oldest message was received.
    pub oldest: Option<UnixMs>,
}

/// Why an entry was refused. The text is the reply to the entry's proposer.
type Refusal = String;

/// Iterates over all messages of a queue. `page` returns the next ones after an id, so that a long
/// queue neither fills the memory nor stays locked.
pub(super) fn all(
    mut page: impl FnMut(Option<MessageId>) -> Vec<Arc<QueuedMessage>>,
) -> impl Iterator<Item = Arc<QueuedMessage>> {
    let mut after = None;
    std::iter::from_fn(move || {
        let messages = page(after);
        after = messages.last().map(|message| message.id);
        after.map(|_| messages)
    })
    .flatten()
}

impl Index {
    /// Creates an empty queue from a Raft checkpoint.
    pub(super) fn restored(Remembered { highest, imports, keys }: Remembered) -> Self {
        let mut index = Self { imports, keys, ..Self::default() };
        for id in highest {
            index.note_id(id);
        }
        index
    }

    /// The state for a checkpoint that ends at `upto`. Forgets imports and keys that are too old.
    pub(super) fn checkpoint_state(&mut self, upto: Option<u64>) -> Bytes {
        let imports = upto.map(|upto| self.imports.checkpoint(upto)).unwrap_or_default();
        let keys = upto.and_then(|upto| self.keys.checkpoint(upto));
        entry::checkpoint_state(self.highest(), imports, keys)
    }

    pub(super) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// The imported messages.
    pub(super) fn imports(&self) -> &Imports {
        &self.imports
    }

    /// Advances the index past an entry that cannot be decoded.
    pub(super) fn refuse(&mut self, at: Position, bytes: u64) {
        self.term = at.term;
        self.pass(at.index, bytes);
    }

    /// Advances the index past an entry.
    pub(super) fn pass(&mut self, index: u64, bytes: u64) {
        self.applied = Some(index);
        self.history.advance(index);
        self.volume.add(index, bytes);
    }

    /// Returns the index up to which the log may be purged, given that the entries up to `applied`
    /// are applied. Returns `None` if the whole log is needed.
    ///
    /// A Raft checkpoint contains no messages, so the remaining entries must rebuild the whole
    /// queue. The result therefore lies before the lowest pin. The history may lower it further, so
    /// that a replay refuses the same entries as this replica did.
    pub(super) fn checkpoint(&mut self, applied: u64) -> Option<u64> {
        let upto = match self.pins.first() {
            Some(pin) => applied.min(pin.checked_sub(1)?),
            None => applied,
        };
        let start = self.history.replay_start(upto)?;
        // Refusals are forgotten only if the caller asks about the current state of the index.
        // `applied` may even be ahead of it, because Raft's own entries, such as changes of
        // membership, never reach the queue.
        if Some(applied) >= self.applied {
            self.history.forget_refusals_upto(start);
        }
        Some(start)
    }

    /// Approximate size of the entries after `purged` up to `upto`.
    pub(super) fn bytes_between(&mut self, purged: Option<u64>, upto: u64) -> u64 {
        self.volume.bytes_between(purged, upto)
    }

    /// Approximate size of the entries after `index`.
    pub(super) fn bytes_behind(&self, index: Option<u64>) -> u64 {
        self.volume.bytes_after(index)
    }

    /// Returns the highest message id that was seen from each node.
    pub(super) fn highest(&self) -> impl Iterator<Item = MessageId> + '_ {
        self.highest.values().copied()
    }

    pub(super) fn handover(&self) -> Option<Handover> {
        self.handover
    }

    pub(super) fn applied(&self) -> Option<u64> {
        self.applied
    }

    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    /// The ids of all messages, in order.
    pub(super) fn ids(&self) -> impl Iterator<Item = MessageId> + '_ {
        self.messages.keys().map(|key| key.id())
    }

    pub(super) fn get(&self, id: MessageId) -> Option<Arc<QueuedMessage>> {
        let (head, message) = self.open(id)?;
        Some(self.with_grace(&head, message))
    }

    /// Returns whether a message has a recorded outcome, and whether an attempt is in progress.
    pub(super) fn tried(&self, id: MessageId) -> AttemptFlags {
        self.head(id).map(|head| head.tried).unwrap_or_default()
    }

    /// Whether the log says that an attempt for this message may be in progress.
    pub(super) fn is_begun(&self, id: MessageId) -> bool {
        Key::of(id).is_some_and(|key| self.begun.contains(&key))
    }

    /// Whether any message has an attempt without an outcome.
    pub(super) fn has_marks(&self) -> bool {
        !self.begun.is_empty()
    }

    /// Index of the entry with the message's envelope and added headers.
    pub(super) fn record_of(&self, id: MessageId) -> Option<u64> {
        self.head(id).map(|head| head.record)
    }

    /// Returns up to `limit` messages after `after`, in the order of their ids.
    pub(super) fn page(&self, after: Option<MessageId>, limit: usize) -> Vec<Arc<QueuedMessage>> {
        let from = after.and_then(Key::of).map_or(Bound::Unbounded, Bound::Excluded);
        self.messages
            .range((from, Bound::Unbounded))
            .take(limit)
            .filter_map(|(key, slot)| slot.open(key.id()))
            .map(|(head, message)| self.with_grace(&head, message))
            .collect()
    }

    /// Like [`Self::page`], for messages on hold.
    pub(super) fn held(&self, after: Option<MessageId>, limit: usize) -> Vec<Arc<QueuedMessage>> {
        let from = after.and_then(Key::of).map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.held.range((from, Bound::Unbounded)).take(limit);
        keys.filter_map(|key| self.get(key.id())).collect()
    }

    pub(super) fn summary(&self) -> Summary {
        let first = self.messages.first_key_value().and_then(|(key, slot)| slot.open(key.id()));
        Summary {
            oldest: first.map(|(_, message)| message.envelope.received),
            ..self.quick_summary()
        }
    }

    /// The summary without `oldest`, which would have to be decoded.
    pub(super) fn quick_summary(&self) -> Summary {
        Summary {
            queued: self.messages.len() - self.held.len(),
            held: self.held.len(),
            for_review: self.holds.for_review.len(),
            uploads: self.uploads.len(),
            bytes: self.bytes,
            oldest: None,
        }
    }

    /// Whether a message is not held, and still has to be delivered to all of these addresses. Each
    /// address comes with the number of the recipient that led to it.
    pub(super) fn are_open(&self, id: MessageId, addresses: &[(u32, &str)]) -> bool {
        let slot = Key::of(id).and_then(|key| self.messages.get(&key));
        let queued = slot.filter(|slot| slot.head().is_some_and(|head| !head.held));
        queued.is_some_and(|slot| slot.are_open(addresses))
    }

    /// Returns up to `limit` messages of a turn that are due at `now`, earliest first.
    pub(super) fn due(&mut self, now: UnixMs, turn: Turn, limit: usize) -> Vec<MessageId> {
        if self.grace.until <= now {
            self.end_grace();
        }
        let due = self.due.range(Due::first_of(turn)..=Due::last_at(turn, now));
        due.take(limit).map(|due| due.key().id()).collect()
    }

    /// Returns the earliest time at which a message is due or leaves the grace.
    pub(super) fn next_due(&self) -> Option<UnixMs> {
        let mut next = if self.grace.waiting.is_empty() { None } else { Some(self.grace.until) };
        for turn in [Turn::First, Turn::Again] {
            if let Some(first) = self.due.range(Due::first_of(turn)..).next()
                && next.is_none_or(|next| first.due() < next)
            {
                next = Some(first.due());
            }
        }
        next
    }

    /// Lets messages that may be in flight wait until `until`. Returns their number, including held
    /// ones.
    pub(super) fn begin_grace(&mut self, until: UnixMs) -> usize {
        self.end_grace();
        let waiting: BTreeSet<_> = self
            .begun
            .iter()
            .filter_map(|key| self.messages.get(key)?.head()?.due_entry(*key))
            .collect();
        for due in &waiting {
            self.due.remove(due);
            // The backlog measures whether this node keeps up. These messages are delayed on
            // purpose, so they must not count.
            self.backlog.note_tried(*due);
        }
        self.grace = Grace { until, waiting };
        self.begun.len()
    }

    /// Returns the messages that wait for the grace to the list of due times.
    pub(super) fn end_grace(&mut self) {
        self.due.append(&mut self.grace.waiting);
    }

    /// Entries of the first `count` chunks of an upload. `None` if one is missing.
    pub(super) fn chunks(&self, id: MessageId, count: u32) -> Option<Vec<u64>> {
        let upload = self.uploads.get(&id);
        let mut indexes = Vec::new();
        for number in 0..count {
            let (index, _) = upload?.chunks.get(&number)?;
            indexes.push(*index);
        }
        Some(indexes)
    }

    /// Uploads in progress, each with the term in which it began.
    pub(super) fn uploads(&self) -> Vec<(MessageId, u64)> {
        self.uploads.iter().map(|(id, upload)| (*id, upload.term)).collect()
    }

    /// Notes that the entry at `index` concerns a message.
    fn touch(&mut self, index: u64, id: MessageId) {
        self.history.touch(index, id, false);
        self.note_id(id);
    }

    /// Like [`Self::touch`], for an `Abort`. Later chunks of the message are then refused.
    fn touch_aborted(&mut self, index: u64, id: MessageId) {
        self.history.touch(index, id, true);
        self.note_id(id);
    }

    fn note_id(&mut self, id: MessageId) {
        let highest = self.highest.entry(id.node).or_insert(id);
        *highest = id.max(*highest);
    }

    /// Decodes only those fields of a message that the index itself needs.
    fn head(&self, id: MessageId) -> Option<Head> {
        self.messages.get(&Key::of(id)?)?.head()
    }

    /// Returns where a message belongs among the due times, unless it is held.
    fn due_entry(&self, id: MessageId) -> Option<Due> {
        self.head(id)?.due_entry(Key::of(id)?)
    }

    /// Decodes a message.
    fn open(&self, id: MessageId) -> Option<(Head, QueuedMessage)> {
        self.messages.get(&Key::of(id)?)?.open(id)
    }

    /// Adds a message. `pin` is the index of its oldest record, `record` that of its envelope.
    fn insert(&mut self, message: QueuedMessage, pin: u64, record: u64, tried: AttemptFlags) {
        // Entries with invalid ids were refused before.
        let Some(key) = Key::of(message.id) else { return };
        let head = Head::new(&message, pin, record, tried);
        self.add(key, &head, Slot::new(&head, message));
    }

    /// Stores an encoded message, and enters it in everything that is derived from the messages.
    fn add(&mut self, key: Key, head: &Head, slot: Slot) {
        self.bytes += head.size;
        self.live_log_bytes += slot.log_bytes(head);
        self.schedule(key, head);
        self.holds.enter(key, head, &slot);
        self.totals.enter(key, &slot);
        self.pins.add(head.pin);
        self.changed.note(key);
        if head.tried.begun {
            self.begun.insert(key);
        }
        self.messages.insert(key, slot);
    }

    fn remove(&mut self, id: MessageId) {
        let Some(key) = Key::of(id) else { return };
        let Some(slot) = self.messages.remove(&key) else { return };
        let Some(head) = slot.head() else { return };

        self.bytes -= head.size;
        self.changed.note(key);
        self.live_log_bytes -= slot.log_bytes(&head);
        self.unschedule(key, &head);
        self.holds.leave(key, &head, &slot);
        self.totals.leave(key, &slot, &self.messages);
        self.loans.note_removal(key);
        self.begun.remove(&key);
        self.pins.remove(head.pin);
    }

    /// Marks a message as having an attempt in progress.
    fn mark_attempt_begun(&mut self, id: MessageId) {
        let Some(key) = Key::of(id) else { return };
        if let Some(slot) = self.messages.get_mut(&key) {
            slot.mark_begun(true);
            self.changed.note(key);
            self.begun.insert(key);
        }
    }

    /// Removes all attempt marks.
    fn clear_attempt_marks(&mut self) {
        for key in std::mem::take(&mut self.begun) {
            if let Some(slot) = self.messages.get_mut(&key) {
                slot.mark_begun(false);
                self.changed.note(key);
            }
        }
    }

    /// Adds a message to the counters and due times.
    fn schedule(&mut self, key: Key, head: &Head) {
        if head.held {
            self.held.insert(key);
        }
        if let Some(due) = head.due_entry(key) {
            self.backlog.enter(due);
            // A message can change while the deliverer has it, for example through a partial
            // outcome. It must then stay out of `due`, or it would be lent a second time.
            if self.loans.is_lent(key) {
                self.loans.due.insert(due);
                self.backlog.note_tried(due);
            } else {
                self.due.insert(due);
            }
        }
    }

    /// Removes a message from the counters and due times.
    fn unschedule(&mut self, key: Key, head: &Head) {
        self.held.remove(&key);
        if let Some(due) = head.due_entry(key) {
            self.due.remove(&due);
            self.grace.waiting.remove(&due);
            self.loans.due.remove(&due);
            self.backlog.leave(due);
        }
    }

    /// Whether a message waits because of an unplanned change of leader.
    fn is_in_grace(&self, id: MessageId, head: &Head) -> bool {
        let due = Key::of(id).and_then(|key| head.due_entry(key));
        due.is_some_and(|due| self.grace.waiting.contains(&due))
    }

    /// Adds a message to those that may be in flight and have to wait.
    fn add_to_grace(&mut self, id: MessageId) {
        if let Some(due) = self.due_entry(id)
            && self.due.remove(&due)
        {
            self.grace.waiting.insert(due);
            self.backlog.note_tried(due);
        }
    }

    /// Stores the new state of a message, or removes it if all recipients are finished. Returns
    /// true if it was removed.
    ///
    /// This ends the message's grace, so an operator's release or the former leader's last outcome
    /// takes effect at once. A caller that wants the grace to go on calls [`Self::add_to_grace`].
    fn replace(&mut self, old: &Head, mut message: QueuedMessage, tried: AttemptFlags) -> bool {
        if !message.recipients.iter().any(RecipientEntry::is_open) {
            self.remove(message.id);
            return true;
        }
        message.hold_if_all_members_are();

        let Some(key) = Key::of(message.id) else { return false };
        // Rescheduling makes the backlog forget that the message was tried, so that is restored.
        let was_tried = self.was_tried(message.id);
        self.unschedule(key, old);
        let head = Head::new(&message, old.pin, old.record, tried);
        self.schedule(key, &head);
        // If the deliverer has borrowed the message, it has planned with the old due time and needs
        // to look at the message again.
        if head.due_entry(key) != old.due_entry(key) {
            self.loans.note_change(key);
        }
        if was_tried && let Some(due) = head.due_entry(key) {
            self.backlog.note_tried(due);
        }
        self.changed.note(key);
        if !tried.begun {
            self.begun.remove(&key);
        }

        self.replace_slot(key, old, &head, Slot::new(&head, message));
        false
    }

    /// Stores the new encoding of a message, and updates the sizes, totals and holds.
    fn replace_slot(&mut self, key: Key, old: &Head, new: &Head, slot: Slot) {
        self.live_log_bytes += slot.log_bytes(new);
        if let Some(stored) = self.messages.get(&key) {
            self.totals.leave(key, stored, &self.messages);
            self.totals.enter(key, &slot);
        }
        if let Some(stored) = self.messages.get_mut(&key) {
            self.live_log_bytes -= stored.log_bytes(old);
            self.holds.leave(key, old, stored);
            self.holds.enter(key, new, &slot);
            *stored = slot;
        }
    }

    fn take_upload(&mut self, id: MessageId) -> Option<PendingUpload> {
        let upload = self.uploads.remove(&id)?;
        self.pins.remove(upload.pin);
        Some(upload)
    }

    /// Due entry of a message that waits for the end of the grace.
    fn grace_entry(&self, id: MessageId) -> Option<Due> {
        self.due_entry(id).filter(|due| self.grace.waiting.contains(due))
    }

    /// Adds the end of the grace to the message if it has to wait for it.
    fn with_grace(&self, head: &Head, mut message: QueuedMessage) -> Arc<QueuedMessage> {
        if self.is_in_grace(message.id, head) {
            message.not_before = self.grace.until;
        }
        Arc::new(message)
    }
}
