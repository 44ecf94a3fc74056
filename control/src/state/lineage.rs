//! Records which log entries survived when a partition was recovered or rebuilt from one replica.
//!
//! Other disks may hold mail that this replica lacked. The lineage of a partition is enough to tell
//! whether an entry on such a disk has survived.

use std::{iter, sync::Arc};

use ppsw_base::{NodeId, PartitionId};
use ppsw_proto::control as pb;
use ppsw_spool::group::{Lineage, Position};

use super::{Refusal, State};

impl State {
    /// Whether this cluster has, or once had, a partition's log up to `entry`. This is false only
    /// for entries that were lost in a recovery or a rebuild.
    pub(crate) fn had(&self, partition: PartitionId, entry: Position) -> bool {
        // A partition has the number of its home node, so this tells whether that node had joined
        // before the recovery.
        let was_recovered = self
            .recovery
            .as_ref()
            .is_some_and(|recovery| NodeId::from(partition) < recovery.next_node);
        if !was_recovered && !self.rebuilt.contains_key(&partition) {
            return true;
        }

        let lineage = self.lineage(partition);
        let came_later = lineage.terms().last().is_some_and(|last| last.term <= entry.term);
        came_later || lineage.admits(entry)
    }

    /// Returns the recorded lineage of a partition. Empty if there is none.
    pub(crate) fn lineage(&self, partition: PartitionId) -> Lineage {
        let mut recovered = self.recovery.iter().flat_map(|recovery| &recovery.partitions);
        let rebuilt = self.rebuilt.get(&partition);
        let newest = rebuilt.or_else(|| recovered.find(|lineage| lineage.partition == partition));
        newest.map(from_proto).unwrap_or_default()
    }

    /// Extends the recorded lineage of a partition with that of the replica it was rebuilt from.
    pub(super) fn record_rebuild(&mut self, rebuilt: &pb::Lineage) -> Result<(), Refusal> {
        let partition = rebuilt.partition;
        if !self.partitions.contains_key(&partition) {
            return Err(Refusal::PartitionRetired(partition));
        }
        // The replica may have forgotten an earlier rebuild.
        let combined = self.lineage(partition).then(&from_proto(rebuilt));
        Arc::make_mut(&mut self.rebuilt).insert(partition, to_proto(partition, &combined));
        Ok(())
    }
}

pub(crate) fn to_proto(partition: PartitionId, lineage: &Lineage) -> pb::Lineage {
    pb::Lineage {
        partition,
        indexes: lineage.terms().iter().map(|first| first.index).collect(),
        terms: lineage.terms().iter().map(|first| first.term).collect(),
    }
}

fn from_proto(lineage: &pb::Lineage) -> Lineage {
    let terms = iter::zip(&lineage.terms, &lineage.indexes);
    Lineage::new(terms.map(|(term, index)| Position { term: *term, index: *index }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::tests::cluster;

    #[test]
    fn rebuilt_partition_had_only_the_entries_of_its_replica() {
        let at = |term, index| Position { term, index };
        let mut state = cluster(3);
        state.partitions = [(1, vec![1, 2, 3]), (2, vec![2, 3, 1])].into();
        let lineage = Lineage::new(vec![at(3, 50), at(1003, 60)]);
        assert!(state.record_rebuild(&to_proto(9, &lineage)).is_err());
        state.record_rebuild(&to_proto(1, &lineage)).unwrap();
        let state = State::from_proto(state.to_proto()).unwrap();
        for known in [at(2, 10), at(3, 59), at(1003, 70), at(1005, 90)] {
            assert!(state.had(1, known), "{known:?}");
        }
        for lost in [at(3, 60), at(4, 55)] {
            assert!(!state.had(1, lost), "{lost:?}");
            assert!(state.had(2, lost), "partition 2 was not rebuilt");
        }
    }
}
