//! Tunnels over gRPC, through which a node uses the local servers, the programs and the source
//! addresses of another node. The first piece of a stream names the target, and the rest is data.
//!
//! The caller gets one end of an in-memory pipe, whose other end is copied to and from a
//! bidirectional `Reach` stream. The other node connects to the target, and copies between that
//! stream and its socket. The target is a loopback address, unless the tunnel is *outward*. Then it
//! can be any server, and the first piece of the answer carries the name to use in `EHLO`.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures::{Stream, StreamExt as _, future::ready, stream, stream::BoxStream};
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, node_client::NodeClient};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream},
    net::TcpStream,
    time::timeout,
};
use tokio_util::io::ReaderStream;
use tonic::{Code, Status, Streaming, transport::Channel};

use crate::{
    context::Context,
    limits::{CHUNK_TIMEOUT, CONNECT_TIMEOUT, SECOND_CONNECT_TIMEOUT},
};

/// Bytes that may be on their way in each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// Why a request through another node has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TunnelError {
    #[error("there is no node {0}")]
    UnknownNode(String),
    #[error("the address of {0} is not known")]
    UnknownAddress(String),
    #[error("{node}: {}", status.message())]
    Call { node: String, status: Status },
}

/// Connects to a server on the machine of another node.
///
/// # Errors
/// If the node cannot be reached, or has not connected to the server within `limit`.
pub(crate) async fn open(
    context: &Context,
    node: &str,
    to: SocketAddr,
    limit: Duration,
) -> io::Result<DuplexStream> {
    let first = pb::ReachPiece { to: to.to_string(), ..pb::ReachPiece::default() };
    let (stream, _) = open_tunnel(context, node, first, limit).await?;
    Ok(stream)
}

/// Connects to any server from the address of another node. Also returns the name to greet with.
///
/// # Errors
/// As [`open`].
pub(crate) async fn open_outward(
    context: &Context,
    node: NodeId,
    egress: pb::Egress,
    to: SocketAddr,
) -> io::Result<(DuplexStream, String)> {
    let first =
        pb::ReachPiece { to: to.to_string(), egress: Some(egress), ..pb::ReachPiece::default() };
    open_tunnel(context, &node.to_string(), first, CONNECT_TIMEOUT + SECOND_CONNECT_TIMEOUT).await
}

/// Opens a tunnel to the target in `first`, and waits up to `limit` until it is connected. Returns
/// the caller's end and the name to greet with, which is empty unless the tunnel is outward.
async fn open_tunnel(
    context: &Context,
    node: &str,
    first: pb::ReachPiece,
    limit: Duration,
) -> io::Result<(DuplexStream, String)> {
    let mut client = client(context, node).map_err(io::Error::other)?;
    let (caller_end, tunnel_end) = tokio::io::duplex(BUFFER_BYTES);
    let (reader, writer) = tokio::io::split(tunnel_end);
    let is_outward = first.egress.is_some();
    let outgoing = stream::iter([first]).chain(read_pieces(reader));

    let handshake = async {
        let mut incoming = client.reach(outgoing).await?.into_inner();
        let helo_piece = if is_outward { incoming.message().await? } else { None };
        Ok((incoming, helo_piece.unwrap_or_default().helo_name))
    };
    let answer = timeout(limit, handshake).await;
    let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")));
    let (incoming, helo_name) = answer.map_err(|status| to_io_error(node, &status))?;
    tokio::spawn(write_pieces(incoming, writer));
    Ok((caller_end, helo_name))
}

/// Runs a program on the machine of another node.
///
/// # Errors
/// If the node is unknown or the call fails. After a failed call, the program may still have run.
pub(crate) async fn run_program(
    context: &Context,
    node: &str,
    pieces: impl Stream<Item = pb::ProgramPiece> + Send + 'static,
) -> Result<pb::ProgramEnd, TunnelError> {
    let mut client = client(context, node)?;
    let answer = client.run_program(pieces).await;
    answer
        .map(tonic::Response::into_inner)
        .map_err(|status| TunnelError::Call { node: node.to_owned(), status })
}

/// Returns the number of a node. If a replacement has the name of a lost machine, the newer wins.
fn find_node(context: &Context, name: &str) -> Option<NodeId> {
    let state = context.last_state();
    let named = state.members.values().filter(|member| {
        member.name == name || member.host_name == name || member.id.to_string() == name
    });
    named.map(|member| member.id).max()
}

/// Whether a name means this node.
pub(crate) fn is_here(context: &Context, name: &str) -> bool {
    find_node(context, name) == Some(context.node)
}

/// Opens a connection of its own, because mail must not delay what nodes tell each other.
fn client(context: &Context, name: &str) -> Result<NodeClient<Channel>, TunnelError> {
    let node = find_node(context, name).ok_or_else(|| TunnelError::UnknownNode(name.to_owned()))?;
    context.dialer.transfer(node).ok_or_else(|| TunnelError::UnknownAddress(name.to_owned()))
}

fn to_io_error(node: &str, status: &Status) -> io::Error {
    let kind = match status.code() {
        Code::FailedPrecondition => io::ErrorKind::ConnectionRefused,
        Code::DeadlineExceeded => io::ErrorKind::TimedOut,
        Code::NotFound => io::ErrorKind::NetworkUnreachable,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, format!("through {node}: {}", status.message()))
}

/// Encodes an error so that [`to_io_error`] can restore its kind.
fn to_status(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::NetworkUnreachable => Status::not_found(error.to_string()),
        io::ErrorKind::ConnectionRefused => Status::failed_precondition(error.to_string()),
        io::ErrorKind::TimedOut => Status::deadline_exceeded(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}

/// Serves [`open`] and [`open_outward`].
pub(crate) async fn serve(
    context: &Context,
    mut pieces: Streaming<pb::ReachPiece>,
) -> Result<BoxStream<'static, Result<pb::ReachPiece, Status>>, Status> {
    let first = timeout(CHUNK_TIMEOUT, pieces.message()).await;
    let first = first.unwrap_or_else(|_| Err(Status::deadline_exceeded("no address")))?;
    let pb::ReachPiece { to, egress, .. } = first.unwrap_or_default();
    let to = match to.parse::<SocketAddr>() {
        Ok(address) if egress.is_some() || address.ip().to_canonical().is_loopback() => address,
        _ => {
            let text = format!("expected a loopback address such as 127.0.0.1, found {to}");
            return Err(Status::invalid_argument(text));
        }
    };

    // A drain waits for outward connections, which it counts by these clones.
    let drain_guard =
        if egress.is_some() { Some(Arc::clone(&context.tunnel_counter)) } else { None };
    let (server, helo_piece) = connect(context, egress.as_ref(), to).await.map_err(to_status)?;
    // Commands are small and wait for their replies.
    server.set_nodelay(true).map_err(|error| Status::unavailable(error.to_string()))?;

    let (reader, writer) = server.into_split();
    tokio::spawn(async move {
        write_pieces(pieces, writer).await;
        drop(drain_guard);
    });
    Ok(stream::iter(helo_piece).chain(read_pieces(reader)).map(Ok).boxed())
}

/// Connects to a local server, or with `egress` to a remote one. In that case, it also returns the
/// piece that tells the other node which name to greet with.
#[allow(
    clippy::disallowed_methods,
    reason = "the control plane connects to mail servers here, and only here"
)]
async fn connect(
    context: &Context,
    egress: Option<&pb::Egress>,
    to: SocketAddr,
) -> io::Result<(TcpStream, Option<pb::ReachPiece>)> {
    let Some(egress) = egress else {
        let server = timeout(CONNECT_TIMEOUT, TcpStream::connect(to)).await??;
        return Ok((server, None));
    };
    if !context.options.lend_address {
        let text = "the node does not lend its address";
        return Err(io::Error::new(io::ErrorKind::NetworkUnreachable, text));
    }
    if context.draining() {
        return Err(io::Error::other("the node is drained"));
    }

    let (server, helo_name) = context.hooks.connect(egress, to).await?;
    Ok((server, Some(pb::ReachPiece { helo_name, ..pb::ReachPiece::default() })))
}

/// Turns a reader into a stream of pieces. A read error looks like a normal end to the other side.
fn read_pieces(
    reader: impl AsyncRead + Send + 'static,
) -> impl Stream<Item = pb::ReachPiece> + Send {
    let reads = ReaderStream::with_capacity(reader, BUFFER_BYTES);
    let chunks = reads.take_while(|read| ready(read.is_ok())).filter_map(|read| ready(read.ok()));
    chunks.map(|content| pb::ReachPiece { content, ..pb::ReachPiece::default() })
}

/// Writes the content of the incoming pieces, and shuts the writer down when they end.
async fn write_pieces(mut pieces: Streaming<pb::ReachPiece>, mut writer: impl AsyncWrite + Unpin) {
    while let Ok(Some(piece)) = pieces.message().await {
        if writer.write_all(&piece.content).await.is_err() {
            return;
        }
    }
    // The other side is gone if this fails.
    let _ = writer.shutdown().await;
}

/// Serves [`run_program`]. The program goes on if the other node dies meanwhile.
pub(crate) async fn serve_program(
    context: &Arc<Context>,
    pieces: Streaming<pb::ProgramPiece>,
) -> Result<pb::ProgramEnd, Status> {
    let deliveries = Arc::clone(&context.parts.deliveries);
    let pieces = pieces.take_while(|piece| ready(piece.is_ok()));
    let pieces = pieces.filter_map(|piece| ready(piece.ok())).boxed();
    let running = tokio::spawn(async move { deliveries.run_program(pieces).await });
    let ended = running.await.map_err(|error| Status::internal(error.to_string()))?;
    ended.map_err(Status::unavailable)
}
