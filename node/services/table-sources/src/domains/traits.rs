//! Interfaces between the managed domains and the rest of the node, so that tests can replace it.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::MessageId;
use ppsw_control::{
    PlaneError,
    versions::{BlobHash, VersionError},
};
use ppsw_interface::https::Password;
use ppsw_policy::{Configuration, aliases::Size, tables::TableError};
use ppsw_proto::control as pb;

use super::notification::Notification;

/// A failure within the cluster. Problems of a domain's web server or file are [`pb::Problem`]s.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DomainError {
    #[error(transparent)]
    Control(#[from] PlaneError),
    #[error(transparent)]
    Tables(#[from] VersionError),
    #[error("cannot read the active aliases: {0:?}")]
    UnreadableAliases(Vec<TableError>),
    #[error("{0}")]
    InvalidUrl(String),
    /// The spool has not accepted a notification.
    #[error("{0}")]
    NotSent(String),
}

/// Access to the control group's state of fetched domains.
#[async_trait]
pub(crate) trait Registry: Send + Sync + 'static {
    /// Whether this node leads the control group, and therefore does the fetching.
    fn leads(&self) -> bool;

    /// Returns all fetched domains. On the leader, this includes everything that has been recorded.
    fn domains(&self) -> Vec<Arc<pb::HttpsDomain>>;

    /// Returns the password of a domain.
    fn password(&self, domain: &pb::HttpsDomain) -> Result<Password, DomainError>;

    /// Stores the result of a fetch, and the time of the next one.
    async fn record_fetch(&self, record: pb::RecordFetch) -> Result<(), DomainError>;

    /// Stores that a notification has been dealt with, so that it is not repeated.
    async fn record_notification(&self, record: pb::RecordLetter) -> Result<(), DomainError>;
}

/// The aliases by which a domain's mail is routed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LiveCopy {
    pub(crate) hash: BlobHash,
    pub(crate) size: Size,
}

/// Access to the tables by which mail is routed.
#[async_trait]
pub(crate) trait LiveCopies: Send + Sync + 'static {
    /// Returns the configuration that this node uses now.
    fn current(&self) -> Arc<Configuration>;

    /// Returns the live copy of a domain, if there is one.
    async fn find(&self, domain: &str) -> Result<Option<LiveCopy>, DomainError>;

    /// Makes a file the live copy on all nodes, if `expected_hash` still matches the current one.
    async fn publish(
        &self,
        domain: &str,
        table: String,
        expected_hash: Option<BlobHash>,
    ) -> Result<(), DomainError>;
}

/// Accepts notifications.
#[async_trait]
pub(crate) trait Notifier: Send + Sync + 'static {
    /// Sends a notification. Returns when it is in the spool of the cluster.
    async fn send(&self, notification: &Notification) -> Result<MessageId, DomainError>;
}
