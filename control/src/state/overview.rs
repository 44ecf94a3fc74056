//! Conclusions from the reports of all nodes: who leads which group, and which replicas a node has.
//!
//! The control state says only where replicas are wanted. Where they really are follows from the
//! reports, in which each node describes its own replicas. These can contradict each other, because
//! a replica may be behind or cut off. So [`group_status`] picks the most reliable one, and most
//! other conclusions build on that. In its result, a `leader` of 0 means that there is none.
//!
//! A *probe* is an active test of whether a node can sync a record to its disk, reach its peers,
//! and apply the entries of its groups in time. An *orphan* is a partition whose home node is
//! leaving or gone.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ppsw_base::{
    NodeId, PartitionId,
    levels::{FEATURE_LEVEL, REBUILD_LEVEL},
};
use ppsw_proto::control::{self as pb, drain_progress::Phase};
use ppsw_spool::limits::LEADER_SILENT_MAX;

use super::{CONTROL_GROUP, State};

/// The results of the probes of all nodes that support them.
pub(crate) type Probes = BTreeMap<NodeId, pb::ProbeReply>;

/// The reports of all nodes that answered.
pub(crate) type Reports = BTreeMap<NodeId, pb::NodeReport>;

/// Whether a replica leads its group, and a majority answers it.
fn leads_with_majority(node: NodeId, group: &pb::GroupReport) -> bool {
    let has_quorum =
        group.quorum_age_ms.is_some_and(|age| Duration::from_millis(age) < LEADER_SILENT_MAX);
    // A single voter is a majority by itself.
    group.leads && (group.voters == [node] || has_quorum)
}

/// Returns the partitions that no node leads, each with the node that has the most advanced
/// replica. Nodes of older releases are ignored, because they can neither report how far their log
/// goes nor list its messages.
pub(crate) fn leaderless(state: &State, reports: &Reports) -> Vec<(PartitionId, NodeId)> {
    let mut partitions = Vec::new();
    for &id in state.partitions.keys() {
        let has_leader = replicas(id, reports).any(|(_, group)| group.leads);
        if !has_leader && let Some((node, _)) = most_advanced(id, reports) {
            partitions.push((id, node));
        }
    }
    partitions
}

/// Returns the replica of a group that Raft would elect.
pub(super) fn most_advanced(id: u32, reports: &Reports) -> Option<(NodeId, &pb::GroupReport)> {
    let comparable = replicas(id, reports).filter(|(_, group)| group.last_term.is_some());
    comparable.max_by_key(|(node, group)| (group.last_term, group.last_index, Reverse(*node)))
}

/// Returns the nodes and groups of a cluster.
pub(crate) fn status(state: &State, reports: &Reports, probes: &Probes) -> pb::StatusReply {
    let nodes = state.members.values().map(|member| node_status(member, state, reports, probes));
    pb::StatusReply {
        nodes: nodes.collect(),
        partitions: state.partitions.keys().map(|id| group_status(*id, state, reports)).collect(),
        control: Some(group_status(CONTROL_GROUP, state, reports)),
        ..pb::StatusReply::default()
    }
}

/// Returns what each node must show to count as a voter: that it reaches the other voters of its
/// groups, and has the entries that their leaders have applied.
pub(crate) fn probe_requests(
    state: &State,
    reports: &Reports,
) -> BTreeMap<NodeId, pb::ProbeRequest> {
    let probeable = reports.iter().filter(|(_, report)| report.feature_level >= REBUILD_LEVEL);
    let mut requests: BTreeMap<NodeId, pb::ProbeRequest> =
        probeable.map(|(node, _)| (*node, pb::ProbeRequest::default())).collect();
    for id in groups(state) {
        let group = group_status(id, state, reports);
        add_group_to_probes(&group, reports, &mut requests);
    }
    requests
}

/// Extends the request for each voter of a group by the other voters that answer, and by the index
/// that the leader has applied. Voters without a request cannot be probed.
fn add_group_to_probes(
    group: &pb::GroupStatus,
    reports: &Reports,
    requests: &mut BTreeMap<NodeId, pb::ProbeRequest>,
) {
    let applied =
        replica_on(group.leader, group.id, reports).and_then(|leader| leader.applied_index);
    for voter in &group.voters {
        let Some(request) = requests.get_mut(voter) else { continue };
        let others =
            group.voters.iter().filter(|peer| *peer != voter && reports.contains_key(peer));
        let peers: BTreeSet<NodeId> = request.peers.iter().chain(others).copied().collect();
        request.peers = peers.into_iter().collect();
        if let Some(index) = applied {
            request.applied.insert(group.id, index);
        }
    }
}

/// Returns the status of a group according to its newest leader, or else its most advanced replica.
pub(crate) fn group_status(id: u32, state: &State, reports: &Reports) -> pb::GroupStatus {
    let wanted = state.partitions.get(&id).cloned().unwrap_or_default();
    let orphaned = id != CONTROL_GROUP && state.is_orphan(id);
    let Some((node, group)) = most_reliable(id, reports) else {
        return pb::GroupStatus { id, wanted, orphaned, ..pb::GroupStatus::default() };
    };
    pb::GroupStatus {
        id,
        // A follower may still believe in an old leader, so only the leader's own report counts.
        // Even that is in doubt unless a majority answers the leader.
        leader: if leads_with_majority(node, group) { node } else { 0 },
        voters: group.voters.clone(),
        learners: group.learners.clone(),
        wanted,
        term: group.term,
        messages: group.messages,
        orphaned,
        joint: group.joint.clone(),
    }
}

/// Returns the replica whose report is believed. A leader with a majority comes first, and then any
/// other leader. Ties go to the higher term, and then to the higher applied index.
fn most_reliable(id: u32, reports: &Reports) -> Option<(NodeId, &pb::GroupReport)> {
    replicas(id, reports).max_by_key(|(node, group)| {
        (leads_with_majority(*node, group), group.leads, group.term, group.applied_index)
    })
}

/// Returns all groups, the control group first.
pub(crate) fn groups(state: &State) -> impl Iterator<Item = u32> + '_ {
    std::iter::once(CONTROL_GROUP).chain(state.partitions.keys().copied())
}

/// Returns the status of a node and the groups that it belongs to.
fn node_status(
    member: &pb::Member,
    state: &State,
    reports: &Reports,
    probes: &Probes,
) -> pb::NodeStatus {
    pb::NodeStatus {
        member: Some(member.clone()),
        state: state_label(member, state, reports).to_owned(),
        drain: state.drains.get(&member.id).cloned(),
        report: reports.get(&member.id).cloned(),
        removal: state.removals.get(&member.id).cloned(),
        away: state.away.get(&member.id).copied(),
        groups: groups_on(member.id, state, reports),
        probe: probes.get(&member.id).cloned(),
        obstacle: String::new(),
        is_outdated: false,
    }
}

/// Returns the word that describes a node to operators.
fn state_label(member: &pb::Member, state: &State, reports: &Reports) -> &'static str {
    let report = reports.get(&member.id);
    let phase = report.and_then(|report| report.drain.as_ref()).map(pb::DrainProgress::phase);
    if state.removals.contains_key(&member.id) {
        "removing"
    } else if !member.started {
        "joined"
    } else if report.is_none() {
        "down"
    } else if !state.drains.contains_key(&member.id) {
        "up"
    } else if phase == Some(Phase::Safe) {
        "drained"
    } else {
        "draining"
    }
}

/// Returns the groups with a replica on a node, as their leaders report. For a group without a
/// leader, the report of any replica counts.
pub(crate) fn groups_on(node: NodeId, state: &State, reports: &Reports) -> Vec<u32> {
    groups(state).filter(|id| has_replica(node, *id, state, reports)).collect()
}

fn has_replica(node: NodeId, id: u32, state: &State, reports: &Reports) -> bool {
    let status = group_status(id, state, reports);
    if status.leader != 0 {
        return status.voters.contains(&node) || status.learners.contains(&node);
    }

    let is_reported = replicas(id, reports)
        .any(|(_, group)| group.voters.contains(&node) || group.learners.contains(&node));
    is_reported || state.partitions.get(&id).is_some_and(|voters| voters.contains(&node))
}

/// Returns the nodes that are leaving and have no replicas left.
pub(crate) fn removable_nodes(state: &State, reports: &Reports) -> Vec<NodeId> {
    // Only the leader of a group knows its voters.
    for id in groups(state) {
        if group_status(id, state, reports).leader == 0 && !has_never_started(id, state, reports) {
            return Vec::new();
        }
    }

    let leaving = state.removals.keys().copied();
    leaving
        .filter(|node| groups_on(*node, state, reports).is_empty())
        .filter(|node| !state.partitions.values().any(|voters| voters.contains(node)))
        .collect()
}

/// Returns the partitions without a home that can be retired. They must be empty, and none of their
/// voters may accept new mail, because any of them could be the next leader.
pub(crate) fn removable_partitions(state: &State, reports: &Reports) -> Vec<PartitionId> {
    let orphans = state.partitions.keys().copied().filter(|id| state.is_orphan(*id));
    orphans.filter(|id| stays_empty(*id, state, reports)).collect()
}

/// Whether a partition has no mail, and cannot get any.
fn stays_empty(id: PartitionId, state: &State, reports: &Reports) -> bool {
    let leaders = replicas(id, reports).filter(|(_, group)| group.leads);
    let Some((_, leader)) = leaders.max_by_key(|(_, group)| group.term) else {
        return state.has_left(id.into()) && has_never_started(id, state, reports);
    };

    let mut voters = leader.voters.iter().map(|node| replica_on(*node, id, reports));
    leader.idle && voters.all(|replica| replica.is_some_and(|replica| !replica.accepts))
}

/// Returns the highest feature level that all members support, if it is higher than the cluster's.
/// Every member that is not lost for good must answer, because it may run an older program. One
/// that has never started may never do so, and counts only if it answers.
pub(crate) fn common_level(state: &State, reports: &Reports) -> Option<u32> {
    let mut levels = Vec::new();
    for member in state.members.values() {
        let is_awaited = member.started || reports.contains_key(&member.id);
        if is_awaited && !state.is_lost(member.id) {
            let report = reports.get(&member.id)?;
            levels.push(report.feature_level);
        }
    }
    let lowest = levels.into_iter().min()?;
    let common = lowest.min(FEATURE_LEVEL);
    if common > state.settings.feature_level { Some(common) } else { None }
}

/// Whether a partition never had a voter, because its home node left too early.
fn has_never_started(id: u32, state: &State, reports: &Reports) -> bool {
    if id == CONTROL_GROUP || !state.is_orphan(id) {
        return false;
    }
    let mut wanted = state.partitions.get(&id).into_iter().flatten();
    wanted.all(|node| {
        let replica = replica_on(*node, id, reports);
        replica.is_some_and(|replica| replica.voters.is_empty() && replica.term == 0)
    })
}

/// Returns what one node reports about its replica of a group.
fn replica_on(node: NodeId, id: u32, reports: &Reports) -> Option<&pb::GroupReport> {
    reports.get(&node)?.groups.iter().find(|group| group.id == id)
}

/// Returns all reported replicas of a group, each with its node.
fn replicas(id: u32, reports: &Reports) -> impl Iterator<Item = (NodeId, &pb::GroupReport)> {
    reports.iter().flat_map(move |(node, report)| {
        report.groups.iter().filter(move |group| group.id == id).map(move |group| (*node, group))
    })
}

#[cfg(test)]
pub(super) mod tests;
