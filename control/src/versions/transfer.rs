//! Transfer of blobs between nodes, and from operators to a node.
//!
//! Blobs follow each other in one stream of chunks. The first chunk of each has its hash and its
//! length, from which the receiver knows where it ends and whether it is intact. A sender skips the
//! blobs that it lacks, so [`fetch`] asks one node after the other until none is missing.

use std::{collections::BTreeSet, io, sync::Arc};

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use tokio::{
    sync::OwnedSemaphorePermit,
    task::{JoinError, spawn_blocking},
    time::timeout,
};
use tonic::Status;

use super::{
    VersionError,
    blobs::{Blobs, Chunks, IncomingBlob},
};
use crate::{context::Context, limits, state::BlobHash};

/// Why blobs could not be fetched, received or read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error("its address is not known")]
    UnknownAddress,
    #[error("no answer within {:?}", limits::CHUNK_TIMEOUT)]
    NoAnswer,
    #[error("nothing was received for {:?}", limits::CHUNK_TIMEOUT)]
    Stalled,
    #[error("{}", .0.message())]
    Sender(#[from] Status),
    #[error("more than {} bytes", limits::VERSION_BYTES_MAX)]
    TooManyBytes,
    #[error("more than {} files", limits::VERSION_FILES_MAX)]
    TooManyFiles,
    #[error("the last blob is incomplete")]
    Incomplete,
    #[error("a blob could not be stored: {0}")]
    NotStored(JoinError),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] JoinError),
    /// No node has supplied some blobs. The texts give their number, and each node's error.
    #[error("{}", .0.join("; "))]
    Missing(Vec<String>),
}

impl From<TransferError> for VersionError {
    fn from(error: TransferError) -> Self {
        Self::Unable(error.to_string())
    }
}

/// Number and size of the received blobs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Received {
    pub(crate) blobs: u32,
    pub(crate) bytes: u64,
}

/// Receives blobs until the stream ends, and makes them durable. After an error, complete blobs are
/// kept and need not be sent again.
pub(crate) async fn receive(
    blobs: &Blobs,
    mut chunks: impl Stream<Item = Result<pb::BlobChunk, Status>> + Unpin,
) -> Result<Received, TransferError> {
    let mut received = Received::default();
    let mut incoming: Option<IncomingBlob> = None;
    loop {
        let chunk = match timeout(limits::CHUNK_TIMEOUT, chunks.next()).await {
            Ok(Some(chunk)) => chunk?,
            Ok(None) => break,
            Err(_) => return Err(TransferError::Stalled),
        };
        received.bytes += chunk.data.len() as u64;
        if received.bytes > limits::VERSION_BYTES_MAX {
            return Err(TransferError::TooManyBytes);
        }

        let blobs = blobs.clone();
        let unfinished = incoming.take();
        let stored = spawn_blocking(move || store_chunk(&blobs, unfinished, &chunk));
        incoming = stored.await.map_err(TransferError::NotStored)??;
        if incoming.is_none() {
            received.blobs += 1;
        }
        if received.blobs as usize > limits::VERSION_FILES_MAX {
            return Err(TransferError::TooManyFiles);
        }
    }
    if incoming.is_some() {
        return Err(TransferError::Incomplete);
    }

    let blobs = blobs.clone();
    spawn_blocking(move || blobs.sync()).await??;
    Ok(received)
}

/// Appends a chunk to the `unfinished` blob, or begins a new blob if there is none. Returns the
/// blob if it is still incomplete.
fn store_chunk(
    blobs: &Blobs,
    unfinished: Option<IncomingBlob>,
    chunk: &pb::BlobChunk,
) -> io::Result<Option<IncomingBlob>> {
    // Only the first chunk of a blob has a hash.
    let mut incoming = match unfinished {
        Some(incoming) if chunk.sha256.is_empty() => incoming,
        Some(_) => return Err(io::Error::other("a blob is incomplete")),
        None => match BlobHash::from_bytes(&chunk.sha256) {
            Some(hash) => blobs.begin(hash, chunk.bytes)?,
            None => return Err(io::Error::other("expected the hash of a blob")),
        },
    };

    incoming.write(&chunk.data)?;
    if !incoming.is_complete() {
        return Ok(Some(incoming));
    }
    incoming.finish()?;
    Ok(None)
}

/// Streams blobs from the disk. The permit limits concurrent transfers, and is held until the end.
pub(crate) fn send(
    chunks: Chunks,
    permit: OwnedSemaphorePermit,
) -> BoxStream<'static, Result<pb::BlobChunk, Status>> {
    // The state becomes `None` after an error, which ends the stream.
    stream::unfold(Some((chunks, permit)), |state| async move {
        let (mut chunks, permit) = state?;
        let read_task = spawn_blocking(move || {
            let chunk = chunks.next();
            (chunks, chunk)
        });
        match read_task.await {
            Ok((chunks, Some(chunk))) => Some((Ok(chunk), Some((chunks, permit)))),
            Ok((_, None)) => None,
            Err(error) => Some((Err(Status::internal(error.to_string())), None)),
        }
    })
    .boxed()
}

/// Fetches missing blobs from `preferred_node`, and then from other members. Returns the number of
/// bytes that were received.
///
/// # Errors
/// If blobs are still missing at the end. The error has their number and the failures of the nodes.
pub(crate) async fn fetch(
    context: &Arc<Context>,
    hashes: Vec<BlobHash>,
    preferred_node: Option<NodeId>,
) -> Result<u64, TransferError> {
    let mut missing = find_missing(context, hashes).await?;
    let mut nodes: Vec<NodeId> = preferred_node.into_iter().collect();
    nodes.extend(context.dialer.known().into_iter().filter(|node| Some(*node) != preferred_node));
    nodes.retain(|node| *node != context.node);

    let mut bytes = 0;
    let mut errors = Vec::new();
    for node in nodes {
        if missing.is_empty() {
            break;
        }
        match fetch_from(context, node, &missing).await {
            Ok(received) => bytes += received.bytes,
            Err(why) => errors.push(format!("node {node}: {why}")),
        }
        missing = find_missing(context, missing).await?;
    }
    if missing.is_empty() {
        return Ok(bytes);
    }
    errors.insert(0, format!("{} files of the version are missing on all nodes", missing.len()));
    Err(TransferError::Missing(errors))
}

async fn find_missing(
    context: &Context,
    hashes: impl IntoIterator<Item = BlobHash> + Send + 'static,
) -> Result<BTreeSet<BlobHash>, TransferError> {
    let blobs = context.store.blobs.clone();
    let now = context.now();
    Ok(spawn_blocking(move || blobs.missing(hashes, now)).await?)
}

async fn fetch_from(
    context: &Context,
    node: NodeId,
    missing: &BTreeSet<BlobHash>,
) -> Result<Received, TransferError> {
    // The transfer has its own connection, so that heartbeats and entries do not have to wait.
    let mut client = context.dialer.transfer(node).ok_or(TransferError::UnknownAddress)?;
    let sha256 = missing.iter().map(|hash| hash.to_bytes()).collect();
    let opened = timeout(limits::CHUNK_TIMEOUT, client.fetch(pb::FetchRequest { sha256 })).await;
    let chunks = opened.map_err(|_| TransferError::NoAnswer)??;
    receive(&context.store.blobs, chunks.into_inner()).await
}
