//! Serves log entries while this node's own groups cannot start.
//!
//! A group that finds a damaged membership entry waits until another node sends it. If all nodes start together and
//! each has such damage, they would wait for each other forever, although every entry is intact somewhere.

use std::{future::pending, pin::pin, sync::Arc, time::Duration};

use axum::{
    extract::Request,
    middleware::{self, Next},
    response::Response,
};
use ppsw_spool::group::Groups;
use rustls::ServerConfig;
use tokio::{sync::watch, time::timeout};
use tonic::{
    Status,
    transport::server::{Server, TcpIncoming},
};

use super::{accept, encrypt};
use crate::access::{self, Guard};

/// A group normally starts within this time, and then the real server gets all connections.
const START_TIME: Duration = Duration::from_secs(2);

/// The call by which a node asks for an entry.
const READ: &str = "/ppsw.raft.v1.Raft/Read";

/// The parts of the gRPC server that exist before the groups run.
pub(crate) struct Starting {
    pub(crate) groups: Groups,
    pub(crate) guard: Arc<Guard>,
    pub(crate) tls: Arc<ServerConfig>,
}

impl Starting {
    /// Waits for the start of a group. If that takes long, sends other nodes the entries that they ask for meanwhile.
    pub(crate) async fn beside<T>(
        &self,
        listener: &mut TcpIncoming,
        start: impl Future<Output = T>,
    ) -> T {
        let mut start = pin!(start);
        if let Ok(started) = timeout(START_TIME, &mut start).await {
            return started;
        }
        let routes = self.groups.service().into_axum_router();
        let routes = routes
            .layer(middleware::from_fn(only_reads))
            .layer(middleware::from_fn_with_state(Arc::clone(&self.guard), access::check));
        let connections = encrypt(accept(listener), watch::channel(Arc::clone(&self.tls)).1);
        // With a signal for shutdown, the server closes its connections when it is dropped.
        let server = Server::builder().add_routes(routes.into());
        tokio::select! {
            started = &mut start => started,
            ended = server.serve_with_incoming_shutdown(connections, pending()) => {
                tracing::warn!(?ended, "cannot send entries to other nodes during the start");
                start.await
            }
        }
    }
}

/// Refuses all other calls as temporary. As unknown methods, they would make this node look like an old version.
async fn only_reads(request: Request, next: Next) -> Response {
    match request.uri().path() {
        READ => next.run(request).await,
        _ => Status::unavailable("this node is starting").into_http(),
    }
}
