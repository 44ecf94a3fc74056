//! Replaces a damaged entry by a checkpoint, which followers then get instead.
//!
//! Each replica trims its log by itself. So the others often lack an old entry only because it no
//! longer matters, and then it does not matter here either.

use tokio::time::timeout;

use super::{handle::Group, repair::Dispensable};
use crate::limits::REPAIR_CHECKPOINT_MAX;

/// Tries to take a checkpoint behind an entry. `replica` is `None` unless the group runs.
pub(super) async fn dispense_with(replica: Option<Group>, index: u64) -> Dispensable {
    // The tasks of a deposed leader must not decide anything. If this one has only just been
    // elected, they read again.
    let Some(replica) = replica.filter(|it| it.leader() == Some(it.node())) else {
        return Dispensable::NoFollowers;
    };
    let has_caught_up = replica.leads();
    let is_covered = || replica.status().checkpoint_index >= Some(index);
    if !is_covered() && replica.status().applied_index >= Some(index) {
        // This hangs while the replica waits for another entry in order to apply it.
        let taken = timeout(REPAIR_CHECKPOINT_MAX, replica.checkpoint()).await;
        if !matches!(taken, Ok(Ok(()))) {
            return Dispensable::Unknown;
        }
    }
    if !is_covered() {
        return if has_caught_up { Dispensable::No } else { Dispensable::NotYet };
    }
    // openraft forgets at a restart that it wanted to purge up to its checkpoint. This fails only
    // if the replica has stopped.
    let _ = replica.stopping().unless(replica.raft().trigger().purge_log(index)).await;
    Dispensable::Replaced
}
