//! Tracks which updates of the other nodes this node has received, for one topic. This module does
//! no I/O, and the caller passes the time.
//!
//! Each process numbers its updates consecutively. Its messages carry a stamp with the latest
//! number. A gap in the numbers shows that an update was lost. The peer is then *ahead* of this
//! node, until a snapshot that covers the gap is merged.

use std::{collections::BTreeMap, time::Duration};

use ppsw_base::{NodeId, UnixMs};
use ppsw_proto::control as pb;

/// A node that has been silent for this long counts as unreachable.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Peers {
    by_node: BTreeMap<NodeId, Peer>,
    /// The number of other members. `None` until this node has tried to reach them.
    peer_count: Option<usize>,
}

#[derive(Debug, Default)]
struct Peer {
    /// `None` if it has sent no stamp yet. Older versions never do.
    stream: Option<Stream>,
    /// The last time that it answered a call of this node.
    answered_at: Option<UnixMs>,
}

/// The updates of one process.
#[derive(Clone, Copy, Debug)]
struct Stream {
    /// The random id of the process.
    run: u64,
    /// The highest number that it has announced.
    last_number: u64,
    /// The highest number that is missing here. 0 stands for what the process knew at its start.
    highest_missing: Option<u64>,
    /// When its last stamp arrived.
    heard_at: UnixMs,
}

impl Peer {
    /// Whether the peer is reachable, and may have updates that this node lacks.
    fn is_ahead(&self, now: UnixMs) -> bool {
        let contact = self.answered_at.max(self.stream.map(|stream| stream.heard_at));
        contact.is_some_and(|contact| now < contact.plus(SILENCE_MAX))
            && self.last_in_sync().is_none()
    }

    /// Returns the last time at which this node had all updates of the peer, unless it has missed
    /// some.
    fn last_in_sync(&self) -> Option<UnixMs> {
        self.stream.filter(|stream| stream.highest_missing.is_none()).map(|stream| stream.heard_at)
    }
}

impl Peers {
    /// Records a stamp. Without an update it is a heartbeat, which repeats the last update's
    /// number.
    pub(super) fn record_stamp(&mut self, stamp: &pb::NewsStamp, has_update: bool, now: UnixMs) {
        // `previous` is the last update that should have arrived before this message. For a process
        // that is new to this node, everything up to that update is missing.
        let previous = stamp.number.saturating_sub(has_update.into());
        let peer = self.by_node.entry(stamp.node).or_default();
        let new_stream = Stream {
            run: stamp.run,
            last_number: previous,
            highest_missing: Some(previous),
            heard_at: now,
        };
        let mut stream = peer.stream.filter(|stream| stream.run == stamp.run).unwrap_or(new_stream);
        if previous > stream.last_number {
            stream.highest_missing = Some(previous);
        }
        peer.stream = Some(Stream {
            last_number: stream.last_number.max(stamp.number),
            heard_at: now,
            ..stream
        });
    }

    /// Records the result of a broadcast to all `others`, and forgets nodes that have left.
    pub(super) fn record_broadcast(&mut self, others: &[NodeId], answered: &[NodeId], now: UnixMs) {
        for node in answered {
            self.by_node.entry(*node).or_default().answered_at = Some(now);
        }
        self.by_node.retain(|node, _| others.contains(node));
        self.peer_count = Some(others.len());
    }

    /// Records that a whole snapshot with this stamp has been merged.
    pub(super) fn record_snapshot(&mut self, stamp: &pb::NewsStamp) {
        let stream = self.by_node.get_mut(&stamp.node).and_then(|peer| peer.stream.as_mut());
        if let Some(stream) = stream.filter(|stream| stream.run == stamp.run) {
            stream.highest_missing =
                stream.highest_missing.filter(|highest_missing| *highest_missing > stamp.number);
        }
    }

    /// Gives up the updates of a node that are missing so far.
    pub(super) fn ignore_missing(&mut self, node: NodeId) {
        if let Some(stream) = self.by_node.get_mut(&node).and_then(|peer| peer.stream.as_mut()) {
            stream.highest_missing = None;
        }
    }

    /// Returns the reachable nodes that may know something that this one does not.
    pub(super) fn nodes_ahead(&self, now: UnixMs) -> Vec<NodeId> {
        self.by_node.iter().filter(|(_, peer)| peer.is_ahead(now)).map(|(node, _)| *node).collect()
    }

    /// Returns until when this node counts as up to date: it has all updates of every reachable
    /// node, and these form a quorum with it. Mail only moves while a quorum is up, and two quorums
    /// overlap.
    pub(super) fn current_until(&self, now: UnixMs) -> Option<UnixMs> {
        // The number of peers that form a majority together with this node.
        let peers_needed = self.peer_count?.div_ceil(2);
        if self.by_node.values().any(|peer| peer.is_ahead(now)) {
            return None;
        }

        // This node is the first of the quorum, which lasts until its stalest member falls silent.
        let last_in_sync = self.by_node.values().filter_map(Peer::last_in_sync);
        let mut times: Vec<UnixMs> =
            last_in_sync.map(|heard_at| heard_at.min(now)).chain([now]).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        times.get(peers_needed).map(|heard_at| heard_at.plus(SILENCE_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: UnixMs = UnixMs(1_000_000);

    fn stamp(node: NodeId, run: u64, number: u64) -> pb::NewsStamp {
        pb::NewsStamp { node, run, number, topic: String::new() }
    }

    /// Returns the view of node 1 of three, which has snapshots of these nodes.
    fn in_step_with(nodes: &[NodeId]) -> Peers {
        let mut peers = Peers::default();
        peers.record_broadcast(&[2, 3], nodes, START);
        for node in nodes {
            assert_eq!(peers.current_until(START), None);
            peers.record_stamp(&stamp(*node, 1, 5), false, START);
            peers.record_snapshot(&stamp(*node, 1, 5));
        }
        peers
    }

    #[test]
    fn a_quorum_is_enough_until_it_falls_silent() {
        let until = Some(START.plus(SILENCE_MAX));
        assert_eq!(in_step_with(&[]).current_until(START), None);
        assert_eq!(in_step_with(&[2]).current_until(START), until);
        assert_eq!(in_step_with(&[2, 3]).current_until(START.plus(SILENCE_MAX * 2)), until);
        let mut alone = Peers::default();
        assert_eq!(alone.current_until(START), None);
        alone.record_broadcast(&[], &[], START);
        assert_eq!(alone.current_until(START), until);
    }

    #[test]
    fn gaps_and_restarts_need_a_snapshot() {
        for (run, number, has_update, is_gap) in [
            (1, 5, false, false),
            (1, 6, true, false),
            (1, 4, true, false),
            (1, 6, false, true),
            (1, 7, true, true),
            (2, 0, false, true),
        ] {
            let (mut peers, stamp) = (in_step_with(&[2, 3]), stamp(2, run, number));
            peers.record_stamp(&stamp, has_update, START);
            assert_eq!(peers.nodes_ahead(START) == [2], is_gap, "{stamp:?}");
            assert_eq!(peers.current_until(START).is_none(), is_gap, "{stamp:?}");
            peers.record_snapshot(&stamp);
            assert!(peers.current_until(START).is_some());
        }
    }

    #[test]
    fn snapshot_does_not_cover_later_gaps() {
        let mut peers = in_step_with(&[2]);
        peers.record_stamp(&stamp(2, 1, 9), true, START);
        peers.record_snapshot(&stamp(2, 1, 7));
        peers.record_snapshot(&stamp(2, 0, 9));
        assert_eq!(peers.nodes_ahead(START), [2]);
    }

    #[test]
    fn node_of_an_older_version_may_always_know_more() {
        let mut peers = in_step_with(&[2]);
        peers.record_broadcast(&[2, 3], &[2, 3], START);
        assert_eq!((peers.nodes_ahead(START), peers.current_until(START)), (vec![3], None));
        peers.record_broadcast(&[2], &[2], START);
        assert!(peers.current_until(START).is_some(), "it has been removed");
    }
}
