//! The backlog: messages that are due, and for which the deliverer has not yet begun an attempt.
//!
//! Only they show that a node does not keep up. All other messages wait for something else: an
//! operator, the time of their next attempt, or a destination that is slow or down.

use std::{collections::BTreeSet, ops::Bound};

use ppsw_base::{MessageId, UnixMs};

use super::{
    Index,
    key::{Due, Key},
};
use crate::queue::message::Turn;

/// Counts the backlog. Not replicated: a new leader has to try the messages itself.
#[derive(Clone, Debug, Default)]
pub(super) struct Backlog {
    /// The time up to which `count` includes due messages.
    horizon: UnixMs,
    count: usize,
    /// Messages that were tried, but have no outcome yet. The attempt may have ended without one,
    /// because the destination was full.
    tried: BTreeSet<Key>,
}

impl Backlog {
    /// Whether a message is due for its first attempt by the horizon.
    fn is_within_horizon(&self, due: Due) -> bool {
        due <= Due::last_at(Turn::First, self.horizon)
    }

    /// Notes a message that has got a due time.
    pub(super) fn enter(&mut self, due: Due) {
        if self.is_within_horizon(due) {
            self.count += 1;
        }
    }

    /// Forgets a message that has lost its due time.
    pub(super) fn leave(&mut self, due: Due) {
        let was_tried = self.tried.remove(&due.key());
        if !was_tried && self.is_within_horizon(due) {
            self.count -= 1;
        }
    }

    /// Stops counting a message because an attempt has begun. The message must have been passed to
    /// [`Self::enter`] before.
    pub(super) fn note_tried(&mut self, due: Due) {
        let is_first_attempt = due < Due::first_of(Turn::Again);
        if is_first_attempt && self.tried.insert(due.key()) && self.is_within_horizon(due) {
            self.count -= 1;
        }
    }
}

impl Index {
    /// Number of messages in the backlog at `now`. Looks only at those that have become due since
    /// the last call, so each message costs one step, however long the queue is.
    pub(in crate::queue) fn backlog(&mut self, now: UnixMs) -> usize {
        let Backlog { horizon, count, tried } = &mut self.backlog;
        let from = Bound::Excluded(Due::last_at(Turn::First, now.min(*horizon)));
        let to = Bound::Included(Due::last_at(Turn::First, now.max(*horizon)));
        let crossed = self.due.range((from, to)).filter(|due| !tried.contains(&due.key())).count();

        // The clock may have been set back.
        *count = if now >= *horizon { *count + crossed } else { *count - crossed };
        *horizon = now;
        *count
    }

    /// Takes a message out of the backlog, because an attempt has begun.
    pub(in crate::queue) fn note_tried(&mut self, id: MessageId) {
        if let Some(due) = self.due_entry(id) {
            self.backlog.note_tried(due);
        }
    }

    /// Whether a message was tried here, and has no outcome yet.
    pub(super) fn was_tried(&self, id: MessageId) -> bool {
        Key::of(id).is_some_and(|key| self.backlog.tried.contains(&key))
    }
}
