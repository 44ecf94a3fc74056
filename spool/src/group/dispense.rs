//! Replaces a damaged entry by a checkpoint, which followers then get instead.
//!
//! Each replica trims its log by itself. If the others lack an old entry, this is often because no
//! queued message depends on it any more. In that case, this replica can drop it too.

use std::time::Duration;

use tokio::time::timeout;

use super::{handle::Group, sources::Dispensable};
use crate::limits::{LEADER_SILENT_MAX, REPAIR_CHECKPOINT_MAX};

/// Whether the latest checkpoint covers a damaged entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    Covered,
    NotCovered,
    /// A checkpoint was requested, but has not been saved yet.
    Pending,
}

/// Tries to take a checkpoint that covers an entry. `replica` is `None` unless the group runs.
pub(super) async fn dispense_with(replica: Option<Group>, index: u64) -> Dispensable {
    // The replication tasks of a deposed leader must not decide anything. Those of a leader that
    // has only just been elected will read the entry again.
    let Some(replica) = replica.filter(|group| group.leader() == Some(group.node())) else {
        return Dispensable::NoFollowers;
    };

    // An elected leader begins to lead only when it has caught up with its own log.
    let has_caught_up = replica.leads();
    match replace(&replica, index).await {
        Coverage::Covered => Dispensable::Replaced,
        Coverage::Pending => Dispensable::Soon,
        Coverage::NotCovered if !has_caught_up => Dispensable::NotYet,
        Coverage::NotCovered if can_rewrite(&replica, index) => Dispensable::Soon,
        Coverage::NotCovered => Dispensable::No,
    }
}

/// Takes a checkpoint, and purges the entry if the checkpoint covers it.
pub(super) async fn replace(replica: &Group, index: u64) -> Coverage {
    let status = replica.status();
    if status.checkpoint_index < Some(index) && status.applied_index >= Some(index) {
        // This hangs while the replica waits for another entry in order to apply it.
        let Ok(Ok(())) = timeout(REPAIR_CHECKPOINT_MAX, replica.checkpoint()).await else {
            return Coverage::Pending;
        };
        if replica.status().checkpoint_index >= Some(index) {
            tracing::warn!(group = replica.id(), index, "a checkpoint replaces a damaged entry");
        }
    }
    if replica.status().checkpoint_index < Some(index) {
        return Coverage::NotCovered;
    }

    // openraft forgets at a restart that it wanted to purge up to its checkpoint. This fails only
    // if the replica has stopped.
    let _ = replica.stopping().unless(replica.raft().trigger().purge_log(index)).await;
    Coverage::Covered
}

/// Whether a leader can rewrite the messages that keep its checkpoint before an entry. That needs a
/// majority without the followers that wait for the entry, and without those that are down.
fn can_rewrite(leader: &Group, index: u64) -> bool {
    let status = leader.status();
    // The leader counts itself.
    let mut votes = 1;
    for follower in status.voters.iter().filter(|voter| **voter != leader.node()) {
        let has_entry = status.matched.get(follower).copied().flatten() >= Some(index);
        let silent_ms = status.heard_ms.get(follower).copied().flatten();
        let is_up = silent_ms.is_some_and(|ms| Duration::from_millis(ms) < LEADER_SILENT_MAX);
        if has_entry && is_up {
            votes += 1;
        }
    }
    let has_majority = 2 * votes > status.voters.len();
    // The state machine must also contain the whole effect of the entry.
    has_majority && leader.store().sources().contains(leader.id(), index)
}
