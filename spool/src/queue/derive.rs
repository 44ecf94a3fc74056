//! Creates a message from another one: a list copy, mail for a list's owners, or a notice.
//!
//! The content goes to the log while it is written, but the message enters the queue only with the
//! outcome that finishes the address for which it was made. A crash before that leaves nothing but
//! an abandoned upload, so the next attempt can start again without creating a second copy.
//!
//! Short content is stored inline in the outcome's log entry. Longer content is uploaded first, in
//! chunks.

use std::{sync::Arc, time::Duration};

use bytes::BytesMut;
use ppsw_base::{Envelope, MessageId};

use super::{
    AcceptError,
    entry::DERIVE_VERSION,
    message::{Created, CreatedBody, Upload},
    replica::Replica,
    writer::MessageWriter,
};
use crate::{
    faults::{self, Fault},
    limits::{INLINE_BODY_BYTES_MAX, OLD_INLINE_BODY_BYTES_MAX},
};

/// A message that is being made from another one. Dropping it leaves nothing in the queue.
pub struct Draft {
    replica: Arc<Replica>,
    id: MessageId,
    /// Whether every node can read outcomes that refer to chunks.
    may_use_chunks: bool,
    /// The content, as long as it is short enough for the outcome itself.
    inline: BytesMut,
    /// Writes the content as chunks once it has outgrown `inline`.
    writer: Option<MessageWriter>,
    /// The length of the content so far.
    bytes: u64,
}

impl Replica {
    /// Begins a message that an outcome in this partition will create. `id` must be new.
    pub fn derive(self: &Arc<Self>, id: MessageId) -> Draft {
        let may_use_chunks = self.may_write(DERIVE_VERSION);
        Draft {
            replica: Arc::clone(self),
            id,
            may_use_chunks,
            inline: BytesMut::new(),
            writer: None,
            bytes: 0,
        }
    }
}

impl Draft {
    /// Adds bytes. Memory use does not grow with the size of the message.
    ///
    /// # Errors
    /// As for [`MessageWriter::write`]. A short message needs neither the leadership nor the log.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError> {
        self.bytes += bytes.len() as u64;
        if let Some(writer) = &mut self.writer {
            return writer.write(bytes).await;
        }
        if self.inline.len() + bytes.len() <= self.inline_bytes_max() {
            self.inline.extend_from_slice(bytes);
            return Ok(());
        }

        // The content has outgrown the outcome, so move it to chunks, which only the leader can
        // write.
        let term = self.replica.machine.leading().ok_or(AcceptError::Moved)?;
        let writer = MessageWriter::new(Arc::clone(&self.replica), self.id, term);
        let writer = self.writer.insert(writer);
        writer.write(&std::mem::take(&mut self.inline)).await?;
        writer.write(bytes).await
    }

    /// Returns the message for [`super::Outcome::creates`], once all of its content is committed.
    ///
    /// While some node cannot read outcomes that refer to chunks, a long message enters the queue
    /// here, before the outcome. It is never lost, but a crash between the two creates it twice.
    ///
    /// # Errors
    /// As for [`MessageWriter::accept`].
    pub async fn finish(
        self,
        envelope: Envelope,
        deadline: Duration,
    ) -> Result<Created, AcceptError> {
        let Self { id, may_use_chunks, inline, writer, bytes, .. } = self;
        match writer {
            None => Ok(Created::new(id, envelope, inline.freeze())),
            Some(mut writer) if may_use_chunks => {
                let count = writer.commit_chunks(deadline).await?;
                // While the writer is alive, its chunks are not aborted as abandoned.
                let upload = Upload { _writer: Some(Arc::new(writer)) };
                let body = CreatedBody::Chunks { count, bytes };
                Ok(Created { upload, ..Created::with_body(id, envelope, body) })
            }
            Some(writer) => {
                writer.accept(envelope.clone(), deadline).await?;
                Ok(Created::with_body(id, envelope, CreatedBody::Accepted { bytes }))
            }
        }
    }

    fn inline_bytes_max(&self) -> usize {
        // This fault is a deliberate bug for tests, which keeps content of any length inline.
        if faults::active(Fault::IgnoreRefusal) {
            usize::MAX
        } else if self.may_use_chunks {
            INLINE_BODY_BYTES_MAX
        } else {
            OLD_INLINE_BODY_BYTES_MAX
        }
    }
}
