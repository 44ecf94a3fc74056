//! Creates the sockets of this crate. Only the HTTP server and `dev` have modules of their own for
//! that.
#![allow(clippy::disallowed_methods, reason = "this is the module that owns sockets")]

use std::{
    io,
    mem::MaybeUninit,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
};

use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream};

/// Number of connections that the kernel queues until we accept them.
const LISTEN_BACKLOG: i32 = 1_024;

/// An address that no machine has, because it is reserved (RFC 1112 §4).
const UNUSED_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1));

/// An address that no machine has, because it is discard-only (RFC 6666).
const UNUSED_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));

/// Returns the number of a network interface, which is the scope of link-local IPv6 addresses.
///
/// # Errors
/// If there is no such interface.
pub fn interface_index(name: &str) -> io::Result<u32> {
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    Ok(rustix::net::netdevice::name_to_index(&socket, name)?)
}

/// A listener could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}; {}", advice(source))]
pub struct BindError {
    pub address: SocketAddr,
    pub source: io::Error,
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process is using it: stop that one or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            "no interface has this address: add it, or correct the configuration"
        }
        io::ErrorKind::PermissionDenied => {
            "ports below 1024 need CAP_NET_BIND_SERVICE (AmbientCapabilities= in the unit)"
        }
        _ => "correct the address in the configuration",
    }
}

/// Listens on `address`, even right after a previous process had connections there (SO_REUSEADDR).
pub fn listen(address: SocketAddr) -> Result<TcpListener, BindError> {
    open(address, /* may_be_absent */ false).map_err(|source| BindError { address, source })
}

/// Listens like [`listen`], but on an address that the machine may get only later.
pub fn listen_in_advance(address: SocketAddr) -> Result<TcpListener, BindError> {
    open(address, /* may_be_absent */ true).map_err(|source| BindError { address, source })
}

/// Whether some process listens on an address, which the machine need not have. Sends nothing.
/// Returns `None` if this process may not use the port, and so cannot find out.
pub fn has_listener(address: SocketAddr) -> Option<bool> {
    match bind(address, /* may_be_absent */ true).map_err(|error| error.kind()) {
        Err(io::ErrorKind::AddrInUse) => Some(true),
        Err(io::ErrorKind::PermissionDenied) => None,
        Ok(_) | Err(_) => Some(false),
    }
}

fn open(address: SocketAddr, may_be_absent: bool) -> io::Result<TcpListener> {
    let socket = bind(address, may_be_absent)?;
    socket.listen(LISTEN_BACKLOG)?;
    TcpListener::from_std(socket.into())
}

fn bind(address: SocketAddr, may_be_absent: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if may_be_absent {
        // Despite its name, this option also applies to IPv6.
        socket.set_freebind_v4(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Fails if the kernel refuses `address` because no interface has it yet.
pub fn check_available(address: SocketAddr) -> Result<(), BindError> {
    let mut any_port = address;
    any_port.set_port(0);
    match UdpSocket::bind(any_port) {
        Err(source) if source.kind() == io::ErrorKind::AddrNotAvailable => {
            Err(BindError { address, source })
        }
        _ => Ok(()),
    }
}

/// Whether the socket has unread input. Neither waits nor consumes any.
pub fn has_input(stream: &TcpStream) -> bool {
    let mut byte = [MaybeUninit::uninit()];
    SockRef::from(stream).peek(&mut byte).is_ok_and(|bytes| bytes > 0)
}

/// Whether the connection has been reset, and no input is left to read. After a half-close, the socket
/// still has its peer.
pub fn is_reset(stream: &TcpStream) -> bool {
    stream.peer_addr().is_err_and(|error| error.kind() == io::ErrorKind::NotConnected)
        && !has_input(stream)
}

/// Sends `text` if that is possible without waiting, and closes the connection.
pub fn turn_away(stream: TcpStream, text: &[u8]) {
    let socket = SockRef::from(&stream);
    // Ignore errors: a client that is gone does not need the text.
    let _ = socket.send(text);
    let _ = socket.shutdown(std::net::Shutdown::Write);
}

/// Whether `address` belongs to this machine. Tries to bind to it, because the kernel usually
/// refuses other addresses. Sends nothing.
pub fn is_of_machine(address: IpAddr) -> bool {
    if address.is_loopback() {
        return true;
    }

    // A successful bind is proof only if the kernel refuses an address that nobody has.
    let Ok(socket) = UdpSocket::bind((address, 0)) else { return false };
    let unused = if address.is_ipv4() { UNUSED_V4 } else { UNUSED_V6 };
    if UdpSocket::bind((unused, 0)).is_err() {
        return true;
    }

    // Any address can be bound if `ip_nonlocal_bind` is set, as on machines with shared addresses.
    // Then look at the source address that the kernel chooses for `address`: it is the same address
    // only on the machine that has it.
    drop(socket);
    let unspecified: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = UdpSocket::bind((unspecified, 0)).and_then(|socket| {
        // Use any port, because nothing is sent.
        socket.connect((address, 9))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip() == address)
}

/// Returns the address from which this machine would connect to `to`, or `None` if it has no route.
/// Connecting a UDP socket only consults the routing table.
pub fn source_towards(to: IpAddr) -> Option<IpAddr> {
    let to = SocketAddr::new(to, 25);
    let socket = Socket::new(Domain::for_address(to), Type::DGRAM, None).ok()?;
    socket.connect(&to.into()).ok()?;
    Some(socket.local_addr().ok()?.as_socket()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listener_on_an_absent_address_is_found() {
        let listener = listen_in_advance("203.0.113.77:0".parse().unwrap()).unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(has_listener(address), Some(true));
        drop(listener);
        assert_eq!(has_listener(address), Some(false));
    }

    #[test]
    fn addresses_of_this_machine_are_known() {
        assert!(is_of_machine(Ipv4Addr::new(127, 3, 2, 1).into()));
        // Reserved for documentation, so no machine has it.
        assert!(!is_of_machine(Ipv4Addr::new(203, 0, 113, 77).into()));
        assert!(!is_of_machine(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x77).into()));
        assert!([UNUSED_V4, UNUSED_V6].into_iter().all(|address| !is_of_machine(address)));
    }
}
