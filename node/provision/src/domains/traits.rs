//! Interfaces between the managed domains and the rest of the node, so that tests can replace it.

use std::sync::Arc;

use async_trait::async_trait;
use ppsw_base::MessageId;
use ppsw_control::{https::Password, versions::BlobHash};
use ppsw_policy::{Configuration, aliases::Size};
use ppsw_proto::control as pb;

use super::notification::Notification;

/// Access to the control group's state of fetched domains.
#[async_trait]
pub(crate) trait Registry: Send + Sync + 'static {
    /// Whether this node leads the control group, and therefore does the fetching.
    fn leads(&self) -> bool;
    /// Returns all fetched domains. On the leader, this includes everything that has been recorded.
    fn domains(&self) -> Vec<Arc<pb::HttpsDomain>>;
    /// Returns the password of a domain.
    ///
    /// # Errors
    /// The reason why it cannot be read.
    fn password(&self, domain: &pb::HttpsDomain) -> Result<Password, String>;
    /// # Errors
    /// The reason why it was not recorded, as far as it is known.
    async fn record_fetch(&self, record: pb::RecordFetch) -> Result<(), String>;
    /// # Errors
    /// The reason why it was not recorded, as far as it is known.
    async fn record_notification(&self, record: pb::RecordLetter) -> Result<(), String>;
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
    ///
    /// # Errors
    /// The reason why this is not known.
    async fn find(&self, domain: &str) -> Result<Option<LiveCopy>, String>;
    /// Makes a file the live copy on all nodes, if `before` is still the current one.
    ///
    /// # Errors
    /// The reason why it did not become the live copy, as far as it is known.
    async fn publish(
        &self,
        domain: &str,
        table: String,
        before: Option<BlobHash>,
    ) -> Result<(), String>;
}

/// Accepts notifications.
#[async_trait]
pub(crate) trait Post: Send + Sync + 'static {
    /// Sends a notification. Returns when it is in the spool of the cluster.
    ///
    /// # Errors
    /// The reason why it was not accepted.
    async fn send(&self, notification: &Notification) -> Result<MessageId, String>;
}
