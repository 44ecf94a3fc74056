//! Rewrites (log compaction): the leader writes old live messages again at the head of the log, so
//! that old segments can be freed (docs/internals/spool.md, "Retention").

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
    entry::{self, BodyBytes, DERIVE_VERSION, Rest, Tried},
    message::{Attempt, Body, QueuedMessage},
    replica::Replica,
};
use crate::{
    group::{ProposeError, Reply},
    limits::{
        AGE_MARK_PERIOD, CARRY_BYTES_PER_SECOND, CARRY_COMMIT_MAX, CARRY_IN_FLIGHT, CARRY_LOOK,
        CARRY_RETRY, CARRY_ROUND, CHUNK_BYTES_MAX, ENTRY_BYTES_MAX, PROPOSAL_BYTES_MAX, SETTLE_AGE,
        UPLOAD_PINS_MAX,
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

/// Frees the beginning of the log when a node of the group asks for it, while this replica leads.
/// Runs until the replica is dropped.
pub(super) async fn run(replica: Weak<Replica>) {
    let Some((mut wanted, rate)) = replica.upgrade().map(|replica| {
        (
            replica.raft.trim_wanted(),
            RateLimit::new(Arc::clone(&replica.clock), CARRY_BYTES_PER_SECOND),
        )
    }) else {
        return;
    };
    let mut ages = Ages::default();
    loop {
        let Some(replica) = replica.upgrade() else { return };
        ages.note(&replica);
        let upto = *wanted.borrow_and_update();
        if let Some(upto) = upto
            && let Err(error) = give_up(&replica, upto, &ages, &rate).await
        {
            info!(partition = replica.machine.partition(), upto, "log compaction stopped: {error}");
        }
        drop(replica);
        if let Ok(Err(_)) = tokio::time::timeout(CARRY_RETRY, wanted.changed()).await {
            return;
        }
    }
}

/// On the leader: makes the entries up to `upto` unnecessary, as far as possible now.
async fn give_up(
    replica: &Arc<Replica>,
    upto: u64,
    ages: &Ages,
    rate: &RateLimit,
) -> Result<(), CarryError> {
    if !may_carry(replica) {
        return Ok(());
    }
    let (upto, pinned) = {
        let state = replica.machine.lock();
        let upto = state.index.reach(upto);
        (upto, state.index.pins_upto(upto))
    };
    let now = replica.clock.instant();
    if pinned {
        carry_upto(replica, upto, rate).await?;
        abort_uploads(replica, ages.before(now, UPLOAD_PINS_MAX).min(Some(upto))).await?;
    }
    // The window of recent entries also pins the log, and in an idle partition it does not move on
    // by itself.
    let remembered = replica.machine.lock().index.remembered();
    let settled = ages.before(now, SETTLE_AGE);
    if let (Some(oldest), Some(settled)) = (remembered, settled)
        && oldest <= upto.min(settled)
    {
        debug!(partition = replica.machine.partition(), settled, "writing a low-water mark");
        replica.raft.propose(entry::settle(settled), CARRY_COMMIT_MAX).await?;
    }
    Ok(())
}

fn may_carry(replica: &Replica) -> bool {
    // Not during a handover either, because the new entries would delay it.
    replica.may_deliver()
}

/// Rewrites the messages that have records up to `upto`, those with the oldest records first.
async fn carry_upto(replica: &Arc<Replica>, upto: u64, rate: &RateLimit) -> Result<(), CarryError> {
    let (mut pinning, mut after) = (Vec::new(), None);
    loop {
        let (found, next) = replica.machine.lock().index.pinning(upto, after, CARRY_LOOK);
        pinning.extend(found);
        after = next;
        if after.is_none() || pinning.len() >= CARRY_ROUND {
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
        replica.raft.propose(entry::abort(id, true), CARRY_COMMIT_MAX).await?;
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
        let _upload = Upload::new(&self, id);
        let mut reader = BodyReader::new(Arc::clone(&self), &message);
        let prepend = reader.prepend().await?;
        let (mut count, mut bytes, mut whole) = (0, 0, Bytes::new());
        while let Some(piece) = reader.next().await? {
            bytes += piece.len() as u64;
            if let Some(rate) = rate {
                rate.spend(piece.len()).await;
            }
            if matches!(message.body, Body::Inline { .. }) {
                whole = piece;
            } else {
                let reply = self.propose(entry::chunk(id, count, piece), deadline).await?;
                if let Reply::Refused(_) = reply {
                    return Ok(reply);
                }
                count += 1;
            }
        }
        let body = match message.body {
            Body::Inline { .. } => BodyBytes::Inline(whole),
            Body::Chunks { .. } => BodyBytes::Chunks { count, bytes },
        };
        if bytes.saturating_add(prepend.len() as u64) != message.size {
            // The rewritten message must be identical to the original.
            let why = format!("{bytes} bytes of body where {} belong to {id}", message.size);
            return Err(LogError::Misuse(why).into());
        }
        let payload = match self.record_to_carry(id, &prepend, &body, deadline).await? {
            Ok(payload) => payload,
            Err(why) => return Ok(Reply::Refused(why)),
        };
        // Not `Replica::propose`: this entry must be able to hold whatever another one has held.
        let reply = self.raft.propose(payload, deadline).await?;
        if reply == Reply::Done {
            counter!("ppsw_messages_carried_total").increment(1);
        }
        Ok(reply)
    }

    /// Encodes the `Carry` entry, or says why there is none now. If the entry would be too long
    /// (thousands of recipients), leaves out the error texts. If that is not enough, the recipients
    /// go to the log in chunks first.
    async fn record_to_carry(
        &self,
        id: MessageId,
        prepend: &Bytes,
        body: &BodyBytes,
        deadline: Duration,
    ) -> Result<Result<Bytes, String>, ProposeError> {
        let gone = || Ok(Err(format!("{id} has left the queue")));
        let Some((mut message, tried, made_at)) = self.snapshot(id, prepend) else { return gone() };
        let whole = entry::carry(&message, tried, made_at, body.clone());
        if whole.len() <= ENTRY_BYTES_MAX {
            return Ok(Ok(whole));
        }
        forget_errors(&mut message);
        let whole = entry::carry(&message, tried, made_at, body.clone());
        if whole.len() <= PROPOSAL_BYTES_MAX {
            return Ok(Ok(whole));
        }
        if !self.may_write(DERIVE_VERSION) {
            warn!(%id, "compaction skipped a message, so its segment is kept until all nodes are upgraded");
            return Ok(Err(format!("the record of {id} is too long for older nodes")));
        }
        let rest = entry::carried_rest(&message);
        let mut count = 0;
        for piece in rest.chunks(CHUNK_BYTES_MAX) {
            let chunk = entry::record_chunk(id, count, rest.slice_ref(piece));
            if let Reply::Refused(why) = self.propose(chunk, deadline).await? {
                return Ok(Err(why));
            }
            count += 1;
        }
        // The chunks are entries about the message too, so the record must be as of a later index.
        let Some((mut message, tried, made_at)) = self.snapshot(id, prepend) else { return gone() };
        forget_errors(&mut message);
        if entry::carried_rest(&message) != rest {
            return Ok(Err(format!("{id} has changed while its record was written")));
        }
        let rest = Rest { count, checksum: crc32c::crc32c(&rest) };
        Ok(Ok(entry::carry_with_rest(&message, tried, made_at, body.clone(), rest)))
    }

    /// Returns a message with its added header fields, and the index after which it had this state.
    fn snapshot(&self, id: MessageId, prepend: &Bytes) -> Option<(QueuedMessage, Tried, u64)> {
        // The record must match the index, so read both under one lock.
        let state = self.machine.lock();
        let mut message = Arc::unwrap_or_clone(state.index.get(id)?);
        message.envelope.prepend = prepend.clone();
        Some((message, state.index.tried(id), state.index.applied()?))
    }
}

fn forget_errors(message: &mut QueuedMessage) {
    message.recipients.iter_mut().for_each(Attempt::forget_error);
}

/// Registers the chunks of a rewrite as an upload in progress.
struct Upload<'a> {
    replica: &'a Replica,
    id: MessageId,
}

impl<'a> Upload<'a> {
    fn new(replica: &'a Replica, id: MessageId) -> Self {
        replica.enter(id);
        Self { replica, id }
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        // If no `Carry` follows, the upkeep aborts the chunks. The message itself must stay.
        self.replica.leave(self.id, false);
    }
}

/// Remembers how far entries were applied at earlier times.
#[derive(Debug, Default)]
struct Ages(VecDeque<(Instant, u64)>);

impl Ages {
    fn note(&mut self, replica: &Replica) {
        let now = replica.clock.instant();
        let age = |at: Instant| now.saturating_duration_since(at);
        if self.0.back().is_some_and(|(at, _)| age(*at) < AGE_MARK_PERIOD) {
            return;
        }
        // Keep only the last of the marks that are old enough for every question.
        while self.0.get(1).is_some_and(|(at, _)| age(*at) > UPLOAD_PINS_MAX.max(SETTLE_AGE)) {
            self.0.pop_front();
        }
        if let Some(applied) = replica.machine.lock().index.applied() {
            self.0.push_back((now, applied));
        }
    }

    /// The last index that was applied at least `age` ago.
    fn before(&self, now: Instant, age: Duration) -> Option<u64> {
        let old = |(at, _): &&(Instant, u64)| now.saturating_duration_since(*at) >= age;
        self.0.iter().rev().find(old).map(|(_, applied)| *applied)
    }
}
