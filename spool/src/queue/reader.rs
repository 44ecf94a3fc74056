//! Reads the bytes of a message from the log.
//!
//! The header fields that we have added are in the entry with the envelope. The body is either in
//! that entry too, or in chunks. A reader does not keep these entries from being purged: if
//! compaction moves the message meanwhile, the reader looks it up again and continues there.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_base::MessageId;

use super::{
    Unconfirmed,
    entry::{self, Part},
    index::Index,
    message::{Body, QueuedMessage},
    replica::Replica,
};
use crate::log::LogError;

/// Reads the bytes of a message in order, with verified checksums. Keeps one chunk in memory at a
/// time.
pub struct BodyReader {
    replica: Arc<Replica>,
    /// The copy of the queue, including uncommitted entries, in which the message is looked up. If
    /// this is `None`, the replica's own queue is used.
    unconfirmed: Option<Arc<Unconfirmed>>,
    id: MessageId,
    /// Log index of the entry with the envelope and the added header fields. `None` if the message
    /// has left the queue.
    envelope_index: Option<u64>,
    body: Body,
    /// Number of body parts read so far.
    parts_read: usize,
    /// An inline body that was read together with the header fields.
    inline_body: Option<Bytes>,
    /// Whether the added header fields were read.
    has_read_headers: bool,
}

impl BodyReader {
    /// Reads the bytes of a message: first the added headers, then the body as received.
    pub fn new(replica: Arc<Replica>, message: &QueuedMessage) -> Self {
        Self::open(replica, None, message)
    }

    /// Reads a message from a copy of the queue. Returns `None` if the copy lacks the message.
    pub(super) fn of_unconfirmed(
        replica: Arc<Replica>,
        unconfirmed: &Arc<Unconfirmed>,
        id: MessageId,
    ) -> Option<Self> {
        let message = unconfirmed.index.get(id)?;
        Some(Self::open(replica, Some(Arc::clone(unconfirmed)), &message))
    }

    fn open(
        replica: Arc<Replica>,
        unconfirmed: Option<Arc<Unconfirmed>>,
        message: &QueuedMessage,
    ) -> Self {
        let mut reader = Self {
            replica,
            unconfirmed,
            id: message.id,
            envelope_index: None,
            body: message.body.clone(),
            parts_read: 0,
            inline_body: None,
            has_read_headers: false,
        };
        reader.envelope_index = match message.body {
            Body::Inline { index } => Some(index),
            Body::Chunks { .. } => reader.query_index(Index::record_of),
        };
        reader
    }

    /// Returns the message as it is now, and the index of the entry with its envelope.
    fn look_up(&self) -> Option<(Arc<QueuedMessage>, u64)> {
        self.query_index(|index, id| index.get(id).zip(index.record_of(id)))
    }

    /// Runs a query for this message on the index that contains it.
    fn query_index<T>(&self, query: impl FnOnce(&Index, MessageId) -> Option<T>) -> Option<T> {
        match &self.unconfirmed {
            Some(unconfirmed) => query(&unconfirmed.index, self.id),
            None => query(&self.replica.machine.lock().index, self.id),
        }
    }

    /// Returns the header fields that were added; perhaps empty. If this is called first,
    /// [`Self::next`] returns only the body.
    ///
    /// # Errors
    /// As for `next`.
    pub(super) async fn prepend(&mut self) -> Result<Bytes, LogError> {
        let partition = self.replica.machine.partition();
        let missing_error =
            LogError::Missing { group: partition, index: self.envelope_index.unwrap_or_default() };
        let envelope_index = self.envelope_index.ok_or(missing_error)?;
        let (envelope_index, payload) = match self.replica.raft.read(envelope_index).await {
            Ok(payload) => (envelope_index, payload),
            Err(error @ LogError::Missing { .. }) => {
                let has_moved = self.relocate_envelope(envelope_index);
                if !has_moved {
                    return Err(error);
                }
                let envelope_index = self.envelope_index.unwrap_or(envelope_index);
                (envelope_index, self.replica.raft.read(envelope_index).await?)
            }
            Err(error) => return Err(error),
        };

        let (prepend, inline) = entry::contents_of(payload, self.id)
            .map_err(|why| self.invalid_entry(envelope_index, &why))?;
        self.inline_body = if matches!(self.body, Body::Inline { .. }) { inline } else { None };
        self.has_read_headers = true;
        Ok(prepend)
    }

    /// Returns the next bytes, at most a chunk, or `None` at the end.
    ///
    /// # Errors
    /// `Missing` if the message has left the queue and its entries were purged; otherwise an error
    /// of the log.
    pub async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        if !self.has_read_headers {
            let prepend = self.prepend().await?;
            if !prepend.is_empty() {
                return Ok(Some(prepend));
            }
        }
        if let Some(body) = self.inline_body.take() {
            self.parts_read += 1;
            return Ok(Some(body));
        }

        let Some((index, part)) = self.next_part() else { return Ok(None) };
        let bytes = match self.replica.raft.read(index).await {
            Ok(payload) => self.extract(index, payload, part)?,
            // If the message was rewritten meanwhile, the same parts have other indexes.
            Err(error @ LogError::Missing { .. }) => {
                let has_moved = self.relocate_body(index);
                if !has_moved {
                    return Err(error);
                }
                let (index, part) =
                    self.next_part().ok_or_else(|| self.invalid_entry(index, "no piece"))?;
                let payload = self.replica.raft.read(index).await?;
                self.extract(index, payload, part)?
            }
            Err(error) => return Err(error),
        };
        self.parts_read += 1;
        Ok(Some(bytes))
    }

    /// Returns the log index of the next part of the body, and which part is expected there.
    fn next_part(&self) -> Option<(u64, Part)> {
        match &self.body {
            Body::Inline { index } if self.parts_read == 0 => Some((*index, Part::Whole)),
            Body::Inline { .. } => None,
            Body::Chunks { indexes } => {
                let number = u32::try_from(self.parts_read).ok()?;
                indexes.get(self.parts_read).map(|index| (*index, Part::Chunk(number)))
            }
        }
    }

    /// Updates the reader with the message's current location. Returns true if the envelope is no
    /// longer at `envelope_index`.
    fn relocate_envelope(&mut self, envelope_index: u64) -> bool {
        let Some((message, new_index)) = self.look_up() else { return false };
        self.body = message.body.clone();
        self.envelope_index = Some(new_index);
        new_index != envelope_index
    }

    /// Updates the reader with the body's current location. Returns true if its next part is no
    /// longer at `index`.
    fn relocate_body(&mut self, index: u64) -> bool {
        let Some((message, _)) = self.look_up() else { return false };
        self.body = message.body.clone();
        self.next_part().is_some_and(|(new_index, _)| new_index != index)
    }

    fn extract(&self, index: u64, payload: Bytes, part: Part) -> Result<Bytes, LogError> {
        entry::body_of(payload, self.id, part).map_err(|why| self.invalid_entry(index, &why))
    }

    fn invalid_entry(&self, index: u64, why: impl std::fmt::Display) -> LogError {
        LogError::Misuse(format!(
            "entry {index} of partition {}: {why}",
            self.replica.machine.partition()
        ))
    }
}
