//! Remembers when the link to each peer last carried entries. A link that does so works, however long a probe has to wait
//! behind them.

use std::{collections::BTreeMap, sync::Mutex, time::Instant};

use ppsw_base::{MutexExt as _, NodeId};

/// Shorter requests may fit into one packet, and so pass a link that drops large packets.
const LARGE_BYTES: usize = 2_048;

#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<NodeId, Instant>>);

impl Links {
    /// Notes that entries of this size have arrived, either from the peer or at the peer.
    pub(super) fn note(&self, peer: NodeId, bytes: usize, now: impl FnOnce() -> Instant) {
        if bytes >= LARGE_BYTES {
            self.0.locked().insert(peer, now());
        }
    }

    pub(super) fn has_carried_since(&self, peer: NodeId, since: Instant) -> bool {
        self.0.locked().get(&peer).is_some_and(|at| *at >= since)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn only_large_and_recent_entries_prove_a_link() {
        let links = Links::default();
        let now = SystemClock.instant();
        links.note(2, 1_400, || now);
        assert!(!links.has_carried_since(2, now));
        links.note(2, 64 << 10, || now);
        assert!(links.has_carried_since(2, now));
        assert!(!links.has_carried_since(2, now + Duration::from_secs(1)));
        assert!(!links.has_carried_since(3, now));
    }
}
