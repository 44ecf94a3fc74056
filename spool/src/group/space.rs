//! Free space of a group's voters, which the leader checks before it accepts mail
//! (docs/internals/spool.md, "Full disks").
//!
//! Every reply to a heartbeat or to entries reports the headroom of its node. So a leader that
//! holds the lease has heard it from a majority less than a second ago.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId};

use crate::limits::SPACE_KNOWN_MAX;

/// The last reports of other nodes. All groups of a node share them.
#[derive(Debug, Default)]
pub(super) struct PeerHeadroom {
    reports: Mutex<BTreeMap<NodeId, Report>>,
}

#[derive(Debug)]
struct Report {
    headroom: u64,
    received_at: Instant,
}

impl PeerHeadroom {
    /// Notes the headroom that a node has reported. Older releases report none, which counts as
    /// unlimited.
    pub(super) fn note(&self, node: NodeId, headroom: Option<u64>, now: Instant) {
        self.reports()
            .insert(node, Report { headroom: headroom.unwrap_or(u64::MAX), received_at: now });
    }

    /// The headroom of a node; 0 if it has not reported any lately.
    pub(super) fn headroom(&self, node: NodeId, now: Instant) -> u64 {
        match self.reports().get(&node) {
            Some(&Report { headroom, received_at })
                if now.saturating_duration_since(received_at) < SPACE_KNOWN_MAX =>
            {
                headroom
            }
            _ => 0,
        }
    }

    fn reports(&self) -> MutexGuard<'_, BTreeMap<NodeId, Report>> {
        self.reports.locked()
    }
}

/// The bytes that a majority of the voters can take, given the headroom of each.
pub(super) fn majority_headroom(headrooms: impl Iterator<Item = u64>) -> u64 {
    let mut headrooms: Vec<u64> = headrooms.collect();
    // In descending order, the voters up to and including the middle one are the smallest majority.
    headrooms.sort_unstable_by(|a, b| b.cmp(a));
    headrooms.get(headrooms.len() / 2).copied().unwrap_or(u64::MAX)
}

// A report must stay valid for longer than a lease.
const _: () = assert!(SPACE_KNOWN_MAX.as_millis() > Duration::from_secs(1).as_millis());

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock, SystemClock};

    use super::*;

    #[test]
    fn headroom_is_that_of_a_majority_and_silent_nodes_have_none() {
        assert_eq!(majority_headroom([5].into_iter()), 5);
        assert_eq!(majority_headroom([0, 7].into_iter()), 0);
        assert_eq!(majority_headroom([0, 7, 9].into_iter()), 7);
        assert_eq!(majority_headroom([0, 0, 9].into_iter()), 0);
        assert_eq!(majority_headroom([1, 2, 3, 4].into_iter()), 2);
        assert_eq!(majority_headroom([0, 0, 3, 4, 5].into_iter()), 3);

        let now = SystemClock.instant();
        let peer_headroom = PeerHeadroom::default();
        assert_eq!(peer_headroom.headroom(2, now), 0);
        peer_headroom.note(2, Some(9), now);
        assert_eq!(peer_headroom.headroom(2, now), 9);
        assert_eq!(peer_headroom.headroom(2, now + SPACE_KNOWN_MAX), 0);
        peer_headroom.note(2, None, now);
        assert_eq!(peer_headroom.headroom(2, now), u64::MAX);
    }
}
