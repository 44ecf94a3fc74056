//! Lends due messages to the deliverer, which is the code that makes delivery attempts.
//!
//! A lent message is taken off the list of due messages until it is given back. So the deliverer
//! gets it only once, however long the delivery takes to start.

use std::collections::BTreeSet;

use ppsw_base::{MessageId, UnixMs};

use super::{
    Index,
    key::{Due, Key},
};
use crate::queue::message::Turn;

/// The messages that the deliverer has. Not replicated: a new leader has lent nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Loans {
    lent: BTreeSet<Key>,
    /// Their due times. With these, a change of leader need not decode the messages.
    pub(super) due: BTreeSet<Due>,
    /// Messages that have got another due time, or have left the queue, while they were lent.
    changed: BTreeSet<Key>,
}

impl Loans {
    pub(super) fn is_lent(&self, key: Key) -> bool {
        self.lent.contains(&key)
    }

    /// Notes that a message was rescheduled, if it is lent.
    pub(super) fn note_change(&mut self, key: Key) {
        if self.is_lent(key) {
            self.changed.insert(key);
        }
    }

    /// Sets a loan aside while its message is rewritten, so that the rewrite does not look like a
    /// removal. Returns whether there was a loan, which [`Self::resume`] must then restore.
    pub(super) fn suspend(&mut self, key: Key) -> bool {
        self.lent.remove(&key)
    }

    pub(super) fn resume(&mut self, key: Key) {
        self.lent.insert(key);
    }

    /// Ends the loan of a message that has left the queue, and notes that as a change.
    pub(super) fn note_removal(&mut self, key: Key) {
        if self.lent.remove(&key) {
            self.changed.insert(key);
        }
    }
}

impl Index {
    /// Returns up to `limit` messages that are due at `now`, earliest first. `turn` selects either
    /// first attempts or retries.
    pub(in crate::queue) fn lendable(
        &mut self,
        now: UnixMs,
        turn: Turn,
        limit: usize,
        except: &BTreeSet<MessageId>,
    ) -> Vec<MessageId> {
        let due = self.due(now, turn, limit.saturating_add(except.len()));
        due.into_iter().filter(|id| !except.contains(id)).take(limit).collect()
    }

    /// Lends the messages that [`Self::lendable`] returns.
    pub(in crate::queue) fn lend(
        &mut self,
        now: UnixMs,
        turn: Turn,
        limit: usize,
        except: &BTreeSet<MessageId>,
    ) -> Vec<MessageId> {
        let mut lent = Vec::new();
        for id in self.lendable(now, turn, limit, except) {
            let Some(due) = self.due_entry(id) else { continue };
            self.due.remove(&due);
            self.backlog.note_tried(due);
            self.loans.lent.insert(due.key());
            self.loans.due.insert(due);
            lent.push(id);
        }
        lent
    }

    /// Ends a loan, if there is one. The message is lent again when it is due.
    pub(in crate::queue) fn give_back(&mut self, id: MessageId) {
        let Some(key) = Key::of(id) else { return };
        self.loans.changed.remove(&key);
        if self.loans.lent.remove(&key)
            && let Some(due) = self.due_entry(id)
        {
            self.loans.due.remove(&due);
            self.due.insert(due);
        }
    }

    /// Notes that the deliverer keeps a message and knows all its changes so far. Returns whether a
    /// first attempt or a retry is next, or `None` if the message has left the queue.
    pub(in crate::queue) fn renew_loan(&mut self, id: MessageId) -> Option<Turn> {
        self.loans.changed.remove(&Key::of(id)?);
        self.head(id).map(|head| head.turn())
    }

    /// Returns and forgets the messages that were rescheduled or removed while they were lent.
    pub(in crate::queue) fn take_changed_loans(&mut self) -> Vec<MessageId> {
        std::mem::take(&mut self.loans.changed).into_iter().map(Key::id).collect()
    }

    /// Ends all loans, because the leader has changed.
    pub(in crate::queue) fn end_loans(&mut self) {
        let mut ended = std::mem::take(&mut self.loans);
        self.due.append(&mut ended.due);
    }
}
