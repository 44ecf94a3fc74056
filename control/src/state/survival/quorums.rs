//! The sets of voters with which one group can work.

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::members::Members;

/// The search is exponential, so it ignores voters beyond this number. Groups have at most six.
const VOTERS_MAX: usize = 10;

/// A group, and every way in which it can commit entries.
#[derive(Clone, Debug)]
pub(super) struct Quorums {
    pub(super) id: u32,
    pub(super) has_leader: bool,
    /// The sets of voters that each need a majority. A change of voters has an old and a new set.
    pub(super) sets: Vec<Vec<NodeId>>,
    /// The voters that store the entries of this group.
    storing_voters: Vec<NodeId>,
    /// The subsets of `storing_voters` that can work together, with one bit for each voter.
    quorums: Vec<u32>,
}

impl Quorums {
    /// Finds the majorities that store entries, reach each other, and include a possible leader.
    pub(super) fn of(group: &pb::GroupStatus, members: &Members) -> Self {
        let sets = voter_sets(group);
        let mut storing_voters = sets.concat();
        storing_voters.sort_unstable();
        storing_voters.dedup();
        storing_voters.retain(|node| members.stores(*node, group.id));
        storing_voters.truncate(VOTERS_MAX);

        let mut quorums = Vec::new();
        for subset in 1..1 << storing_voters.len() {
            let nodes: Vec<NodeId> = select(&storing_voters, subset).collect();
            if is_quorum(&nodes, &sets, members) {
                quorums.push(subset);
            }
        }
        Self { id: group.id, has_leader: group.leader != 0, sets, storing_voters, quorums }
    }

    /// Returns the voters of all sets. A node that is in two sets appears twice.
    pub(super) fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.sets.iter().flatten().copied()
    }

    pub(super) fn has_voter(&self, node: NodeId) -> bool {
        self.sets.iter().any(|set| set.contains(&node))
    }

    pub(super) fn works(&self) -> bool {
        !self.quorums.is_empty()
    }

    /// Whether the group works after the loss of some nodes.
    pub(super) fn works_without(&self, is_lost: impl Fn(NodeId) -> bool) -> bool {
        self.quorums.iter().any(|quorum| !select(&self.storing_voters, *quorum).any(&is_lost))
    }

    /// Returns how many nodes may be lost, whichever they are. Without a leader, this is 0.
    pub(super) fn tolerated_losses(&self) -> usize {
        if !self.has_leader {
            return 0;
        }

        // Each loss is a bit set like a quorum. It is fatal if it takes a voter from every quorum.
        let losses = 0_u32..1 << self.storing_voters.len();
        let fatal = losses.filter(|lost| self.quorums.iter().all(|quorum| quorum & lost != 0));
        let smallest_fatal_loss = fatal.map(u32::count_ones).min();
        smallest_fatal_loss.unwrap_or(0).saturating_sub(1) as usize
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

fn is_quorum(nodes: &[NodeId], sets: &[Vec<NodeId>], members: &Members) -> bool {
    sets.iter().all(|voters| is_majority(nodes, voters))
        && nodes.iter().any(|node| members.can_lead(*node))
        && nodes.iter().all(|from| nodes.iter().all(|to| members.reaches(*from, *to)))
}

fn is_majority(nodes: &[NodeId], voters: &[NodeId]) -> bool {
    2 * voters.iter().filter(|voter| nodes.contains(voter)).count() > voters.len()
}

/// Returns the nodes whose bits are set in `subset`.
fn select(nodes: &[NodeId], subset: u32) -> impl Iterator<Item = NodeId> {
    (0..).zip(nodes).filter(move |(bit, _)| subset >> bit & 1 == 1).map(|(_, node)| *node)
}
