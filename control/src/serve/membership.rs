//! Serves drains and removals, after checking that they are safe. Also rebuilds the partitions that
//! a removal leaves without a majority (docs/internals/consensus.md, "Members").
//!
//! A request is checked against a fresh survey of all nodes, and then recorded by a command of the
//! control group. The nodes see the new state and do the actual work in the background.
//!
//! Only a rebuild happens during the request. A forced removal declares a node lost for good. For
//! each partition that cannot commit without it, the node with the best remaining replica is told
//! to continue as the only voter.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ppsw_base::{NodeId, PartitionId, levels::REBUILD_LEVEL};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::group::dormant::{self, Continuation};
use tokio::time::sleep;
use tonic::Status;

use super::credentials;
use crate::{
    context::Context,
    limits,
    pki::Peer,
    reach,
    state::{
        State, UnsafeStop, lineage_to_proto,
        overview::{Reports, common_level},
        safety::{self, drain_is_safe, joins_drained_site, removal_is_safe},
    },
};

/// How long a check is repeated while its obstacle may pass: long enough for an election.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const SETTLE_PAUSE: Duration = Duration::from_millis(200);

/// Time for a node to rebuild a partition, which includes a command of the control group.
const REBUILD_TIMEOUT: Duration = limits::COMMAND_TIMEOUT.saturating_mul(3);

/// Starts a drain, if the cluster can do without the node or the request is forced.
pub(super) async fn drain(
    context: &Context,
    caller: &Peer,
    request: &pb::DrainRequest,
) -> Result<pb::DrainReply, Status> {
    let pb::DrainRequest { node, force } = *request;
    let by = authorise_drain(caller, node)?;
    if force && caller.node.is_some() {
        return Err(Status::permission_denied("--force needs operator or admin credentials"));
    }
    let state = context.last_state();
    if !state.members.contains_key(&node) {
        return Err(unknown(node));
    }
    if !force && !state.drained(node) {
        let checked = check_with_retries(context, |_, status| drain_is_safe(node, status)).await;
        checked.map_err(|why| drain_refusal(node, &why))?;
    }

    tracing::info!(node, by, force, "drain requested");
    // The state machine allows a second drained node only by force. But an operator may drain a
    // whole site for maintenance, so the flag is also set if all drained nodes are in this node's
    // site. That does not skip the safety check, which has already run above.
    let force = force || joins_drained_site(node, &state);
    let drain = pb::StartDrain { node, by, at_ms: context.now().0, force };
    context.command_and_wait(Change::StartDrain(drain)).await?;
    Ok(pb::DrainReply {})
}

/// Names the whole command that overrules the refusal, because other commands drain nodes too.
fn drain_refusal(node: NodeId, why: &UnsafeStop) -> Status {
    Status::failed_precondition(match why {
        UnsafeStop::NoSuccessor(_) => format!("{why}, or stop it without a drain"),
        _ => format!("{why}, or use --force with `ppswctl drain {node}`"),
    })
}

/// Ends a drain. A node may only end one that it has started itself.
pub(super) async fn undrain(context: &Context, caller: &Peer, node: NodeId) -> Result<(), Status> {
    let by = authorise_drain(caller, node)?;
    if !context.last_state().members.contains_key(&node) {
        return Err(unknown(node));
    }
    if caller.node.is_some() {
        check_drain_is_own(context, node, &by)?;
    }
    tracing::info!(node, by, "undrain requested");
    context.command_and_wait(Change::EndDrain(pb::EndDrain { node })).await?;
    end_standing_aside(context, node).await;
    Ok(())
}

/// Refuses to let a node, which is recorded as `by`, end a drain that someone else has started.
fn check_drain_is_own(context: &Context, node: NodeId, by: &str) -> Result<(), Status> {
    // An operator may have drained the node while it was down, so its old state does not count.
    let state = context.state();
    if !state.known() {
        return Err(Status::unavailable("this node has not heard from the cluster yet"));
    }
    if let Some(drain) = state.drains.get(&node)
        && drain.by != by
    {
        // deploy/systemd/ppswd-drain stops trying when it reads "only an operator".
        return Err(Status::permission_denied(format!(
            "node {node} was drained by {}, so only an operator can undrain it",
            drain.by
        )));
    }
    Ok(())
}

/// Tells a node that stands aside after failed health checks to return to service at once. This
/// fails if the node is down or runs an old release. The operator notices that, because `ppswctl
/// undrain` waits for the node to lead its partition.
async fn end_standing_aside(context: &Context, node: NodeId) {
    if node == context.node {
        return context.return_to_service();
    }
    let call = context.dialer.call(node, limits::REPORT_TIMEOUT, |mut client| async move {
        client.return_to_service(pb::ReturnToServiceRequest {}).await
    });
    if call.await.is_err() {
        tracing::debug!(node, "cannot tell the node to stop standing aside");
    }
}

/// Checks that the caller may drain `node`, and returns the name to record. If the caller is a
/// node, the name contains a space, so that it cannot be mistaken for an operator's credential.
fn authorise_drain(caller: &Peer, node: NodeId) -> Result<String, Status> {
    match caller.node {
        None => Ok(caller.name.clone()),
        Some(own) if own == node => Ok(format!("node {own}")),
        Some(own) => Err(Status::permission_denied(format!(
            "node {own} may drain and undrain only itself: use operator or admin credentials"
        ))),
    }
}

/// Starts to remove a node, and revokes the credentials of its machine. Repeating the request
/// completes the revocations and the rebuilds that have failed.
pub(super) async fn remove(
    context: &Context,
    by: String,
    request: pb::RemoveNodeRequest,
) -> Result<pb::RemoveNodeReply, Status> {
    let pb::RemoveNodeRequest { node, reason, force, give_up_entries } = request;
    let state = context.last_state();
    if !state.members.contains_key(&node) {
        return Err(unknown(node));
    }
    if reason.trim().is_empty() {
        return Err(Status::invalid_argument("expected a --reason, for the audit trail"));
    }

    if !state.removals.contains_key(&node) {
        check_removal(context, &state, node, force).await?;
    }

    // Other nodes may be waiting for this one to supply log entries that are damaged on their own
    // disks. Declaring it lost gives those entries up, so the operator must agree to that
    // separately. `given_up` lists them, and stays empty if there are none.
    let mut given_up = String::new();
    if force && !state.is_lost(node) {
        given_up = safety::entries_that_depend_on(node, &context.survey(&state).await).join("\n");
    }
    if !given_up.is_empty() {
        if !give_up_entries {
            return Err(Status::failed_precondition(format!(
                "node {node} may have the last intact copy of these entries:\n{given_up}\nStart node {node}, even if only for a \
                 minute. If its disk is gone, add --give-up-entries"
            )));
        }
        tracing::error!(by, entries = given_up, "an operator gives up damaged entries");
    }

    tracing::warn!(node, by, force, reason, "node removal requested");
    let removal =
        pb::StartRemoval { node, by: by.clone(), reason, at_ms: context.now().0, forced: force };
    context.command_and_wait(Change::StartRemoval(removal)).await?;
    let credentials::OfMachine { revoked, kept } =
        credentials::revoke_those_of_machine(context, &by, node).await;
    let rebuilt = if force { rebuild_all(context, node).await? } else { Vec::new() };
    let admin_warning = credentials::admin_warning(context);
    Ok(pb::RemoveNodeReply { rebuilt, given_up, revoked, kept, admin_warning })
}

/// Checks that the cluster can do without a node, and with `force` also that it is really gone.
async fn check_removal(
    context: &Context,
    state: &State,
    node: NodeId,
    force: bool,
) -> Result<(), Status> {
    let checked =
        check_with_retries(context, |state, status| removal_is_safe(node, force, state, status));
    checked.await.map_err(|why| Status::failed_precondition(why.to_string()))?;
    // The survey shows only whether the node answers this one. It may be alive behind a broken
    // link, so the other members are asked to try too.
    if force && state.has_started(node) && reach::is_running(&context.dialer, node).await {
        return Err(Status::failed_precondition(format!(
            "node {node} answers other nodes, and --force is for one that never comes back: repair its connection to \
             node {}, or stop it",
            context.node
        )));
    }
    Ok(())
}

/// Runs a check on a fresh survey of the cluster, and retries briefly if the obstacle may pass.
async fn check_with_retries(
    context: &Context,
    check: impl Fn(&State, &pb::StatusReply) -> Result<(), UnsafeStop>,
) -> Result<(), UnsafeStop> {
    let deadline = context.clock.instant() + SETTLE_TIME;
    loop {
        let state = context.last_state();
        match check(&state, &context.survey(&state).await) {
            Err(UnsafeStop::Unsettled(_)) if context.clock.instant() < deadline => {}
            verdict => return verdict,
        }
        sleep(SETTLE_PAUSE).await;
    }
}

/// Rebuilds the partitions that have no majority without `lost` and the nodes lost before it.
async fn rebuild_all(context: &Context, lost: NodeId) -> Result<Vec<pb::RebuiltPartition>, Status> {
    let state = context.state();
    let reports = context.reports(&state).await;
    let rebuilds = safety::rebuilds(&state, &reports, |node| node == lost || state.is_lost(node));
    if rebuilds.is_empty() {
        return Ok(rebuilds);
    }

    enable_rebuilds(context, &state, &reports, lost).await?;
    mark_silent_nodes_away(context, &state, &reports).await?;
    for pb::RebuiltPartition { partition, node, .. } in &rebuilds {
        ask_to_rebuild(context, *node, *partition).await.map_err(|status| {
            let why = status.message();
            Status::failed_precondition(format!(
                "node {node} could not rebuild partition {partition}: {why}. Repeat this command"
            ))
        })?;
    }
    Ok(rebuilds)
}

/// Raises the feature level if possible, and fails if it is still too low for rebuilds.
async fn enable_rebuilds(
    context: &Context,
    state: &State,
    reports: &Reports,
    lost: NodeId,
) -> Result<(), Status> {
    // The lost nodes may have been all that kept the feature level down.
    if let Some(feature_level) = common_level(state, reports) {
        let configure = pb::Configure { feature_level, ..pb::Configure::default() };
        context.command_and_wait(Change::Configure(configure)).await?;
    }
    context.state().require_level(REBUILD_LEVEL).map_err(|why| {
        Status::failed_precondition(format!(
            "node {lost} is being removed, but its partitions cannot be rebuilt yet: {why}"
        ))
    })
}

/// Marks the nodes that do not answer as away, without waiting for the usual delay.
///
/// A rebuilt partition has its mail on a single disk until it gets more voters. Marking these nodes
/// makes the placement prefer nodes that can take a copy now.
async fn mark_silent_nodes_away(
    context: &Context,
    state: &State,
    reports: &Reports,
) -> Result<(), Status> {
    for node in state.present().into_iter().filter(|node| !reports.contains_key(node)) {
        let away = pb::SetAway { node, away: true, at_ms: context.now().0 };
        context.command_and_wait(Change::SetAway(away)).await?;
    }
    Ok(())
}

async fn ask_to_rebuild(
    context: &Context,
    node: NodeId,
    partition: PartitionId,
) -> Result<(), Status> {
    let call = context.dialer.call(node, REBUILD_TIMEOUT, |mut client| async move {
        client.rebuild(pb::RebuildRequest { partition }).await
    });
    call.await.map(drop)
}

/// Makes this node the only voter of a partition. The leader then adds the wanted voters as usual.
pub(super) async fn rebuild(context: Arc<Context>, id: PartitionId) -> Result<(), Status> {
    // This runs as a task, so that the replica starts again even if the caller gives up.
    let task = tokio::spawn(async move {
        if context.groups.get(id).is_some_and(|group| group.is_led()) {
            return Err(Status::failed_precondition("the partition has a leader"));
        }
        // An error is returned only at the end, because the replica must start again in any case.
        let continued = context.spool.while_stopped(id, become_only_voter(&context, id)).await;
        let partition = context.spool.open(id).await.map_err(internal)?;
        // A partition whose home node is leaving or gone accepts no new mail.
        partition.set_open(!context.state().is_orphan(id));
        continued
    });
    task.await.map_err(internal)?
}

/// Records which entries a stopped replica has, and makes it the only voter in its log.
async fn become_only_voter(context: &Context, id: PartitionId) -> Result<(), Status> {
    let log = context.groups.log();
    let highest_known_term = context.state().lineage(id).terms().last().map_or(0, |last| last.term);
    // The lineage lists where each term of this replica begins. It ends with a new term, which is
    // higher than any that the lost voters can have reached.
    let lineage = dormant::continued(log, id, highest_known_term).map_err(internal)?;
    // `ppswd salvage` assumes that the cluster has every entry of a partition, unless a recorded
    // lineage says otherwise. So the lineage is recorded first. In the opposite order, a crash
    // between the steps would make a later salvage skip messages that the partition has lost.
    context.command(Change::RecordRebuild(lineage_to_proto(id, &lineage))).await?;
    let groups = BTreeMap::from([(id, Continuation { lineage, state: None })]);
    dormant::go_on_alone(log, context.node, groups).await.map_err(internal)?;
    tracing::warn!(partition = id, "rebuilt a partition from the replica on this node");
    Ok(())
}

fn internal(error: impl std::fmt::Display) -> Status {
    Status::internal(error.to_string())
}

/// Returns the error for a node that is not a member.
pub(super) fn unknown(node: NodeId) -> Status {
    Status::not_found(format!("there is no node {node}: `ppswctl node list` shows all"))
}
