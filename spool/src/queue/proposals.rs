//! The interface through which a replica uses its Raft group.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use ppsw_base::NodeId;
use tokio::sync::watch;

use crate::{
    group::{ChangeError, Group, Proposal, ProposeError, Reply},
    log::LogError,
};

/// The operations that a partition needs from its Raft group. [`Group`] implements them, and so
/// does the group in `memory.rs`, for tests.
#[async_trait]
pub(super) trait Proposals: Send + Sync + 'static {
    /// Proposes an entry, and waits up to `deadline` for the reply of the state machine.
    fn propose<'a>(
        &'a self,
        payload: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<Reply, ProposeError>> {
        self.propose_within(Proposal::new(&payload), Duration::ZERO, deadline)
    }
    /// As `propose`, but the proposal may wait up to `max_delay` to be batched.
    async fn propose_within(
        &self,
        proposal: Proposal,
        max_delay: Duration,
        deadline: Duration,
    ) -> Result<Reply, ProposeError>;
    /// Proposes through the leader that this replica knows.
    async fn forward(&self, payload: Bytes, deadline: Duration) -> Result<Reply, ProposeError>;
    /// Reads the payload of the entry at `index` from the local log.
    async fn read(&self, index: u64) -> Result<Bytes, LogError>;
    /// Transfers the leadership to the node `to`.
    async fn transfer(&self, to: NodeId, deadline: Duration) -> Result<(), ChangeError>;
    /// Takes a checkpoint, so that the log can be purged up to it.
    async fn checkpoint(&self) -> Result<(), ChangeError>;
    /// Whether this node leads, and a majority has answered it less than one lease ago.
    fn has_lease(&self) -> bool;
    /// Whether the lease holds, or may be about to be renewed.
    fn expects_lease(&self) -> bool;
    /// Size of new mail for which a majority of the voters has space.
    fn headroom(&self) -> u64;
    /// Whether the disk of this node is low on space.
    fn is_low(&self) -> bool;
    /// The last index that was purged from the log.
    fn purged(&self) -> Option<u64>;
    /// The index up to which a node of the group wants to free the log.
    fn trim_wanted(&self) -> watch::Receiver<Option<u64>>;
}

#[async_trait]
impl Proposals for Group {
    async fn propose_within(
        &self,
        proposal: Proposal,
        max_delay: Duration,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        self.submit(proposal, max_delay, deadline).await
    }

    async fn forward(&self, payload: Bytes, deadline: Duration) -> Result<Reply, ProposeError> {
        Self::forward(self, payload, deadline).await
    }

    async fn read(&self, index: u64) -> Result<Bytes, LogError> {
        Self::read(self, index).await
    }

    async fn transfer(&self, to: NodeId, deadline: Duration) -> Result<(), ChangeError> {
        Self::transfer(self, to, deadline).await
    }

    async fn checkpoint(&self) -> Result<(), ChangeError> {
        Self::checkpoint(self).await
    }

    fn has_lease(&self) -> bool {
        Self::has_lease(self)
    }

    fn expects_lease(&self) -> bool {
        Self::expects_lease(self)
    }

    fn headroom(&self) -> u64 {
        Self::headroom(self)
    }

    fn is_low(&self) -> bool {
        Self::is_low(self)
    }

    fn purged(&self) -> Option<u64> {
        self.status().purged_index
    }

    fn trim_wanted(&self) -> watch::Receiver<Option<u64>> {
        Self::trim_wanted(self)
    }
}
