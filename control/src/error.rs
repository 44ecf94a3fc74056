//! Errors of the control plane.

use std::{io, net::SocketAddr};

use ppsw_base::NodeId;
use ppsw_spool::log::LogError;

use crate::pki::PkiError;

/// Why the control plane could not start, or a request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlaneError {
    /// A local file could not be read or written.
    #[error("{0}")]
    Files(#[from] io::Error),
    /// A certificate could not be created or read.
    #[error(transparent)]
    Pki(#[from] PkiError),
    /// The local log has failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The log is missing, although this node had replicas in it.
    #[error("{0}")]
    LogLost(String),
    /// This machine has a copy of the data of a node that is running.
    #[error("{0}")]
    Copy(String),
    /// The node was removed from the cluster while it waited to start.
    #[error("{0}")]
    Removed(String),
    /// The gRPC server cannot use its address.
    #[error("cannot serve the control plane at {address}: {why}")]
    Listen { address: SocketAddr, why: String },
    /// The request is not possible. The text says why and what to do.
    #[error("{0}")]
    Refused(String),
    /// Another node failed or does not answer.
    #[error("{0}")]
    Peer(String),
}

impl PlaneError {
    /// Whether the local log is damaged or missing. The node must join again before it can start.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(self, Self::Log(LogError::Damaged { .. }) | Self::LogLost(_))
    }
}

/// Explains why a copy of a node must not take its place.
pub(crate) fn copy_of_running(node: NodeId, address: &str) -> String {
    format!(
        "node {node} is running at {address}, and this machine has a copy of its data. To move the node here, stop it \
         there first. To read the mail in the copy, use `ppswd salvage`"
    )
}

/// A reason why a node is not ready for mail.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotReady {
    /// The node does not run the active version. The error of that version may quote tables.
    #[error("{difference}{}", error.as_ref().map(|error| format!(": {error}")).unwrap_or_default())]
    Behind { difference: String, error: Option<String> },
    /// A disk is low on space. This is a separate variant because its text may contain numbers that
    /// change all the time, which must not count as a change of readiness.
    #[error("{0}")]
    DiskLow(String),
    #[error("{0}")]
    Other(String),
}
