//! Transfer of blobs between nodes, and from operators to a node.

use std::{collections::BTreeSet, sync::Arc};

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use tokio::{sync::OwnedSemaphorePermit, task::spawn_blocking, time::timeout};
use tonic::Status;

use super::blobs::{Blobs, Chunks, IncomingBlob};
use crate::{context::Context, limits, state::BlobHash};

/// Number and size of the received blobs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Received {
    pub(crate) blobs: u32,
    pub(crate) bytes: u64,
}

/// Receives blobs until the stream ends, and makes them durable. After an error, complete blobs are kept and need not
/// be sent again.
pub(crate) async fn receive(
    blobs: &Blobs,
    mut chunks: impl Stream<Item = Result<pb::BlobChunk, Status>> + Unpin,
) -> Result<Received, String> {
    let mut received = Received::default();
    let mut incoming: Option<IncomingBlob> = None;
    loop {
        let chunk = match timeout(limits::CHUNK_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            Ok(Some(Err(status))) => return Err(status.message().to_owned()),
            Ok(None) => break,
            Err(_) => return Err(format!("nothing was received for {:?}", limits::CHUNK_TIMEOUT)),
        };
        received.bytes += chunk.data.len() as u64;
        if received.bytes > limits::VERSION_BYTES_MAX {
            return Err(format!("more than {} bytes", limits::VERSION_BYTES_MAX));
        }
        let (blobs, before) = (blobs.clone(), incoming.take());
        let stored = spawn_blocking(move || store_chunk(&blobs, before, &chunk));
        let stored =
            stored.await.map_err(|error| format!("a blob could not be stored: {error}"))?;
        incoming = stored.map_err(|error| error.to_string())?;
        received.blobs += u32::from(incoming.is_none());
        if received.blobs as usize > limits::VERSION_FILES_MAX {
            return Err(format!("more than {} files", limits::VERSION_FILES_MAX));
        }
    }
    if incoming.is_some() {
        return Err("the last blob is incomplete".to_owned());
    }
    let blobs = blobs.clone();
    let synced = spawn_blocking(move || blobs.sync()).await;
    synced.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    Ok(received)
}

/// Stores a chunk. Returns the blob if it is still incomplete.
fn store_chunk(
    blobs: &Blobs,
    before: Option<IncomingBlob>,
    chunk: &pb::BlobChunk,
) -> std::io::Result<Option<IncomingBlob>> {
    let mut incoming = match (before, BlobHash::from_bytes(&chunk.sha256)) {
        (Some(incoming), None) if chunk.sha256.is_empty() => incoming,
        (None, Some(hash)) => blobs.begin(hash, chunk.bytes)?,
        (Some(_), _) => return Err(std::io::Error::other("a blob is incomplete")),
        (None, None) => return Err(std::io::Error::other("expected the hash of a blob")),
    };
    incoming.write(&chunk.data)?;
    if !incoming.is_complete() {
        return Ok(Some(incoming));
    }
    incoming.finish()?;
    Ok(None)
}

/// Sends blobs, and holds the permit until the end.
pub(crate) fn send(
    chunks: Chunks,
    permit: OwnedSemaphorePermit,
) -> BoxStream<'static, Result<pb::BlobChunk, Status>> {
    stream::unfold(Some((chunks, permit)), |state| async move {
        let (mut chunks, permit) = state?;
        let step = spawn_blocking(move || {
            let chunk = chunks.next();
            (chunks, chunk)
        });
        match step.await {
            Ok((chunks, Some(chunk))) => Some((Ok(chunk), Some((chunks, permit)))),
            Ok((_, None)) => None,
            Err(error) => Some((Err(Status::internal(error.to_string())), None)),
        }
    })
    .boxed()
}

/// Fetches missing blobs, first from `first`, then from the other members. Returns the number of bytes.
///
/// # Errors
/// How many blobs are still missing, and the errors of the nodes.
pub(crate) async fn fetch(
    context: &Arc<Context>,
    hashes: Vec<BlobHash>,
    first: Option<NodeId>,
) -> Result<u64, String> {
    let mut missing = find_missing(context, hashes).await?;
    let mut nodes: Vec<NodeId> = first.into_iter().collect();
    nodes.extend(context.dialer.known().into_iter().filter(|node| Some(*node) != first));
    nodes.retain(|node| *node != context.node);
    let (mut bytes, mut said) = (0, Vec::new());
    for node in nodes {
        if missing.is_empty() {
            break;
        }
        match fetch_from(context, node, &missing).await {
            Ok(received) => bytes += received.bytes,
            Err(why) => said.push(format!("node {node}: {why}")),
        }
        missing = find_missing(context, missing).await?;
    }
    if missing.is_empty() {
        return Ok(bytes);
    }
    said.insert(0, format!("{} files of the version are missing on all nodes", missing.len()));
    Err(said.join("; "))
}

async fn find_missing(
    context: &Context,
    hashes: impl IntoIterator<Item = BlobHash> + Send + 'static,
) -> Result<BTreeSet<BlobHash>, String> {
    let (blobs, now) = (context.store.blobs.clone(), context.now());
    let asked = spawn_blocking(move || blobs.missing(hashes, now)).await;
    asked.map_err(|error| error.to_string())
}

async fn fetch_from(
    context: &Context,
    node: NodeId,
    missing: &BTreeSet<BlobHash>,
) -> Result<Received, String> {
    // A connection of its own, so that heartbeats and entries do not have to wait.
    let mut client =
        context.dialer.transfer(node).ok_or_else(|| "its address is not known".to_owned())?;
    let sha256 = missing.iter().map(|hash| hash.to_bytes()).collect();
    let opened = timeout(limits::CHUNK_TIMEOUT, client.fetch(pb::FetchRequest { sha256 })).await;
    let chunks = opened
        .map_err(|_| format!("no answer within {:?}", limits::CHUNK_TIMEOUT))?
        .map_err(|status| status.message().to_owned())?;
    receive(&context.store.blobs, chunks.into_inner()).await
}
