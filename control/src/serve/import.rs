//! Adds messages of another cluster to the queue (`ppswd salvage --into`).
//!
//! All go to one partition, which refuses a message that it has imported before. So that this holds when that partition
//! changes, all others are asked first.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt, future::join_all, stream};
use ppsw_proto::control as pb;
use ppsw_spool::{
    NodeId, PartitionId,
    group::{PeerChannel, Position, Reply},
    limits::IMPORTS_MAX,
    queue::{AcceptError, Former, Import, MessageId},
};
use tokio::time::timeout;
use tonic::{Status, Streaming};

use crate::{
    context::Context,
    limits::{CHUNK_TIMEOUT, QUEUE_TIMEOUT},
    state::State,
};

/// Feature level from which on partitions know imports.
const LEVEL: u32 = 1;

/// Messages in one request.
const MESSAGES_MAX: usize = 10_000;

/// Time to commit a message, as for one that comes by SMTP.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds the messages that any partition has imported, and the partition for the others.
pub(super) async fn find(
    context: &Arc<Context>,
    request: pb::FindImportedRequest,
) -> Result<pb::FindImportedReply, Status> {
    let state = context.state();
    state.require_level(LEVEL).map_err(Status::unavailable)?;
    formers(&request)?;
    // A node of this cluster has only what the others had, too.
    let own = request.messages.iter().filter(|_| request.cluster == context.identity().cluster);
    let known = own.filter(|message| {
        let pb::FormerMessage { partition, term, index, .. } = **message;
        state.had(partition, Position { term, index })
    });
    let mut ids: BTreeSet<String> = known.map(|message| message.id.clone()).collect();
    let asked = state.members.keys().map(|node| async {
        if *node == context.node {
            return find_here(context, &request).ok();
        }
        let mut client = context.dialer.node(*node)?;
        let answer = timeout(QUEUE_TIMEOUT, client.find_imported(request.clone())).await;
        Some(answer.ok()?.ok()?.into_inner())
    });
    let mut partitions = Vec::new();
    for reply in join_all(asked).await.into_iter().flatten() {
        ids.extend(reply.ids);
        partitions.extend(reply.partitions);
    }
    let is_silent = |id: &&PartitionId| !partitions.iter().any(|found| found.partition == **id);
    let silent: Vec<String> =
        state.partitions.keys().filter(is_silent).map(u32::to_string).collect();
    if !silent.is_empty() {
        return Err(Status::unavailable(format!(
            "partition {} has no leader that answers, so nobody knows what it has imported: see `ppswctl status`",
            silent.join(", ")
        )));
    }
    let into = choose(&state, &partitions).ok_or_else(|| {
        Status::resource_exhausted(format!(
            "each partition has imported {IMPORTS_MAX} messages within 30 days, which is the limit: add nodes"
        ))
    })?;
    Ok(pb::FindImportedReply { ids: ids.into_iter().collect(), partitions: Vec::new(), into })
}

/// Returns the first partition that stays and can remember more messages.
fn choose(state: &State, partitions: &[pb::PartitionImports]) -> Option<PartitionId> {
    let has_room = |found: &&pb::PartitionImports| {
        usize::try_from(found.remembered).is_ok_and(|remembered| remembered < IMPORTS_MAX)
    };
    let ids = partitions.iter().filter(has_room).map(|found| found.partition);
    ids.filter(|id| !state.is_orphan(*id)).min()
}

/// Answers for the partitions that this node leads.
pub(super) fn find_here(
    context: &Context,
    request: &pb::FindImportedRequest,
) -> Result<pb::FindImportedReply, Status> {
    let formers = formers(request)?;
    let mut reply = pb::FindImportedReply::default();
    // Without a lease, another node may have imported more.
    for partition in context.led().into_iter().filter(|partition| partition.group().has_lease()) {
        let own = |former: &Former| former.cluster == context.identity().cluster;
        let known = formers.iter().filter(|former| {
            partition.has_imported(former) || own(former) && partition.get(former.id).is_some()
        });
        reply.ids.extend(known.map(|former| former.id.to_string()));
        let remembered = partition.imports() as u64;
        reply.partitions.push(pb::PartitionImports { partition: partition.id(), remembered });
    }
    Ok(reply)
}

fn formers(request: &pb::FindImportedRequest) -> Result<Vec<Former>, Status> {
    if request.messages.len() > MESSAGES_MAX {
        return Err(Status::invalid_argument(format!("expected at most {MESSAGES_MAX} messages")));
    }
    let former = |message: &pb::FormerMessage| {
        Ok(Former { cluster: request.cluster.clone(), id: read_id(&message.id)? })
    };
    request.messages.iter().map(former).collect()
}

fn read_id(text: &str) -> Result<MessageId, Status> {
    text.parse::<MessageId>().map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Passes a message to the leader of its partition.
pub(super) async fn relay(
    context: &Arc<Context>,
    mut chunks: Streaming<pb::ImportPiece>,
) -> Result<pb::ImportReply, Status> {
    let head = head(&mut chunks).await?;
    context.state().require_level(LEVEL).map_err(Status::unavailable)?;
    let leader = leader(context, head.partition).await.ok_or_else(|| away(head.partition))?;
    if leader == context.node {
        return here(context, head, chunks).await;
    }
    let client = context.dialer.node_by(leader, PeerChannel::Bulk);
    let mut client = client.ok_or_else(|| away(head.partition))?;
    let first = pb::ImportPiece { head: Some(head), content: Default::default() };
    // If the operator's stream breaks, this one ends too early, and the leader refuses the message.
    let rest = chunks.take_while(|chunk| futures::future::ready(chunk.is_ok()));
    let all =
        stream::iter([first]).chain(rest.filter_map(|chunk| futures::future::ready(chunk.ok())));
    Ok(client.import(all).await?.into_inner())
}

/// Returns the node that leads a partition.
async fn leader(context: &Context, partition: PartitionId) -> Option<NodeId> {
    if let Some(replica) = context.spool.get(partition) {
        return replica.group().leader();
    }
    for node in context.state().partitions.get(&partition)? {
        let report = context.ask(*node).await;
        let groups = report.into_iter().flat_map(|report| report.groups);
        if groups.into_iter().any(|group| group.id == partition && group.leads) {
            return Some(*node);
        }
    }
    None
}

/// Reads the first piece.
pub(super) async fn head(
    chunks: &mut Streaming<pb::ImportPiece>,
) -> Result<pb::ImportHead, Status> {
    let first = next(chunks).await?;
    first.and_then(|chunk| chunk.head).ok_or_else(|| Status::invalid_argument("no message"))
}

async fn next(chunks: &mut Streaming<pb::ImportPiece>) -> Result<Option<pb::ImportPiece>, Status> {
    let chunk = timeout(CHUNK_TIMEOUT, chunks.message()).await;
    chunk
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("the upload of the message has stalled")))
}

/// Adds a message to a partition that this node leads.
pub(super) async fn here(
    context: &Context,
    head: pb::ImportHead,
    mut chunks: Streaming<pb::ImportPiece>,
) -> Result<pb::ImportReply, Status> {
    let pb::ImportHead { partition, cluster, id, record } = head;
    let import = Import::read(&cluster, read_id(&id)?, record).map_err(Status::invalid_argument)?;
    let there = context.spool.get(partition).ok_or_else(|| away(partition))?;
    if there.has_imported(import.former()) {
        return Ok(pb::ImportReply::default());
    }
    let failed = |error: AcceptError| match error {
        AcceptError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        AcceptError::NoSpace => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    };
    let mut writer = context.spool.begin_in(partition).map_err(failed)?;
    let (new, mut bytes) = (writer.id(), 0);
    while let Some(chunk) = next(&mut chunks).await? {
        bytes += chunk.content.len() as u64;
        if bytes > import.body_bytes() {
            break;
        }
        writer.write(&chunk.content).await.map_err(failed)?;
    }
    if bytes != import.body_bytes() {
        return Err(Status::invalid_argument(format!(
            "expected {} bytes of message {id}, found {bytes}",
            import.body_bytes()
        )));
    }
    match writer.import(&import, COMMIT_TIMEOUT).await.map_err(failed)? {
        Reply::Done | Reply::Value(_) => {
            context.hooks.imported(new, &import);
            Ok(pb::ImportReply { id: new.to_string() })
        }
        Reply::Refused(_) if there.has_imported(import.former()) => Ok(pb::ImportReply::default()),
        // Another leader has aborted the upload.
        Reply::Refused(why) => Err(Status::unavailable(why)),
    }
}

fn away(partition: PartitionId) -> Status {
    Status::unavailable(format!("partition {partition} has no leader at the moment"))
}
