//! Whether the cluster can do without one of its nodes. Pure.

use std::collections::BTreeSet;

use ppsw_base::units::counted;
use ppsw_control::state::{Layout, Survival};
use ppsw_proto::control::{GroupReport, GroupStatus, NodeStatus, StatusReply};
use ppsw_spool::limits::LEARNER_LAG_MAX;

/// Returns the first problem of a cluster, if it has any: a node that does not take part, or a group that has no leader, changes
/// its voters, or has a voter that lacks entries. `excused`: the result of [`unconfigured`] before the first restart.
pub(super) fn first_problem(status: &StatusReply, excused: &BTreeSet<u64>) -> Option<String> {
    let groups = status.control.iter().chain(&status.partitions);
    status
        .nodes
        .iter()
        .find_map(|node| problem_of_node(node, excused))
        .or_else(|| groups.into_iter().find_map(|group| problem_of_group(group, status)))
        .or_else(|| first_defect(status))
}

fn first_defect(status: &StatusReply) -> Option<String> {
    let survival = Survival::of(status);
    let mut members = status.nodes.iter().filter_map(|node| node.member.as_ref());
    members.find_map(|it| Some(format!("node {} {}", it.id, survival.defects(it.id).first()?)))
}

/// Returns the nodes that lack a policy or a personality. No restart and no waiting cures that.
pub(super) fn unconfigured(status: &StatusReply) -> BTreeSet<u64> {
    let lacks =
        |node: &&NodeStatus| node.report.as_ref().is_some_and(|r| !r.unconfigured.is_empty());
    status.nodes.iter().filter(lacks).filter_map(|node| Some(node.member.as_ref()?.id)).collect()
}

fn problem_of_node(node: &NodeStatus, excused: &BTreeSet<u64>) -> Option<String> {
    let id = node.member.as_ref().map_or(0, |member| member.id);
    // If a node loses a personality by its restart, the others would too, and balancers would have no node left. Without
    // any policy, there is no service to lose.
    let reasons = node.report.as_ref().map(|report| {
        let is_excused = report.lacks_policy || excused.contains(&id);
        let counts = |reason: &&String| !(is_excused && report.unconfigured.contains(reason));
        report.not_ready.iter().filter(counts).map(String::as_str).collect::<Vec<_>>()
    });
    match reasons {
        None => Some(format!("node {id} does not answer")),
        Some(reasons) if !reasons.is_empty() => {
            Some(format!("node {id} is not ready: {}", reasons.join("; ")))
        }
        Some(_) if node.state != "up" => Some(format!("node {id} is {}", node.state)),
        Some(_) if node.away.is_some() => Some(format!("node {id} has not regained its votes")),
        Some(_) => None,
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
    if !group.joint.is_empty() || wanted != group.voters.iter().copied().collect() {
        return Some(format!("{name} is changing its voters"));
    }
    let replica = |node: u64| -> Option<&GroupReport> {
        let of = |status: &&NodeStatus| status.member.as_ref().is_some_and(|m| m.id == node);
        let report = status.nodes.iter().find(of)?.report.as_ref()?;
        report.groups.iter().find(|replica| replica.id == group.id)
    };
    let last = |node: u64| replica(node).and_then(|replica| replica.last_index).unwrap_or(0);
    let behind = |node: u64| last(group.leader).saturating_sub(last(node));
    let late = group.voters.iter().find(|node| behind(**node) > LEARNER_LAG_MAX)?;
    Some(format!("node {late} lacks {} of {name}", counted(behind(*late), "entry")))
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::{Away, Member, NodeReport, ProbeReply, VoterSet};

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
        let (before, nobody) = (unconfigured(&lacking(false, &[])), unconfigured(&healthy()));
        assert_eq!(first_problem(&lacking(false, &[]), &before), None);
        assert_eq!(first_problem(&lacking(true, &[]), &nobody), None);
        let new = first_problem(&lacking(false, &[]), &nobody);
        assert_eq!(new.as_deref(), Some("node 2 is not ready: missing"));
        let other = first_problem(&lacking(true, &["disk low"]), &before);
        assert_eq!(other.as_deref(), Some("node 2 is not ready: disk low"));
    }
}
