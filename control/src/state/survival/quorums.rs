//! The sets of voters with which one group can work.

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::members::Members;

/// Groups have at most six voters. The search is exponential, so it ignores those beyond this number.
const VOTERS_MAX: usize = 10;

/// A group, and every way in which it can commit entries.
#[derive(Clone, Debug)]
pub(super) struct Quorums {
    pub(super) id: u32,
    pub(super) is_led: bool,
    /// Each of these needs a majority. During a change of voters, the old and the new ones are each such a set.
    pub(super) sets: Vec<Vec<NodeId>>,
    /// The voters that store the entries of this group.
    counted: Vec<NodeId>,
    /// The subsets of `counted` that can work together, with one bit for each voter.
    quorums: Vec<u32>,
}

impl Quorums {
    /// Finds the majorities whose voters store entries, reach each other, and include one that can lead.
    pub(super) fn of(group: &pb::GroupStatus, members: &Members) -> Self {
        let sets = voter_sets(group);
        let mut counted = sets.concat();
        counted.sort_unstable();
        counted.dedup();
        counted.retain(|node| members.stores(*node, group.id));
        counted.truncate(VOTERS_MAX);
        let is_quorum = |subset: &u32| {
            let nodes: Vec<NodeId> = select(&counted, *subset).collect();
            let is_majority = |set: &Vec<NodeId>| {
                2 * set.iter().filter(|node| nodes.contains(node)).count() > set.len()
            };
            sets.iter().all(is_majority)
                && nodes.iter().any(|node| members.can_lead(*node))
                && nodes.iter().all(|a| nodes.iter().all(|b| members.reaches(*a, *b)))
        };
        let quorums = (1..1 << counted.len()).filter(is_quorum).collect();
        Self { id: group.id, is_led: group.leader != 0, sets, counted, quorums }
    }

    pub(super) fn has_voter(&self, node: NodeId) -> bool {
        self.sets.iter().any(|set| set.contains(&node))
    }

    pub(super) fn works(&self) -> bool {
        !self.quorums.is_empty()
    }

    /// Whether the group works after the loss of some nodes.
    pub(super) fn works_without(&self, is_lost: impl Fn(NodeId) -> bool) -> bool {
        self.quorums.iter().any(|quorum| !select(&self.counted, *quorum).any(&is_lost))
    }

    /// How many nodes may be lost, whichever they are.
    pub(super) fn spare(&self) -> usize {
        let is_fatal = |lost: &u32| self.quorums.iter().all(|quorum| quorum & lost != 0);
        let fewest = (0..1 << self.counted.len()).filter(is_fatal).map(u32::count_ones).min();
        fewest.unwrap_or(0).saturating_sub(1) as usize
    }
}

/// Returns the sets of voters that each need a majority.
pub(in crate::state) fn voter_sets(group: &pb::GroupStatus) -> Vec<Vec<NodeId>> {
    match group.joint.as_slice() {
        // If no node that answers has a replica, only the placement is known.
        [] if group.voters.is_empty() => vec![group.wanted.clone()],
        [] => vec![group.voters.clone()],
        sets => sets.iter().map(|set| set.nodes.clone()).collect(),
    }
}

fn select(nodes: &[NodeId], subset: u32) -> impl Iterator<Item = NodeId> {
    (0..).zip(nodes).filter(move |(bit, _)| subset >> bit & 1 == 1).map(|(_, node)| *node)
}
