//! Sockets of `dev`: for the sink, for the DNS server, and for requests to the nodes.

#![allow(clippy::disallowed_methods, reason = "this is the module that owns the sockets of dev")]

use std::{io, net::SocketAddr};

use tokio::net::{TcpListener, TcpStream, UdpSocket};

/// Listens on `address`. Error messages mention `purpose`.
pub(super) async fn tcp(address: SocketAddr, purpose: &str) -> io::Result<TcpListener> {
    TcpListener::bind(address).await.map_err(|error| bind_error(address, purpose, &error))
}

/// Receives datagrams on `address`. Error messages mention `purpose`.
pub(super) async fn udp(address: SocketAddr, purpose: &str) -> io::Result<UdpSocket> {
    UdpSocket::bind(address).await.map_err(|error| bind_error(address, purpose, &error))
}

/// Connects to `address`.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    TcpStream::connect(address).await
}

fn bind_error(address: SocketAddr, purpose: &str, error: &io::Error) -> io::Error {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => "; does another cluster run here?",
        _ => "",
    };
    io::Error::new(error.kind(), format!("can't listen on {address} for {purpose}: {error}{hint}"))
}
