//! The gRPC server of a node that cannot start until other nodes help to repair its damaged log.
//!
//! It tells operators and other nodes what it waits for. It also serves the entries that it has.
//! Otherwise, nodes that start together with different damage would wait for each other forever.

use std::{
    future::{pending, poll_fn},
    pin::pin,
    sync::Arc,
};

use axum::{
    Router,
    body::Body,
    extract::{Request, State as Shared},
    middleware::{self, Next},
    response::Response,
};
use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_proto::control as pb;
use ppsw_spool::group::{Dial as _, Groups, PeerChannel};
use rustls::{
    ServerConfig,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::{sync::watch, time::sleep};
use tonic::{
    Status,
    codegen::Service as _,
    transport::server::{Server, TcpIncoming},
};

use super::{accept, encrypt};
use crate::{
    access::{self, Guard},
    dial::{ANY_NODE, PeerDialer},
    limits,
    pki::Peer,
    reach,
};

/// The call by which a node asks for an entry.
const READ_PATH: &str = "/ppsw.raft.v1.Raft/Read";

/// The call behind `ppswctl status`.
const STATUS_PATH: &str = "/ppsw.control.v1.Admin/Status";

/// The parts of the gRPC server that exist before the groups run.
#[derive(Clone)]
pub(crate) struct Waiting {
    node: NodeId,
    guard: Arc<Guard>,
    tls: Arc<ServerConfig>,
    dialer: Arc<PeerDialer>,
    /// The reason why the node waits, as a sentence without its subject.
    obstacle: watch::Sender<Option<String>>,
}

/// Fails the handshake of an old `ppswctl` while the node waits. Nothing else makes such a client
/// try its next address.
#[derive(Debug)]
struct RefusingOldClients {
    inner: Arc<dyn ResolvesServerCert>,
    obstacle: watch::Receiver<Option<String>>,
}

impl ResolvesServerCert for RefusingOldClients {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name() == Some(ANY_NODE) && self.obstacle.borrow().is_some() {
            return None;
        }
        self.inner.resolve(hello)
    }
}

impl Waiting {
    pub(crate) fn new(
        node: NodeId,
        guard: Arc<Guard>,
        tls: Arc<ServerConfig>,
        dialer: Arc<PeerDialer>,
    ) -> Self {
        let obstacle = watch::Sender::default();
        let mut tls = Arc::unwrap_or_clone(tls);
        let inner = Arc::clone(&tls.cert_resolver);
        tls.cert_resolver = Arc::new(RefusingOldClients { inner, obstacle: obstacle.subscribe() });
        Self { node, guard, tls: Arc::new(tls), dialer, obstacle }
    }

    /// Sets the reason for waiting that callers are told, and logs it if that has changed.
    pub(crate) fn tell(&self, obstacle: String) {
        let previous = self.obstacle.send_replace(Some(obstacle.clone()));
        if previous.as_ref() != Some(&obstacle) {
            tracing::error!("this node {obstacle}");
        }
    }

    /// Serves until `work` is done. `groups` is `None` if the log cannot be opened.
    pub(crate) async fn during<T>(
        &self,
        listener: &mut TcpIncoming,
        groups: Option<&Groups>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        let routes = match groups {
            Some(groups) => groups.service().into_axum_router(),
            None => Router::new().fallback(async || starting_response()),
        };
        let routes = routes
            .layer(middleware::from_fn_with_state(self.clone(), answer))
            .layer(middleware::from_fn_with_state(Arc::clone(&self.guard), access::check));

        // The TLS settings do not change during the wait, so the channel needs no sender.
        let connections = encrypt(accept(listener), watch::channel(Arc::clone(&self.tls)).1);
        // The shutdown signal below never fires, but having one makes the server close its
        // connections when it is dropped.
        let server = Server::builder().add_routes(routes.into());
        tokio::select! {
            done = &mut work => done,
            ended = server.serve_with_incoming_shutdown(connections, pending()) => {
                tracing::warn!(?ended, "cannot answer other nodes during the start");
                work.await
            }
        }
    }

    /// Waits until a member answers that this node was removed, and returns the reason.
    pub(crate) async fn until_removed(&self) -> String {
        loop {
            for node in self.dialer.known().into_iter().filter(|node| *node != self.node) {
                let call =
                    self.dialer.call(node, limits::REPORT_TIMEOUT, |mut client| async move {
                        client.time(pb::TimeRequest::default()).await
                    });
                if let Some(why) = call.await.err().as_ref().and_then(access::removed) {
                    return why;
                }
            }
            sleep(limits::RECONCILE_INTERVAL).await;
        }
    }

    /// Passes a request to another node that is running. `None` if there is none.
    async fn forward(&self, request: Request) -> Option<Response> {
        let others = self.dialer.known().into_iter().filter(|node| *node != self.node);
        let running =
            others.map(
                async |node| {
                    if reach::reaches(&self.dialer, node).await { Some(node) } else { None }
                },
            );
        let node = join_all(running).await.into_iter().flatten().next()?;

        let mut channel = self.dialer.channel(node, PeerChannel::Control)?;
        poll_fn(|context| channel.poll_ready(context)).await.ok()?;
        let response = channel.call(request.map(tonic::body::Body::new)).await.ok()?;
        Some(response.map(Body::new))
    }

    fn refusal(&self) -> Response {
        match &*self.obstacle.borrow() {
            Some(obstacle) => access::waits(format!("node {} {obstacle}", self.node)).into_http(),
            None => starting_response(),
        }
    }
}

/// Middleware that lets reads of entries through, and forwards an operator's status request.
/// Other calls fail as "unavailable", because "unimplemented" would suggest an old release.
async fn answer(Shared(waiting): Shared<Waiting>, request: Request, next: Next) -> Response {
    let Some(caller) = request.extensions().get::<Peer>() else { return starting_response() };
    // Only requests of operators are forwarded. This node may not know that a calling node was
    // removed, and the node that gets the request would not see who has sent it.
    let is_operator = caller.node.is_none();
    match request.uri().path() {
        READ_PATH => next.run(request).await,
        STATUS_PATH if is_operator => {
            waiting.forward(request).await.unwrap_or_else(|| waiting.refusal())
        }
        _ => waiting.refusal(),
    }
}

fn starting_response() -> Response {
    Status::unavailable("this node is starting").into_http()
}
