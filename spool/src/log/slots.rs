//! The places of one group's entries on disk. Each entry uses only 8 bytes, because generation and
//! term are stored once for each run of entries.

use std::collections::VecDeque;

/// Place of an entry on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Slot {
    /// The number of the segment that contains the entry.
    pub(super) generation: u64,
    pub(super) term: u64,
    pub(super) offset: u32,
    /// Length of the payload.
    pub(super) len: u32,
}

/// The part of a slot that each entry stores.
#[derive(Clone, Copy, Debug)]
struct Place {
    offset: u32,
    len: u32,
}

/// Entries from `first` up to the next run are in the same segment and have the same term.
#[derive(Clone, Copy, Debug)]
struct Run {
    first: u64,
    generation: u64,
    term: u64,
}

/// Pairs of a segment's generation and a number of entries that were dropped from that segment.
pub(super) type Dropped = Vec<(u64, u64)>;

/// The slots of consecutive entries.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// Index of `places[0]`.
    first: u64,
    places: VecDeque<Place>,
    /// Sorted by `first`. The earliest run begins at or before the first entry.
    runs: VecDeque<Run>,
}

impl Slots {
    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    pub(super) fn len(&self) -> u64 {
        self.places.len() as u64
    }

    /// Index of the first entry, or the lowest index that the next one may have.
    pub(super) const fn first(&self) -> u64 {
        self.first
    }

    /// Adds an entry. It must follow the last one; the first entry may have any index.
    ///
    /// # Errors
    /// The index that was expected.
    pub(super) fn push(&mut self, index: u64, slot: Slot) -> Result<(), u64> {
        let next = self.first.saturating_add(self.len());
        if self.places.is_empty() {
            self.first = index;
            self.runs.clear();
        } else if index != next {
            return Err(next);
        }
        let Slot { generation, term, offset, len } = slot;
        if !self.runs.back().is_some_and(|run| run.generation == generation && run.term == term) {
            self.runs.push_back(Run { first: index, generation, term });
        }
        self.places.push_back(Place { offset, len });
        Ok(())
    }

    pub(super) fn get(&self, index: u64) -> Option<Slot> {
        let Place { offset, len } = self.place(index)?;
        let run = self.runs.partition_point(|run| run.first <= index).checked_sub(1)?;
        let Run { generation, term, .. } = *self.runs.get(run)?;
        Some(Slot { generation, term, offset, len })
    }

    /// Returns the index and the payload length of the entry whose record begins at this place.
    pub(super) fn find(&self, generation: u64, offset: u32) -> Option<(u64, u32)> {
        let end = self.first.saturating_add(self.len());
        for (at, run) in self.runs.iter().enumerate() {
            if run.generation != generation {
                continue;
            }
            let run_end = self.runs.get(at + 1).map_or(end, |next| next.first);
            for index in run.first.max(self.first)..run_end {
                if let Some(place) = self.place(index)
                    && place.offset == offset
                {
                    return Some((index, place.len));
                }
            }
        }
        None
    }

    fn place(&self, index: u64) -> Option<Place> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.places.get(at).copied()
    }

    /// Drops the entries from `index` on.
    pub(super) fn drop_from(&mut self, index: u64) -> Dropped {
        let end = self.first.saturating_add(self.len());
        let from = index.max(self.first);
        let dropped = self.count_by_generation(from, end);
        let kept_places = usize::try_from(from - self.first).unwrap_or(usize::MAX);
        self.places.truncate(kept_places);
        self.runs.truncate(self.runs.partition_point(|run| run.first < from));
        self.shrink();
        dropped
    }

    /// Drops the entries before `begin`. If none is left, the next one may begin there.
    pub(super) fn drop_before(&mut self, begin: u64) -> Dropped {
        let end = self.first.saturating_add(self.len());
        let upto = begin.min(end);
        let dropped = self.count_by_generation(self.first, upto);
        let dropped_places = usize::try_from(upto.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.places.drain(..dropped_places.min(self.places.len()));

        // Keep the last run that starts at or before `begin`, because it describes that entry.
        let obsolete_runs = self.runs.partition_point(|run| run.first <= begin).saturating_sub(1);
        self.runs.drain(..obsolete_runs);
        self.first = self.first.max(begin);
        self.shrink();
        dropped
    }

    /// Number of entries in `from..upto` by generation.
    fn count_by_generation(&self, from: u64, upto: u64) -> Dropped {
        let mut counts = Dropped::new();
        for (at, run) in self.runs.iter().enumerate() {
            let run_end = self.runs.get(at + 1).map_or(u64::MAX, |next| next.first);
            let begin = run.first.max(from);
            let entries = run_end.min(upto).saturating_sub(begin);
            if entries > 0 {
                counts.push((run.generation, entries));
            }
        }
        counts
    }

    /// Frees the memory that a long backlog needed.
    fn shrink(&mut self) {
        if self.places.len() < self.places.capacity() / 4 {
            self.places.shrink_to(self.places.len() * 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(generation: u64, term: u64, offset: u32) -> Slot {
        Slot { generation, term, offset, len: offset + 1 }
    }

    /// Entries 10 to 19, in segments 1 and 2, with terms 1 and 3.
    fn some() -> Slots {
        let mut slots = Slots::default();
        for index in 10..20 {
            let (generation, term) = (1 + index / 15, if index < 13 { 1 } else { 3 });
            slots.push(index, slot(generation, term, index as u32)).unwrap();
        }
        slots
    }

    #[test]
    fn entry_uses_eight_bytes() {
        assert_eq!(size_of::<Place>(), 8);
    }

    #[test]
    fn returns_pushed_slots() {
        let mut slots = some();
        assert_eq!((slots.first(), slots.len(), slots.runs.len()), (10, 10, 3));
        assert_eq!(slots.get(9), None);
        assert_eq!(slots.get(12), Some(slot(1, 1, 12)));
        assert_eq!(slots.get(13), Some(slot(1, 3, 13)));
        assert_eq!(slots.get(19), Some(slot(2, 3, 19)));
        assert_eq!(slots.get(20), None);
        assert_eq!(slots.push(21, slot(2, 3, 0)), Err(20));
    }

    #[test]
    fn finds_an_entry_by_its_place() {
        let mut slots = some();
        slots.drop_before(12);
        assert_eq!(slots.find(1, 12), Some((12, 13)));
        assert_eq!(slots.find(2, 19), Some((19, 20)));
        assert_eq!(slots.find(1, 11), None, "dropped");
        assert_eq!(slots.find(1, 19), None, "in another segment");
    }

    #[test]
    fn entries_after_truncation_start_a_new_run() {
        let mut slots = some();
        assert_eq!(slots.drop_from(12), [(1, 1), (1, 2), (2, 5)]);
        assert_eq!(slots.get(12), None);
        slots.push(12, slot(4, 5, 1)).unwrap();
        assert_eq!((slots.get(11), slots.get(12)), (Some(slot(1, 1, 11)), Some(slot(4, 5, 1))));
        assert_eq!(slots.drop_from(0), [(1, 2), (4, 1)]);
        assert!(slots.is_empty());
        slots.push(7, slot(5, 6, 2)).unwrap();
        assert_eq!((slots.first(), slots.get(7)), (7, Some(slot(5, 6, 2))));
    }

    #[test]
    fn purge_counts_dropped_entries() {
        let mut slots = some();
        assert_eq!(slots.drop_before(14), [(1, 3), (1, 1)]);
        assert_eq!((slots.first(), slots.len()), (14, 6));
        assert_eq!(slots.get(14), Some(slot(1, 3, 14)));
        assert_eq!(slots.drop_before(3), []);
        assert_eq!(slots.drop_before(30), [(1, 1), (2, 5)]);
        assert_eq!((slots.first(), slots.len()), (30, 0));
        slots.push(30, slot(9, 9, 9)).unwrap();
        assert_eq!(slots.get(30), Some(slot(9, 9, 9)));
    }

    #[test]
    fn memory_of_a_long_backlog_is_freed() {
        let mut slots = Slots::default();
        for index in 0..100_000 {
            slots.push(index, slot(1, 1, 0)).unwrap();
        }
        slots.drop_before(99_990);
        assert!(slots.places.capacity() < 1000, "{}", slots.places.capacity());
        assert_eq!(slots.get(99_999), Some(slot(1, 1, 0)));
    }
}
