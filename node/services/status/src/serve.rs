//! Serves HTTP connections, with or without TLS. Slow clients hold nobody else up.

use std::{convert::Infallible, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use axum::{Router, body::Body, response::IntoResponse as _};
use hyper::{Request, StatusCode, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use ppsw_spool::env::descriptors;
use ppsw_sys::{
    contain::{Panicked, Scope, Task, faults},
    limits::ACCEPT_BACK_OFF,
    proxy,
};
use ppsw_web::Client;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;

use ppsw_observe::proxies::Proxies;

/// The most open connections to one address. Further clients wait until others have finished.
const CONNECTIONS_MAX: usize = 1_000;

/// Time for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the header of the next request may take to arrive. This also ends idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// Longest header of a request. Anybody may send one on each connection.
const HEADER_BYTES_MAX: usize = 64 << 10;

/// Time for a client to take more of an answer. Otherwise one that never reads would keep its
/// connection forever.
const WRITE_TIMEOUT_MS: u32 = 60_000;

/// Returns the TLS acceptor for new connections, or `None` while there is no certificate.
pub type Tls = Arc<dyn Fn() -> Option<TlsAcceptor> + Send + Sync>;

/// How a server treats a PROXY header.
#[derive(Clone, Debug)]
pub enum ProxyHeader {
    Never,
    /// A connection may begin with one, as the health checks of some balancers do. Anybody can send
    /// it, so its addresses are not believed.
    Skipped,
    /// Each connection must come from the cluster's balancer, which names the client.
    Required(Proxies),
}

impl ProxyHeader {
    /// Reads the header, if any. Returns the client, or `None` if the connection must be closed.
    async fn read(&self, stream: &mut TcpStream, peer: SocketAddr) -> Option<SocketAddr> {
        match self {
            Self::Never => Some(peer),
            Self::Skipped => {
                stream.peek(&mut [0]).await.ok()?;
                if proxy::is_next(stream) {
                    proxy::read(stream).await.ok()?;
                }
                Some(peer)
            }
            Self::Required(proxies) if proxies.is_of_cluster(peer.ip()) => {
                let addresses = proxy::read(stream).await.ok()?;
                Some(addresses.map_or(peer, |addresses| addresses.client))
            }
            Self::Required(_) => None,
        }
    }
}

/// Accepts connections. Never returns.
pub async fn serve(listener: TcpListener, header: ProxyHeader, tls: Option<Tls>, router: Router) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // Fails only if the semaphore is closed, and nobody does that.
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
        let (mut stream, peer) = match descriptors::accept(&listener).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::debug!(%error, "cannot accept an HTTP connection");
                sleep(ACCEPT_BACK_OFF).await;
                continue;
            }
        };
        if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&stream, WRITE_TIMEOUT_MS) {
            tracing::debug!(%error, "cannot set the write timeout of an HTTP connection");
        }

        let router = router.clone();
        let tls = tls.clone();
        let header = header.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let connection = pin!(async {
                let client = timeout(HEADER_TIMEOUT, header.read(&mut stream, peer));
                let Ok(Some(client)) = client.await else { return };
                let Some(tls) = tls else { return serve_connection(stream, client, router).await };
                let Some(acceptor) = tls() else { return };
                // A failure is the client's: it does not trust the certificate, or speaks no TLS.
                if let Ok(Ok(stream)) = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
                    serve_connection(stream, client, router).await;
                }
            });
            // After a panic outside a handler, the connection can only be closed.
            let _ = Scope::of(Task::Web).catch(connection).await;
        });
    }
}

/// Answers the requests of one connection.
async fn serve_connection<S>(stream: S, client: SocketAddr, router: Router)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(Client(client.ip().to_canonical()));
        let router = router.clone();
        async move {
            let answer = pin!(async {
                // Tests can inject a bug here, to check that it affects only this request.
                faults::provoke("web", request.uri().path().as_bytes());
                router.oneshot(request.map(Body::new)).await
            });
            Scope::of(Task::Web).catch(answer).await.unwrap_or_else(|Panicked| {
                let text = "Internal error. The log of this node has the details.\n";
                Ok::<_, Infallible>((StatusCode::INTERNAL_SERVER_ERROR, text).into_response())
            })
        }
    });

    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    // Clients may close connections whenever they like.
    let _ = connection.await;
}
