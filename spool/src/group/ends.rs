//! Detects that this node's data is an old copy, as after the rollback of a virtual machine
//! (docs/internals/consensus.md, "Old copies").
//!
//! Each reply of a replica announces the *end* of its log: the position up to which it is synced.
//! So a peer that relies on a vote or an entry knows an end that includes it, and echoes that end
//! in every message. Each node remembers what it has announced to each peer. If a peer echoes a
//! later end, the node has lost writes that it had acknowledged. Its log is then an *old copy*: it
//! has gone back in time, as after the rollback of a virtual machine.
//!
//! A node announces its end to a peer only after it has heard from that peer. Otherwise a log that
//! was rolled back could grow past the end that the peer knows, and the rollback would be missed.
//!
//! In a message, `own` is the sender's end, and `yours` echoes the receiver's. In an end, `log`
//! identifies the log, and `at` is the position in it.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use ppsw_base::{MutexExt as _, NodeId};
use ppsw_proto::raft as wire;

use crate::log::{Log, LogEnd, LogError, LogReach};

/// The ends of the logs of all nodes, as this one knows them. All groups of a node share them.
pub(super) struct LogEnds {
    node: NodeId,
    /// Gives the end of this node's log, both now and when it was opened.
    local_log: LogReach,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last known end of each other node's log.
    peers: BTreeMap<NodeId, LogEnd>,
    /// The latest end of this log that this process may have announced to each node. Only nodes
    /// that have been heard from are listed.
    announced: BTreeMap<NodeId, LogEnd>,
    /// The value of `peers` that was last saved to disk.
    stored: BTreeMap<NodeId, LogEnd>,
    /// The groups have shut down, and the log may have been opened again.
    is_closed: bool,
}

impl LogEnds {
    pub(super) fn new(node: NodeId, log: &Log) -> Self {
        let local_log = log.reach();
        let stored = local_log.stored_peers();
        let state = State { peers: stored.clone(), stored, ..State::default() };
        Self { node, local_log, state: Mutex::new(state) }
    }

    /// Returns the log ends to send with a request. This node's own is the one that it had when
    /// it last heard the receiver.
    pub(super) fn for_request(&self, to: NodeId) -> Option<wire::LogEnds> {
        let state = self.state();
        let own = state.announced.get(&to).copied().map(to_wire);
        let yours = state.peers.get(&to).copied().map(to_wire);
        Some(wire::LogEnds { node: self.node, own, yours })
    }

    /// Returns the log ends to send with a reply. First advances this node's announced end, so that
    /// it includes the writes that the reply acknowledges.
    pub(super) fn for_reply(&self, to: NodeId) -> Option<wire::LogEnds> {
        self.state().announced.entry(to).and_modify(|end| *end = self.local_log.now());
        self.for_request(to)
    }

    /// Notes the ends in a message from another node. Older releases send none.
    ///
    /// # Errors
    /// `OldCopy` if the peer has seen a later end of this log than this node can have announced.
    /// The log is then marked as failed.
    pub(super) fn receive(&self, ends: Option<&wire::LogEnds>) -> Result<(), LogError> {
        let Some(ends) = ends.filter(|ends| ends.node != self.node) else { return Ok(()) };
        let mut state = self.state();
        if state.is_closed {
            return Ok(());
        }

        // Check the end that the peer echoes. On first contact, the peer can have learned it only
        // before this process started, so it must not exceed the end at which the log was opened.
        let last_announced =
            state.announced.get(&ends.node).copied().unwrap_or_else(|| self.local_log.opened());
        if ends
            .yours
            .is_some_and(|echoed| echoed.log == last_announced.log && echoed.at > last_announced.at)
        {
            drop(state);
            return Err(self.local_log.disown(ends.node));
        }

        // The check has passed, so our current end may be announced. Remember the peer's end too.
        state.announced.insert(ends.node, self.local_log.now());
        if let Some(peer_end) = ends.own.map(from_wire) {
            let known_end = state.peers.entry(ends.node).or_default();
            // Answers may arrive in another order than they were sent.
            if known_end.log != peer_end.log || known_end.at < peer_end.at {
                *known_end = peer_end;
            }
        }
        Ok(())
    }

    /// Whether the sender of a message may be an old copy that does not know it yet: the end that
    /// it announces differs from the latest that this node has seen of its log.
    pub(super) fn is_suspect(&self, ends: Option<&wire::LogEnds>) -> bool {
        let Some(ends) = ends else { return false };
        let known_end = self.state().peers.get(&ends.node).copied();
        known_end.is_some_and(|known_end| ends.own.map(from_wire) != Some(known_end))
    }

    /// Ignores what arrives later on connections that are still open.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
    }

    /// Saves the peers' ends for the next start, if they have changed. Blocks on the disk.
    pub(super) fn store(&self) {
        let peers = self.state().peers.clone();
        if peers == self.state().stored {
            return;
        }
        match self.local_log.store_peers(&peers) {
            Ok(()) => self.state().stored = peers,
            Err(error) => tracing::warn!(%error, "cannot store the log positions of other nodes"),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }
}

fn to_wire(end: LogEnd) -> wire::LogEnd {
    wire::LogEnd { log: end.log, at: end.at }
}

fn from_wire(end: wire::LogEnd) -> LogEnd {
    LogEnd { log: end.log, at: end.at }
}
