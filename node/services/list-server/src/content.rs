//! Reads messages for the list program, without holding more than their beginning in memory.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_deliver::content::derived::read_beginning;
use ppsw_list_rules::Received;
use ppsw_spool::{
    log::LogError,
    queue::{QueuedMessage, Replica},
};
use ppsw_sys::blocking;

/// The beginning of a message.
pub(super) struct Head {
    pub(super) bytes: Bytes,
    /// Size of the whole message.
    size: u64,
}

impl Head {
    pub(super) async fn read(
        replica: &Arc<Replica>,
        message: &QueuedMessage,
    ) -> Result<Self, LogError> {
        Ok(Self { bytes: read_beginning(replica, message).await?, size: message.size })
    }

    /// Whether the message ends within these bytes.
    pub(super) fn is_whole(&self) -> bool {
        self.bytes.len() as u64 == self.size
    }

    /// Runs a parser on these bytes, off the async threads.
    pub(super) async fn parse<T: Send + 'static>(
        &self,
        parser: impl FnOnce(&[u8]) -> T + Send + 'static,
    ) -> T {
        let bytes = self.bytes.clone();
        blocking::run(move || parser(&bytes)).await
    }

    /// Extracts the facts that a list needs about the message.
    pub(super) async fn received(&self) -> Received {
        let size = usize::try_from(self.size).unwrap_or(usize::MAX);
        Received { size, ..self.parse(Received::read).await }
    }
}
