//! Rewrites (log compaction): the leader writes old live messages again at the head of the log, so
//! that old segments can be freed (docs/internals/spool.md, "Retention").
//!
//! The entry with which a message is rewritten is a `Carry`, and to *carry* a message means to
//! rewrite it.
//!
//! A rewrite copies the body first, and then proposes the `Carry` with the current state of the
//! message. Deliveries go on meanwhile. If the message changes before the `Carry` is applied, every
//! replica refuses it, and a later round tries again.
//!
//! This file deletes nothing: once the old entries are no longer pinned, each replica purges them
//! with a checkpoint of its own.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use metrics::counter;
use ppsw_base::MessageId;
use tracing::{debug, info, warn};

use super::{
    BodyReader,
    entry::{self, AttemptFlags, BodyBytes, DERIVE_VERSION, RecordChunks},
    message::{Body, QueuedMessage, RecipientEntry},
    replica::Replica,
};
use crate::{
    group::{ProposeError, Reply},
    limits::{
        AGE_MARK_PERIOD, CARRY_BYTES_PER_SECOND, CARRY_COMMIT_MAX, CARRY_IN_FLIGHT, CARRY_RETRY,
        CARRY_ROUND, CARRY_SCAN_MESSAGES, CHUNK_BYTES_MAX, ENTRY_BYTES_MAX, PROPOSAL_BYTES_MAX,
        SETTLE_AGE, UPLOAD_PINS_MAX,
    },
    log::LogError,
    rate::RateLimit,
};

/// Reason why a message was not rewritten.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CarryError {
    /// The bytes of the message cannot be read.
    #[error(transparent)]
    Read(#[from] LogError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The last entry of a rewrite.
enum CarryEntry {
    Ready(Bytes),
    /// The message cannot be rewritten now, for this reason.
    Refused(String),
}

impl CarryEntry {
    fn gone(id: MessageId) -> Self {
        Self::Refused(format!("{id} has left the queue"))
    }
}

/// The state of a message after the entry at `made_at`.
struct Snapshot {
    message: QueuedMessage,
    tried: AttemptFlags,
    made_at: u64,
}

/// Frees the beginning of the log when a node of the group asks for it, while this replica leads.
/// Runs until the replica is dropped.
pub(super) async fn run(replica: Weak<Replica>) {
    let Some(strong) = replica.upgrade() else { return };
    let mut trim_requests = strong.raft.trim_wanted();
    let rate = RateLimit::new(Arc::clone(&strong.clock), CARRY_BYTES_PER_SECOND);
    drop(strong);

    let mut samples = AppliedSamples::default();
    loop {
        let Some(replica) = replica.upgrade() else { return };
        samples.sample(&replica);
        let upto = *trim_requests.borrow_and_update();
        if let Some(upto) = upto
            && let Err(error) = compact(&replica, upto, &samples, &rate).await
        {
            info!(partition = replica.machine.partition(), upto, "log compaction stopped: {error}");
        }
        drop(replica);
        // Wait for a new request or for the retry. The inner error means that the sender is gone.
        if let Ok(Err(_)) = tokio::time::timeout(CARRY_RETRY, trim_requests.changed()).await {
            return;
        }
    }
}

/// On the leader: makes the entries up to `upto` unnecessary, as far as possible now.
async fn compact(
    replica: &Arc<Replica>,
    upto: u64,
    samples: &AppliedSamples,
    rate: &RateLimit,
) -> Result<(), CarryError> {
    if !may_carry(replica) {
        return Ok(());
    }

    let (upto, pinned) = {
        let state = replica.machine.lock();
        // Extend the range if necessary: the log must not begin between a refused entry and the
        // earlier entry that caused the refusal.
        let upto = state.index.reach(upto);
        (upto, state.index.pins_upto(upto))
    };
    let now = replica.clock.instant();
    if pinned {
        carry_upto(replica, upto, rate).await?;
        // A message that is still being received cannot be rewritten, so only an abort removes its
        // pin. That is done only if the upload both is in the way and began at least
        // `UPLOAD_PINS_MAX` ago, hence the lower of the two indexes. The result is `None` if no
        // sample is old enough, because `None` is less than any `Some`.
        let overdue_upto = samples.index_older_than(now, UPLOAD_PINS_MAX).min(Some(upto));
        abort_uploads(replica, overdue_upto).await?;
    }

    // Recent entries also pin the log, because they may decide whether later ones are refused. In
    // an idle partition no new entries displace them, so a `Settle` entry has to declare that
    // nothing depends on them any more. That is true of entries that were applied `SETTLE_AGE` ago,
    // because every proposal of that time has passed its deadline. The `Settle` is written only if
    // the oldest remembered entry is both in the way and old enough to be covered.
    let oldest_dependency = replica.machine.lock().index.remembered();
    let settled = samples.index_older_than(now, SETTLE_AGE);
    if let Some(oldest) = oldest_dependency
        && let Some(settled) = settled
        && oldest <= upto.min(settled)
    {
        debug!(partition = replica.machine.partition(), settled, "writing a low-water mark");
        replica.raft.propose(entry::settle(settled), CARRY_COMMIT_MAX).await?;
    }
    Ok(())
}

fn may_carry(replica: &Replica) -> bool {
    // This also rules out a handover, which the new entries would delay.
    replica.may_deliver()
}

/// Rewrites the messages that have records up to `upto`, those with the oldest records first.
async fn carry_upto(replica: &Arc<Replica>, upto: u64, rate: &RateLimit) -> Result<(), CarryError> {
    // Collect pairs of a message's oldest log index and its ID. The scan works in steps, so that
    // the lock is held only briefly.
    let mut pinning = Vec::new();
    let mut cursor = None;
    loop {
        let (found, next) = replica.machine.lock().index.pinning(upto, cursor, CARRY_SCAN_MESSAGES);
        pinning.extend(found);
        cursor = next;
        if cursor.is_none() || pinning.len() >= CARRY_ROUND {
            break;
        }
        tokio::task::yield_now().await;
    }
    if pinning.is_empty() {
        return Ok(());
    }

    pinning.sort_unstable();
    let partition = replica.machine.partition();
    info!(partition, upto, messages = pinning.len(), "rewriting messages at the head of the log");
    stream::iter(pinning)
        .map(|(_, id)| carry_one(replica, id, upto, rate))
        .buffer_unordered(CARRY_IN_FLIGHT)
        .try_collect::<()>()
        .await
}

/// Rewrites a message if it still pins the log up to `upto`. Only a failed proposal is an error.
async fn carry_one(
    replica: &Arc<Replica>,
    id: MessageId,
    upto: u64,
    rate: &RateLimit,
) -> Result<(), CarryError> {
    // Check again, because the whole round may take minutes.
    let pinned = replica.machine.lock().index.pin_of(id).is_some_and(|pin| pin <= upto);
    if !pinned || !may_carry(replica) {
        return Ok(());
    }
    match Arc::clone(replica).carry(id, CARRY_COMMIT_MAX, Some(rate)).await {
        Ok(Reply::Done | Reply::Value(_)) => Ok(()),
        Ok(Reply::Refused(why)) => {
            debug!(%id, "compaction skipped a message for now: {why}");
            Ok(())
        }
        // An unreadable message does not prevent the rewrite of others.
        Err(CarryError::Read(error)) => {
            warn!(%id, "compaction cannot read a message, so its segment is kept: {error}");
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Aborts uploads that began up to `upto`. Their clients get `451`.
async fn abort_uploads(replica: &Replica, upto: Option<u64>) -> Result<(), ProposeError> {
    let Some(upto) = upto else { return Ok(()) };
    let uploads = replica.machine.lock().index.uploads_upto(upto);
    for id in uploads {
        info!(%id, "aborted a slow upload that blocks log trimming");
        let upload_only = true;
        replica.raft.propose(entry::abort(id, upload_only), CARRY_COMMIT_MAX).await?;
    }
    Ok(())
}

impl Replica {
    /// Rewrites a message at the head of the log.
    pub(super) async fn carry(
        self: Arc<Self>,
        id: MessageId,
        deadline: Duration,
        rate: Option<&RateLimit>,
    ) -> Result<Reply, CarryError> {
        let Some(message) = self.machine.lock().index.get(id) else {
            return Ok(Reply::Refused(format!("{id} is not in the queue")));
        };
        let _upload = UploadGuard::new(&self, id);
        let mut reader = BodyReader::new(Arc::clone(&self), &message);
        // These are the header fields that we added on receipt. The index does not keep them, so
        // they have to be read from the old entry before it can be purged.
        let prepend = reader.prepend().await?;

        // Copy the body. Chunks are proposed one by one, and an inline body goes into the `Carry`.
        // The chunks keep their numbers and boundaries, so that a delivery which is reading the old
        // ones can continue in the new ones.
        let mut count = 0;
        let mut bytes = 0;
        let mut inline_body = Bytes::new();
        while let Some(piece) = reader.next().await? {
            bytes += piece.len() as u64;
            if let Some(rate) = rate {
                rate.spend(piece.len()).await;
            }
            if matches!(message.body, Body::Inline { .. }) {
                inline_body = piece;
            } else {
                let reply =
                    self.propose(entry::chunk(id, count, piece).payload(), deadline).await?;
                if let Reply::Refused(_) = reply {
                    return Ok(reply);
                }
                count += 1;
            }
        }

        let body = match message.body {
            Body::Inline { .. } => BodyBytes::Inline(inline_body),
            Body::Chunks { .. } => BodyBytes::Chunks { count, bytes },
        };
        if bytes.saturating_add(prepend.len() as u64) != message.size {
            // The rewritten message must be identical to the original.
            let why = format!("{bytes} bytes of body where {} belong to {id}", message.size);
            return Err(LogError::Misuse(why).into());
        }

        let payload = match self.prepare_carry_entry(id, &prepend, &body, deadline).await? {
            CarryEntry::Ready(payload) => payload,
            CarryEntry::Refused(why) => return Ok(Reply::Refused(why)),
        };
        // This bypasses the size limit of `Replica::propose`. The original entry may have been just
        // within that limit, and the `Carry` adds the delivery state to it.
        let reply = self.raft.propose(payload, deadline).await?;
        if reply == Reply::Done {
            counter!("ppsw_messages_carried_total").increment(1);
        }
        Ok(reply)
    }

    /// Encodes the `Carry` entry, or says why there is none now. If the entry would be too long
    /// (thousands of recipients), leaves out the error texts. If that is not enough, the recipients
    /// go to the log in chunks first.
    async fn prepare_carry_entry(
        &self,
        id: MessageId,
        prepend: &Bytes,
        body: &BodyBytes,
        deadline: Duration,
    ) -> Result<CarryEntry, ProposeError> {
        let Some(Snapshot { mut message, tried, made_at }) = self.snapshot(id, prepend) else {
            return Ok(CarryEntry::gone(id));
        };
        let encoded = entry::carry(&message, tried, made_at, body.clone());
        if encoded.len() <= ENTRY_BYTES_MAX {
            return Ok(CarryEntry::Ready(encoded));
        }

        // The error texts are kept only if the entry stays within the ordinary limit. Everything
        // else is indispensable, so it may use the higher limit of the Raft group.
        forget_errors(&mut message);
        let encoded = entry::carry(&message, tried, made_at, body.clone());
        if encoded.len() <= PROPOSAL_BYTES_MAX {
            return Ok(CarryEntry::Ready(encoded));
        }

        if !self.may_write(DERIVE_VERSION) {
            warn!(%id, "compaction skipped a message, so its segment is kept until all nodes are upgraded");
            let why = format!("the record of {id} is too long for older nodes");
            return Ok(CarryEntry::Refused(why));
        }
        self.prepare_chunked_carry_entry(&message, prepend, body, deadline).await
    }

    /// Commits the recipients and expansions as chunks, and encodes a `Carry` that refers to them.
    async fn prepare_chunked_carry_entry(
        &self,
        message: &QueuedMessage,
        prepend: &Bytes,
        body: &BodyBytes,
        deadline: Duration,
    ) -> Result<CarryEntry, ProposeError> {
        let id = message.id;
        let encoded_recipients = entry::carried_rest(message);
        let mut count = 0;
        for piece in encoded_recipients.chunks(CHUNK_BYTES_MAX) {
            let chunk = entry::record_chunk(id, count, encoded_recipients.slice_ref(piece));
            if let Reply::Refused(why) = self.propose(chunk, deadline).await? {
                return Ok(CarryEntry::Refused(why));
            }
            count += 1;
        }

        // A `Carry` is refused if any entry about its message follows `made_at`, and the chunks
        // that were just written are such entries. So a second snapshot is needed. Replicas check
        // only for changes after that one, which leaves it to us to verify that the recipients in
        // the chunks are still current.
        let Some(Snapshot { mut message, tried, made_at }) = self.snapshot(id, prepend) else {
            return Ok(CarryEntry::gone(id));
        };
        forget_errors(&mut message);
        if entry::carried_rest(&message) != encoded_recipients {
            let why = format!("{id} has changed while its record was written");
            return Ok(CarryEntry::Refused(why));
        }
        let chunks = RecordChunks { count, checksum: crc32c::crc32c(&encoded_recipients) };
        Ok(CarryEntry::Ready(entry::carry_with_rest(
            &message,
            tried,
            made_at,
            body.clone(),
            chunks,
        )))
    }

    /// Returns the current state of a message, with `prepend` as its added header fields.
    fn snapshot(&self, id: MessageId, prepend: &Bytes) -> Option<Snapshot> {
        // The record must match the index, so read both under one lock.
        let state = self.machine.lock();
        let mut message = Arc::unwrap_or_clone(state.index.get(id)?);
        message.envelope.prepend = prepend.clone();
        Some(Snapshot { message, tried: state.index.tried(id), made_at: state.index.applied()? })
    }
}

fn forget_errors(message: &mut QueuedMessage) {
    message.recipients.iter_mut().for_each(RecipientEntry::forget_error);
}

/// Registers the chunks of a rewrite as an upload in progress. Otherwise the partition's periodic
/// upkeep task would take them for abandoned, and abort them.
struct UploadGuard<'a> {
    replica: &'a Replica,
    id: MessageId,
}

impl<'a> UploadGuard<'a> {
    fn new(replica: &'a Replica, id: MessageId) -> Self {
        replica.enter(id);
        Self { replica, id }
    }
}

impl Drop for UploadGuard<'_> {
    fn drop(&mut self) {
        // If no `Carry` follows, the upkeep aborts the chunks. The message itself must stay.
        let aborts_message = false;
        self.replica.leave(self.id, aborts_message);
    }
}

/// Samples of the last applied index over time, oldest first. They tell how old an entry is.
#[derive(Debug, Default)]
struct AppliedSamples(VecDeque<(Instant, u64)>);

impl AppliedSamples {
    fn sample(&mut self, replica: &Replica) {
        let now = replica.clock.instant();
        if let Some((at, _)) = self.0.back()
            && now.saturating_duration_since(*at) < AGE_MARK_PERIOD
        {
            return;
        }

        // Of the samples that are older than any age that is looked up, only the newest is needed.
        let max_age = UPLOAD_PINS_MAX.max(SETTLE_AGE);
        while self.0.get(1).is_some_and(|(at, _)| now.saturating_duration_since(*at) > max_age) {
            self.0.pop_front();
        }
        if let Some(applied) = replica.machine.lock().index.applied() {
            self.0.push_back((now, applied));
        }
    }

    /// The last index that was applied at least `age` ago.
    fn index_older_than(&self, now: Instant, age: Duration) -> Option<u64> {
        let (_, applied) =
            self.0.iter().rfind(|(at, _)| now.saturating_duration_since(*at) >= age)?;
        Some(*applied)
    }
}
