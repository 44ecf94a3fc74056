//! Waiting mail, in the order in which it leaves. Senders take turns, so a personal message does
//! not wait behind a mail merge. This module does no I/O.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

use ppsw_base::MessageId;

/// Names a transaction in all attempts: its message, and a hash of its first address.
pub(super) type TransactionKey = (MessageId, u64);

/// The fair queues of a destination, indexed by [`fair_queue_index`]. An item is a transaction and
/// the number of its entry in the allocator, which skips the item if that entry is gone.
pub(super) type FairQueues = [FairQueue<(TransactionKey, u64)>; 4];

/// Returns the index of a fair queue. Mail that was tried before does not hold up fresh mail, nor
/// do large messages hold up small ones.
pub(super) fn fair_queue_index(is_retry: bool, is_large: bool) -> usize {
    usize::from(is_retry) + 2 * usize::from(is_large)
}

#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// The senders that have mail, beginning with the one whose turn it is.
    senders: VecDeque<Arc<str>>,
    /// The items of each sender, oldest first. A sender without items is removed.
    waiting: HashMap<Arc<str>, VecDeque<T>>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { senders: VecDeque::new(), waiting: HashMap::new() }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn push(&mut self, sender: &str, item: T) {
        if let Some(waiting) = self.waiting.get_mut(sender) {
            return waiting.push_back(item);
        }
        let sender: Arc<str> = sender.into();
        self.senders.push_back(Arc::clone(&sender));
        self.waiting.insert(sender, [item].into());
    }

    pub(super) fn first(&self) -> Option<&T> {
        self.waiting.get(self.senders.front()?)?.front()
    }

    /// Removes the first item, and returns its sender, who goes to the end of the queue.
    pub(super) fn pop(&mut self) -> Option<Arc<str>> {
        let sender = self.senders.pop_front()?;
        let waiting = self.waiting.get_mut(&sender)?;
        waiting.pop_front();
        if waiting.is_empty() {
            self.waiting.remove(&sender);
        } else {
            self.senders.push_back(Arc::clone(&sender));
        }
        Some(sender)
    }

    pub(super) fn sender_count(&self) -> usize {
        self.senders.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.senders.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_take_turns() {
        let mut line = FairQueue::default();
        for (sender, item) in [("news", 1), ("news", 2), ("news", 3), ("anna", 4)] {
            line.push(sender, item);
        }
        let served = std::iter::from_fn(|| line.first().copied().inspect(|_| _ = line.pop()));
        assert_eq!(Vec::from_iter(served), [1, 4, 2, 3]);
        assert!(line.is_empty());
    }
}
