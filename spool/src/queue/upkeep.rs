//! Regular tasks of a partition: aborts abandoned uploads, revokes a handover that failed, trims
//! the log, and frees memory.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use rand::RngExt as _;
use tracing::{debug, warn};

use super::{entry, replica::Replica};
use crate::{
    group::{ChangeError, ProposeError},
    limits::{ABORT_COMMIT_MAX, TRIM_BYTES_MIN, TRIM_ENTRIES_MIN, UPKEEP_PERIOD},
};

/// Runs until the replica is dropped.
pub(super) async fn run(replica: Weak<Replica>) {
    loop {
        let Some(machine) = replica.upgrade().map(|replica| Arc::clone(&replica.machine)) else {
            return;
        };
        let wanted = tokio::time::timeout(pause(), machine.upkeep_wanted()).await.is_ok();
        drop(machine);

        let Some(replica) = replica.upgrade() else { return };
        replica.copy.forget_idle(replica.clock.instant());
        if let Err(error) = settle(&replica).await {
            debug!(partition = replica.machine.partition(), "cannot commit aborts yet: {error}");
        }
        if !wanted && let Err(error) = trim(&replica).await {
            warn!(partition = replica.machine.partition(), "the log was not trimmed: {error}");
        }
    }
}

fn pause() -> Duration {
    UPKEEP_PERIOD.mul_f64(rand::rng().random_range(0.5..1.0))
}

/// Revokes a failed handover, and aborts the messages and uploads that were given up. Stops at the
/// first proposal that fails. A follower only forwards its pending aborts.
pub(super) async fn settle(replica: &Replica) -> Result<(), ProposeError> {
    let Some(term) = replica.machine.leading() else { return forward_aborts(replica).await };
    if replica.machine.handed_over() && !replica.is_quiesced() {
        // A handover to this node itself revokes the earlier one.
        replica.raft.propose(entry::handover(replica.machine.node()), ABORT_COMMIT_MAX).await?;
    }

    for id in replica.pending_aborts() {
        // Refused if the message was tried or never committed. In both cases nothing is left to do.
        replica.raft.propose(entry::abort(id, false), ABORT_COMMIT_MAX).await?;
        replica.aborted(id);
    }

    let uploads = replica.machine.lock().index.uploads();
    for (id, began) in uploads {
        // The client of an earlier term's session got `451`.
        if began < term || !replica.is_writing(id) {
            replica.raft.propose(entry::abort(id, true), ABORT_COMMIT_MAX).await?;
        }
    }
    Ok(())
}

/// Forwards pending aborts to the leader, because the messages may have been committed
/// nevertheless.
async fn forward_aborts(replica: &Replica) -> Result<(), ProposeError> {
    for id in replica.pending_aborts() {
        replica.raft.forward(entry::abort(id, false), ABORT_COMMIT_MAX).await?;
        replica.aborted(id);
    }
    Ok(())
}

/// Takes a checkpoint if that frees enough of the log, or anything at all if the disk is low. Each
/// replica does this for itself.
pub(super) async fn trim(replica: &Replica) -> Result<(), ChangeError> {
    let purged = replica.raft.purged();
    let (entries, bytes) = {
        let mut state = replica.machine.lock();
        let Some(applied) = state.index.applied() else { return Ok(()) };
        let Some(upto) = state.index.checkpoint(applied) else { return Ok(()) };
        let first = purged.map_or(0, |purged| purged.saturating_add(1));
        let entries = upto.saturating_add(1).saturating_sub(first);
        (entries, state.index.bytes_between(purged, upto))
    };

    let little = entries < TRIM_ENTRIES_MIN && bytes < TRIM_BYTES_MIN;
    if entries == 0 || (little && !replica.raft.is_low()) {
        return Ok(());
    }
    debug!(partition = replica.machine.partition(), entries, bytes, "trimming the log");
    replica.raft.checkpoint().await
}
