//! The traits through which sessions store messages. The spool implements them, and tests
//! substitute their own.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::{Envelope, MessageId};
pub use ppsw_filter::StoredBody;
use ppsw_interface::KeyedQueue;
use ppsw_spool::queue::{AcceptError, MessageWriter, PartialBody, Spool};
use ppsw_sys::limits::BEGIN_TIMEOUT;

/// Accepts messages.
#[async_trait]
pub trait Intake: Send + Sync + 'static {
    /// Checks whether a message of `bytes` (0 if unknown) could be stored.
    fn check(&self, bytes: u64) -> Result<(), AcceptError> {
        let _ = bytes;
        Ok(())
    }
    /// Begins a message.
    async fn begin(&self) -> Result<Box<dyn Incoming>, AcceptError>;
    /// Returns the queue for messages with an idempotency key, if there is one.
    fn keyed(&self) -> Option<Arc<dyn KeyedQueue>> {
        None
    }
}

/// A message that is arriving. Dropping it aborts it.
#[async_trait]
pub trait Incoming: Send {
    /// Returns the id that the message has or will have.
    fn id(&self) -> MessageId;
    /// Adds bytes of the content. Waits while too many are on their way to the disks.
    async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError>;
    /// Returns everything that was written.
    async fn so_far(&mut self) -> Result<Arc<dyn StoredBody>, AcceptError>;
    /// Commits the message. Returns when it is safe, or when `deadline` is over.
    async fn accept(
        self: Box<Self>,
        envelope: Envelope,
        deadline: Duration,
    ) -> Result<MessageId, AcceptError>;
    /// Aborts the message.
    async fn abort(self: Box<Self>);
    /// Returns the spool's own writer, which a [`KeyedQueue`] needs.
    fn into_writer(self: Box<Self>) -> Option<MessageWriter> {
        None
    }
}

/// The spool of a node in a cluster.
pub struct ClusterIntake {
    pub spool: Spool,
    pub keyed: Arc<dyn KeyedQueue>,
}

#[async_trait]
impl Intake for ClusterIntake {
    fn check(&self, bytes: u64) -> Result<(), AcceptError> {
        self.spool.check(bytes)
    }

    async fn begin(&self) -> Result<Box<dyn Incoming>, AcceptError> {
        Ok(Box::new(self.spool.begin(BEGIN_TIMEOUT).await?))
    }

    fn keyed(&self) -> Option<Arc<dyn KeyedQueue>> {
        Some(Arc::clone(&self.keyed))
    }
}

/// The content that the spool has got of a message.
#[derive(Debug)]
struct Spooled(PartialBody);

#[async_trait]
impl StoredBody for Spooled {
    async fn part(&self, number: usize) -> Result<Option<Bytes>, String> {
        self.0.part(number).await.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl Incoming for MessageWriter {
    fn id(&self) -> MessageId {
        Self::id(self)
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError> {
        Self::write(self, bytes).await
    }

    async fn so_far(&mut self) -> Result<Arc<dyn StoredBody>, AcceptError> {
        Ok(Arc::new(Spooled(Self::so_far(self).await?)))
    }

    async fn accept(
        self: Box<Self>,
        envelope: Envelope,
        deadline: Duration,
    ) -> Result<MessageId, AcceptError> {
        Self::accept(*self, envelope, deadline).await
    }

    async fn abort(self: Box<Self>) {
        Self::abort(*self).await;
    }

    fn into_writer(self: Box<Self>) -> Option<MessageWriter> {
        Some(*self)
    }
}
