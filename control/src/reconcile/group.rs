//! Steps that bring one Raft group closer to its wanted state: changes of its voters, the handover
//! to its home node, and the removal of its replica from this node.
//!
//! The agent calls these functions again and again, and each call takes at most one step. A leader
//! first corrects the voters, one at a time, and only then considers a handover. Raft changes
//! voters in two phases, between which both the old and the new set count. That is the *joint*
//! configuration. A *learner* gets entries, but has no vote yet.
//!
//! The argument `round` varies the choice of a new voter between calls, so that one that cannot
//! catch up does not block the others.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use ppsw_base::{NodeId, PartitionId};
use ppsw_proto::control as pb;
use ppsw_spool::{
    group::{Group, GroupStatus},
    queue::Partition,
};
use tokio::{sync::watch, time::sleep};

use super::{drain, rescue};
use crate::{
    context::Context,
    limits,
    state::{
        CONTROL_GROUP, State,
        placement::{self, Step},
    },
};

/// Time for one change of a group's voters. A new replica has to read the whole live log.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A partition is handed to its home node when that node is at most this many entries behind.
const HOME_LAG_ENTRIES: u64 = 100;

/// The pause before a replica that is no longer wanted asks its leader again.
const RETIRE_RETRY: Duration = Duration::from_secs(5);

/// Whether a group has the wanted voters, and no unfinished change.
pub(crate) fn is_settled(status: &GroupStatus, wanted: &[NodeId]) -> bool {
    status.joint.is_empty() && placement::same_voters(&status.voters, wanted)
}

/// The result of [`change_voters`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum VoterChange {
    /// A change was tried. The next round sees whether it has worked.
    Attempted,
    /// No change is both needed and safe.
    NothingToDo,
}

/// Changes one voter of a group, if a change is needed and safe. An interrupted change is finished
/// first.
async fn change_voters(
    context: &Context,
    group: &Group,
    wanted: &[NodeId],
    round: usize,
) -> VoterChange {
    let GroupStatus { voters, joint, .. } = group.status();
    let answering =
        context.answering(voters.iter().chain(wanted).copied().collect::<BTreeSet<_>>()).await;
    if !joint.is_empty() {
        let final_voters = placement::end_of_change(&joint, wanted, context.node, &answering);
        let Some(final_voters) = final_voters else { return VoterChange::NothingToDo };
        finish_change(group, &joint, final_voters).await;
        return VoterChange::Attempted;
    }

    let state = context.state();
    let Some(step) = placement::next_step(&state, &voters, wanted, context.node, &answering, round)
    else {
        return VoterChange::NothingToDo;
    };
    let mut state_changes = context.state.subscribe();
    tokio::select! {
        () = apply_voter_step(group, step) => {}
        // A node may cease to be wanted while it is being added. It may then drop its replica, and
        // would hold up the group until the timeout. If the change was already proposed, the next
        // round sees its result.
        () = until_unwanted(&mut state_changes, group.id(), step) => {
            tracing::info!(group = group.id(), ?step, "voter no longer wanted");
        }
    }
    VoterChange::Attempted
}

/// Takes the next step for the control group, whose voters are not the wanted ones. A leader that
/// is not wanted itself hands over when nothing else is left to do.
pub(crate) async fn reconcile_control_voters(context: &Context, wanted: &[NodeId], round: usize) {
    let group = &context.control;
    let change = change_voters(context, group, wanted, round).await;
    if change == VoterChange::Attempted || wanted.contains(&context.node) {
        return;
    }
    let mut successors = drain::successors(context, group).into_iter();
    if let Some(to) =
        successors.find(|node| wanted.contains(node) && group.transfer_is_possible(*node))
        && let Err(error) = group.transfer(to, drain::HANDOVER_TIMEOUT).await
    {
        tracing::warn!(to, %error, "cannot hand over the control group");
    }
}

/// Waits until the voter that is being added is no longer wanted.
async fn until_unwanted(
    state_changes: &mut watch::Receiver<Arc<State>>,
    group: PartitionId,
    step: Step,
) {
    // The sender lives in `Context`, which the caller holds.
    let _ = state_changes.wait_for(|state| !is_still_wanted(state, group, step)).await;
}

fn is_still_wanted(state: &State, group: PartitionId, step: Step) -> bool {
    let (Step::Add(node) | Step::AddAbsent(node)) = step else { return true };
    if group == CONTROL_GROUP {
        return state.layout().control_voters().contains(&node);
    }
    state.partitions.get(&group).is_some_and(|voters| voters.contains(&node))
}

/// Finishes a change of voters that was interrupted between its two phases.
async fn finish_change(group: &Group, joint: &[Vec<NodeId>], voters: &[NodeId]) {
    let group_id = group.id();
    match group.finish_change(voters, CHANGE_TIMEOUT).await {
        Ok(()) => {
            tracing::info!(
                group = group_id,
                ?joint,
                ?voters,
                "interrupted change of voters completed"
            );
        }
        Err(error) => {
            tracing::warn!(group = group_id, ?joint, ?voters, %error, "cannot complete an interrupted change of voters");
        }
    }
}

/// Adds or removes one voter.
async fn apply_voter_step(group: &Group, step: Step) {
    let changed = match step {
        Step::Add(node) => group.add_voter(node, CHANGE_TIMEOUT).await,
        Step::AddAbsent(node) => group.add_absent_voter(node, CHANGE_TIMEOUT).await,
        Step::Remove(node) => group.remove_voter(node, CHANGE_TIMEOUT).await,
    };
    match changed {
        Ok(()) => tracing::info!(group = group.id(), ?step, "voters changed"),
        Err(error) => tracing::warn!(group = group.id(), ?step, %error, "cannot change voters"),
    }
}

/// Takes the next step for a partition that this node leads.
pub(crate) async fn reconcile(
    context: Arc<Context>,
    partition: Partition,
    state: Arc<State>,
    wanted: Vec<NodeId>,
    round: usize,
) {
    let group = partition.group();
    let status = group.status();
    if wanted.is_empty() {
        return;
    }
    if !is_settled(&status, &wanted) {
        let change = change_voters(&context, &group, &wanted, round).await;
        if change == VoterChange::Attempted {
            return;
        }
    }
    if let Some(unwanted_learner) = status.learners.iter().find(|node| !wanted.contains(node)) {
        return apply_voter_step(&group, Step::Remove(*unwanted_learner)).await;
    }
    if context.is_witness() {
        // A witness has its own task for handovers.
        return;
    }

    // A wanted leader yields only to the home node. An unwanted one yields to any wanted voter.
    let to = if wanted.contains(&context.node) {
        home_that_can_lead(&context, &partition, &state).await
    } else {
        wanted_successor(&group, &wanted, &state)
    };
    if let Some(to) = to
        && let Err(error) = drain::hand_over(&context, &partition, to).await
    {
        tracing::warn!(partition = partition.id(), to, %error, "cannot hand over a partition");
        // The partition stays marked as being changed, which delays the next try.
        sleep(limits::HANDOVER_RETRY).await;
    }
}

/// Returns the best of the wanted voters that can take over a group at once.
fn wanted_successor(group: &Group, wanted: &[NodeId], state: &State) -> Option<NodeId> {
    let status = group.status();
    let successors = placement::successors(wanted, &status.voters, |node| {
        status.matched.get(&node).copied().flatten()
    });
    successors
        .into_iter()
        .find(|node| !state.is_witness(*node) && group.transfer_is_possible(*node))
}

/// Returns the home node of a partition that this node leads, if the home node can take it back.
async fn home_that_can_lead(
    context: &Context,
    partition: &Partition,
    state: &State,
) -> Option<NodeId> {
    let home = NodeId::from(partition.id());
    let can_lead = state.members.get(&home).is_some_and(|member| !member.witness);
    if home == context.node || !can_lead || state.drained(home) {
        return None;
    }

    let status = partition.group().status();
    let matched_index = status.matched.get(&home).copied().flatten()?;
    let last_index = status.last_index.unwrap_or(0);
    if !status.voters.contains(&home) || matched_index + HOME_LAG_ENTRIES < last_index {
        return None;
    }

    // The home node may have stopped again, or may be about to drain.
    let report = context.report_of(home).await?;
    if is_fit_to_lead(&report, partition.id(), last_index) { Some(home) } else { None }
}

/// Whether a node's report shows that it can lead a partition whose log ends at `last_index`.
fn is_fit_to_lead(report: &pb::NodeReport, partition: PartitionId, last_index: u64) -> bool {
    let Some(replica) = report.groups.iter().find(|group| group.id == partition) else {
        return false;
    };
    let is_draining =
        report.drain.as_ref().is_some_and(|drain| drain.phase() != pb::drain_progress::Phase::None);
    let has_caught_up = replica.applied_index.unwrap_or(0) + HOME_LAG_ENTRIES >= last_index;
    let is_damaged = report.damaged.iter().any(|it| it.group == partition && !it.is_lost);
    let is_sound = !report.clock_in_doubt && !report.stands_aside && !is_damaged;
    !is_draining && has_caught_up && is_sound
}

/// Removes a replica that is no longer wanted on this node, once the leader of the group confirms
/// that it is not a member.
pub(crate) async fn retire_replica(
    context: Arc<Context>,
    partition: PartitionId,
    wanted: Vec<NodeId>,
) {
    if leader_confirms_departure(&context, partition, &wanted).await {
        remove_replica(&context, partition, "this node is no longer a voter").await;
    } else {
        sleep(RETIRE_RETRY).await;
    }
}

/// Whether one of the `wanted` voters leads the partition, and no longer replicates to this node.
async fn leader_confirms_departure(
    context: &Context,
    partition: PartitionId,
    wanted: &[NodeId],
) -> bool {
    for &node in wanted {
        let Some(report) = context.report_of(node).await else { continue };
        let led = report.groups.iter().find(|group| group.id == partition && group.leads);
        let Some(group) = led else { continue };
        return !group.voters.contains(&context.node) && !group.learners.contains(&context.node);
    }
    false
}

/// Deletes a replica, after saving a copy if it has entries that its partition has lost.
pub(crate) async fn remove_replica(context: &Context, partition: PartitionId, why: &str) {
    if !rescue::keep_if_lost(context, partition).await {
        return;
    }
    match context.spool.close(partition).await {
        Ok(()) => tracing::info!(partition, why, "replica removed"),
        Err(error) => tracing::error!(partition, %error, "cannot remove a replica"),
    }
}
