//! Conclusions from the reports of all nodes: who leads which group, which replicas a node has, and which nodes can
//! be drained or removed safely.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ppsw_proto::control::{self as pb, drain_progress::Phase};
use ppsw_spool::{NodeId, PartitionId, limits::LEADER_SILENT_MAX};

use super::{
    CONTROL_GROUP, FEATURE_LEVEL, State,
    placement::has_majority,
    survival::{names, voter_sets},
    unknown::are_down,
};

/// The reports of all nodes that answered.
pub(crate) type Reports = BTreeMap<NodeId, pb::NodeReport>;

/// Whether a replica leads its group, and a majority answers it.
fn leads(node: NodeId, group: &pb::GroupReport) -> bool {
    let recently = |age| Duration::from_millis(age) < LEADER_SILENT_MAX;
    // Nobody has to answer the only voter.
    group.leads && (group.voters == [node] || group.quorum_age_ms.is_some_and(recently))
}

/// Returns the partitions that no node leads, each with the node that has the most advanced replica. Older nodes do not
/// report how advanced theirs are, and cannot list their messages.
pub(crate) fn leaderless(state: &State, reports: &Reports) -> Vec<(PartitionId, NodeId)> {
    let best = |id: &PartitionId| {
        if replicas(*id, reports).any(|(_, group)| group.leads) {
            return None;
        }
        let known = replicas(*id, reports).filter(|(_, group)| group.last_term.is_some());
        let best =
            known.max_by_key(|(node, group)| (group.last_term, group.last_index, Reverse(*node)));
        best.map(|(node, _)| (*id, node))
    };
    state.partitions.keys().filter_map(best).collect()
}

/// Returns the status of a group as its newest leader reports it. Without a leader, the most advanced replica counts.
pub(crate) fn group_status(id: u32, state: &State, reports: &Reports) -> pb::GroupStatus {
    let wanted = state.partitions.get(&id).cloned().unwrap_or_default();
    let orphaned = id != CONTROL_GROUP && state.is_orphan(id);
    let best = replicas(id, reports).max_by_key(|(node, group)| {
        (leads(*node, group), group.leads, group.term, group.applied_index)
    });
    let Some((node, group)) = best else {
        return pb::GroupStatus { id, wanted, orphaned, ..pb::GroupStatus::default() };
    };
    pb::GroupStatus {
        id,
        // A follower may still believe in an old leader, so only the leader's own report counts. Without a majority, it may
        // not be the leader any more.
        leader: if leads(node, group) { node } else { 0 },
        voters: group.voters.clone(),
        learners: group.learners.clone(),
        wanted,
        term: group.term,
        messages: group.messages,
        orphaned,
        joint: group.joint.clone(),
    }
}

/// Whether a group has a majority that answers. During a change of voters, both the old and the new voters need one.
fn can_commit(group: &pb::GroupStatus, up: &BTreeSet<NodeId>) -> bool {
    match group.joint.as_slice() {
        [] => has_majority(&group.voters, up),
        sets => sets.iter().all(|set| has_majority(&set.nodes, up)),
    }
}

/// Returns all groups, the control group first.
pub(crate) fn groups(state: &State) -> impl Iterator<Item = u32> + '_ {
    std::iter::once(CONTROL_GROUP).chain(state.partitions.keys().copied())
}

/// Returns the status of a node and the groups that it belongs to.
pub(crate) fn node_status(member: &pb::Member, state: &State, reports: &Reports) -> pb::NodeStatus {
    let report = reports.get(&member.id).cloned();
    let drain = state.drains.get(&member.id).cloned();
    let removal = state.removals.get(&member.id).cloned();
    let phase = report.as_ref().and_then(|r| r.drain.as_ref()).map(pb::DrainProgress::phase);
    let word = match (&report, &drain) {
        _ if removal.is_some() => "removing",
        _ if !member.started => "joined",
        (None, _) => "down",
        (Some(_), None) => "up",
        (Some(_), Some(_)) if phase == Some(Phase::Safe) => "drained",
        (Some(_), Some(_)) => "draining",
    };
    pb::NodeStatus {
        member: Some(member.clone()),
        state: word.to_owned(),
        drain,
        report,
        removal,
        away: state.away.get(&member.id).copied(),
        groups: groups_on(member.id, state, reports),
    }
}

/// Returns the groups with a replica on a node, as their leaders report. For a group without a leader, the report of
/// any replica counts.
pub(crate) fn groups_on(node: NodeId, state: &State, reports: &Reports) -> Vec<u32> {
    let on = |id: &u32| {
        let status = group_status(*id, state, reports);
        let told = |group: &pb::GroupReport| {
            group.voters.contains(&node) || group.learners.contains(&node)
        };
        if status.leader == 0 {
            return replicas(*id, reports).any(|(_, group)| told(group))
                || state.partitions.get(id).is_some_and(|voters| voters.contains(&node));
        }
        status.voters.contains(&node) || status.learners.contains(&node)
    };
    groups(state).filter(on).collect()
}

/// Returns the nodes that are leaving and have no replicas left.
pub(crate) fn removable_nodes(state: &State, reports: &Reports) -> Vec<NodeId> {
    // Only the leader of a group knows its voters.
    let led =
        |id| group_status(id, state, reports).leader != 0 || has_never_started(id, state, reports);
    if !groups(state).all(led) {
        return Vec::new();
    }
    let free = |node: &NodeId| {
        groups_on(*node, state, reports).is_empty()
            && !state.partitions.values().any(|voters| voters.contains(node))
    };
    state.removals.keys().copied().filter(free).collect()
}

/// Returns the partitions without a home that can be retired: they are empty, and none of their voters accepts new
/// mail, so that no later leader does either.
pub(crate) fn removable_partitions(state: &State, reports: &Reports) -> Vec<PartitionId> {
    let empty = |id: &PartitionId| {
        let leader = replicas(*id, reports)
            .filter(|(_, group)| group.leads)
            .max_by_key(|(_, group)| group.term);
        let Some((_, leader)) = leader else {
            return state.has_left((*id).into()) && has_never_started(*id, state, reports);
        };
        let closed = |node: &NodeId| {
            let replica = replicas(*id, reports).find(|(at, _)| at == node);
            replica.is_some_and(|(_, group)| !group.accepts)
        };
        leader.idle && leader.voters.iter().all(closed)
    };
    state.partitions.keys().copied().filter(|id| state.is_orphan(*id) && empty(id)).collect()
}

/// Returns the highest feature level that all members support, if it is higher than the cluster's. A member that does not
/// answer may run an older program, so then there is none.
pub(crate) fn common_level(state: &State, reports: &Reports) -> Option<u32> {
    let started = state.members.values().filter(|member| member.started);
    let levels = started.map(|member| reports.get(&member.id).map(|report| report.feature_level));
    let lowest = levels.collect::<Option<Vec<_>>>()?.into_iter().min()?.min(FEATURE_LEVEL);
    (lowest > state.settings.feature_level).then_some(lowest)
}

/// Whether a partition never had a voter, because its home node left too early.
fn has_never_started(id: u32, state: &State, reports: &Reports) -> bool {
    let mut wanted = state.partitions.get(&id).into_iter().flatten();
    let blank = |node: &NodeId| {
        let replica = replicas(id, reports).find(|(at, _)| at == node);
        replica.is_some_and(|(_, group)| group.voters.is_empty() && group.term == 0)
    };
    id != CONTROL_GROUP && state.is_orphan(id) && wanted.all(blank)
}

fn replicas(id: u32, reports: &Reports) -> impl Iterator<Item = (NodeId, &pb::GroupReport)> {
    reports.iter().flat_map(move |(node, report)| {
        report.groups.iter().filter(move |group| group.id == id).map(move |group| (*node, group))
    })
}

/// Whether a node can be drained: each of its partitions needs another voter that answers, is not drained and is no
/// witness.
pub(crate) fn drain_is_safe(node: NodeId, state: &State, reports: &Reports) -> Result<(), String> {
    if !reports.contains_key(&node) {
        return Err(format!(
            "node {node} does not answer, so it cannot hand anything over; other nodes take over what it led by \
             themselves. To keep it from coming back into service, use --force"
        ));
    }
    for partition in state.partitions.keys() {
        let now = group_status(*partition, state, reports);
        if !now.voters.contains(&node) || state.is_witness(node) {
            continue;
        }
        let heirs = now
            .voters
            .iter()
            .filter(|other| **other != node && reports.contains_key(*other))
            .filter(|other| !state.drained(**other) && !state.is_witness(**other));
        if heirs.count() == 0 {
            let down: Vec<NodeId> =
                now.voters.iter().copied().filter(|other| !reports.contains_key(other)).collect();
            let advice = if down.is_empty() {
                "undrain another one, or join one and wait until `ppswctl status` shows it as a voter"
                    .to_owned()
            } else {
                format!("start one of {down:?}, which are down")
            };
            let has_witness = now.voters.iter().any(|voter| state.is_witness(*voter));
            return Err(format!(
                "no other node can take partition {partition}: of its voters {:?} only node {node} is up and not \
                 drained{}. To go on, {advice}",
                now.voters,
                if has_witness { ", apart from a witness, which leads nothing" } else { "" },
            ));
        }
    }
    stop_is_safe(node, state, reports)
}

/// Whether a cluster with sites keeps all its majorities if a node stops, and the drained ones too. If all others are in
/// service, waiting would not help, so the node may stop.
fn stop_is_safe(node: NodeId, state: &State, reports: &Reports) -> Result<(), String> {
    let layout = state.layout();
    let others = || state.staying().filter(|other| *other != node && state.has_started(*other));
    let down: Vec<NodeId> = others().filter(|other| !reports.contains_key(other)).collect();
    let drained = state.drains.keys().find(|other| reports.contains_key(other));
    let advice = match (drained, down.as_slice()) {
        _ if !layout.has_sites() => return Ok(()),
        (Some(other), _) => format!("node {other} is drained. Run `ppswctl undrain {other}` first"),
        (None, []) => return Ok(()),
        (None, down) => {
            format!("{}. Wait until `ppswctl status` shows a spare voter", are_down(down))
        }
    };
    let stays = |other: &NodeId| *other != node && !state.drains.contains_key(other);
    let up: BTreeSet<NodeId> = reports.keys().copied().filter(stays).collect();
    let stops = |id: &u32| {
        let group = group_status(*id, state, reports);
        let sets = voter_sets(&group);
        sets.iter().any(|(_, voters)| voters.contains(&node) && !layout.works(voters, &up))
    };
    match groups(state).filter(stops).collect::<Vec<_>>().as_slice() {
        [] => Ok(()),
        stopped => Err(format!(
            "{} would have no majority without node {node}, because {advice}, or use --force",
            names(stopped)
        )),
    }
}

/// Whether a node is in a site with all drained nodes, of which there are some. A whole site can be drained for
/// maintenance, as far as [`drain_is_safe`] allows.
pub(crate) fn joins_drained_site(node: NodeId, state: &State) -> bool {
    let layout = state.layout();
    let site = layout.site(node);
    !site.is_empty()
        && !state.drains.is_empty()
        && state.drains.keys().all(|other| layout.site(*other) == site)
}

/// Whether a node can be removed. `force` means that the node is lost for good.
pub(crate) fn removal_is_safe(
    node: NodeId,
    force: bool,
    state: &State,
    reports: &Reports,
) -> Result<(), String> {
    let Some(member) = state.members.get(&node) else {
        return Err(format!("there is no node {node}: `ppswctl node list` shows all"));
    };
    if state.staying().all(|other| other == node) {
        return Err(format!(
            "node {node} is the last one, and nobody could take its queue: to end the cluster, stop it"
        ));
    }
    if !member.started {
        return Ok(());
    }
    if state.staying().all(|other| other == node || state.is_witness(other)) {
        return Err(format!(
            "only witnesses would be left without node {node}, and they deliver no mail: join another node first"
        ));
    }
    match (reports.contains_key(&node), force) {
        (true, true) => {
            return Err(format!(
                "node {node} answers, and --force is for one that never comes back: without it, the node hands over \
                 what it has"
            ));
        }
        (false, false) => {
            return Err(format!(
                "node {node} does not answer, so it cannot hand anything over: start it, or use --force if it never \
                 comes back"
            ));
        }
        _ => {}
    }
    let signs = |other: &NodeId| {
        *other != node && (state.members[other].signs || *other == state.authority)
    };
    if !force && !state.staying().any(|other| signs(&other)) {
        return Err(format!(
            "node {node} is the only one with the CA's key, and without it no machine can join: copy \
             identity/ca-key.pem of its data directory into that of another node, and restart that one"
        ));
    }
    loss_is_safe(node, !reports.contains_key(&node), state, reports)
}

/// Whether all groups of a node can commit the change that removes it, and keep a majority afterwards. If `lost` is
/// set, the node itself counts as down.
pub(crate) fn loss_is_safe(
    node: NodeId,
    lost: bool,
    state: &State,
    reports: &Reports,
) -> Result<(), String> {
    let up: BTreeSet<NodeId> = reports.keys().copied().filter(|n| !lost || *n != node).collect();
    let layout = state.layout().without(node);
    for id in groups(state) {
        let now = group_status(id, state, reports);
        if !now.voters.contains(&node) {
            continue;
        }
        let (name, next) = if id == CONTROL_GROUP {
            ("the control group".to_owned(), layout.control_voters())
        } else {
            let next = layout.partition_voters(id.into(), state.voters());
            (format!("partition {id}"), next)
        };
        let alive = |voters: &[NodeId]| -> Vec<NodeId> {
            voters.iter().copied().filter(|n| up.contains(n)).collect()
        };
        if !can_commit(&now, &up) {
            return Err(format!(
                "{name} would lose its majority: of its voters {:?} only {:?} are up without node {node}. Start another \
                 of them first",
                now.voters,
                alive(&now.voters)
            ));
        }
        if !has_majority(&next, &up) {
            return Err(format!(
                "{name} would have no majority without node {node}: it would move to {next:?}, of which only {:?} are \
                 up. Start the others, or remove those that never come back first",
                alive(&next)
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
