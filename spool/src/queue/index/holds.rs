//! Finds held messages without reading the others. A quarantine can be much larger than the rest
//! of the queue. This is derived from the messages, so checkpoints do not contain it.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use ppsw_base::{MessageId, Owner, Recipient, UnixMs};

use super::{
    Index, Key,
    slot::{Head, Slot},
};
use crate::queue::message::QueuedMessage;

/// Secondary indexes of the held messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Holds {
    /// Held spam, by the [`quarantine_key`] of each open recipient.
    spam: BTreeMap<String, BTreeSet<Key>>,
    /// All held messages except the spam of strangers.
    pub(super) for_review: BTreeSet<Key>,
}

/// Returns the address under which the held spam of a recipient is found: the main address of its
/// owner, whichever alias the sender has used. Spam without an owner is under the empty address.
#[must_use]
pub fn quarantine_key(recipient: &Recipient) -> String {
    match &recipient.owner {
        Owner::Account(id) => id.address.to_lowercase(),
        Owner::Nobody => String::new(),
        Owner::Unrecorded | Owner::Redirected => recipient.address.to_lowercase(),
    }
}

/// Decodes a message only if it is held, so that other mail costs nothing.
fn decode_if_held(key: Key, head: &Head, slot: &Slot) -> Option<QueuedMessage> {
    if !head.held {
        return None;
    }
    let (_, message) = slot.open(key.id())?;
    Some(message)
}

/// The addresses in whose quarantine a message is. There are none unless it is held as spam.
fn quarantine_keys(message: &QueuedMessage) -> impl Iterator<Item = String> {
    message.quarantined().map(|entry| quarantine_key(&entry.recipient))
}

impl Holds {
    /// Adds a message to the indexes, if it is held.
    pub(super) fn enter(&mut self, key: Key, head: &Head, slot: &Slot) {
        let Some(message) = decode_if_held(key, head, slot) else { return };
        if !(message.is_held_as_spam() && message.is_from_stranger()) {
            self.for_review.insert(key);
        }
        for address in quarantine_keys(&message) {
            self.spam.entry(address).or_default().insert(key);
        }
    }

    /// Removes a message from the indexes, if it is held.
    pub(super) fn leave(&mut self, key: Key, head: &Head, slot: &Slot) {
        let Some(message) = decode_if_held(key, head, slot) else { return };
        self.for_review.remove(&key);
        for address in quarantine_keys(&message) {
            let Some(keys) = self.spam.get_mut(&address) else { continue };
            keys.remove(&key);
            if keys.is_empty() {
                self.spam.remove(&address);
            }
        }
    }
}

impl Index {
    /// Returns up to `limit` held messages after `after`, leaving out the spam of strangers.
    pub(in crate::queue) fn for_review(
        &self,
        after: Option<MessageId>,
        limit: usize,
    ) -> Vec<Arc<QueuedMessage>> {
        let from = after.and_then(Key::of).map_or(Bound::Unbounded, Bound::Excluded);
        let keys = self.holds.for_review.range((from, Bound::Unbounded)).take(limit);
        keys.filter_map(|key| self.get(key.id())).collect()
    }

    /// The first `limit` addresses with this prefix for which spam is held.
    pub(in crate::queue) fn spam_recipients(&self, prefix: &str, limit: usize) -> Vec<String> {
        let found = self.holds.spam.range(prefix.to_owned()..).map(|(address, _)| address);
        found.take_while(|address| address.starts_with(prefix)).take(limit).cloned().collect()
    }

    /// The next `limit` addresses after `last` for which spam is held.
    pub(in crate::queue) fn spam_recipients_after(&self, last: &str, limit: usize) -> Vec<String> {
        let later = self.holds.spam.range::<str, _>((Bound::Excluded(last), Bound::Unbounded));
        later.map(|(address, _)| address).take(limit).cloned().collect()
    }

    /// The newest `limit` messages that are held as spam for an address.
    pub(in crate::queue) fn spam_for(&self, address: &str, limit: usize) -> Vec<MessageId> {
        let keys = self.holds.spam.get(address).into_iter().flatten();
        keys.rev().take(limit).map(|key| key.id()).collect()
    }

    /// When the oldest message that is not held was received.
    pub(in crate::queue) fn oldest_queued(&self) -> Option<UnixMs> {
        // Both are sorted, so the first difference is the first message that is not held.
        let mut held = self.held.iter();
        let key = self.messages.keys().find(|key| held.next() != Some(*key))?;
        self.get(key.id()).map(|message| message.envelope.received)
    }
}
