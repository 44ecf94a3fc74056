//! Regular tasks of a partition: aborts abandoned uploads, revokes a handover that failed, trims
//! the log, and frees memory.
//!
//! A *pending abort* is left by a writer that gave up, and also withdraws the message if it was
//! committed after all.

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
        // Only the machine is held during the wait, so that the replica can be dropped meanwhile.
        let Some(machine) = replica.upgrade().map(|replica| Arc::clone(&replica.machine)) else {
            return;
        };
        let was_woken_early =
            tokio::time::timeout(jittered_period(), machine.upkeep_wanted()).await.is_ok();
        drop(machine);

        let Some(replica) = replica.upgrade() else { return };
        replica.unconfirmed_cache.forget_idle(replica.clock.instant());
        if let Err(error) = settle(&replica).await {
            debug!(partition = replica.machine.partition(), "cannot commit aborts yet: {error}");
        }
        if !was_woken_early && let Err(error) = trim(&replica).await {
            warn!(partition = replica.machine.partition(), "the log was not trimmed: {error}");
        }
    }
}

fn jittered_period() -> Duration {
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
        // The abort is refused if the message was tried or never committed. In both cases nothing
        // is left to do, so the reply is ignored.
        let upload_only = false;
        replica.raft.propose(entry::abort(id, upload_only), ABORT_COMMIT_MAX).await?;
        replica.clear_pending_abort(id);
    }

    let uploads = replica.machine.lock().index.uploads();
    for (id, upload_term) in uploads {
        // An upload from an earlier term cannot be finished: its client gets `451`.
        if upload_term < term || !replica.is_writing(id) {
            let upload_only = true;
            replica.raft.propose(entry::abort(id, upload_only), ABORT_COMMIT_MAX).await?;
        }
    }
    Ok(())
}

/// Forwards pending aborts to the leader, because the messages may have been committed
/// nevertheless.
async fn forward_aborts(replica: &Replica) -> Result<(), ProposeError> {
    for id in replica.pending_aborts() {
        let upload_only = false;
        replica.raft.forward(entry::abort(id, upload_only), ABORT_COMMIT_MAX).await?;
        replica.clear_pending_abort(id);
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

    let frees_little = entries < TRIM_ENTRIES_MIN && bytes < TRIM_BYTES_MIN;
    if entries == 0 || (frees_little && !replica.raft.is_low()) {
        return Ok(());
    }
    debug!(partition = replica.machine.partition(), entries, bytes, "trimming the log");
    replica.raft.checkpoint().await
}
