//! Decides whether a node may be drained, removed or renumbered, and which partitions to rebuild.
//!
//! The rules differ by what happens to the node. After a drain, its groups must work with their
//! other voters. After an ordinary removal, they must work with the voters that they will get. A
//! forced removal is for a node that is gone already, so it needs only a majority of the control
//! group. All functions judge the reports that the caller has collected, and do no I/O.

use std::collections::BTreeSet;

use ppsw_base::NodeId;
use ppsw_proto::control as pb;

use super::{
    CONTROL_GROUP, Refusal, State, Survival, UnsafeStop,
    overview::{Reports, group_status, most_advanced},
    placement::has_majority,
    survival::{group_names, voter_sets},
    unknown::are_down,
};

/// Whether a node can be drained and then stopped.
pub(crate) fn drain_is_safe(node: NodeId, status: &pb::StatusReply) -> Result<(), UnsafeStop> {
    if !answering(status).contains(&node) {
        return Err(UnsafeStop::Needed(format!(
            "node {node} does not answer, so it cannot hand anything over; other nodes take over what it led by \
             themselves. Wait until it is back"
        )));
    }
    Survival::of(status).check_groups_survive_stop(node)
}

/// Whether some nodes are drained, and all of them are in the same site as `node`. A whole site can
/// be drained for maintenance, as far as [`drain_is_safe`] allows.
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
    status: &pb::StatusReply,
) -> Result<(), UnsafeStop> {
    let answers = answering(status).contains(&node);
    check_removal_preconditions(node, force, answers, state)?;
    if force {
        // Only the control group matters, because partitions can be rebuilt.
        return check_majorities_without(node, status.control.iter(), status);
    }

    let survival = Survival::of(status);
    let layout = state.layout().without(node);
    let affected: Vec<_> = groups(status).filter(|group| group.voters.contains(&node)).collect();
    let future_groups = affected.iter().map(|group| {
        let voters = match group.id {
            CONTROL_GROUP => layout.control_voters(),
            partition => layout.partition_voters(partition.into(), state.voters()),
        };
        pb::GroupStatus { id: group.id, voters, ..pb::GroupStatus::default() }
    });
    survival.check_groups_survive_removal(node, &future_groups.collect::<Vec<_>>())?;
    // The change itself must be committed too.
    check_can_commit(affected.into_iter(), &answering(status))
}

/// Describes the damaged entries for which other nodes depend on a silent one, a line for each.
pub(crate) fn entries_that_depend_on(node: NodeId, status: &pb::StatusReply) -> Vec<String> {
    let reports = status.nodes.iter().filter_map(|other| other.report.as_ref());
    let mut lines = Vec::new();
    for report in reports {
        for entry in report.damaged.iter().filter(|entry| entry.depends_on.contains(&node)) {
            let pb::DamagedEntry { index, stake, .. } = entry;
            let group = group_names(&[entry.group]);
            lines.push(format!(
                "entry {index} of {group} is damaged on node {}: {stake}",
                report.node
            ));
        }
    }
    lines
}

/// Checks the conditions for a removal that do not depend on the voters of groups.
fn check_removal_preconditions(
    node: NodeId,
    force: bool,
    answers: bool,
    state: &State,
) -> Result<(), UnsafeStop> {
    let Some(member) = state.members.get(&node) else {
        return Err(UnsafeStop::Needed(Refusal::UnknownNode(node).to_string()));
    };
    if state.staying().all(|other| other == node) {
        return Err(UnsafeStop::Needed(format!(
            "node {node} is the last one, and nobody could take its queue: to end the cluster, stop it"
        )));
    }
    if !member.started {
        return Ok(());
    }
    if state.staying().all(|other| other == node || state.is_witness(other)) {
        return Err(UnsafeStop::Needed(format!(
            "only witnesses would be left without node {node}, and they deliver no mail: join another node first"
        )));
    }

    if force {
        check_may_be_given_up(node, answers)
    } else {
        check_can_hand_over(node, answers, state)
    }
}

/// Refuses the forced removal of a node that still answers.
fn check_may_be_given_up(node: NodeId, answers: bool) -> Result<(), UnsafeStop> {
    if answers {
        return Err(UnsafeStop::Needed(format!(
            "node {node} answers, and --force is for one that never comes back: without it, the \
             node hands over what it has"
        )));
    }
    Ok(())
}

/// Refuses the ordinary removal of a node that is silent, or that alone has the CA's key.
fn check_can_hand_over(node: NodeId, answers: bool, state: &State) -> Result<(), UnsafeStop> {
    if !answers {
        return Err(UnsafeStop::Needed(format!(
            "node {node} does not answer, so it cannot hand anything over: start it, or use \
             --force if it never comes back"
        )));
    }

    let mut others = state.staying().filter(|other| *other != node);
    if !others.any(|other| state.members[&other].signs || other == state.authority) {
        return Err(UnsafeStop::Needed(format!(
            "node {node} is the only one with the CA's key, and without it no machine can join: copy \
             identity/ca-key.pem of its data directory into that of another node, and restart that one"
        )));
    }
    Ok(())
}

/// Whether a node that has lost its log can get a new number. If one of its groups has no majority
/// without it, that log may hold the last copy of a message.
pub(crate) fn rejoin_is_safe(node: NodeId, status: &pb::StatusReply) -> Result<(), UnsafeStop> {
    check_majorities_without(node, groups(status), status)
}

/// Checks that the groups in which a lost node votes can commit its removal.
fn check_majorities_without<'a>(
    lost: NodeId,
    groups: impl Iterator<Item = &'a pb::GroupStatus>,
    status: &pb::StatusReply,
) -> Result<(), UnsafeStop> {
    let mut up = answering(status);
    up.remove(&lost);
    check_can_commit(groups.filter(|group| voter_sets(group).concat().contains(&lost)), &up)
}

/// Checks that groups can commit a change of their voters, and names the way out if one cannot.
fn check_can_commit<'a>(
    mut groups: impl Iterator<Item = &'a pb::GroupStatus>,
    up: &BTreeSet<NodeId>,
) -> Result<(), UnsafeStop> {
    let Some(group) = groups.find(|group| !can_commit(group, up)) else { return Ok(()) };
    let way_out = match group.id {
        CONTROL_GROUP => "run `ppswd recover` on the node with the newest data",
        _ => "run `ppswctl node remove --force` for them, which rebuilds the partition",
    };
    Err(UnsafeStop::Needed(format!(
        "{} has no majority: {}. Start enough of them with their own data. If that is not possible, {way_out}",
        group_names(&[group.id]),
        are_down(&silent_voters(group, up)),
    )))
}

/// Returns the partitions that have lost their majority and have a voter that is lost for good,
/// each with the node that must continue it.
pub(crate) fn rebuilds(
    state: &State,
    reports: &Reports,
    is_lost: impl Fn(NodeId) -> bool,
) -> Vec<pb::RebuiltPartition> {
    let up: BTreeSet<NodeId> = reports.keys().copied().collect();
    let mut rebuilds = Vec::new();
    for &partition in state.partitions.keys() {
        let mut group = group_status(partition, state, reports);
        // A partition begins on its home node, which may be lost before any other has a replica.
        let home = NodeId::from(partition);
        // No voters are reported then, so `can_commit` would judge the wanted ones. If they have a
        // majority, the home node is made the only voter, so that the partition is still rebuilt.
        if group.voters.is_empty() && is_lost(home) && can_commit(&group, &up) {
            group.voters = vec![home];
        }
        let silent = silent_voters(&group, &up);
        let is_stuck = group.leader == 0 && !can_commit(&group, &up);
        if is_stuck
            && silent.iter().any(|voter| is_lost(*voter))
            && let Some(Heir { node, empty }) = choose_heir(&group, state, reports, &up)
        {
            rebuilds.push(pb::RebuiltPartition { partition, node, empty, silent });
        }
    }
    rebuilds
}

/// The node that continues a rebuilt partition.
struct Heir {
    node: NodeId,
    /// Whether it starts without messages, because no replica has survived.
    empty: bool,
}

/// Chooses the node with the most advanced replica, or else any node that answers and can lead,
/// preferably a wanted voter.
fn choose_heir(
    group: &pb::GroupStatus,
    state: &State,
    reports: &Reports,
    up: &BTreeSet<NodeId>,
) -> Option<Heir> {
    if let Some((node, replica)) = most_advanced(group.id, reports)
        && !replica.voters.is_empty()
    {
        return Some(Heir { node, empty: false });
    }
    let mut candidates = group.wanted.iter().chain(up).copied();
    let node = candidates.find(|node| up.contains(node) && !state.is_witness(*node))?;
    Some(Heir { node, empty: true })
}

/// Whether a majority of a group answers. During a change, both old and new voters need one.
fn can_commit(group: &pb::GroupStatus, up: &BTreeSet<NodeId>) -> bool {
    voter_sets(group).iter().all(|set| has_majority(set, up))
}

fn silent_voters(group: &pb::GroupStatus, up: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let voters: BTreeSet<NodeId> = voter_sets(group).into_iter().flatten().collect();
    voters.difference(up).copied().collect()
}

fn groups(status: &pb::StatusReply) -> impl Iterator<Item = &pb::GroupStatus> {
    status.control.iter().chain(&status.partitions)
}

/// Returns the members that have sent a report.
fn answering(status: &pb::StatusReply) -> BTreeSet<NodeId> {
    let nodes = status.nodes.iter().filter(|node| node.report.is_some());
    nodes.filter_map(|node| Some(node.member.as_ref()?.id)).collect()
}

#[cfg(test)]
mod exhaustive;
#[cfg(test)]
mod tests;
