//! gRPC between simulated nodes: the real service and the real client, over turmoil's TCP.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, Ipv4Addr},
    pin::Pin,
    sync::{Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use ppsw_base::NodeId;
use ppsw_spool::group::{Dial, PeerChannel};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::{
    Channel, Endpoint, Uri,
    server::{Connected, Router},
};
use turmoil::net::{TcpListener, TcpStream};

use super::world::World;

/// The longest latency of a healthy network.
pub(crate) const LATENCY_MAX: Duration = Duration::from_millis(8);

/// The same as for heartbeats in ppswd. Here they apply to entries too, because the simulated TCP
/// has no timeout of its own.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The same as in ppswd, so that the simulated requests have the sizes of real ones.
const WINDOW_BYTES: u32 = 8 << 20;
const FRAME_BYTES: u32 = 1 << 20;

/// The port on which nodes listen for each other.
pub(crate) const RAFT_PORT: u16 = 2590;

/// The name of a node's simulated host.
pub(crate) fn host(node: NodeId) -> String {
    format!("node{node}")
}

/// The connections of one node on the simulated network.
pub(crate) struct SimulatedDialer {
    world: World,
    channels: Mutex<HashMap<(NodeId, PeerChannel), Channel>>,
}

impl SimulatedDialer {
    pub(crate) fn new(world: World) -> Self {
        Self { world, channels: Mutex::default() }
    }
}

impl Dial for SimulatedDialer {
    fn nodes(&self) -> Vec<NodeId> {
        self.world.members().into_iter().filter(|_| self.world.has_damage).collect()
    }

    fn channel(&self, node: NodeId, which: PeerChannel) -> Option<Channel> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(&(node, which)) {
            return Some(channel.clone());
        }
        let channel = open_channel(node)?;
        channels.insert((node, which), channel.clone());
        Some(channel)
    }
}

/// Creates a channel to a node, which connects when it is first used.
fn open_channel(node: NodeId) -> Option<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{}:{RAFT_PORT}", host(node))).ok()?;
    let channel = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .connect_with_connector_lazy(tower::service_fn(connect));
    Some(channel)
}

async fn connect(uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    let host = uri.host().unwrap_or_default().to_owned();
    let port = uri.port_u16().unwrap_or(RAFT_PORT);
    Ok(TokioIo::new(TcpStream::connect((host, port)).await?))
}

/// Listens on a port of the simulated host.
pub(crate) async fn listen(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)).await
}

/// Serves the requests of other nodes until the host crashes.
pub(crate) async fn serve(
    listener: TcpListener,
    router: Router,
) -> Result<(), tonic::transport::Error> {
    let (give, take) = tokio::sync::mpsc::channel(16);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if give.send(Ok::<_, io::Error>(Accepted(stream))).await.is_err() {
                return;
            }
        }
    });
    router.serve_with_incoming(tokio_stream::wrappers::ReceiverStream::new(take)).await
}

/// An accepted connection, with the traits that tonic needs.
struct Accepted(TcpStream);

impl Connected for Accepted {
    type ConnectInfo = ();

    fn connect_info(&self) -> Self::ConnectInfo {}
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
