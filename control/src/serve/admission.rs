//! Checks a machine before it is admitted, so that a refusal leaves nothing behind.

use std::{net::SocketAddr, time::Duration};

use ppsw_base::{NodeId, UnixMs};
use ppsw_proto::control as pb;
use tonic::Status;

use super::membership;
use crate::{
    context::Context,
    levels::StatedLevel,
    reach,
    sockets::{self, Packets},
    state::{Refusal, has_name},
};

/// How long a member that has not started keeps others from its name. A container tries to join for
/// longer than this.
const START_TIME: Duration = Duration::from_secs(120);

/// Fails if the machine cannot be reached at `control`, or if a member has its name or address. The
/// caller must have checked the token.
pub(super) async fn check(
    context: &Context,
    machine: &pb::NewMachine,
    control: &str,
    key_hash: &[u8],
) -> Result<(), Status> {
    connect_back(context, control).await?;

    let state = context.state();
    let mut duplicates = Vec::new();
    for member in state.members.values() {
        // A member with this key is the machine itself, after a join that was interrupted.
        let is_other_node = member.key_hash != key_hash && !state.is_lost(member.id);
        let has_same_name = has_name(member, &machine.host_name);
        if is_other_node && (has_same_name || member.control == control) {
            duplicates.push(member);
        }
    }

    match duplicates[..] {
        [] => Ok(()),
        [duplicate] => replace(context, machine, duplicate).await,
        [first, second, ..] => Err(Status::already_exists(format!(
            "both {} and {} have the name or the address of this machine. Choose others with --name and --address, or \
             remove those nodes with `ppswctl node remove`",
            describe(first),
            describe(second)
        ))),
    }
}

/// Checks the name of a machine that is not listening, and returns the silent members that have it.
///
/// They do not keep the machine out, because a container that has lost its volume joins again under
/// its name. The exception is a member at another address that has only just joined.
pub(super) async fn check_name(
    context: &Context,
    host_name: &str,
    control: &str,
    key_hash: &[u8],
) -> Result<Vec<NodeId>, Status> {
    let state = context.state();
    let mut silent = Vec::new();
    for member in state.namesakes(host_name, key_hash) {
        let is_new = context.now().since(UnixMs(member.joined_ms)) < START_TIME;
        let is_starting = is_new && !member.started && member.control != control;
        if is_starting || is_running(context, member.id).await {
            let name = member.host_name.clone();
            return Err(Status::already_exists(Refusal::NameTaken { name, node: member.id }));
        }
        silent.push(member.id);
    }
    Ok(silent)
}

/// Refuses the announcement of a node whose program is too old, which would give it a partition.
/// A released program cannot tell its level when it joins, but by now it answers with a report.
pub(super) async fn check_announcement(
    context: &Context,
    node: NodeId,
    level: StatedLevel,
) -> Result<(), Status> {
    if level.0.is_some() {
        return Ok(());
    }
    // This notes whether the node is outdated.
    context.report_of(node).await;
    context.dialer.levels.check(node, level)
}

async fn is_running(context: &Context, node: NodeId) -> bool {
    node == context.node || reach::is_running(&context.dialer, node).await
}

/// Checks that this node can connect to the control address of the joining machine.
async fn connect_back(context: &Context, control: &str) -> Result<(), Status> {
    let Ok(address) = control.parse::<SocketAddr>() else {
        return Err(Status::invalid_argument("expected the control address as IP:PORT"));
    };
    let Err(error) = sockets::connect(address.to_string(), Packets::Full).await else {
        return Ok(());
    };
    Err(Status::failed_precondition(format!(
        "node {} cannot connect to port {} of {} ({}), so this machine was not admitted. Open that port to all nodes, or \
         choose another address with --cluster-address, and repeat this command",
        context.node,
        address.port(),
        address.ip(),
        error.kind()
    )))
}

/// Removes the member whose place the machine takes, if the operator has asked for that.
async fn replace(
    context: &Context,
    machine: &pb::NewMachine,
    duplicate: &pb::Member,
) -> Result<(), Status> {
    let node = duplicate.id;
    if is_running(context, node).await {
        return Err(Status::already_exists(format!(
            "{} is running with the same name or address as this machine. Choose another with --name or --address",
            describe(duplicate)
        )));
    }
    if !machine.replace {
        return Err(Status::already_exists(format!(
            "{} has the same name or address as this machine, and does not answer. If it is gone for good, as after a \
             reinstallation, add --replace, which first does `ppswctl node remove {node} --force`. Otherwise, use --name or \
             --address",
            describe(duplicate)
        )));
    }
    let reason = "replaced by a new installation".to_owned();
    let request = pb::RemoveNodeRequest { node, reason, force: true, give_up_entries: false };
    let removed = membership::remove(context, "ppswd join".to_owned(), request).await;
    removed.map(drop).map_err(|status| {
        let why = format!("`ppswctl node remove {node} --force` says: {}", status.message());
        Status::new(status.code(), why)
    })
}

fn describe(member: &pb::Member) -> String {
    let name = if member.host_name.is_empty() { &member.name } else { &member.host_name };
    format!("node {} ({name} at {})", member.id, member.control)
}
