//! Decides from the cluster's status whether it is healthy enough to restart the next node.

use std::collections::BTreeSet;

use ppsw_base::units::counted;
use ppsw_control::state::{Layout, Survival};
use ppsw_proto::control::{GroupStatus, NodeStatus, StatusReply};
use ppsw_spool::limits::LEARNER_LAG_MAX;

use crate::names;

/// Returns the first problem of a cluster: a node that does not take part, or a group that has no
/// leader, is changing its voters, or has a voter that lags behind.
///
/// `already_unconfigured` is what [`unconfigured_nodes`] returned before the first restart.
pub(super) fn first_problem(
    status: &StatusReply,
    already_unconfigured: &BTreeSet<u64>,
) -> Option<String> {
    let groups = status.control.iter().chain(&status.partitions);
    status
        .nodes
        .iter()
        .find_map(|node| problem_of_node(node, already_unconfigured))
        .or_else(|| groups.into_iter().find_map(|group| problem_of_group(group, status)))
        .or_else(|| first_defect(status))
}

/// Returns the first defect that keeps a running node from being a full voter, such as a damaged
/// log or a lack of disk space.
fn first_defect(status: &StatusReply) -> Option<String> {
    let survival = Survival::of(status);
    let mut members = status.nodes.iter().filter_map(|node| node.member.as_ref());
    members.find_map(|member| {
        let defects = survival.defects(member.id);
        Some(format!("node {} {}", member.id, defects.first()?))
    })
}

/// Returns the nodes that lack a policy or a personality. No restart and no waiting cures that.
pub(super) fn unconfigured_nodes(status: &StatusReply) -> BTreeSet<u64> {
    status
        .nodes
        .iter()
        .filter(|node| node.report.as_ref().is_some_and(|report| !report.unconfigured.is_empty()))
        .filter_map(|node| Some(node.member.as_ref()?.id))
        .collect()
}

fn problem_of_node(node: &NodeStatus, already_unconfigured: &BTreeSet<u64>) -> Option<String> {
    let id = node.member.as_ref().map_or(0, |member| member.id);
    let Some(report) = &node.report else {
        return Some(format!("node {id} does not answer"));
    };

    // A missing personality is excused only if it was missing before. If a restart had caused it,
    // restarting the other nodes would leave load balancers without any node. A node without a
    // policy has no service to lose.
    let mut reasons = report.not_ready.clone();
    if report.lacks_policy || already_unconfigured.contains(&id) {
        reasons.retain(|reason| !report.unconfigured.contains(reason));
    }

    if !reasons.is_empty() {
        Some(format!("node {id} is not ready: {}", reasons.join("; ")))
    } else if node.state != "up" {
        Some(format!("node {id} is {}", node.state))
    } else if node.away.is_some() {
        Some(format!("node {id} has not regained its votes"))
    } else {
        None
    }
}

fn problem_of_group(group: &GroupStatus, status: &StatusReply) -> Option<String> {
    let name = match group.id {
        0 => "the control group".to_owned(),
        id => format!("partition {id}"),
    };
    if group.leader == 0 {
        return Some(format!("{name} has no leader"));
    }

    let wanted: BTreeSet<u64> = match group.id {
        0 => Layout::of_status(status).control_voters().into_iter().collect(),
        _ => group.wanted.iter().copied().collect(),
    };
    // `joint` is not empty while Raft is in the middle of a membership change (joint consensus).
    if !group.joint.is_empty() || wanted != group.voters.iter().copied().collect() {
        return Some(format!("{name} is changing its voters"));
    }

    let leader_index = last_index(status, group.id, group.leader).unwrap_or(0);
    for &voter in &group.voters {
        let voter_index = last_index(status, group.id, voter).unwrap_or(0);
        let lag = leader_index.saturating_sub(voter_index);
        if lag > LEARNER_LAG_MAX {
            return Some(format!("node {voter} lacks {} of {name}", counted(lag, "entry")));
        }
    }
    None
}

/// Returns the index of the last log entry that a node reports for a group.
fn last_index(status: &StatusReply, group: u32, node: u64) -> Option<u64> {
    let report = names::node_status(status, node)?.report.as_ref()?;
    report.groups.iter().find(|replica| replica.id == group)?.last_index
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::{Away, GroupReport, Member, NodeReport, ProbeReply, VoterSet};

    use super::*;

    fn node(id: u64) -> NodeStatus {
        let replica = |id| GroupReport { id, last_index: Some(9_000), ..GroupReport::default() };
        let groups = vec![replica(0), replica(1), replica(2)];
        NodeStatus {
            member: Some(Member { id, ..Member::default() }),
            report: Some(NodeReport { groups, ..NodeReport::default() }),
            state: "up".to_owned(),
            ..NodeStatus::default()
        }
    }

    fn healthy() -> StatusReply {
        let group = |id, leader, wanted| GroupStatus {
            id,
            leader,
            voters: vec![1, 2],
            wanted,
            ..GroupStatus::default()
        };
        StatusReply {
            nodes: vec![node(1), node(2)],
            partitions: vec![group(1, 1, vec![1, 2]), group(2, 2, vec![2, 1])],
            control: Some(group(0, 1, Vec::new())),
            ..StatusReply::default()
        }
    }

    /// A problem, and a change that causes it.
    type Case = (&'static str, fn(&mut StatusReply));

    #[test]
    fn problems_of_nodes_and_groups_are_found() {
        assert_eq!(first_problem(&healthy(), &BTreeSet::new()), None);
        let cases: [Case; 11] = [
            ("node 2 does not get entries onto its disk", |s| {
                s.nodes[1].probe = Some(ProbeReply::default());
            }),
            ("node 2 does not answer", |s| s.nodes[1].report = None),
            ("node 1 is not ready: disk low", |s| {
                s.nodes[0].report.as_mut().unwrap().not_ready = vec!["disk low".to_owned()];
            }),
            ("node 1 is drained", |s| s.nodes[0].state = "drained".to_owned()),
            ("node 2 has not regained its votes", |s| s.nodes[1].away = Some(Away::default())),
            ("partition 2 has no leader", |s| s.partitions[1].leader = 0),
            ("the control group has no leader", |s| s.control.as_mut().unwrap().leader = 0),
            ("partition 1 is changing its voters", |s| s.partitions[0].voters = vec![1]),
            ("partition 2 is changing its voters", |s| {
                s.partitions[1].joint = vec![VoterSet::default()];
            }),
            ("the control group is changing its voters", |s| {
                s.control.as_mut().unwrap().voters = vec![1];
            }),
            ("node 2 lacks 8000 entries of partition 1", |s| {
                s.nodes[1].report.as_mut().unwrap().groups[1].last_index = Some(1_000);
            }),
        ];
        for (problem, cause) in cases {
            let mut status = healthy();
            cause(&mut status);
            assert_eq!(first_problem(&status, &BTreeSet::new()).as_deref(), Some(problem));
        }
    }

    #[test]
    fn missing_configuration_stops_a_restart_only_if_it_is_new() {
        let lacking = |lacks_policy, more: &[&str]| {
            let mut status = healthy();
            let report = status.nodes[1].report.as_mut().unwrap();
            report.unconfigured = vec!["missing".to_owned()];
            report.not_ready = more.iter().chain(&["missing"]).map(|&why| why.into()).collect();
            report.lacks_policy = lacks_policy;
            status
        };
        let (before, nobody) =
            (unconfigured_nodes(&lacking(false, &[])), unconfigured_nodes(&healthy()));
        assert_eq!(first_problem(&lacking(false, &[]), &before), None);
        assert_eq!(first_problem(&lacking(true, &[]), &nobody), None);
        let new = first_problem(&lacking(false, &[]), &nobody);
        assert_eq!(new.as_deref(), Some("node 2 is not ready: missing"));
        let other = first_problem(&lacking(true, &["disk low"]), &before);
        assert_eq!(other.as_deref(), Some("node 2 is not ready: disk low"));
    }
}
