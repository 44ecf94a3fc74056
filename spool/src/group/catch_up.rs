//! Limits how fast lagging replicas receive the entries that they lack. A new replica, or one that
//! was away, needs the whole live log. Without a limit, this would take disk and network from new
//! mail, whose clients wait for their `250`.
//!
//! Only entries that a majority already has are held back: one that is not committed yet may be
//! waiting for this very replica. And this happens only while entries are being committed.
//! Otherwise there is no mail to protect, or everybody waits for this replica.

use std::{sync::Mutex, time::Instant};

use ppsw_base::MutexExt as _;

use crate::{limits, rate::RateLimit};

/// A replica that this node sends entries to.
#[derive(Debug, Default)]
pub(crate) struct Follower {
    /// The newest commit index that was seen, and when it was seen first.
    commit: Option<(u64, Instant)>,
}

/// The properties of an append request that decide whether it is throttled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Piece {
    pub(crate) bytes: usize,
    /// Index of its last entry, if it has any.
    pub(crate) last: Option<u64>,
    /// The leader's commit index.
    pub(crate) commit: Option<u64>,
}

/// Waits until a piece may be sent. `limit` counts what this node sends to all lagging replicas, in
/// all groups together.
pub(crate) async fn admit(limit: &RateLimit, follower: &Mutex<Follower>, piece: Piece) {
    let now = limit.now();
    let should_throttle = follower.locked().should_throttle(now, piece);
    if should_throttle {
        limit.spend(piece.bytes).await;
    }
}

impl Follower {
    /// Records the leader's commit index. Returns whether the piece has only old entries and may
    /// wait, because mail is being accepted meanwhile.
    fn should_throttle(&mut self, now: Instant, piece: Piece) -> bool {
        let Some(last) = piece.last else { return false };
        let Some(commit) = piece.commit else { return false };

        let advanced_at = match self.commit {
            Some((seen, at)) if seen == commit => at,
            _ => now,
        };
        self.commit = Some((commit, advanced_at));

        let is_committing = now.saturating_duration_since(advanced_at) < limits::CATCH_UP_QUIET;
        let is_lagging = last.saturating_add(limits::CATCH_UP_LAG) < commit;
        is_committing && is_lagging
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    fn piece(last: u64, commit: u64) -> Piece {
        Piece { bytes: 1 << 20, last: Some(last), commit: Some(commit) }
    }

    #[test]
    fn old_entries_wait_only_while_entries_are_committed() {
        let now = SystemClock.instant();
        let mut follower = Follower::default();
        assert!(follower.should_throttle(now, piece(10, 100_000)));
        assert!(!follower.should_throttle(now, piece(99_900, 100_000)), "what everybody gets");
        assert!(!follower.should_throttle(now, piece(100_001, 100_000)), "not committed yet");
        assert!(!follower.should_throttle(now, Piece { last: None, ..piece(0, 100_000) }));
        let quiet = now + limits::CATCH_UP_QUIET;
        assert!(!follower.should_throttle(quiet, piece(20, 100_000)), "nothing else to do");
        assert!(follower.should_throttle(quiet, piece(30, 100_001)), "mail again");
    }
}
