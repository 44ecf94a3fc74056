//! The gRPC server of a node, with services for Raft, other nodes, operators and joining machines.
//!
//! In the modules below, a function named `here` answers for this node alone, and one named
//! `everywhere` asks the nodes of the cluster and combines their answers.

mod admin;
mod admission;
mod balancer;
mod browse;
mod certificates;
mod credentials;
mod destination;
mod directory;
mod dkim;
pub(crate) mod dns;
mod domains;
mod explain;
pub(crate) mod held;
mod join;
mod log;
mod membership;
mod node;
mod obeying;
mod operate;
pub(crate) mod operator;
mod pages;
pub(crate) mod quarantine;
pub(crate) mod queue;
pub(crate) mod rates;
mod read_ahead;
mod reasons;
pub(crate) mod search;
mod standing;
mod tables;
pub(crate) mod users;
pub(crate) mod view;
pub(crate) mod waiting;
mod watch;

use std::{
    future::{Future, poll_fn},
    io,
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use axum::middleware;
use futures::{Stream, StreamExt as _, future::ready, stream};
use ppsw_proto::control::{
    admin_server::AdminServer, join_server::JoinServer, node_server::NodeServer,
};
use ppsw_spool::env::descriptors;
use rustls::ServerConfig;
use tokio::{
    net::TcpStream,
    sync::watch::Receiver,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tonic::{
    service::Routes,
    transport::server::{Server, TcpIncoming},
};

use self::read_ahead::ReadAhead;
use crate::{
    access::{self, Guard},
    context::Context,
    error::PlaneError,
    limits,
};

/// Time before the next try if the system refuses to accept connections.
const ACCEPT_BACK_OFF: Duration = Duration::from_secs(1);

/// Binds the address.
pub(crate) fn listen(address: SocketAddr) -> Result<TcpIncoming, PlaneError> {
    TcpIncoming::bind(address)
        .map(|incoming| incoming.with_nodelay(Some(true)))
        .map_err(|error| PlaneError::Listen { address, why: error.to_string() })
}

/// Serves until `context.closed` is cancelled, and finishes running requests.
pub(crate) fn run(
    context: Arc<Context>,
    guard: Arc<Guard>,
    listener: TcpIncoming,
) -> impl Future<Output = ()> + Send + 'static {
    let router = Server::builder()
        .initial_stream_window_size(limits::WINDOW_BYTES)
        .initial_connection_window_size(limits::WINDOW_BYTES)
        .max_frame_size(limits::FRAME_BYTES)
        .http2_keepalive_interval(Some(limits::KEEP_ALIVE_ENTRIES.interval))
        .http2_keepalive_timeout(Some(limits::KEEP_ALIVE_ENTRIES.timeout))
        .add_routes(routes(&context, guard));
    let closed = context.closed.clone().cancelled_owned();
    let tls = context.server_tls.subscribe();
    async move {
        let connections = encrypt(accept(listener), tls);
        if let Err(error) = router.serve_with_incoming_shutdown(connections, closed).await {
            tracing::error!(error = crate::client::deepest(&error), "the gRPC server stopped");
        }
    }
}

/// Runs a TLS handshake on each connection, with the current certificates. Handshakes run
/// concurrently, so slow ones do not delay others. Those that fail or time out are dropped.
fn encrypt(
    connections: impl Stream<Item = io::Result<TcpStream>>,
    tls: Receiver<Arc<ServerConfig>>,
) -> impl Stream<Item = io::Result<TlsStream<ReadAhead>>> {
    let handshakes = connections.filter_map(|accepted| ready(accepted.ok())).map(move |accepted| {
        let acceptor = TlsAcceptor::from(tls.borrow().clone());
        let socket = socket2::SockRef::from(&accepted);
        if let Err(error) = socket.set_tcp_user_timeout(Some(limits::UNACKNOWLEDGED_MAX)) {
            tracing::debug!(%error, "cannot limit the time for acknowledgements");
        }
        let accepted = ReadAhead::new(accepted);
        async move { timeout(limits::CONNECT_TIMEOUT, acceptor.accept(accepted)).await.ok() }
    });
    let finished_handshakes = handshakes.buffer_unordered(usize::MAX);
    finished_handshakes.filter_map(|encrypted| {
        if let Some(Err(error)) = &encrypted {
            tracing::debug!(%error, "TLS handshake failed");
        }
        ready(encrypted.and_then(Result::ok).map(Ok))
    })
}

/// Accepts connections. Log entries arrive over them, so they may use the last file descriptors,
/// which are reserved for nodes. It pauses after an error, as tonic would retry in a busy loop.
pub(crate) fn accept(
    listener: impl Stream<Item = io::Result<TcpStream>> + Unpin,
) -> impl Stream<Item = io::Result<TcpStream>> {
    stream::unfold(listener, |mut listener| async move {
        let mut accepted = listener.next().await?;
        if accepted.as_ref().is_err_and(|error| !concerns_one_connection(error)) {
            // The process may be out of file descriptors, so the second try may use the reserve.
            let next = poll_fn(|context| {
                descriptors::open_for_nodes(|| listener.poll_next_unpin(context))
            });
            accepted = next.await?;
        }
        if let Err(error) = &accepted
            && !concerns_one_connection(error)
        {
            tracing::warn!(%error, "cannot accept connections from nodes and operators, trying again");
            sleep(ACCEPT_BACK_OFF).await;
        }
        Some((accepted, listener))
    })
}

/// Whether the client closed the connection before it was accepted. There is no need to wait then.
fn concerns_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionReset | Interrupted)
}

/// Combines all services behind the access check.
fn routes(context: &Arc<Context>, guard: Arc<Guard>) -> Routes {
    let limit = limits::MESSAGE_BYTES_MAX;
    let nodes = NodeServer::new(node::Service(Arc::clone(context)))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit);
    let admin = AdminServer::new(admin::Service(Arc::clone(context)))
        .max_decoding_message_size(limit)
        .max_encoding_message_size(limit);
    let join = JoinServer::new(join::Service(Arc::clone(context)))
        .max_decoding_message_size(2 * limits::CSR_BYTES_MAX);
    let control_routes = Routes::new(nodes).add_service(admin).add_service(join).into_axum_router();
    // Only one of two merged routers may have a fallback for unknown paths.
    let raft_routes = context.groups.service().into_axum_router().reset_fallback();
    control_routes
        .merge(raft_routes)
        .layer(middleware::from_fn_with_state(guard, access::check))
        .into()
}
