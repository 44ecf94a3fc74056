//! The end of a log, which shows how much has been written to it.
//!
//! Nodes exchange the ends of their logs. If another node has seen a later end than the one at
//! which this log was opened, this log is an old copy, such as a restored backup
//! (docs/internals/consensus.md, "Old copies").

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering},
};

use ppsw_base::NodeId;

use super::{Log, LogError, mark, peers, writer::Shared};

/// The position up to which a log is synced. It never moves backwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogEnd {
    /// Identifies the log. A copy of the log has the same number.
    pub(crate) log: u64,
    /// The generation of the last segment and the offset in it, packed into one number.
    pub(crate) at: u64,
}

/// The ends of this log, now and when it was opened. Unlike a [`Log`], it does not keep the log
/// open.
#[derive(Clone)]
pub(crate) struct LogReach {
    shared: Arc<Shared>,
    /// The first eight bytes of the log's identity.
    log: u64,
}

impl Log {
    /// Returns a handle that tells how far this log has been written.
    pub(crate) fn reach(&self) -> LogReach {
        let log = self.inner.identity.first_chunk().map_or(0, |first| u64::from_le_bytes(*first));
        LogReach { shared: Arc::clone(&self.inner.shared), log }
    }
}

impl LogReach {
    /// The current end of the log.
    pub(crate) fn now(&self) -> LogEnd {
        LogEnd { log: self.log, at: self.shared.end.load(Ordering::Acquire) }
    }

    /// The end that the log had when it was opened.
    pub(crate) fn opened(&self) -> LogEnd {
        LogEnd { log: self.log, at: self.shared.opened }
    }

    /// Fails the log because `node` has seen a later end, and marks it so that no later start uses
    /// it. Returns the error that ended the log.
    pub(crate) fn disown(&self, node: NodeId) -> LogError {
        let error = LogError::OldCopy { dir: self.shared.dir.display().to_string(), node };
        let damage = LogError::Damaged {
            file: self.shared.dir.display().to_string(),
            offset: 0,
            what: format!("{}: node {node} has seen later parts of it", mark::OLD_COPY),
        };
        if let Err(error) = mark::set(&*self.shared.disk, &self.shared.dir, &damage) {
            tracing::error!(%error, "cannot write the marker file for a stale log");
        }
        self.shared.fail(&error)
    }

    /// The stored ends of other nodes' logs.
    pub(crate) fn stored_peers(&self) -> BTreeMap<NodeId, LogEnd> {
        peers::read(&*self.shared.disk, &self.shared.dir)
    }

    /// Stores the ends of other nodes' logs for the next start. Blocks on the disk.
    pub(crate) fn store_peers(&self, ends: &BTreeMap<NodeId, LogEnd>) -> io::Result<()> {
        peers::write(&*self.shared.disk, &self.shared.dir, ends)
    }
}
