//! Detects that this node's data is an old copy, for example after a virtual machine was rolled back
//! (docs/internals/consensus.md, "Old copies").
//!
//! Each answer of a replica says how far its log is synced. So whoever relies on a vote or on an
//! entry knows a place of the log that contains it, and repeats that place in every message. A node
//! remembers what it has told each peer. If the peer has seen more, the node has forgotten promises.
//!
//! A peer learns a new position only after it has been heard. Otherwise a log that went back in time
//! could grow beyond the position that the peer knows, before the peer has had its say.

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
    own: LogReach,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last known end of each other node's log.
    peers: BTreeMap<NodeId, LogEnd>,
    /// The furthest end of this log that this process may have told each node that it has heard.
    told: BTreeMap<NodeId, LogEnd>,
    /// The ends that the file contains.
    stored: BTreeMap<NodeId, LogEnd>,
    /// The groups have shut down, and the log may have been opened again.
    is_closed: bool,
}

impl LogEnds {
    pub(super) fn new(node: NodeId, log: &Log) -> Self {
        let own = log.reach();
        let stored = own.stored_peers();
        let state = State { peers: stored.clone(), stored, ..State::default() };
        Self { node, own, state: Mutex::new(state) }
    }

    /// Returns the log positions to send with a request. This node's own is the one that it had when
    /// it last heard the receiver.
    pub(super) fn tell(&self, to: NodeId) -> Option<wire::LogEnds> {
        let state = self.state();
        let own = state.told.get(&to).copied().map(to_wire);
        let yours = state.peers.get(&to).copied().map(to_wire);
        Some(wire::LogEnds { node: self.node, own, yours })
    }

    /// Returns the log positions to send with an answer. They include what the answer acknowledges.
    pub(super) fn answer(&self, to: NodeId) -> Option<wire::LogEnds> {
        self.state().told.entry(to).and_modify(|told| *told = self.own.now());
        self.tell(to)
    }

    /// Notes what another node has told. `None`: its program is older and tells nothing.
    ///
    /// # Errors
    /// `OldCopy` if the node knows more of this log than there is. The log has ended then.
    pub(super) fn heard(&self, told: Option<&wire::LogEnds>) -> Result<(), LogError> {
        let Some(told) = told.filter(|told| told.node != self.node) else { return Ok(()) };
        let mut state = self.state();
        if state.is_closed {
            return Ok(());
        }
        let most = state.told.get(&told.node).copied().unwrap_or_else(|| self.own.opened());
        if told.yours.is_some_and(|seen| seen.log == most.log && seen.at > most.at) {
            drop(state);
            return Err(self.own.disown(told.node));
        }
        state.told.insert(told.node, self.own.now());
        if let Some(own) = told.own.map(from_wire) {
            let known = state.peers.entry(told.node).or_default();
            // Answers may arrive in another order than they were sent.
            if known.log != own.log || known.at < own.at {
                *known = own;
            }
        }
        Ok(())
    }

    /// Whether the sender of a message may be an old copy that does not know it yet: it has not told
    /// the furthest end that this node has seen of its log.
    pub(super) fn is_suspect(&self, told: Option<&wire::LogEnds>) -> bool {
        let Some(told) = told else { return false };
        let known = self.state().peers.get(&told.node).copied();
        known.is_some_and(|known| told.own.map(from_wire) != Some(known))
    }

    /// Ignores what arrives later on connections that are still open.
    pub(super) fn close(&self) {
        self.state().is_closed = true;
    }

    /// Stores what has changed for the next start. Blocks on the disk.
    pub(super) fn store(&self) {
        let peers = self.state().peers.clone();
        if peers == self.state().stored {
            return;
        }
        match self.own.store_peers(&peers) {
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
