//! Opens the TCP connections to other nodes. tonic's own connector cannot set the socket options
//! that they need: the TCP user timeout and the maximum segment size.

use std::{io, net::SocketAddr, time::Duration};

use futures::future::select_ok;
use hyper_util::rt::TokioIo;
use socket2::SockRef;
use tokio::{
    net::{TcpSocket, TcpStream, lookup_host},
    time::{sleep, timeout},
};

use crate::limits;

/// The largest segment that fits into the smallest MTU of IPv6, which tunnels are expected to carry
/// (RFC 8200 §5).
const SMALL_SEGMENT_BYTES: u32 = 1_220;

/// The head start of each address of a name over the next one (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The size of the packets on a connection, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Packets {
    Full,
    /// Small packets cross a path that silently drops large ones, so a node can report that fault.
    Small,
}

/// Connects to `HOST:PORT`. The host's addresses are tried concurrently, and the first to connect
/// wins.
pub(crate) async fn connect(address: String, packets: Packets) -> io::Result<TokioIo<TcpStream>> {
    let mut attempts = Vec::new();
    for (position, to) in (0..).zip(lookup_host(&address).await?) {
        attempts.push(Box::pin(connect_after(ATTEMPT_DELAY * position, to, packets)));
    }
    if attempts.is_empty() {
        return Err(io::Error::other(format!("{address} has no IP address")));
    }
    let (stream, _) = timeout(limits::CONNECT_TIMEOUT, select_ok(attempts)).await??;
    Ok(TokioIo::new(stream))
}

async fn connect_after(delay: Duration, to: SocketAddr, packets: Packets) -> io::Result<TcpStream> {
    if !delay.is_zero() {
        sleep(delay).await;
    }
    let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_nodelay(true)?;
    let options = SockRef::from(&socket);
    options.set_tcp_user_timeout(Some(limits::UNACKNOWLEDGED_MAX))?;
    if packets == Packets::Small {
        options.set_tcp_mss(SMALL_SEGMENT_BYTES)?;
    }
    socket.connect(to).await
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn server_also_sends_small_packets() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for packets in [Packets::Small, Packets::Full] {
            let _client = connect(address.clone(), packets).await.unwrap();
            let (server, _) = listener.accept().await.unwrap();
            let segment = SockRef::from(&server).tcp_mss().unwrap();
            assert_eq!(segment <= SMALL_SEGMENT_BYTES, packets == Packets::Small, "{segment}");
        }
    }
}
