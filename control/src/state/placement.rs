//! Placement of partitions on nodes, and the next safe step towards it.
//!
//! The layout determines the *wanted* voters of each partition, and [`misplaced`] finds where the
//! recorded placement differs. The leader of each Raft group then adds or removes one voter at a
//! time, as [`next_step`] says. A partition has the same number as its home node.

use std::{cmp::Reverse, collections::BTreeSet};

use ppsw_base::{NodeId, PartitionId};

use super::State;

/// One change of a group's voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Adds a node that answers, when it has caught up.
    Add(NodeId),
    /// Adds a node that is down.
    AddAbsent(NodeId),
    Remove(NodeId),
}

/// Returns the partitions with a wrong placement, and their wanted voters.
#[must_use]
pub fn misplaced(state: &State) -> Vec<(PartitionId, Vec<NodeId>)> {
    let present = state.present();
    if present.is_empty() {
        return Vec::new();
    }
    let layout = state.layout();
    needed_partitions(state, &present)
        .into_iter()
        .map(|id| (id, layout.partition_voters(id.into(), state.voters())))
        .filter(|(id, wanted)| state.partitions.get(id) != Some(wanted))
        .collect()
}

/// Returns the existing partitions, and those that the `present` nodes have yet to start.
fn needed_partitions(state: &State, present: &BTreeSet<NodeId>) -> BTreeSet<PartitionId> {
    // A partition starts with its home node, and exists until it is retired. So a node that becomes
    // a witness keeps its partition, which others lead, and can become an ordinary node again.
    let homes = present.iter().filter(|node| !state.is_witness(**node));
    let home_partitions = homes.filter_map(|home| PartitionId::try_from(*home).ok());
    home_partitions.chain(state.partitions.keys().copied()).collect()
}

/// Returns the next change that brings a group closer to its wanted voters. `up` holds the nodes
/// that answer. The changes come in this order:
///
/// 1. A dead voter is removed if another node has taken its vote, or if it is leaving. This can
///    only make a majority easier.
/// 2. Missing voters that answer are added, so that new replicas exist before old ones go.
/// 3. Other unwanted voters are removed, if the remaining ones still have a majority that answers.
/// 4. A group that is too small gets a voter that is down, if that does not make its majority
///    larger. Two voters need each other, whereas any two of three are enough.
///
/// The leader is never removed, because it hands over first. `round` selects a different candidate
/// each time, so that one that cannot catch up does not block the others.
#[must_use]
pub fn next_step(
    state: &State,
    current: &[NodeId],
    wanted: &[NodeId],
    leader: NodeId,
    up: &BTreeSet<NodeId>,
    round: usize,
) -> Option<Step> {
    // Step 1: remove a dead voter.
    let surplus: Vec<NodeId> =
        current.iter().copied().filter(|node| !wanted.contains(node) && *node != leader).collect();
    for &node in &surplus {
        let is_dispensable = current.len() > wanted.len() || state.is_leaving(node);
        if !up.contains(&node) && is_dispensable {
            return Some(Step::Remove(node));
        }
    }

    // Step 2: add a voter that answers.
    let missing = wanted.iter().copied().filter(|node| !current.contains(node));
    let (answering, absent): (Vec<NodeId>, Vec<NodeId>) = missing.partition(|n| up.contains(n));
    if !answering.is_empty() {
        return answering.get(round % answering.len()).copied().map(Step::Add);
    }

    // Step 3: remove an unwanted voter.
    for node in surplus {
        if !must_stand_in(node, &absent, state) && has_majority_without(node, current, up) {
            return Some(Step::Remove(node));
        }
    }

    // Step 4: add a voter that is down. Groups of 2n and of 2n + 1 voters both need n + 1 votes.
    let has_room = current.len() < wanted.len() && current.len().is_multiple_of(2);
    if has_room { absent.first().copied().map(Step::AddAbsent) } else { None }
}

/// Whether an unwanted voter must keep its replica in place of wanted voters that are `absent`. A
/// node that is being removed does not wait for those that are marked as away.
fn must_stand_in(node: NodeId, absent: &[NodeId], state: &State) -> bool {
    if state.is_leaving(node) {
        absent.iter().any(|wanted| !state.away.contains_key(wanted))
    } else {
        !absent.is_empty()
    }
}

/// Whether a majority of the remaining voters answers once `node` is removed.
fn has_majority_without(node: NodeId, voters: &[NodeId], up: &BTreeSet<NodeId>) -> bool {
    let remaining: Vec<NodeId> = voters.iter().copied().filter(|other| *other != node).collect();
    has_majority(&remaining, up)
}

/// Returns the voters with which an interrupted change should end. These are the wanted ones if
/// possible, or else the new ones, and they must include the leader. Returns `None` if the old or
/// the new voters have no majority, so that the change cannot be committed now.
///
/// `joint` holds the sets of voters in Raft's joint consensus: first the old one, then the new one.
#[must_use]
pub fn end_of_change<'a>(
    joint: &'a [Vec<NodeId>],
    wanted: &[NodeId],
    leader: NodeId,
    up: &BTreeSet<NodeId>,
) -> Option<&'a [NodeId]> {
    if !joint.iter().all(|set| has_majority(set, up)) {
        return None;
    }
    let mut newest_with_leader = None;
    for voters in joint.iter().filter(|set| set.contains(&leader)) {
        if same_voters(voters, wanted) {
            return Some(voters.as_slice());
        }
        newest_with_leader = Some(voters.as_slice());
    }
    newest_with_leader
}

/// Whether two lists have the same voters, in any order.
#[must_use]
pub fn same_voters(voters: &[NodeId], wanted: &[NodeId]) -> bool {
    voters.len() == wanted.len() && voters.iter().all(|node| wanted.contains(node))
}

/// Whether a majority of the voters answers.
#[must_use]
pub fn has_majority(voters: &[NodeId], up: &BTreeSet<NodeId>) -> bool {
    2 * voters.iter().filter(|node| up.contains(node)).count() > voters.len()
}

/// Returns the voters to which an unwanted leader can hand over, the most up-to-date first.
/// `matched` gives the index of the last log entry that a node is known to have.
#[must_use]
pub fn successors(
    wanted: &[NodeId],
    voters: &[NodeId],
    matched: impl Fn(NodeId) -> Option<u64>,
) -> Vec<NodeId> {
    let mut successors: Vec<NodeId> =
        wanted.iter().copied().filter(|n| voters.contains(n)).collect();
    successors.sort_by_key(|node| Reverse(matched(*node)));
    successors
}

#[cfg(test)]
mod tests;
