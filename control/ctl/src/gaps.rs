//! Finds out which partitions are missing from an answer about the queue.
//!
//! Only the leader of a partition reports its messages, so an answer has a gap wherever the leader
//! was absent, did not answer, or changed during the request. To detect this, the cluster's status
//! is fetched before and after the request, and the leaders and their Raft terms are compared.
//! In a status, leader 0 means that the partition has no leader.

use ppsw_control::unknown_partitions;
use ppsw_proto::control::{GroupStatus, StatusReply};

use crate::{Failure, address::Admin, status};

/// Takes the place of a node number if a request went to all nodes.
const ALL_NODES: u64 = 0;

/// The leaders of all partitions before the request.
pub(crate) struct LeadersBefore(StatusReply);

/// Missing parts of an answer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Gaps {
    /// The only node that was asked, if it did not answer.
    silent_nodes: Vec<u64>,
    /// Partitions whose messages may be missing.
    pub(crate) partitions: Vec<u32>,
    /// The reasons, one for each partition.
    reasons: Vec<String>,
    /// Whether all these partitions have a leader by now, so that the next answer may be complete.
    pub(crate) is_transient: bool,
}

impl LeadersBefore {
    pub(crate) const fn new(status: StatusReply) -> Self {
        Self(status)
    }

    /// Whether all nodes support a feature level.
    pub(crate) fn has_level(&self, level: u32) -> bool {
        self.0.settings.as_ref().is_some_and(|settings| settings.feature_level >= level)
    }

    /// Fetches the status again, and returns the gaps in the answer. `asked_node` is the only node
    /// that was asked, or [`ALL_NODES`]. `silent` lists the nodes that did not answer.
    pub(crate) async fn gaps(&self, admin: &mut Admin, asked_node: u64, silent: &[u64]) -> Gaps {
        match status::ask(admin).await {
            Ok(after) => find_gaps(&self.0, &after, asked_node, silent),
            // Without a second status, no partition is known to be complete.
            Err(failure) => Gaps {
                partitions: self.0.partitions.iter().map(|group| group.id).collect(),
                reasons: vec![failure.to_string()],
                ..Gaps::default()
            },
        }
    }
}

/// Messages of a partition may be missing unless one node led it during the whole request, and
/// answered. A leader that was elected meanwhile may have answered before its election.
fn may_be_incomplete(
    group: &GroupStatus,
    before: &StatusReply,
    asked_node: u64,
    silent: &[u64],
) -> bool {
    if group.leader == 0 {
        return true;
    }

    let earlier = before.partitions.iter().find(|earlier| earlier.id == group.id);
    let earlier_leader = earlier.map_or(0, |earlier| earlier.leader);
    let was_asked =
        asked_node == ALL_NODES || asked_node == group.leader || asked_node == earlier_leader;
    let has_same_leader =
        earlier.is_some_and(|earlier| earlier.leader == group.leader && earlier.term == group.term);
    was_asked && (silent.contains(&group.leader) || !has_same_leader)
}

/// Finds the gaps by comparing the cluster's status before and after a request.
fn find_gaps(before: &StatusReply, after: &StatusReply, asked_node: u64, silent: &[u64]) -> Gaps {
    let incomplete: Vec<&GroupStatus> = after
        .partitions
        .iter()
        .filter(|group| may_be_incomplete(group, before, asked_node, silent))
        .collect();

    // Explain the partitions without a leader first, then those whose leader is silent or new.
    let mut reasons = unknown_partitions(after);
    let is_transient = reasons.is_empty() && !incomplete.is_empty();
    reasons.extend(incomplete.iter().filter(|group| group.leader != 0).map(|group| {
        let GroupStatus { id, leader, .. } = group;
        if silent.contains(leader) {
            format!("partition {id} may lack messages: its leader, node {leader}, did not answer")
        } else {
            format!("partition {id} may lack messages: node {leader} has just become its leader")
        }
    }));

    let silent_nodes = if asked_node == ALL_NODES { Vec::new() } else { silent.to_vec() };
    Gaps {
        silent_nodes,
        partitions: incomplete.iter().map(|group| group.id).collect(),
        reasons,
        is_transient,
    }
}

impl Gaps {
    pub(crate) fn is_empty(&self) -> bool {
        self.silent_nodes.is_empty() && self.reasons.is_empty()
    }

    /// Adds the gaps of another request that is part of the same command.
    pub(crate) fn include(&mut self, other: Self) {
        fn add<T: PartialEq>(known: &mut Vec<T>, mut new: Vec<T>) {
            new.retain(|it| !known.contains(it));
            known.extend(new);
        }
        add(&mut self.silent_nodes, other.silent_nodes);
        add(&mut self.partitions, other.partitions);
        add(&mut self.reasons, other.reasons);
    }

    /// Warns on standard error that a change did not reach all messages.
    pub(crate) fn warn(&self) {
        self.warn_of_silent_nodes();
        if !self.reasons.is_empty() {
            note!(
                "ppswctl: {}\nTheir messages were left out: start nodes that are down, then repeat the command",
                self.reasons.join("\n")
            );
        }
    }

    /// Says that no message with this id was found.
    pub(crate) fn not_found(&self, id: &str) -> String {
        if self.reasons.is_empty() {
            format!("{id}: not in the queue")
        } else {
            format!("{id}: not found, but it may be in a partition that is unknown")
        }
    }

    /// Returns an error if messages may be missing in a list.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.warn_of_silent_nodes();
        Failure::if_unknown(&self.reasons)
    }

    fn warn_of_silent_nodes(&self) {
        for node in &self.silent_nodes {
            note!("ppswctl: node {node} did not answer: the partitions that it leads are missing");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(groups: &[(u32, u64, u64)]) -> StatusReply {
        let group = |(id, leader, term): &(u32, u64, u64)| GroupStatus {
            id: *id,
            leader: *leader,
            term: *term,
            ..GroupStatus::default()
        };
        StatusReply { partitions: groups.iter().map(group).collect(), ..StatusReply::default() }
    }

    #[test]
    fn partition_is_complete_only_if_one_leader_answered() {
        let gaps = |before: &[_], after: &[_], silent: &[u64]| {
            let gaps = find_gaps(&status(before), &status(after), 0, silent);
            assert_eq!(gaps.is_empty(), gaps.partitions.is_empty());
            assert_eq!(gaps.reasons.len(), gaps.partitions.len(), "{:?}", gaps.reasons);
            (gaps.partitions, gaps.is_transient)
        };
        let healthy = [(1, 1, 5), (2, 3, 5)];
        assert_eq!(gaps(&healthy, &healthy, &[2]), (vec![], false), "others lead everything");
        assert_eq!(gaps(&healthy, &healthy, &[3]), (vec![2], true));
        assert_eq!(
            gaps(&[(1, 1, 5), (2, 0, 5)], &healthy, &[]),
            (vec![2], true),
            "no leader before"
        );
        assert_eq!(gaps(&healthy, &[(1, 1, 5), (2, 0, 5)], &[]), (vec![2], false), "no leader now");
        assert_eq!(
            gaps(&healthy, &[(1, 1, 5), (2, 3, 7)], &[]),
            (vec![2], true),
            "another meanwhile"
        );
        assert_eq!(gaps(&[(1, 1, 5)], &healthy, &[]), (vec![2], true), "it is new");
    }

    #[test]
    fn only_partitions_of_the_asked_node_and_unknown_ones_count() {
        let before = status(&[(1, 1, 5), (2, 2, 5), (3, 3, 5)]);
        let after = status(&[(1, 1, 5), (2, 1, 6), (3, 0, 5)]);
        let of = |asked_node| find_gaps(&before, &after, asked_node, &[]).partitions;
        assert_eq!((of(0), of(1), of(2), of(4)), (vec![2, 3], vec![2, 3], vec![2, 3], vec![3]));
        let gaps = find_gaps(&before, &before, 4, &[4]);
        assert!(!gaps.is_empty() && gaps.check().is_ok(), "{gaps:?}");
    }
}
