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
