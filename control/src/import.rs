//! Adds messages of another cluster to the queue (`ppswd salvage --into`).
//!
//! All messages go to one partition, which refuses those that it has imported before. An earlier
//! run may have chosen another partition, so all partitions that have a leader are asked first.
//!
//! An import has two steps. [`find`] tells the client which messages the cluster has already, and
//! chooses the partition. The client then streams each other message as a head and pieces of
//! content. [`relay`] passes them to the partition's leader, where [`here`] commits the message.
//!
//! An imported message gets a new id. Its *former id* consists of the cluster that it came from and
//! the id that it had there. Partitions remember former ids, so that an operator can repeat an
//! interrupted import without queueing mail twice.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{Stream, StreamExt, stream};
use ppsw_base::{MessageId, NodeId, PartitionId, levels::IMPORT_LEVEL};
use ppsw_proto::control as pb;
use ppsw_spool::{
    group::{PeerChannel, Position, Reply},
    limits::IMPORTS_MAX,
    queue::{AcceptError, FormerId, Import, MessageWriter, Partition},
};
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits::{CHUNK_TIMEOUT, QUEUE_TIMEOUT},
    state::State,
};

/// The most messages that one request may ask about.
const MESSAGES_MAX: usize = 10_000;

/// Time to commit a message, as for one that comes by SMTP.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Finds the messages that any partition has imported, and the partition for the others.
pub(crate) async fn find(
    context: &Context,
    request: pb::FindImportedRequest,
) -> Result<pb::FindImportedReply, Status> {
    let state = context.state();
    if !state.known() {
        return Err(Status::unavailable(
            "this node has not heard from the control group yet: start the other nodes, or ask one of them",
        ));
    }
    state.require_level(IMPORT_LEVEL).map_err(Status::unavailable)?;
    // Reject invalid ids before other nodes are asked.
    former_ids(&request)?;

    let Findings { mut existing_ids, partitions, silent } =
        ask_members(context, &state, &request).await;

    // The salvaged log may come from a node of this very cluster. The cluster has then queued or
    // delivered its messages already, unless a recovery or a rebuild has lost their log entries.
    // `State::had` tells this from the position of each entry. There are two exceptions:
    //
    // A `diverged` log contradicts the cluster's history, so the same position may hold another
    // message here. For such a log, only the leaders' answers count (see `has_own_message`).
    //
    // The messages of a partition for which no leader has answered are imported anyway, because a
    // partition without a leader does not deliver its own copies.
    if request.cluster == context.identity().cluster && !request.diverged {
        for message in &request.messages {
            let position = Position { term: message.term, index: message.index };
            if !silent.contains(&message.partition) && state.had(message.partition, position) {
                existing_ids.insert(message.id.clone());
            }
        }
    }

    let into = choose_partition(&state, &partitions)?;
    Ok(pb::FindImportedReply {
        ids: existing_ids.into_iter().collect(),
        partitions: Vec::new(),
        into,
        silent,
    })
}

/// The combined answers of all members about the messages of an import.
struct Findings {
    /// The former ids of the messages that the cluster has already.
    existing_ids: BTreeSet<String>,
    /// The partitions for which a leader has answered.
    partitions: Vec<pb::PartitionImports>,
    /// The partitions for which no leader has answered.
    silent: Vec<PartitionId>,
}

async fn ask_members(
    context: &Context,
    state: &State,
    request: &pb::FindImportedRequest,
) -> Findings {
    let mut existing_ids = BTreeSet::new();
    let nodes: Vec<NodeId> = state.members.keys().copied().collect();
    let mut partitions = Vec::new();
    for reply in context.ask_all(&nodes, request, QUEUE_TIMEOUT).await.by_node.into_values() {
        existing_ids.extend(reply.ids);
        partitions.extend(reply.partitions);
    }

    let mut silent: Vec<PartitionId> = state.partitions.keys().copied().collect();
    silent.retain(|id| partitions.iter().all(|found| found.partition != *id));
    Findings { existing_ids, partitions, silent }
}

/// Chooses the partition for the import. It is the first one that is not being retired, and that
/// has room to remember the ids of more imported messages.
fn choose_partition(
    state: &State,
    partitions: &[pb::PartitionImports],
) -> Result<PartitionId, Status> {
    let staying: Vec<_> =
        partitions.iter().filter(|found| !state.is_orphan(found.partition)).collect();
    if staying.is_empty() {
        return Err(Status::unavailable(
            "no partition has a leader that could take the mail: start more nodes, or run `ppswd recover` if they are lost",
        ));
    }

    let with_room = staying.into_iter().filter(|found| found.remembered < IMPORTS_MAX as u64);
    with_room.map(|found| found.partition).min().ok_or_else(|| {
        Status::resource_exhausted(format!(
            "each partition has imported {IMPORTS_MAX} messages within 30 days, which is the limit: add nodes"
        ))
    })
}

impl Question for pb::FindImportedRequest {
    type Answer = pb::FindImportedReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        find_here(context, &self).await
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.find_imported(self).await
    }
}

/// Finds which of the requested messages are already known to the partitions that this node leads.
pub(crate) async fn find_here(
    context: &Context,
    request: &pb::FindImportedRequest,
) -> Result<pb::FindImportedReply, Status> {
    let formers = former_ids(request)?;
    let is_same_cluster = request.cluster == context.identity().cluster;
    let mut reply = pb::FindImportedReply::default();
    // A leader without a lease may have been replaced by one that has imported more messages.
    for partition in context.led().into_iter().filter(|partition| partition.group().has_lease()) {
        for (former, message) in formers.iter().zip(&request.messages) {
            if partition.has_imported(former)
                || (is_same_cluster && has_own_message(&partition, former.id, message).await)
            {
                reply.ids.push(message.id.clone());
            }
        }
        let remembered = partition.remembered() as u64;
        reply.partitions.push(pb::PartitionImports { partition: partition.id(), remembered });
    }
    Ok(reply)
}

/// Whether a message that was salvaged from this same cluster is, or once was, in a partition.
///
/// A message that has been delivered is no longer in the queue, but the log entry that added it may
/// still exist, and is then recognised by its checksum. The request has checksums and arrival times
/// only if the salvaged log has diverged from the cluster's.
async fn has_own_message(
    partition: &Partition,
    id: MessageId,
    message: &pb::FormerMessage,
) -> bool {
    // A node that was rolled back to a snapshot may have given the same id to two messages, so the
    // arrival times are compared too.
    if let Some(queued) = partition.get(id)
        && message.received_ms.is_none_or(|received| received == queued.envelope.received.0)
    {
        return true;
    }
    match message.checksum {
        Some(checksum) if message.partition == partition.id() => {
            partition.has_applied(message.index, checksum).await
        }
        _ => false,
    }
}

/// Parses the ids that the messages had in their former cluster.
fn former_ids(request: &pb::FindImportedRequest) -> Result<Vec<FormerId>, Status> {
    if request.messages.len() > MESSAGES_MAX {
        return Err(Status::invalid_argument(format!("expected at most {MESSAGES_MAX} messages")));
    }
    let mut ids = Vec::new();
    for message in &request.messages {
        ids.push(FormerId { cluster: request.cluster.clone(), id: read_id(&message.id)? });
    }
    Ok(ids)
}

pub(crate) fn read_id(text: &str) -> Result<MessageId, Status> {
    text.parse::<MessageId>().map_err(|error| Status::invalid_argument(error.to_string()))
}

/// Passes a message to the leader of its partition.
pub(crate) async fn relay(
    context: &Arc<Context>,
    mut pieces: Streaming<pb::ImportPiece>,
) -> Result<pb::ImportReply, Status> {
    let head = head(&mut pieces).await?;
    context.state().require_level(IMPORT_LEVEL).map_err(Status::unavailable)?;
    let partition = head.partition;
    if context.groups.get(partition).is_some_and(|group| group.leads()) {
        return here(context, head, pieces).await;
    }

    let first = pb::ImportPiece { head: Some(head), content: Default::default() };
    // If the operator's stream breaks, this one ends too early, and the leader refuses the message.
    let rest = pieces.take_while(|piece| futures::future::ready(piece.is_ok()));
    let all_pieces =
        stream::iter([first]).chain(rest.filter_map(|piece| futures::future::ready(piece.ok())));
    send(context, partition, all_pieces).await
}

/// Sends the pieces of a message to the leader of a partition, which may be this node.
pub(crate) async fn send(
    context: &Context,
    partition: PartitionId,
    pieces: impl Stream<Item = pb::ImportPiece> + Send + 'static,
) -> Result<pb::ImportReply, Status> {
    let leader = leader(context, partition).await;
    let client = leader.and_then(|leader| context.dialer.node_by(leader, PeerChannel::Bulk));
    let mut client = client.ok_or_else(|| no_leader(partition))?;
    Ok(client.import(pieces).await?.into_inner())
}

/// Returns the node that leads a partition, or `None` if no leader is known. A node without a
/// replica of the partition has to ask the voters.
pub(crate) async fn leader(context: &Context, partition: PartitionId) -> Option<NodeId> {
    if let Some(replica) = context.spool.get(partition) {
        return replica.group().leader();
    }
    for node in context.state().partitions.get(&partition)? {
        let Some(report) = context.report_of(*node).await else { continue };
        if report.groups.iter().any(|group| group.id == partition && group.leads) {
            return Some(*node);
        }
    }
    None
}

/// Reads the first piece of an upload, which describes the message and names its partition.
pub(crate) async fn head(
    pieces: &mut Streaming<pb::ImportPiece>,
) -> Result<pb::ImportHead, Status> {
    let first = next_piece(pieces).await?;
    first.and_then(|piece| piece.head).ok_or_else(|| Status::invalid_argument("no message"))
}

async fn next_piece(
    pieces: &mut Streaming<pb::ImportPiece>,
) -> Result<Option<pb::ImportPiece>, Status> {
    let piece = timeout(CHUNK_TIMEOUT, pieces.message()).await;
    piece
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("the upload of the message has stalled")))
}

/// Adds a message to a partition that this node leads. The reply has the message's new id, which is
/// empty if the message was imported before.
pub(crate) async fn here(
    context: &Context,
    head: pb::ImportHead,
    mut pieces: Streaming<pb::ImportPiece>,
) -> Result<pb::ImportReply, Status> {
    let pb::ImportHead { partition, cluster, id, record } = head;
    let import = Import::read(&cluster, read_id(&id)?, record).map_err(Status::invalid_argument)?;
    let replica = context.spool.get(partition).ok_or_else(|| no_leader(partition))?;
    if replica.has_imported(import.former()) {
        return Ok(pb::ImportReply::default());
    }

    let mut writer = context.spool.begin_in(partition, None).map_err(not_accepted)?;
    let new_id = writer.id();
    copy_content(&mut pieces, &mut writer, import.body_bytes(), &id).await?;

    match writer.import(&import, COMMIT_TIMEOUT).await.map_err(not_accepted)? {
        Reply::Done | Reply::Value(_) => {
            context.parts.deliveries.log_import(new_id, &import);
            Ok(pb::ImportReply { id: new_id.to_string() })
        }
        // Another request has imported the same message since the check above.
        Reply::Refused(_) if replica.has_imported(import.former()) => {
            Ok(pb::ImportReply::default())
        }
        // Another leader has aborted the upload.
        Reply::Refused(why) => Err(Status::unavailable(why)),
    }
}

/// Writes the uploaded content of the message `id`, which must have exactly the expected size.
async fn copy_content(
    pieces: &mut Streaming<pb::ImportPiece>,
    writer: &mut MessageWriter,
    expected_bytes: u64,
    id: &str,
) -> Result<(), Status> {
    let mut bytes = 0;
    while let Some(piece) = next_piece(pieces).await? {
        bytes += piece.content.len() as u64;
        if bytes > expected_bytes {
            break;
        }
        writer.write(&piece.content).await.map_err(not_accepted)?;
    }
    if bytes != expected_bytes {
        return Err(Status::invalid_argument(format!(
            "expected {expected_bytes} bytes of message {id}, found {bytes}"
        )));
    }
    Ok(())
}

pub(crate) fn not_accepted(error: AcceptError) -> Status {
    match error {
        AcceptError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        AcceptError::NoSpace => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}

pub(crate) fn no_leader(partition: PartitionId) -> Status {
    Status::unavailable(format!("partition {partition} has no leader at the moment"))
}
