//! The [`Dialer`] that opens real sockets. It first checks that this machine has a route, so that
//! a server is not blamed for a missing one.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use async_trait::async_trait;
use rustix::io::Errno;
use tokio::net::{TcpSocket, TcpStream, UnixStream, lookup_host};

use crate::{Dialer, Stream};

/// Connects over TCP, from one of our addresses or from one that the operating system chooses.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpConnector {
    from: Option<IpAddr>,
}

impl From<IpAddr> for TcpConnector {
    fn from(address: IpAddr) -> Self {
        Self { from: Some(address) }
    }
}

#[async_trait]
impl Dialer for TcpConnector {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(Self::open(from.or(self.from), to, limit).await?))
    }

    async fn connect_to_socket(&self, path: &str) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(UnixStream::connect(path).await?))
    }

    async fn look_up(&self, server: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host(server).await?.collect())
    }
}

impl TcpConnector {
    /// Like [`Dialer::connect`], for a caller that needs the socket itself.
    ///
    /// # Errors
    /// Fails with `TimedOut` after `limit`, with `NetworkUnreachable` if this machine has no
    /// route, or with the error of the socket.
    #[allow(clippy::disallowed_methods, reason = "this module owns the sockets of this crate")]
    pub async fn open(
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<TcpStream> {
        check_route(from, to)?;
        let connect = async {
            let Some(from) = from else {
                return TcpStream::connect(to).await;
            };
            let socket = match to {
                SocketAddr::V4(_) => TcpSocket::new_v4()?,
                SocketAddr::V6(_) => TcpSocket::new_v6()?,
            };
            socket.bind(SocketAddr::new(from, 0))?;
            socket.connect(to).await
        };
        let stream = match tokio::time::timeout(limit, connect).await {
            Ok(Ok(stream)) => stream,
            // This machine has a route, so the error comes from a router on the way.
            Ok(Err(error)) if error.kind() == io::ErrorKind::NetworkUnreachable => {
                return Err(io::Error::new(io::ErrorKind::HostUnreachable, error));
            }
            Ok(Err(error)) => return Err(error),
            Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "connection timed out")),
        };

        // Commands are small and wait for their replies, so Nagle's algorithm would delay them.
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Asks the kernel whether there is a route to `to`. Sends nothing: to connect a UDP socket only
/// sets its destination.
fn check_route(from: Option<IpAddr>, to: SocketAddr) -> io::Result<()> {
    let unspecified = match to {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source =
        UdpSocket::bind(SocketAddr::new(from.unwrap_or(unspecified), 0)).and_then(|socket| {
            socket.connect(to)?;
            socket.local_addr()
        });
    if is_routable(&source, to.ip(), from.is_some()) {
        return Ok(());
    }
    let family = if to.is_ipv4() { "IPv4" } else { "IPv6" };
    let text = format!("no {family} route to host");
    Err(io::Error::new(io::ErrorKind::NetworkUnreachable, text))
}

/// Whether a connection is worth trying, judging by the source address that it would have.
/// `is_explicit` is set if the caller has chosen that address instead of the kernel.
fn is_routable(source: &io::Result<SocketAddr>, to: IpAddr, is_explicit: bool) -> bool {
    match source {
        // With only a link-local address, this machine gets no answer from beyond the link.
        Ok(SocketAddr::V6(source)) => !source.ip().is_unicast_link_local() || is_link_local(to),
        Ok(SocketAddr::V4(_)) => true,
        Err(error) => match error.raw_os_error().map(Errno::from_raw_os_error) {
            Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::AFNOSUPPORT) => false,
            // IPv6 is switched off. But if the address was given, it may be wrong, and the
            // connection will say so.
            Some(Errno::ADDRNOTAVAIL) => is_explicit,
            _ => true,
        },
    }
}

fn is_link_local(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_without_route_or_address_is_unreachable() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let source = |text: &str| Ok(SocketAddr::new(address(text), 0));
        let error = |errno: Errno| Err(errno.into());
        let world = address("2001:db8::1");
        for (found, to, is_explicit, expected) in [
            (source("2001:db8::2"), world, false, true),
            (source("fd00::2"), world, false, true),
            (source("fe80::2"), world, false, false),
            (source("fe80::2"), address("fe80::1"), false, true),
            (source("::1"), address("::1"), false, true),
            (source("127.0.0.1"), address("127.0.0.5"), false, true),
            (error(Errno::NETUNREACH), world, false, false),
            (error(Errno::AFNOSUPPORT), world, false, false),
            (error(Errno::ADDRNOTAVAIL), world, false, false),
            (error(Errno::ADDRNOTAVAIL), world, true, true),
            (error(Errno::MFILE), world, false, true),
        ] {
            assert_eq!(is_routable(&found, to, is_explicit), expected, "{found:?} {to}");
        }
        assert!(check_route(None, "127.0.0.1:9".parse().unwrap()).is_ok());
    }
}
