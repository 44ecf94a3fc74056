//! The steps of a node's start-up that open the Raft groups stored in its log.

use std::{pin::pin, sync::Arc, time::Duration};

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::{
    group::{Group, Groups},
    limits::REPAIR_PAUSE,
    log::LogError,
    queue::Spool,
};
use tokio::time::{sleep, timeout};
use tonic::transport::server::TcpIncoming;

use crate::{
    context::{Context, PlaneOptions},
    error::PlaneError,
    identity::AddressBook,
    serve::waiting::Waiting,
    state::{CONTROL_GROUP, ControlMachine},
};

/// If the control group needs longer than this to start, a temporary server answers meanwhile.
const TEMPORARY_SERVER_DELAY: Duration = Duration::from_secs(2);

/// The error for a node that has had replicas, but finds its log empty.
pub(super) fn log_lost(options: &PlaneOptions, node: NodeId) -> PlaneError {
    PlaneError::LogLost(format!(
        "the log in {} is gone, but node {node} had replicas in it. With an empty log it could vote twice and \
         lose mail. Mount the disk if it is only missing, or else run `ppswd rejoin`",
        options.data.join("log").display(),
    ))
}

/// Starts the local replica of the control group.
///
/// If an entry is damaged, this waits for a copy from another node. Meanwhile, `waiting` serves
/// this node's intact entries, or two damaged nodes could wait for each other forever. The
/// wait also ends if the node is removed.
pub(super) async fn open_control(
    groups: &Groups,
    machine: &Arc<ControlMachine>,
    waiting: &Waiting,
    listener: &mut TcpIncoming,
) -> Result<Group, PlaneError> {
    let mut opening = pin!(async {
        loop {
            match groups.open(CONTROL_GROUP, Arc::clone(machine) as _).await {
                Err(LogError::AwaitsEntry(obstacle)) => waiting.tell(obstacle),
                opened => return Ok(opened?),
            }
            sleep(REPAIR_PAUSE).await;
        }
    });
    match timeout(TEMPORARY_SERVER_DELAY, &mut opening).await {
        Ok(opened) => opened,
        Err(_) => tokio::select! {
            opened = waiting.during(listener, Some(groups), opening) => opened,
            why = waiting.until_removed() => Err(PlaneError::Removed(why)),
        },
    }
}

/// Starts the replicas of these partitions, except those that wait for a damaged entry.
pub(super) async fn open_partitions(
    spool: &Spool,
    partitions: Vec<PartitionId>,
    node: NodeId,
    book: &AddressBook,
) -> Result<(), LogError> {
    for id in partitions {
        let partition = match spool.open(id).await {
            // The node's main loop tries again later, and `ppswctl status` shows the damaged entry.
            Err(LogError::AwaitsEntry(_)) => continue,
            opened => opened?,
        };
        // A partition accepts no new mail until its home node (the one with the same number) is
        // known to be still a member. So only this node's own partition can accept mail yet.
        partition.set_open(NodeId::from(id) == node && !book.drained);
    }
    Ok(())
}

/// Initialises the control group with this node, the founder of the cluster, as its only voter.
pub(super) async fn initialise_control(context: &Context) -> Result<(), PlaneError> {
    let Err(error) = context.control.initialise(&[context.node]).await else { return Ok(()) };
    Err(match context.groups.log().failure() {
        Some(failure) => PlaneError::Log(failure),
        None => PlaneError::Refused(format!("the control group cannot start: {error}")),
    })
}
