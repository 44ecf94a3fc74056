//! Accepts a message at most once for its idempotency key, and answers questions about keys.
//!
//! The key is in the same log entry as its message, so no crash can store one without the other.

use std::time::Duration;

use ppsw_base::FirstUse;

use super::{entry, replica::Replica};
use crate::{
    group::ProposeError,
    limits::{IMPORT_BYTES, IMPORTS_MAX, KEY_BYTES},
};

/// The answer to a message with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keyed {
    Accepted,
    /// Another message has used the key, so this one is not in the queue.
    Known(FirstUse),
}

impl Replica {
    /// Returns the message that has used a key. `None` proves nothing, because an entry with the key
    /// may be under way, unless [`Self::close_keys`] has succeeded before.
    pub fn first_use(&self, hash: u128) -> Option<FirstUse> {
        let now = self.clock.now();
        self.machine.lock().index.keys().get_at(hash, now)
    }

    /// Makes sure that the partition takes no further keys, so that another one can take its place.
    ///
    /// # Errors
    /// An error of the proposal.
    pub async fn close_keys(&self, deadline: Duration) -> Result<(), ProposeError> {
        if !self.has_closed_keys() {
            self.propose(entry::close_keys(), deadline).await?;
        }
        Ok(())
    }

    pub fn has_closed_keys(&self) -> bool {
        self.machine.lock().index.keys().is_closed()
    }

    /// Returns how much of the room in a checkpoint is used, as a number of imports. Imports and keys
    /// share that room, which ends at [`IMPORTS_MAX`].
    pub fn remembered(&self) -> usize {
        let state = self.machine.lock();
        state.index.imports().len() + state.index.keys().len() * KEY_BYTES / IMPORT_BYTES
    }

    pub(super) fn has_room_for_key(&self) -> bool {
        let now = self.clock.now();
        self.remembered() < IMPORTS_MAX || self.machine.lock().index.keys().has_expired_key(now)
    }
}
