//! Reports which part of the log the queue needs, and why.
//!
//! A replica rebuilds the queue by *replaying* the log. Each message and each upload has a *pin*:
//! the index of the oldest entry that is needed to rebuild it. The log must be kept from the lowest
//! pin on, and sometimes from an earlier entry on which later decisions depend (`queue::history`).

use std::ops::Bound;

use ppsw_base::MessageId;

use super::{Index, key::Key};
use crate::queue::message::Body;

/// Reason why a replay needs its first entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::queue) enum Pin {
    /// A queued message.
    Message(MessageId),
    /// A message that is being received.
    Upload(MessageId),
    /// Recent entries on which the decision about later ones may depend.
    History,
    /// No reason: all applied entries may be freed.
    Nobody,
}

impl Index {
    /// Approximate size of the log entries that messages and uploads need.
    pub(in crate::queue) fn live(&self) -> u64 {
        let chunks = self.uploads.values().flat_map(|upload| upload.chunks.values());
        let upload_bytes: u64 = chunks.map(|(_, bytes)| bytes).sum();
        self.live_log_bytes.saturating_add(upload_bytes)
    }

    /// The first index that a replay needs if all entries up to `applied` are applied, and the
    /// reason.
    pub(in crate::queue) fn first_pin(&mut self, applied: u64) -> (u64, Pin) {
        let first_needed = self.checkpoint(applied).map_or(0, |start| start.saturating_add(1));
        let reason = if self.pins.first() == Some(first_needed) {
            self.holder_of(first_needed)
        } else if first_needed <= applied {
            Pin::History
        } else {
            Pin::Nobody
        };
        (first_needed, reason)
    }

    /// Finds the upload or message whose oldest entry is at `pin`.
    fn holder_of(&self, pin: u64) -> Pin {
        for (id, upload) in &self.uploads {
            if upload.pin == pin {
                return Pin::Upload(*id);
            }
        }
        for (key, slot) in &self.messages {
            if slot.head().is_some_and(|head| head.pin == pin) {
                return Pin::Message(key.id());
            }
        }
        Pin::History
    }

    /// Scans the next `limit` messages after `after`, because there may be too many for one call.
    /// Returns the pin and id of each one whose pin is at most `upto`, and the `after` for the next
    /// call, which is `None` at the end of the queue.
    pub(in crate::queue) fn pinning(
        &self,
        upto: u64,
        after: Option<MessageId>,
        limit: usize,
    ) -> (Vec<(u64, MessageId)>, Option<MessageId>) {
        let from = after.and_then(Key::of).map_or(Bound::Unbounded, Bound::Excluded);
        let mut pinned = Vec::new();
        let mut last = None;
        let mut scanned_count = 0;
        for (key, slot) in self.messages.range((from, Bound::Unbounded)).take(limit) {
            last = Some(key.id());
            scanned_count += 1;
            if let Some(head) = slot.head().filter(|head| head.pin <= upto) {
                pinned.push((head.pin, key.id()));
            }
        }

        let continue_after = if scanned_count == limit { last } else { None };
        (pinned, continue_after)
    }

    /// The messages that have bytes in an entry.
    pub(in crate::queue) fn stored_in(&self, index: u64) -> Vec<MessageId> {
        let mut ids = Vec::new();
        for (key, slot) in &self.messages {
            // Only messages whose entries surround this one are worth decoding.
            if !slot.head().is_some_and(|head| (head.pin..=head.record).contains(&index)) {
                continue;
            }
            let Some((head, message)) = slot.open(key.id()) else { continue };
            let has_chunk =
                matches!(&message.body, Body::Chunks { indexes } if indexes.contains(&index));
            if head.record == index || has_chunk {
                ids.push(message.id);
            }
        }
        ids
    }

    /// The first index that a message needs.
    pub(in crate::queue) fn pin_of(&self, id: MessageId) -> Option<u64> {
        self.head(id).map(|head| head.pin)
    }

    /// Whether any record of a message or upload has an index up to `upto`.
    pub(in crate::queue) fn pins_upto(&self, upto: u64) -> bool {
        self.pins.first().is_some_and(|pin| pin <= upto)
    }

    /// Returns the lowest index from `upto` on after which a replay may start. It must not start
    /// between a refused entry and the earlier entry that caused the refusal.
    pub(in crate::queue) fn reach(&self, upto: u64) -> u64 {
        self.history.next_allowed_start(upto)
    }

    /// The oldest entry on which the decision about later ones may depend.
    pub(in crate::queue) fn remembered(&self) -> Option<u64> {
        self.history.oldest()
    }

    /// Uploads that began up to `upto`.
    pub(in crate::queue) fn uploads_upto(&self, upto: u64) -> Vec<MessageId> {
        let old = self.uploads.iter().filter(|(_, upload)| upload.pin <= upto);
        old.map(|(id, _)| *id).collect()
    }
}
