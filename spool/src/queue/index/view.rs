//! Access to the index for tests.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_base::{MessageId, UnixMs};

use super::Index;
use crate::queue::{
    history::History,
    message::{Body, QueuedMessage},
};

/// The state of a queue that must be equal on all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::queue) struct View {
    messages: BTreeMap<MessageId, MessageView>,
    /// The chunks of each message that is not yet accepted. The inner map leads from the number of
    /// a chunk to its log index and its length.
    uploads: BTreeMap<MessageId, BTreeMap<u32, (u64, u64)>>,
    due: BTreeSet<(UnixMs, MessageId)>,
    /// The messages that have a delivery attempt without an outcome.
    begun: BTreeSet<MessageId>,
    total_bytes: u64,
    held_count: usize,
    import_count: usize,
    /// The uses of the few idempotency keys that tests have, and whether further ones are refused.
    keys: ([Option<ppsw_base::FirstUse>; 3], bool),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct MessageView {
    message: QueuedMessage,
    has_recorded_outcome: bool,
}

impl View {
    /// Number of messages.
    pub(in crate::queue) fn len(&self) -> usize {
        self.messages.len()
    }

    /// Returns the view without storage locations: it drops the uploads and the log indexes of the
    /// bodies. Views from before and after a message is moved within the log are then equal.
    pub(in crate::queue) fn but_places(mut self) -> Self {
        self.uploads.clear();
        for MessageView { message, .. } in self.messages.values_mut() {
            message.body = Body::Inline { index: 0 };
        }
        self
    }
}

impl Index {
    /// Creates an empty index whose [`History`] remembers the last `window_len` log entries.
    pub(in crate::queue) fn with_history(window_len: u64) -> Self {
        Self { history: History::new(window_len), ..Self::default() }
    }

    /// Sets how many log entries the [`History`] remembers. A test that has changed this number
    /// must set it again after loading a local checkpoint, which does not store it.
    pub(in crate::queue) fn set_history(&mut self, window_len: u64) {
        self.history.set_window_len(window_len);
    }

    pub(in crate::queue) fn view(&self) -> View {
        let messages = self.messages.iter().map(|(key, slot)| {
            let (head, message) = slot.open(key.id()).unwrap();
            (key.id(), MessageView { message, has_recorded_outcome: head.tried.recorded })
        });
        View {
            messages: messages.collect(),
            uploads: self.uploads.iter().map(|(id, upload)| (*id, upload.chunks.clone())).collect(),
            due: self.due.iter().map(|due| (due.due(), due.key().id())).collect(),
            begun: self.begun.iter().map(|key| key.id()).collect(),
            total_bytes: self.bytes,
            held_count: self.held.len(),
            import_count: self.imports.len(),
            keys: ([0, 1, 2].map(|hash| self.keys.get(hash)), self.keys.is_closed()),
        }
    }
}
