//! One group's entries in the logs of several replicas, merged by index.

use std::{cmp::Reverse, ops::Range, sync::Arc};

use bytes::Bytes;

use crate::{
    group::{GroupId, Position, proposal_of},
    log::salvage_reader::{Damage, SalvageReader},
};

/// The entries of a group. They are read from the best log, and its gaps are filled from the
/// others. A log is identified by its position in `logs`.
pub(super) struct Merged {
    logs: Arc<[SalvageReader]>,
    group: GroupId,
    /// The log whose last entry has the highest term, then index. This is Raft's rule for who may
    /// lead, so no other log has a committed entry beyond the end of this one.
    pub(super) best: usize,
    /// The entries that the best log lacks, in ascending order.
    gaps: Vec<Gap>,
    range: Range<u64>,
}

/// Consecutive entries that the best log lacks.
struct Gap {
    indexes: Range<u64>,
    /// The log that has these entries, or `None` if they are lost.
    source: Option<usize>,
}

/// Returns the number of the best log of a group. Among equals, the first one wins.
pub(super) fn best(logs: &[SalvageReader], group: GroupId) -> Option<usize> {
    let log_ends =
        logs.iter().enumerate().filter_map(|(number, log)| Some((log.last(group)?, number)));
    log_ends.max_by_key(|(last, number)| (*last, Reverse(*number))).map(|(_, number)| number)
}

impl Merged {
    /// Merges the entries after `checkpoint_index`, the end of the best log's checkpoint.
    pub(super) fn new(
        logs: Arc<[SalvageReader]>,
        group: GroupId,
        best: usize,
        checkpoint_index: Option<u64>,
    ) -> Self {
        let end = logs.get(best).and_then(|log| log.last(group)).map_or(0, |last| last.index + 1);
        let first = match checkpoint_index {
            Some(checkpoint_index) => checkpoint_index + 1,
            None => logs.iter().filter_map(|log| log.next(group, 0)).min().unwrap_or(end),
        };
        let range = first.min(end)..end;
        let mut merged = Self { logs, group, best, gaps: Vec::new(), range };
        merged.find_gaps();
        merged
    }

    /// Records in `gaps` which log supplies each entry that the best log lacks. Terms never
    /// decrease along a log, so a copy fits only if its term lies between those of its neighbours.
    fn find_gaps(&mut self) {
        let mut min_term = 0;
        for index in self.range.clone() {
            if let Some(term) = self.term(self.best, index) {
                min_term = term;
                continue;
            }

            let next = self.logs.get(self.best).and_then(|log| log.next(self.group, index));
            let max_term = next.and_then(|next| self.term(self.best, next)).unwrap_or(u64::MAX);
            let mut source = None;
            for candidate in 0..self.logs.len() {
                // Raising the lower bound makes the copy with the highest term win.
                if let Some(term) = self.term(candidate, index)
                    && (min_term..=max_term).contains(&term)
                {
                    min_term = term;
                    source = Some(candidate);
                }
            }

            // Consecutive entries from the same source share one gap.
            match self.gaps.last_mut() {
                Some(gap) if gap.indexes.end == index && gap.source == source => {
                    gap.indexes.end += 1;
                }
                _ => self.gaps.push(Gap { indexes: index..index + 1, source }),
            }
        }
    }

    fn term(&self, log: usize, index: u64) -> Option<u64> {
        self.logs.get(log)?.term(self.group, index)
    }

    /// The indexes from the first entry after the checkpoint to the end of the best log.
    pub(super) fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// The log that has an entry, and the position of the entry.
    pub(super) fn find(&self, index: u64) -> Option<(&SalvageReader, Position)> {
        let gap_number = self.gaps.partition_point(|gap| gap.indexes.end <= index);
        let log = match self.gaps.get(gap_number) {
            Some(gap) if gap.indexes.contains(&index) => gap.source?,
            _ => self.best,
        };
        Some((self.logs.get(log)?, Position { term: self.term(log, index)?, index }))
    }

    /// Reads the payload of an entry.
    pub(super) fn entry(&self, index: u64) -> Option<Result<Bytes, Damage>> {
        let (log, _) = self.find(index)?;
        log.entry(self.group, index)
    }

    /// Reads the proposal in an entry. Returns `None` if no log has the entry, or if it is one of
    /// Raft's own, which contain no proposal.
    pub(super) fn proposal(&self, index: u64) -> Option<(Position, Result<Bytes, Damage>)> {
        let (_, position) = self.find(index)?;
        let proposal = match self.entry(index)? {
            Ok(payload) => Ok(proposal_of(&payload)?),
            Err(damage) => Err(damage),
        };
        Some((position, proposal))
    }
}
