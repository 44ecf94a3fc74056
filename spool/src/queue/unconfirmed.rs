//! The queue of a partition as the log of one replica describes it, without a leader to confirm it.
//!
//! After a restart, and after the loss of a majority, a replica does not know which of its last
//! entries are committed, so its index ends before them. But most of them are: they contain mail
//! that got its `250`. For operators, they are applied to a copy of the index.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use ppsw_base::MessageId;
use tokio::sync::Mutex;

use super::{
    entry,
    index::{self, Index},
    machine::QueueMachine,
    message::QueuedMessage,
};
use crate::{
    group::{Group, Position},
    limits::LIST_PAGE_MESSAGES,
    log::LogError,
};

/// A copy that nobody has asked for is dropped after this time, because it may need as much memory
/// as the index.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// A copy of a replica's index, with all entries of its log applied, committed or not.
pub struct Unconfirmed {
    pub(super) index: Index,
    basis: Basis,
}

/// The state of the replica from which a copy was made.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Basis {
    /// The last entry in its index.
    applied: Option<u64>,
    /// The last entry in its log.
    last: Option<Position>,
}

impl Unconfirmed {
    /// Iterates over all messages, oldest first.
    pub fn messages(self: &Arc<Self>) -> impl Iterator<Item = Arc<QueuedMessage>> + Send + use<> {
        self.messages_after(None)
    }

    /// Like [`Self::messages`], but leaves out those up to the id `start`.
    pub fn messages_after(
        self: &Arc<Self>,
        start: Option<MessageId>,
    ) -> impl Iterator<Item = Arc<QueuedMessage>> + Send + use<> {
        let copy = Arc::clone(self);
        index::all(move |after| copy.index.page(after.or(start), LIST_PAGE_MESSAGES))
    }
}

/// The last copy of a replica's index, and when it was last used.
#[derive(Default)]
pub(super) struct UnconfirmedCache(Mutex<Option<(Arc<Unconfirmed>, Instant)>>);

impl UnconfirmedCache {
    /// Returns the last copy, or a new one if the replica has changed. Reads only the entries that
    /// the index lacks.
    pub(super) async fn get(
        &self,
        machine: &QueueMachine,
        group: &Group,
        now: Instant,
    ) -> Result<Arc<Unconfirmed>, LogError> {
        let mut cached = self.0.lock().await;
        let last = group.last();
        let applied = machine.lock().index.applied();
        if let Some((copy, last_used)) = &mut *cached
            && copy.basis == (Basis { applied, last })
        {
            *last_used = now;
            return Ok(Arc::clone(copy));
        }

        // Free the old copy before the new one needs the memory.
        *cached = None;
        let mut index = machine.lock().index.clone();
        // More entries may have been applied since the check above.
        let applied = index.applied();
        let replay_after = applied.max(group.last_checkpoint().upto);
        group.replay(replay_after, |at, payload| apply(&mut index, at, payload)).await?;
        let copy = Arc::new(Unconfirmed { index, basis: Basis { applied, last } });
        *cached = Some((Arc::clone(&copy), now));
        Ok(copy)
    }

    /// Drops the copy if nobody needs it any more.
    pub(super) fn forget_idle(&self, now: Instant) {
        // Somebody is using it if it is locked.
        let Ok(mut cached) = self.0.try_lock() else { return };
        if let Some((_, last_used)) = &*cached
            && now.saturating_duration_since(*last_used) >= IDLE_MAX
        {
            *cached = None;
        }
    }
}

/// Applies an entry as [`QueueMachine`] would.
fn apply(index: &mut Index, at: Position, payload: &Bytes) {
    let bytes = payload.len() as u64;
    match entry::decode(payload) {
        // An entry that is refused changes nothing.
        Ok(change) => drop(index.apply(at, bytes, change)),
        Err(_) => index.refuse(at, bytes),
    }
}
