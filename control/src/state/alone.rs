//! The state with which one node continues after the others were lost for good (`ppswd recover`).

use std::{collections::BTreeMap, sync::Arc};

use ppsw_base::{NodeId, PartitionId};
use ppsw_proto::control as pb;
use ppsw_spool::group::Lineage;

use super::{State, lineage};
use crate::limits;

/// How many node numbers a recovery skips. The lost nodes may have assigned numbers that this
/// replica does not know, and the machines that have them must be refused.
const NUMBERS_SKIPPED: NodeId = 100;

/// The facts that a recovery needs about the surviving node, besides its control state.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecoveryInput {
    /// Its partitions, each with its lineage: the first known log entry of each Raft term.
    pub(crate) partitions: BTreeMap<PartitionId, Lineage>,
    /// The revision of the newest state that it has seen.
    pub(crate) revision: u64,
    /// The highest number of a node that it has seen.
    pub(crate) newest_node: NodeId,
    /// The time of the recovery.
    pub(crate) at_ms: u64,
}

impl State {
    /// Returns the state with `node` as the only member. Partitions without a replica there are
    /// lost. All other members count as removed, so that they are refused from now on.
    pub(crate) fn alone(&self, node: NodeId, input: &RecoveryInput) -> Self {
        let mut state = self.clone();
        state.members.retain(|member, _| *member == node);
        for lost in self.members.values().filter(|member| member.id != node) {
            let removal = pb::Removal {
                node: lost.id,
                since_ms: input.at_ms,
                by: format!("node-{node}"),
                reason: format!("it was lost, and node {node} went on alone"),
                forced: true,
                host_name: lost.host_name.clone(),
                ca_key_erased: false,
            };
            state.removed.insert(lost.id, removal);
        }

        state.authority = node;
        state.partitions =
            input.partitions.keys().map(|partition| (*partition, vec![node])).collect();
        state.drains.clear();
        state.removals.clear();
        state.away.clear();

        // Skip node numbers as far as the highest valid one allows, but never go backwards.
        let first_unused = state.next_node.max(input.newest_node + 1);
        let after_gap = limits::NODE_ID_MAX.saturating_add(1).min(first_unused + NUMBERS_SKIPPED);
        state.next_node = after_gap.max(first_unused);
        state.revision = state.revision.max(input.revision) + 1;

        let partitions = input.partitions.iter().map(|(partition, terms)| {
            // The log may have been trimmed since an earlier recovery, so the terms that were
            // recorded then are put before those that it has now.
            lineage::to_proto(*partition, &self.lineage(*partition).then(terms))
        });
        let recovery =
            pb::Recovery { next_node: state.next_node, partitions: partitions.collect() };
        state.recovery = Some(Arc::new(recovery));
        state.rebuilt = Arc::default();
        state
    }
}

#[cfg(test)]
mod tests {
    use ppsw_spool::group::Position;

    use super::{super::tests::cluster, *};
    use crate::state::placement;

    #[test]
    fn other_members_are_gone_for_good() {
        let mut state = cluster(3);
        state.drains.insert(2, pb::Drain { node: 2, ..pb::Drain::default() });
        let at = |term, index| Position { term, index };
        assert!(state.had(1, at(9, 999)), "it was never lost");
        let terms = vec![at(3, 50), at(4, 60), at(1004, 70)];
        let partitions = BTreeMap::from([(1, Lineage::new(terms)), (2, Lineage::default())]);
        let input = RecoveryInput { partitions, revision: 900, newest_node: 5, at_ms: 7 };
        let alone = state.alone(2, &input);
        assert_eq!(alone.members.keys().copied().collect::<Vec<_>>(), [2]);
        assert!(alone.is_present(2) && !alone.drained(2));
        assert!([1, 3, 4, 5, 50].iter().all(|lost| alone.has_left(*lost)), "{alone:?}");
        assert!(alone.removed[&3].reason.contains("lost"));
        assert_eq!(alone.revision, 901, "newer than what the node has seen");
        assert_eq!(placement::misplaced(&alone), []);
        assert!(alone.is_orphan(1) && !alone.is_orphan(2), "its home is gone");
        assert!(alone.is_retired(3), "nothing is left of it");
        assert_eq!(State::from_proto(alone.to_proto()).unwrap(), alone);

        for known in [at(2, 10), at(3, 50), at(3, 59), at(4, 69)] {
            assert!(alone.had(1, known), "{known:?}");
        }
        // Of another leader, and behind the last entry that the node had.
        for lost in [at(5, 10), at(5, 65), at(4, 70), at(5, 71)] {
            assert!(!alone.had(1, lost), "{lost:?}");
        }
        assert!(!alone.had(2, at(1, 1)) && !alone.had(3, at(1, 1)), "it had no copy");
        // Later, the log is trimmed, and another majority is lost.
        let trimmed = Lineage::new(vec![at(1004, 90)]);
        let input = RecoveryInput { partitions: BTreeMap::from([(1, trimmed)]), ..input };
        let again = alone.alone(2, &input);
        assert!(again.had(1, at(4, 69)) && again.had(1, at(1004, 95)) && !again.had(1, at(4, 70)));
        assert!(
            alone.had(PartitionId::try_from(alone.next_node).unwrap(), at(1, 1)),
            "a new node's"
        );
    }
}
