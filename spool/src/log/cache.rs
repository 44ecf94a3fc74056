//! The newest entries of one group in memory: those that are not on disk yet, and a cache of
//! earlier ones.

use std::collections::VecDeque;

use super::{Entry, Position};
use crate::limits::LOG_RECORD_OVERHEAD;

/// Number of an append, rising over all groups. Distinguishes an entry from another one that
/// replaced it after a truncation.
pub(super) type Ticket = u64;

/// Consecutive entries up to the group's last.
#[derive(Default)]
pub(super) struct Recent {
    items: VecDeque<(Ticket, Entry)>,
    /// Number of entries, from the first on, that are on disk. Only these may be evicted.
    durable_count: usize,
    /// Memory that the entries on disk use.
    evictable_bytes: usize,
}

impl Recent {
    /// Adds the group's new last entry, not on the disk yet.
    pub(super) fn push(&mut self, ticket: Ticket, entry: Entry) {
        self.items.push_back((ticket, entry));
    }

    /// The entry with this index, if it is in memory.
    pub(super) fn get(&self, index: u64) -> Option<&Entry> {
        let first_index = self.first_index()?;
        let at = usize::try_from(index.checked_sub(first_index)?).ok()?;
        self.items.get(at).map(|(_, entry)| entry)
    }

    /// The last entry's position.
    pub(super) fn last(&self) -> Option<Position> {
        self.items.back().map(|(_, entry)| entry.position)
    }

    /// Marks an entry as on disk. Ignored if the entry was dropped or replaced meanwhile.
    pub(super) fn mark_durable(&mut self, ticket: Ticket) {
        if let Some((next_ticket, entry)) = self.items.get(self.durable_count)
            && *next_ticket == ticket
        {
            self.evictable_bytes += memory_bytes(entry);
            self.durable_count += 1;
        }
    }

    /// Drops the entries from `index` on.
    pub(super) fn drop_from(&mut self, index: u64) {
        while let Some((_, entry)) = self.items.pop_back_if(|(_, e)| e.position.index >= index) {
            // The removed entry was at position `len()`. Check whether it was among those on disk.
            if self.durable_count > self.items.len() {
                self.durable_count -= 1;
                self.evictable_bytes -= memory_bytes(&entry);
            }
        }
    }

    /// Drops the entries up to and including `index`.
    pub(super) fn drop_through(&mut self, index: u64) {
        while let Some((_, entry)) = self.items.pop_front_if(|(_, e)| e.position.index <= index) {
            self.account_for_removed_front(&entry);
        }
    }

    /// Ticket of the oldest entry that may be evicted.
    pub(super) fn oldest_evictable(&self) -> Option<Ticket> {
        if self.durable_count == 0 {
            return None;
        }
        self.items.front().map(|(ticket, _)| *ticket)
    }

    /// Drops the oldest entry if it is on disk.
    pub(super) fn evict(&mut self) {
        if self.durable_count > 0
            && let Some((_, entry)) = self.items.pop_front()
        {
            self.account_for_removed_front(&entry);
        }
    }

    /// Memory used by the entries that may be evicted.
    pub(super) const fn evictable_bytes(&self) -> usize {
        self.evictable_bytes
    }

    fn first_index(&self) -> Option<u64> {
        self.items.front().map(|(_, entry)| entry.position.index)
    }

    /// Updates the counts of entries on disk after the first entry has been removed.
    fn account_for_removed_front(&mut self, entry: &Entry) {
        if self.durable_count > 0 {
            self.durable_count -= 1;
            self.evictable_bytes -= memory_bytes(entry);
        }
    }
}

/// Memory that an entry uses.
pub(super) fn memory_bytes(entry: &Entry) -> usize {
    entry.payload.len() + LOG_RECORD_OVERHEAD
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn entry(index: u64) -> Entry {
        Entry { position: Position { term: 1, index }, payload: Bytes::from_static(b"12345") }
    }

    #[test]
    fn evicts_only_entries_on_disk() {
        let mut recent = Recent::default();
        for i in 0..4 {
            recent.push(i, entry(10 + i));
        }
        recent.evict();
        assert_eq!(recent.get(10), Some(&entry(10)));
        recent.mark_durable(0);
        recent.mark_durable(1);
        assert_eq!(recent.evictable_bytes(), 2 * memory_bytes(&entry(0)));
        assert_eq!(recent.oldest_evictable(), Some(0));
        recent.evict();
        recent.evict();
        recent.evict();
        assert_eq!((recent.get(11), recent.get(12)), (None, Some(&entry(12))));
        assert_eq!(recent.evictable_bytes(), 0);
    }

    #[test]
    fn replaced_entry_is_not_taken_for_its_successor() {
        let mut recent = Recent::default();
        recent.push(0, entry(5));
        recent.push(1, entry(6));
        recent.drop_from(6);
        recent.push(2, entry(6));
        recent.mark_durable(0);
        recent.mark_durable(1);
        assert_eq!(recent.evictable_bytes(), memory_bytes(&entry(5)));
        recent.mark_durable(2);
        assert_eq!(recent.evictable_bytes(), 2 * memory_bytes(&entry(5)));
        recent.drop_through(5);
        assert_eq!(recent.evictable_bytes(), memory_bytes(&entry(6)));
        recent.drop_from(0);
        assert_eq!((recent.evictable_bytes(), recent.last()), (0, None));
    }

    #[test]
    fn entries_purged_before_they_are_placed_are_ignored() {
        let mut recent = Recent::default();
        for i in 0..3 {
            recent.push(i, entry(i));
        }
        recent.drop_through(1);
        recent.mark_durable(0);
        recent.mark_durable(1);
        assert_eq!(recent.evictable_bytes(), 0);
        recent.mark_durable(2);
        assert_eq!(recent.oldest_evictable(), Some(2));
    }
}
