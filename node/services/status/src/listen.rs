//! The listening socket of the HTTP server.

#![allow(clippy::disallowed_methods, reason = "this module owns the sockets of the HTTP server")]

use std::{io, net::SocketAddr};

use tokio::net::TcpListener;

/// Listens on `address`, which `setting` of `ppswd.toml` names; port 0 lets the kernel choose.
///
/// # Errors
/// The address is not local or is already in use.
pub(super) async fn bind(address: SocketAddr, setting: &str) -> io::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!(
                "cannot listen on {address} for HTTP: {error}; check `{setting}` in ppswd.toml"
            ),
        )
    })
}
