//! Statistics of the network links to other nodes: their round-trip times, and when they last
//! carried entries.
//!
//! Timeouts grow with the round-trip time. A link that carries entries is known to work, however
//! long a probe has to wait behind them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId};

use crate::limits::{BYTES_PER_ROUND_TRIP_MIN, ROUND_TRIP_MAX};

/// The size from which a request proves that a link works. A shorter one may fit into one packet,
/// and so pass a link that drops large packets.
const LARGE_REQUEST_BYTES: usize = 2_048;

/// The statistics of the link to each peer. All groups of a node share them.
#[derive(Debug, Default)]
pub(super) struct Links(Mutex<BTreeMap<NodeId, Link>>);

#[derive(Debug, Default)]
struct Link {
    /// When a request of at least [`LARGE_REQUEST_BYTES`] last arrived, in either direction.
    last_carried: Option<Instant>,
    /// The smoothed round-trip time of heartbeats.
    round_trip: Option<Duration>,
    /// Bytes of all groups that were sent to the peer, and are not answered yet.
    unanswered_bytes: usize,
}

/// Bytes on their way to a peer. They count until this is dropped.
#[derive(Debug)]
pub(super) struct Unanswered {
    links: Arc<Links>,
    peer: NodeId,
    pub(super) bytes: usize,
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        self.links.0.locked().entry(self.peer).or_default().unanswered_bytes -= self.bytes;
    }
}

impl Links {
    /// Notes that entries of this size have arrived, either from the peer or at the peer.
    pub(super) fn note_arrival(&self, peer: NodeId, bytes: usize, now: impl FnOnce() -> Instant) {
        if bytes >= LARGE_REQUEST_BYTES {
            self.0.locked().entry(peer).or_default().last_carried = Some(now());
        }
    }

    /// Whether a large request has crossed the link, in either direction, at or after `since`.
    pub(super) fn has_carried_since(&self, peer: NodeId, since: Instant) -> bool {
        self.0.locked().get(&peer).is_some_and(|link| link.last_carried >= Some(since))
    }

    /// Notes how long a peer took to answer a heartbeat.
    pub(super) fn note_round_trip(&self, peer: NodeId, took: Duration) {
        let took = took.min(ROUND_TRIP_MAX);
        let mut links = self.0.locked();
        let smoothed = links.entry(peer).or_default().round_trip.get_or_insert(took);
        // The estimate rises by an eighth of the difference, but falls at once: one slow answer may
        // be the fault of a busy node, whereas a quick one proves a short link.
        *smoothed = took.min((*smoothed * 7 + took) / 8);
    }

    /// The round trip to a peer; zero if it has never answered a heartbeat.
    pub(super) fn round_trip(&self, peer: NodeId) -> Duration {
        self.0.locked().get(&peer).and_then(|link| link.round_trip).unwrap_or_default()
    }

    /// Counts bytes as being on their way to a peer, until the returned guard is dropped.
    pub(super) fn track_unanswered(self: &Arc<Self>, peer: NodeId, bytes: usize) -> Unanswered {
        self.0.locked().entry(peer).or_default().unanswered_bytes += bytes;
        Unanswered { links: Arc::clone(self), peer, bytes }
    }

    /// The time that TCP may need for all unanswered bytes, if the link loses packets. The groups
    /// share one connection, so a short request may have to wait for all of them.
    pub(super) fn time_to_send(&self, peer: NodeId) -> Duration {
        let links = self.0.locked();
        let Some(link) = links.get(&peer) else { return Duration::ZERO };
        let round_trips = link.unanswered_bytes / BYTES_PER_ROUND_TRIP_MIN;
        let round_trips = u32::try_from(round_trips).unwrap_or(u32::MAX);
        link.round_trip.unwrap_or_default().saturating_mul(round_trips)
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn time_to_send_follows_the_round_trip_but_not_one_slow_answer() {
        let links = Arc::new(Links::default());
        let sent = [4, 6]
            .map(|round_trips| links.track_unanswered(2, round_trips * BYTES_PER_ROUND_TRIP_MIN));
        let ms = Duration::from_millis;
        let time = || links.time_to_send(2);
        assert_eq!(time(), Duration::ZERO);
        links.note_round_trip(2, ms(300));
        assert_eq!(time(), ms(3_000));
        links.note_round_trip(2, ms(1));
        assert_eq!(time(), ms(10));
        links.note_round_trip(2, ms(1_900));
        assert!(time() < ms(600), "{:?}", time());
        drop(sent);
        assert_eq!(time(), Duration::ZERO);
    }

    #[test]
    fn only_large_and_recent_entries_prove_a_link() {
        let links = Links::default();
        let now = SystemClock.instant();
        links.note_arrival(2, 1_400, || now);
        assert!(!links.has_carried_since(2, now));
        links.note_arrival(2, 64 << 10, || now);
        assert!(links.has_carried_since(2, now));
        assert!(!links.has_carried_since(2, now + Duration::from_secs(1)));
        assert!(!links.has_carried_since(3, now));
    }
}
