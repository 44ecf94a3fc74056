//! Passes messages with an idempotency key to the one partition that knows the application's keys.
//!
//! The application's record names that partition. When its home node is removed, the partition is
//! *closed* by an entry in its own log, after which it refuses new keys but still answers for its old
//! ones. The open partition with the lowest number takes its place. Nodes may learn of the removal at
//! different times, but no two of them can accept the same key, because each closes and asks the old
//! partition before it uses the new one.

use std::{pin::pin, time::Duration};

use futures::{Stream, StreamExt as _, stream};
use ppsw_base::{
    Envelope, FirstUse, MessageId, NodeId, PartitionId, RequestKey, levels::APPLICATIONS_LEVEL,
};
use ppsw_interface::FoundKeys;
use ppsw_proto::control as pb;
use ppsw_spool::{
    group::PeerChannel,
    queue::{
        Keyed, MessageWriter, PartialBody, decode_envelope, encode_envelope, join_hash, split_hash,
    },
};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::{
    context::Context,
    import::{COMMIT_TIMEOUT, leader, no_leader, not_accepted, read_id},
    limits::CHUNK_TIMEOUT,
};

/// How long a request waits for a partition's leader, which is enough for an election.
const LEADER_WAIT: Duration = Duration::from_secs(8);
const LEADER_POLL: Duration = Duration::from_millis(100);

/// Time for one question to a leader.
const FIND_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for a message to reach the leader and be committed.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(120);

/// Asks the partition of an application, and its successors up to the first one that is open.
pub(crate) async fn find(
    context: &Context,
    named: PartitionId,
    hashes: &[u128],
) -> Result<FoundKeys, Status> {
    let state = context.state();
    state.require_level(APPLICATIONS_LEVEL).map_err(Status::unavailable)?;
    let is_for_mail = |partition: &PartitionId| {
        state.members.get(&NodeId::from(*partition)).is_none_or(|home| !home.witness)
    };
    let mut partitions = Vec::from_iter(state.partitions.keys().copied().filter(is_for_mail));
    partitions.sort_by_key(|partition| (*partition != named, *partition));

    let (hashes_high, hashes_low) = hashes.iter().copied().map(split_hash).unzip();
    let mut request = pb::FindKeysRequest { hashes_high, hashes_low, ..<_>::default() };
    let mut uses = vec![None; hashes.len()];
    for partition in partitions {
        request.partition = partition;
        request.close = state.is_orphan(partition);
        let reply = ask_patiently(context, &request).await?;
        for (known, found) in uses.iter_mut().zip(&reply.uses) {
            *known = known.or(read_use(found)?);
        }
        if !reply.is_closed {
            return Ok(FoundKeys { partition, uses });
        }
    }
    Err(Status::unavailable("no partition takes idempotency keys"))
}

async fn ask_patiently(
    context: &Context,
    request: &pb::FindKeysRequest,
) -> Result<pb::FindKeysReply, Status> {
    let deadline = Instant::now() + LEADER_WAIT;
    loop {
        match ask_leader(context, request).await {
            Err(_) if Instant::now() < deadline => sleep(LEADER_POLL).await,
            result => return result,
        }
    }
}

async fn ask_leader(
    context: &Context,
    request: &pb::FindKeysRequest,
) -> Result<pb::FindKeysReply, Status> {
    let partition = request.partition;
    let leader = leader(context, partition).await.ok_or_else(|| no_leader(partition))?;
    if leader == context.node {
        return find_here(context, request).await;
    }
    let request = request.clone();
    let call = |mut client: crate::dial::Client| async move { client.find_keys(request).await };
    context.dialer.call(leader, FIND_TIMEOUT, call).await.map_err(|_| no_leader(partition))
}

/// Looks up keys in a partition that this node leads.
pub(crate) async fn find_here(
    context: &Context,
    request: &pb::FindKeysRequest,
) -> Result<pb::FindKeysReply, Status> {
    let partition = context.spool.get(request.partition).filter(|it| it.group().has_lease());
    let partition = partition.ok_or_else(|| no_leader(request.partition))?;
    check_clock(context)?;
    if request.close {
        let closed = partition.close_keys(FIND_TIMEOUT).await;
        closed.map_err(|error| Status::unavailable(error.to_string()))?;
    }
    // This is read first, so that the answers for a closed partition are final.
    let is_closed = partition.has_closed_keys();
    let halves = request.hashes_high.iter().zip(&request.hashes_low);
    let uses = halves.map(|(high, low)| write_use(partition.first_use(join_hash(*high, *low))));
    Ok(pb::FindKeysReply { uses: uses.collect(), is_closed })
}

/// A wrong clock would expire the keys of all applications.
fn check_clock(context: &Context) -> Result<(), Status> {
    if context.may_use_clock() {
        return Ok(());
    }
    Err(Status::unavailable("the clock of the node that keeps the idempotency keys is in doubt"))
}

/// Commits a message that this node has received, wherever the partition's leader is.
pub(crate) async fn accept(
    context: &Context,
    partition: PartitionId,
    mut writer: MessageWriter,
    envelope: Envelope,
    key: RequestKey,
) -> Result<Keyed, Status> {
    if writer.partition() == partition {
        check_clock(context)?;
        return writer.accept_once(envelope, key, COMMIT_TIMEOUT).await.map_err(not_accepted);
    }

    // The content can be read only while `writer` lives.
    let body = writer.pass_on().await.map_err(not_accepted)?;
    let (hash_high, hash_low) = split_hash(key.hash);
    let envelope = encode_envelope(envelope);
    let end = pb::KeyedEnd { envelope, hash_high, hash_low, digest: key.digest };
    let first = pb::KeyedPiece { partition, id: writer.id().to_string(), ..<_>::default() };
    let pieces = stream::iter([first]).chain(content_and_end(body, end));

    let leader = leader(context, partition).await.ok_or_else(|| no_leader(partition))?;
    let forward = async {
        if leader == context.node {
            return accept_here(context, pieces.map(Ok)).await;
        }
        let client = context.dialer.node_by(leader, PeerChannel::Bulk);
        let mut client = client.ok_or_else(|| no_leader(partition))?;
        Ok(client.accept_keyed(pieces).await?.into_inner())
    };
    let earlier = timeout(FORWARD_TIMEOUT, forward).await.map_err(|_| no_leader(partition))??;
    Ok(read_use(&earlier)?.map_or(Keyed::Accepted, Keyed::Known))
}

/// If the content cannot be read, the stream stops before `end`, so the leader stores nothing.
fn content_and_end(body: PartialBody, end: pb::KeyedEnd) -> impl Stream<Item = pb::KeyedPiece> {
    stream::unfold(Some((body, 0, end)), |rest| async move {
        let (body, number, end) = rest?;
        Some(match body.part(number).await.ok()? {
            Some(content) => {
                (pb::KeyedPiece { content, ..<_>::default() }, Some((body, number + 1, end)))
            }
            None => (pb::KeyedPiece { end: Some(end), ..<_>::default() }, None),
        })
    })
}

/// Adds a message to a partition that this node leads. Returns the earlier use of its key, if any.
pub(crate) async fn accept_here(
    context: &Context,
    pieces: impl Stream<Item = Result<pb::KeyedPiece, Status>>,
) -> Result<pb::KeyUse, Status> {
    let mut pieces = pin!(pieces);
    let mut piece = next_piece(&mut pieces).await?;
    let id: MessageId = read_id(&piece.id)?;
    let mut writer = context.spool.begin_in(piece.partition, Some(id)).map_err(not_accepted)?;
    let end = loop {
        writer.write(&piece.content).await.map_err(not_accepted)?;
        match piece.end {
            Some(end) => break end,
            None => piece = next_piece(&mut pieces).await?,
        }
    };

    check_clock(context)?;
    let envelope = decode_envelope(end.envelope).map_err(Status::invalid_argument)?;
    let key = RequestKey { hash: join_hash(end.hash_high, end.hash_low), digest: end.digest };
    match writer.accept_once(envelope, key, COMMIT_TIMEOUT).await.map_err(not_accepted)? {
        Keyed::Accepted => Ok(write_use(None)),
        Keyed::Known(first) => Ok(write_use(Some(first))),
    }
}

async fn next_piece(
    pieces: &mut (impl Stream<Item = Result<pb::KeyedPiece, Status>> + Unpin),
) -> Result<pb::KeyedPiece, Status> {
    let piece = timeout(CHUNK_TIMEOUT, pieces.next()).await.ok().flatten();
    piece.unwrap_or_else(|| Err(Status::unavailable("the message has not arrived completely")))
}

fn write_use(first: Option<FirstUse>) -> pb::KeyUse {
    first.map(|it| pb::KeyUse { id: it.id.to_string(), digest: it.digest }).unwrap_or_default()
}

fn read_use(found: &pb::KeyUse) -> Result<Option<FirstUse>, Status> {
    if found.id.is_empty() {
        return Ok(None);
    }
    Ok(Some(FirstUse { id: read_id(&found.id)?, digest: found.digest }))
}
