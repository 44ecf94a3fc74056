//! Opens the connections of a node to servers outside its cluster.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.
//!
//! A [`Dialer`] connects to one address, and [`TcpConnector`] is the one that really does so.
//! [`race`] decides when the next address of a server gets its turn. [`dial`] joins the two for
//! protocols that need nothing but a stream.

mod race;
mod tcp;

use std::{
    fmt, io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, timeout_at},
};

pub use race::{interleave, race};
pub use tcp::TcpConnector;

/// The addresses of the mail sink that replaces every destination.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Sink {
    pub smtp: SocketAddr,
    pub lmtp: SocketAddr,
    /// The webhook of the demo's application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook: Option<SocketAddr>,
}

/// A byte stream to a server.
pub trait Stream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Stream for T {}

/// Opens connections. The demo's sandbox, tests and simulations implement their own.
#[async_trait]
pub trait Dialer: Send + Sync + 'static {
    /// Connects within `limit`, from the address `from` if there is one.
    ///
    /// # Errors
    /// The error of the network; `TimedOut` after `limit`. `NetworkUnreachable` only if this
    /// machine itself has no route, which says nothing about the host.
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>>;

    /// Connects to a Unix socket.
    ///
    /// # Errors
    /// This fails at once if the server's backlog is full.
    async fn connect_to_socket(&self, path: &str) -> io::Result<Box<dyn Stream>> {
        Err(io::Error::new(io::ErrorKind::Unsupported, format!("cannot connect to {path}")))
    }

    /// Returns the addresses of `HOST:PORT`, as other programs on this machine would find them.
    ///
    /// # Errors
    /// The name has no address.
    async fn look_up(&self, server: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(vec![server.parse().map_err(io::Error::other)?])
    }

    /// Whether this dialer is a sandbox that refuses outside servers on purpose. A failure to
    /// connect then says nothing about the server.
    fn is_confined(&self) -> bool {
        false
    }
}

impl fmt::Debug for dyn Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

/// Connects within `limit` to `HOST:PORT`, or to the path of a Unix socket.
///
/// # Errors
/// No address has accepted a connection.
pub async fn dial(
    dialer: &dyn Dialer,
    server: &str,
    limit: Duration,
) -> io::Result<Box<dyn Stream>> {
    let deadline = Instant::now() + limit;
    if server.starts_with('/') {
        return timeout_at(deadline, dialer.connect_to_socket(server)).await?;
    }

    let addresses = timeout_at(deadline, dialer.look_up(server)).await??;
    let attempts = interleave(addresses).into_iter().map(|to| dialer.connect(None, to, limit));
    let raced = timeout_at(deadline, race(attempts)).await?;
    raced.map_err(|errors| most_informative(errors, server))
}

/// Chooses the error to report. One about the server says more than our own lack of a route.
fn most_informative(errors: Vec<io::Error>, server: &str) -> io::Error {
    let error =
        errors.into_iter().max_by_key(|error| error.kind() != io::ErrorKind::NetworkUnreachable);
    error.unwrap_or_else(|| io::Error::other(format!("{server} has no address")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A server whose IPv6 addresses are silent.
    struct DualStack;

    #[async_trait]
    impl Dialer for DualStack {
        async fn connect(
            &self,
            _: Option<IpAddr>,
            to: SocketAddr,
            _: Duration,
        ) -> io::Result<Box<dyn Stream>> {
            if to.is_ipv6() {
                return std::future::pending().await;
            }
            Ok(Box::new(tokio::io::empty()))
        }

        async fn look_up(&self, server: &str) -> io::Result<Vec<SocketAddr>> {
            let six = (1..=40).map(|port| SocketAddr::from(([0, 0, 0, 0, 0, 0, 0, 1], port)));
            Ok(six.chain(server.parse()).collect())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_family_costs_one_head_start() {
        let begun = Instant::now();
        let limit = Duration::from_secs(10);
        assert!(dial(&DualStack, "127.0.0.1:25", limit).await.is_ok());
        assert_eq!(begun.elapsed(), Duration::from_millis(250));
        let error = dial(&DualStack, "only-six", limit).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
