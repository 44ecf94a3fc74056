//! Messages that are made from a queued one, such as the copies of a list.
//!
//! Such a message passes no SMTP server, and so gains no `Received` field. It inherits its parent's
//! history here, so that a chain of them ends even if routes lead in a circle.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_base::{Envelope, MessageId, SenderKind};
use ppsw_policy::transaction::{HEADER_BYTES_MAX, RECEIVED_FIELDS_MAX};
use ppsw_sign_and_verify::provenance::kind_of;
use ppsw_spool::{
    log::LogError,
    queue::{AcceptError, BodyReader, BodySource, Created, QueuedMessage, Replica},
};
use ppsw_sys::limits::COMMIT_DEADLINE;

use super::rewriting::read_stored_header;
use crate::attempt::loops::LoopGuard;

/// Bytes that a built-in program reads of a message: the longest header, and as much again for the
/// fields that were added to it and for the beginning of the text. The status part of a bounce comes
/// early too.
const BEGINNING_BYTES_MAX: usize = 2 * HEADER_BYTES_MAX;

/// Reads as much of a message as a built-in program needs to decide about it.
pub async fn read_beginning(
    replica: &Arc<Replica>,
    message: &QueuedMessage,
) -> Result<Bytes, LogError> {
    let mut reader = BodyReader::new(Arc::clone(replica), message);
    let mut bytes = Vec::new();
    while bytes.len() < BEGINNING_BYTES_MAX
        && let Some(chunk) = reader.next().await?
    {
        bytes.extend_from_slice(&chunk);
    }
    bytes.truncate(BEGINNING_BYTES_MAX);
    Ok(bytes.into())
}

/// The message from which another one is made.
#[derive(Clone, Copy)]
pub struct Parent<'a> {
    pub replica: &'a Arc<Replica>,
    pub message: &'a QueuedMessage,
    pub loops: &'a LoopGuard,
}

#[derive(Debug, thiserror::Error)]
pub enum DeriveError {
    #[error("mail loop: the message has passed {0} before")]
    Loop(String),
    #[error("mail loop: the message has made more than {RECEIVED_FIELDS_MAX} hops")]
    Hops,
    #[error("{0}")]
    NotStored(String),
}

impl Parent<'_> {
    /// Stores a copy of this message, whose `content` keeps the marks in its header. The copy enters
    /// the queue only when the caller records the returned value in an `AttemptOutcome`.
    pub async fn derive(
        self,
        id: MessageId,
        mut envelope: Envelope,
        content: &mut dyn BodySource,
    ) -> Result<Created, DeriveError> {
        envelope.received_count = self.message.envelope.received_count;
        let mut marks = String::new();
        // A release from quarantine only continues the parent's own way.
        if kind_of(&envelope) == SenderKind::ListPost {
            envelope.received_count += 1;
            if envelope.received_count > RECEIVED_FIELDS_MAX {
                return Err(DeriveError::Hops);
            }
            let stored = BodyReader::new(Arc::clone(self.replica), self.message);
            let (header, _) = read_stored_header(stored).await.map_err(not_stored)?;
            for recipient in &envelope.recipients {
                if self.loops.has_passed(&header, &recipient.address) {
                    return Err(DeriveError::Loop(recipient.address.clone()));
                }
                marks += &self.loops.passing_field(id, &recipient.address);
            }
        }

        let mut draft = self.replica.derive(id);
        if !marks.is_empty() {
            draft.write(marks.as_bytes()).await.map_err(cannot_store)?;
        }
        while let Some(chunk) = content.next().await.map_err(not_stored)? {
            draft.write(&chunk).await.map_err(cannot_store)?;
        }
        draft.finish(envelope, COMMIT_DEADLINE).await.map_err(cannot_store)
    }
}

/// Like [`Parent::derive`], for a text that we have written. Nobody answers such a notice, and no list
/// distributes it, so it needs no history.
pub async fn store_notice(
    replica: &Arc<Replica>,
    id: MessageId,
    envelope: Envelope,
    content: Bytes,
) -> Result<Created, DeriveError> {
    let mut draft = replica.derive(id);
    draft.write(&content).await.map_err(cannot_store)?;
    draft.finish(envelope, COMMIT_DEADLINE).await.map_err(cannot_store)
}

fn cannot_store(error: AcceptError) -> DeriveError {
    not_stored(format!("cannot store a new message: {error}"))
}

fn not_stored(error: impl ToString) -> DeriveError {
    DeriveError::NotStored(error.to_string())
}
