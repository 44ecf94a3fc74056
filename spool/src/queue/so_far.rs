//! Reads what has arrived of a message before anyone accepts it.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_base::MessageId;

use super::{
    entry::{self, Part},
    replica::Replica,
};
use crate::log::LogError;

/// The bytes that a [`MessageWriter`](super::MessageWriter) has received so far. They can be read
/// as long as the writer exists.
pub struct PartialBody {
    pub(super) replica: Arc<Replica>,
    pub(super) id: MessageId,
    /// Entries of the chunks in the log.
    pub(super) indexes: Vec<u64>,
    /// The bytes after the last chunk, which are only in memory.
    pub(super) tail: Bytes,
}

impl PartialBody {
    /// Returns the part with this number, counted from 0, or `None` after the last one.
    ///
    /// # Errors
    /// An error of the log.
    pub async fn part(&self, number: usize) -> Result<Option<Bytes>, LogError> {
        let Some(&index) = self.indexes.get(number) else {
            let is_tail = number == self.indexes.len() && !self.tail.is_empty();
            return Ok(if is_tail { Some(self.tail.clone()) } else { None });
        };

        let payload = self.replica.raft.read(index).await?;
        let part = Part::Chunk(u32::try_from(number).unwrap_or(u32::MAX));
        match entry::body_of(payload, self.id, part) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(why) => Err(LogError::Misuse(format!("entry {index}: {why}"))),
        }
    }
}

impl std::fmt::Debug for PartialBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PartialBody").field("id", &self.id).finish_non_exhaustive()
    }
}
