//! Reads messages for the list program, without holding more than their beginning in memory.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_list_rules::Received;
use ppsw_policy::transaction::HEADER_BYTES_MAX;
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};
use ppsw_sys::blocking;

/// Bytes that are read of a message: the longest header, and as much again for the fields that were
/// added to it and for the beginning of the text. The status part of a bounce comes early too.
const HEAD_BYTES_MAX: usize = 2 * HEADER_BYTES_MAX;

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
        let mut reader = BodyReader::new(Arc::clone(replica), message);
        let mut bytes = Vec::new();
        while bytes.len() < HEAD_BYTES_MAX
            && let Some(chunk) = reader.next().await?
        {
            bytes.extend_from_slice(&chunk);
        }
        bytes.truncate(HEAD_BYTES_MAX);
        Ok(Self { bytes: bytes.into(), size: message.size })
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
