//! Detects that this node's data is an old copy, for example after a virtual machine was rolled back
//! (docs/internals/consensus.md, "Old copies").
//!
//! Each answer of a replica says how far its log is synced. So whoever relies on a vote or on an
//! entry knows a place of the log that contains it. A node that has started hears this from the
//! others before it tells them anything new. If somebody has seen its log further on than it was
//! when it was opened, it has forgotten promises.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
};

use ppsw_proto::raft as wire;

use crate::{
    NodeId,
    log::{Log, LogEnd, LogError, LogReach},
};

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
    /// The nodes that have told this process what they know of its log.
    compared: BTreeSet<NodeId>,
    /// The ends that the file contains.
    stored: BTreeMap<NodeId, LogEnd>,
}

impl LogEnds {
    pub(super) fn new(node: NodeId, log: &Log) -> Self {
        let own = log.reach();
        let stored = own.stored_peers();
        let state = State { peers: stored.clone(), stored, ..State::default() };
        Self { node, own, state: Mutex::new(state) }
    }

    /// Returns the log positions to send to a node.
    pub(super) fn tell(&self, to: NodeId) -> Option<wire::LogEnds> {
        let state = self.state();
        // What this process tells must not come back as something that an earlier one has told.
        let own = state.compared.contains(&to).then(|| to_wire(self.own.now()));
        let yours = state.peers.get(&to).copied().map(to_wire);
        Some(wire::LogEnds { node: self.node, own, yours })
    }

    /// Notes what another node has told. `None`: its program is older and tells nothing.
    ///
    /// # Errors
    /// `OldCopy` if the node knows more of this log than there is. The log has ended then.
    pub(super) fn heard(&self, told: Option<&wire::LogEnds>) -> Result<(), LogError> {
        let Some(told) = told.filter(|told| told.node != self.node) else { return Ok(()) };
        let mut state = self.state();
        let is_first = state.compared.insert(told.node);
        if let Some(own) = told.own.map(from_wire) {
            let known = state.peers.entry(told.node).or_default();
            // Answers may arrive in another order than they were sent.
            if known.log != own.log || known.at < own.at {
                *known = own;
            }
        }
        drop(state);
        if is_first && told.yours.map(from_wire).is_some_and(|seen| self.own.is_behind(seen)) {
            return Err(self.own.disown(told.node));
        }
        Ok(())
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
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn to_wire(end: LogEnd) -> wire::LogEnd {
    wire::LogEnd { log: end.log, at: end.at }
}

fn from_wire(end: wire::LogEnd) -> LogEnd {
    LogEnd { log: end.log, at: end.at }
}
