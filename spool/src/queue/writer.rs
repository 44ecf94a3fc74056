//! Writes a message into its partition while it arrives.
//!
//! A small message is buffered, and written as a single `Accept` entry. A large one is proposed in
//! chunks, several at a time, and its `Accept` follows when all of them are committed. Only the
//! `Accept` puts the message into the queue.
//!
//! If the writer is dropped after it has proposed something, but without success, it leaves an
//! abort pending, which the partition's periodic upkeep task proposes later. That task also runs
//! the *sweep of uploads*, which removes chunks that have neither a message nor a writer.

use std::{sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use ppsw_base::{Envelope, MessageId, PartitionId, RequestKey};
use tokio::task::JoinSet;
use tracing::debug;

use super::{
    AcceptError,
    entry::{self, BodyBytes},
    import::Import,
    keyed::Keyed,
    permits::LongUpload,
    replica::Replica,
    so_far::PartialBody,
};
use crate::{
    faults::{self, Fault},
    group::{Proposal, ProposeError, Reply},
    limits::{
        CHUNK_BESIDE_SHORT_BYTES, CHUNK_BYTES_MAX, CHUNK_COMMIT_MAX, CHUNKS_IN_FLIGHT_MAX,
        CHUNKS_PER_MESSAGE_MAX, ENTRY_BYTES_MAX, INLINE_BODY_BYTES_MAX, LONG_UPLOAD_BYTES,
    },
};

/// A message that is being received. Dropping it without `accept` aborts it.
///
/// Keeps at most `CHUNK_BYTES_MAX` bytes, and `CHUNKS_IN_FLIGHT_MAX` uncommitted chunks, in memory.
pub struct MessageWriter {
    replica: Arc<Replica>,
    id: MessageId,
    /// The term in which the message began. If leadership was lost and won again, the message
    /// fails, because each new leader aborts the uploads of earlier terms.
    term: u64,
    /// The bytes that are not in a chunk yet.
    buffer: BytesMut,
    /// Total size of the chunks so far.
    chunked_bytes: u64,
    /// Number of chunks so far.
    chunk_count: u32,
    /// Held once the message reaches `LONG_UPLOAD_BYTES`. The partition counts these guards, and
    /// throttles uploads in favour of small messages when there are many.
    long_upload: Option<LongUpload>,
    /// The proposals of chunks that are not yet committed.
    in_flight: JoinSet<Result<Reply, ProposeError>>,
    /// Whether the log may contain parts of the message, so that a failure needs an abort.
    needs_abort: bool,
    /// Whether the message is an import or has an idempotency key. Once it is committed, its
    /// repetition is refused, so an abort would lose it. After a failure, its chunks are left to the
    /// sweep of uploads.
    is_never_aborted: bool,
    /// The error that ended this message.
    failure: Option<AcceptError>,
}

impl MessageWriter {
    pub(super) fn new(replica: Arc<Replica>, id: MessageId, term: u64) -> Self {
        replica.enter(id);
        Self {
            replica,
            id,
            term,
            buffer: BytesMut::new(),
            chunked_bytes: 0,
            chunk_count: 0,
            long_upload: None,
            in_flight: JoinSet::new(),
            needs_abort: false,
            is_never_aborted: false,
            failure: None,
        }
    }

    /// The id of the message.
    pub fn id(&self) -> MessageId {
        self.id
    }

    /// The partition that the message is written to.
    pub fn partition(&self) -> PartitionId {
        self.replica.id()
    }

    /// Adds bytes. A small message (up to `INLINE_BODY_BYTES_MAX`) stays in memory. A larger one
    /// goes to the log in chunks while it arrives. Waits while too many chunks are not yet
    /// committed: `CHUNKS_IN_FLIGHT_MAX` of this message, or `CHUNKS_PER_PARTITION_KIB_MAX` of all
    /// messages (fewer while small messages arrive).
    ///
    /// # Errors
    /// `Moved` if leadership is lost, `NoMajority` if a chunk was not committed within
    /// `CHUNK_COMMIT_MAX`, `NoSpace` if the disks of a majority are low. Then the message is lost,
    /// and all further calls return the same error.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), AcceptError> {
        self.check_usable()?;
        let mut rest = bytes;
        while !rest.is_empty() {
            let buffered = self.buffer.len();
            // A chunk normally has 256 KiB, but only 64 KiB while uploads are throttled in favour
            // of small messages. Throttling can begin or end at any time. So the buffer is first
            // filled to the smaller size, and is proposed if that is the size wanted at that
            // moment. Otherwise it is filled on to the larger size.
            let boundary = if buffered < CHUNK_BESIDE_SHORT_BYTES {
                CHUNK_BESIDE_SHORT_BYTES
            } else {
                CHUNK_BYTES_MAX
            };
            let room = boundary - buffered;
            let (fitting, excess) = rest.split_at(room.min(rest.len()));
            self.buffer.extend_from_slice(fitting);
            rest = excess;

            let is_at_boundary = self.buffer.len() == boundary;
            if is_at_boundary && boundary >= self.replica.permits.chunk_bytes(self.chunk_count) {
                // Boxed, so that the future of every write does not grow.
                Box::pin(self.flush()).await?;
            }
        }
        Ok(())
    }

    /// Returns everything that was written, so that filters can read a message before it is
    /// accepted. More can be written afterwards.
    ///
    /// # Errors
    /// As for `write`.
    pub async fn so_far(&mut self) -> Result<PartialBody, AcceptError> {
        while !self.in_flight.is_empty() {
            self.wait_for_chunk().await?;
        }
        self.check_usable()?;
        let indexes = self.replica.machine.lock().index.chunks(self.id, self.chunk_count);
        // Another leader has aborted the upload meanwhile.
        let Some(indexes) = indexes else { return Err(self.fail(AcceptError::Moved)) };
        let tail = Bytes::copy_from_slice(&self.buffer);
        Ok(PartialBody { replica: Arc::clone(&self.replica), id: self.id, indexes, tail })
    }

    /// Accepts the message: returns when a majority has it on disk. After `deadline`, returns
    /// `NoMajority` and leaves an abort pending.
    ///
    /// # Errors
    /// As for `write`; also `TooLarge` if the envelope does not fit into an entry.
    pub async fn accept(
        mut self,
        envelope: Envelope,
        deadline: Duration,
    ) -> Result<MessageId, AcceptError> {
        // Without the box, each of the nested futures would have room for the envelope.
        let envelope = Box::new(envelope);
        let reply = self.finish(deadline, |id, body| entry::accept(id, *envelope, body)).await?;
        self.require_committed(Ok(reply))?;
        // Nothing is left to abort.
        self.needs_abort = false;
        Ok(self.id)
    }

    /// Like [`Self::accept`], unless another message has used `key`. After an error, the message may
    /// be in the queue all the same, which a repetition with the same key finds out.
    ///
    /// # Errors
    /// As for `accept`; also `NoRoomForKeys`.
    pub async fn accept_once(
        mut self,
        envelope: Envelope,
        key: RequestKey,
        deadline: Duration,
    ) -> Result<Keyed, AcceptError> {
        self.is_never_aborted = true;
        if let Some(first) = self.replica.first_use(key.hash) {
            return Ok(Keyed::Known(first));
        }
        if !self.replica.has_room_for_key() {
            return Err(AcceptError::NoRoomForKeys);
        }
        let stored_key = Some((key, self.replica.clock.now()));
        let encode = |id, body| entry::accept_with_key(id, envelope, body, stored_key);
        let reply = self.finish(deadline, encode).await?;
        if let Reply::Refused(_) = reply
            && let Some(first) = self.replica.machine.lock().index.keys().get(key.hash)
        {
            return Ok(Keyed::Known(first));
        }
        self.require_committed(Ok(reply)).map(|()| Keyed::Accepted)
    }

    /// Returns the whole content, so that it can be accepted in another partition under the same id.
    /// This writer then proposes no abort, which would show that message as withdrawn.
    ///
    /// # Errors
    /// As for `write`.
    pub async fn pass_on(&mut self) -> Result<PartialBody, AcceptError> {
        self.is_never_aborted = true;
        self.so_far().await
    }

    /// Accepts the message with the state that it had in another cluster. `Refused` if it was
    /// imported before.
    ///
    /// # Errors
    /// As for `accept`.
    pub async fn import(
        mut self,
        import: &Import,
        deadline: Duration,
    ) -> Result<Reply, AcceptError> {
        self.is_never_aborted = true;
        let imported_at = self.replica.clock.now();
        let Import { former, record, .. } = import;
        self.finish(deadline, |id, body| {
            entry::import(id, former, imported_at, record.clone(), body)
        })
        .await
    }

    /// Aborts the message.
    #[allow(
        clippy::unused_async,
        reason = "a caller need not know that the abort is proposed later"
    )]
    pub async fn abort(self) {
        drop(self);
    }

    /// Proposes the last entry of the message, which `encode_entry` creates.
    async fn finish(
        &mut self,
        deadline: Duration,
        encode_entry: impl FnOnce(MessageId, BodyBytes) -> Proposal,
    ) -> Result<Reply, AcceptError> {
        self.check_usable()?;
        let finished =
            tokio::time::timeout(deadline, self.propose_last(deadline, encode_entry)).await;
        finished.unwrap_or(Err(AcceptError::NoMajority))
    }

    async fn propose_last(
        &mut self,
        deadline: Duration,
        encode_entry: impl FnOnce(MessageId, BodyBytes) -> Proposal,
    ) -> Result<Reply, AcceptError> {
        let fits_inline = self.chunk_count == 0 && self.buffer.len() <= INLINE_BODY_BYTES_MAX;
        let body = if fits_inline {
            // For a while, this lowers the number of chunks that may be in flight, so that further
            // small messages do not have to wait behind them.
            self.replica.permits.note_small_message();
            BodyBytes::Inline(std::mem::take(&mut self.buffer).freeze())
        } else {
            Box::pin(self.flush_all()).await?;
            BodyBytes::Chunks { count: self.chunk_count, bytes: self.chunked_bytes }
        };
        let entry = encode_entry(self.id, body);
        let bytes = entry.payload_len();
        if bytes > ENTRY_BYTES_MAX {
            return Err(self.fail(AcceptError::TooLarge { bytes, limit: ENTRY_BYTES_MAX }));
        }

        self.check_usable()?;
        self.check_space()?;
        // This is set before proposing. After a timeout, or if this future is dropped, the entry
        // may still be committed although the client gets no `250`.
        self.needs_abort = true;
        if faults::active(Fault::AckBeforeCommit) {
            // A deliberate bug, with which tests prove that they would notice lost mail.
            let raft = Arc::clone(&self.replica.raft);
            tokio::spawn(async move { raft.propose_within(entry, Duration::ZERO, deadline).await });
            return Ok(Reply::Done);
        }
        let result = self.replica.raft.propose_within(entry, Duration::ZERO, deadline).await;
        result.map_err(|error| self.fail_proposal(&error))
    }

    /// Commits everything as chunks, for an outcome that creates the message, and returns their
    /// number. From now on the writer must not abort the message, as an outcome may create it.
    /// If none does, the sweep of uploads removes the chunks after the writer is dropped.
    pub(super) async fn commit_chunks(&mut self, deadline: Duration) -> Result<u32, AcceptError> {
        self.check_usable()?;
        let flushed = tokio::time::timeout(deadline, self.flush_all()).await;
        flushed.unwrap_or(Err(AcceptError::NoMajority))?;
        self.needs_abort = false;
        Ok(self.chunk_count)
    }

    /// Proposes the rest as a chunk, and waits until all chunks are committed.
    async fn flush_all(&mut self) -> Result<(), AcceptError> {
        if !self.buffer.is_empty() {
            self.flush().await?;
        }
        while !self.in_flight.is_empty() {
            self.wait_for_chunk().await?;
        }
        Ok(())
    }

    /// Proposes the buffer as a chunk.
    async fn flush(&mut self) -> Result<(), AcceptError> {
        while self.in_flight.len() >= CHUNKS_IN_FLIGHT_MAX {
            self.wait_for_chunk().await?;
        }
        let permit = self.replica.permits.take(self.chunk_count, self.buffer.len()).await;

        // Check only after the wait, because the state may have changed meanwhile.
        self.check_usable()?;
        self.check_space()?;
        if self.chunk_count >= CHUNKS_PER_MESSAGE_MAX {
            // The limit is on the number of chunks, whose sizes vary, and the final size of the
            // message is not known yet. So the error gives the bytes that did fit as the limit, and
            // one more as the size.
            let limit = usize::try_from(self.chunked_bytes).unwrap_or(usize::MAX - 1);
            return Err(self.fail(AcceptError::TooLarge { bytes: limit + 1, limit }));
        }

        let data = self.buffer.split().freeze();
        self.chunked_bytes += data.len() as u64;
        if self.chunked_bytes >= LONG_UPLOAD_BYTES {
            self.long_upload.get_or_insert_with(|| self.replica.permits.long_upload());
        }
        // The entry is a copy, so the next chunk can use the same buffer.
        let chunk = entry::chunk(self.id, self.chunk_count, data);
        self.chunk_count += 1;
        self.needs_abort = true;

        // Runs as a task, so that the chunk proceeds while the client is slow to send more.
        let replica = Arc::clone(&self.replica);
        self.in_flight.spawn(async move {
            let result = replica.raft.propose_within(chunk, Duration::ZERO, CHUNK_COMMIT_MAX).await;
            // Releasing the permit may include a pause, which must not delay the result.
            tokio::spawn(async move { replica.permits.give_back(permit).await });
            result
        });
        Ok(())
    }

    /// Waits until one chunk is committed.
    async fn wait_for_chunk(&mut self) -> Result<(), AcceptError> {
        match self.in_flight.join_next().await {
            None => Ok(()),
            Some(Ok(result)) => self.require_committed(result),
            Some(Err(error)) => Err(self.fail(AcceptError::Stopped(error.to_string()))),
        }
    }

    /// Fails if the message has failed, or if this node no longer leads in the term in which it
    /// began.
    fn check_usable(&mut self) -> Result<(), AcceptError> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        if self.replica.machine.leading() != Some(self.term) {
            return Err(self.fail(AcceptError::Moved));
        }
        Ok(())
    }

    /// Fails if the disks are low on space. Their remaining space is reserved for entries that free
    /// more of it.
    fn check_space(&mut self) -> Result<(), AcceptError> {
        match self.replica.raft.headroom() {
            0 => Err(self.fail(AcceptError::NoSpace)),
            _ => Ok(()),
        }
    }

    /// Fails the message unless a proposal was committed and applied.
    fn require_committed(
        &mut self,
        result: Result<Reply, ProposeError>,
    ) -> Result<(), AcceptError> {
        match result {
            Ok(Reply::Done | Reply::Value(_)) => Ok(()),
            // Another leader has aborted the upload meanwhile.
            Ok(Reply::Refused(why)) => {
                debug!(id = %self.id, "not accepted: {why}");
                Err(self.fail(AcceptError::Moved))
            }
            Err(error) => Err(self.fail_proposal(&error)),
        }
    }

    /// Fails the message because one of its entries is not known to be committed.
    fn fail_proposal(&mut self, error: &ProposeError) -> AcceptError {
        self.fail(match error {
            ProposeError::NotLeader { .. } => AcceptError::Moved,
            ProposeError::Timeout(_) => AcceptError::NoMajority,
            _ => AcceptError::Stopped(error.to_string()),
        })
    }

    /// Remembers an error, so that all further calls return it too.
    fn fail(&mut self, error: AcceptError) -> AcceptError {
        self.failure = Some(error.clone());
        error
    }
}

impl Drop for MessageWriter {
    fn drop(&mut self) {
        self.in_flight.abort_all();
        let needs_abort = self.needs_abort && !self.is_never_aborted;
        self.replica.leave(self.id, needs_abort);
    }
}
