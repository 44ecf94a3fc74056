//! The lineage of a group's log: the index at which each Raft term begins.
//!
//! Entries with the same index and term are equal, so the lineages of two logs show whether their
//! entries agree.

use super::Position;

/// The first known entry of each term, oldest first. The last term has no end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage(Vec<Position>);

impl Lineage {
    #[must_use]
    pub const fn new(terms: Vec<Position>) -> Self {
        Self(terms)
    }

    #[must_use]
    pub fn terms(&self) -> &[Position] {
        &self.0
    }

    /// Whether an entry fits into this lineage. One that is older than all known entries fits,
    /// unless its term is too high.
    #[must_use]
    pub fn admits(&self, entry: Position) -> bool {
        match self.0.iter().rfind(|term_start| term_start.index <= entry.index) {
            Some(term_start) => term_start.term == entry.term,
            None => self.0.first().is_some_and(|term_start| entry.term <= term_start.term),
        }
    }

    /// Returns this lineage, continued by a later one that overlaps or adjoins it.
    #[must_use]
    pub fn then(mut self, later: &Self) -> Self {
        let Some(later_start) = later.0.first() else { return self };
        self.0.retain(|term_start| term_start.index < later_start.index);
        self.0.extend(&later.0);
        self.0.dedup_by_key(|term_start| term_start.term);
        self
    }

    /// Returns the last `limit` terms of those that begin at or before `index`.
    #[must_use]
    pub fn up_to(mut self, index: u64, limit: usize) -> Self {
        self.0.retain(|term_start| term_start.index <= index);
        self.0.drain(..self.0.len().saturating_sub(limit));
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> Position {
        Position { term, index }
    }

    #[test]
    fn entries_fit_only_in_their_own_term() {
        let lineage = Lineage::new(vec![at(3, 50), at(5, 60)]);
        for entry in [at(2, 10), at(3, 49), at(3, 50), at(3, 59), at(5, 60), at(5, 999)] {
            assert!(lineage.admits(entry), "{entry:?}");
        }
        for entry in [at(4, 10), at(2, 50), at(4, 59), at(3, 60), at(6, 61)] {
            assert!(!lineage.admits(entry), "{entry:?}");
        }
    }

    #[test]
    fn lineages_are_joined_and_cut() {
        let earlier = Lineage::new(vec![at(1, 0), at(3, 50)]);
        let all = earlier.then(&Lineage::new(vec![at(3, 55), at(5, 60)]));
        assert_eq!(all.terms(), [at(1, 0), at(3, 50), at(5, 60)]);
        assert_eq!(all.up_to(59, 1).terms(), [at(3, 50)]);
    }
}
