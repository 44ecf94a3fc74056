//! Makes new clients of a listener wait, without refusing them.
//!
//! A closed gate drops the first packet (SYN) of each new connection. The client repeats that packet
//! after a second, and may by then be routed to another machine. Open connections are not affected.
//!
//! The gate demands a TTL that no routed packet has. A socket filter could be more precise, but newer
//! kernels attach one to a TCP socket only for a process with `CAP_NET_ADMIN`.

use std::{io, net::SocketAddr};

use socket2::{SockRef, Socket};
use tokio::net::{TcpListener, TcpStream};

const HIGHEST_TTL: u32 = 255;

/// A second handle of a listening socket. The socket stays open as long as this exists.
#[derive(Debug)]
pub struct Gate {
    socket: Socket,
    address: SocketAddr,
}

impl Gate {
    /// Creates an open gate. Each connection that the listener accepts must be passed to [`release`].
    ///
    /// # Errors
    /// The process has no file descriptor left.
    pub fn of(listener: &TcpListener) -> io::Result<Self> {
        Ok(Self { socket: SockRef::from(listener).try_clone()?, address: listener.local_addr()? })
    }

    /// Makes new clients wait.
    ///
    /// # Errors
    /// The kernel lacks the socket option.
    pub fn close(&self) -> io::Result<()> {
        demand_ttl(&self.socket, self.address, HIGHEST_TTL)
    }

    /// Lets all clients in.
    pub fn open(&self) {
        // This fails only if the gate cannot be closed either.
        let _ = demand_ttl(&self.socket, self.address, 0);
    }
}

/// Lets a connection to `server` receive packets. It has inherited the demand of a closed gate if
/// that closed during its handshake.
pub fn release(stream: &TcpStream, server: SocketAddr) {
    // This fails only if the gate cannot be closed either.
    let _ = demand_ttl(&SockRef::from(stream), server, 0);
}

fn demand_ttl(socket: &Socket, address: SocketAddr, ttl: u32) -> io::Result<()> {
    if address.is_ipv4() { socket.set_min_ttl_v4(ttl) } else { socket.set_min_hopcount_v6(ttl) }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a test is a client")]
mod tests {
    use std::{net::IpAddr, pin::pin, time::Duration};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        time::timeout,
    };

    use super::*;
    use crate::net;

    const SHORT: Duration = Duration::from_millis(300);

    #[tokio::test]
    async fn closed_gate_delays_only_new_clients() {
        for ip in ["127.0.0.7", "::1"] {
            // Some machines have no IPv6.
            let Ok(listener) = net::listen((ip.parse::<IpAddr>().unwrap(), 0).into()) else {
                continue;
            };
            let address = listener.local_addr().unwrap();
            let gate = Gate::of(&listener).unwrap();
            let mut early = TcpStream::connect(address).await.unwrap();
            let (mut accepted, _) = listener.accept().await.unwrap();

            gate.close().unwrap();
            let mut late = pin!(TcpStream::connect(address));
            assert!(timeout(SHORT, &mut late).await.is_err(), "{ip}");
            early.write_u8(7).await.unwrap();
            assert_eq!(accepted.read_u8().await.unwrap(), 7);

            gate.open();
            late.await.unwrap();
        }
    }

    #[tokio::test]
    async fn connection_that_has_inherited_the_demand_is_released() {
        let listener = net::listen(([127, 0, 0, 7], 0).into()).unwrap();
        let address = listener.local_addr().unwrap();
        Gate::of(&listener).unwrap().close().unwrap();
        // Only the handshake passes the gate.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        SockRef::from(&socket).set_ttl_v4(HIGHEST_TTL).unwrap();
        let mut client = socket.connect(address).await.unwrap();
        let (mut accepted, _) = listener.accept().await.unwrap();
        client.set_ttl(64).unwrap();
        client.write_u8(7).await.unwrap();
        assert!(timeout(SHORT, accepted.read_u8()).await.is_err());

        release(&accepted, address);
        assert_eq!(accepted.read_u8().await.unwrap(), 7);
    }
}
