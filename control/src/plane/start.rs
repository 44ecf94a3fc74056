//! The steps of a node's start-up that open the Raft groups stored in its log.

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::{log::LogError, queue::Spool};

use crate::{
    context::{Context, PlaneOptions},
    error::PlaneError,
    identity::AddressBook,
};

/// The error for a node that has had replicas, but finds its log empty.
pub(super) fn log_lost(options: &PlaneOptions, node: NodeId) -> PlaneError {
    PlaneError::LogLost(format!(
        "the log in {} is gone, but node {node} had replicas in it. With an empty log it could vote twice and \
         lose mail. Mount the disk if it is only missing, or else run `ppswd rejoin`",
        options.data.join("log").display(),
    ))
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
