//! Reaches a server with a link-local address through the right interface. hickory's settings have no
//! place for the scope of an address, so the sockets put it back.

use std::{
    io,
    net::SocketAddr,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use hickory_resolver::net::runtime::{DnsUdpSocket, RuntimeProvider, TokioRuntimeProvider};

type Udp = <TokioRuntimeProvider as RuntimeProvider>::Udp;

/// Opens the sockets for one server.
#[derive(Clone)]
pub(super) struct Sockets {
    runtime: TokioRuntimeProvider,
    server: SocketAddr,
}

impl Sockets {
    pub(super) fn to(server: SocketAddr) -> Self {
        Self { runtime: TokioRuntimeProvider::default(), server }
    }
}

impl RuntimeProvider for Sockets {
    type Handle = <TokioRuntimeProvider as RuntimeProvider>::Handle;
    type Timer = <TokioRuntimeProvider as RuntimeProvider>::Timer;
    type Udp = Datagrams;
    type Tcp = <TokioRuntimeProvider as RuntimeProvider>::Tcp;

    fn create_handle(&self) -> Self::Handle {
        self.runtime.create_handle()
    }

    fn connect_tcp(
        &self,
        _server: SocketAddr,
        local: Option<SocketAddr>,
        timeout: Option<Duration>,
    ) -> BoxFuture<'static, io::Result<Self::Tcp>> {
        self.runtime.connect_tcp(self.server, local, timeout)
    }

    fn bind_udp(
        &self,
        local: SocketAddr,
        _server: SocketAddr,
    ) -> BoxFuture<'static, io::Result<Datagrams>> {
        let server = self.server;
        self.runtime
            .bind_udp(local, server)
            .map_ok(move |socket| Datagrams { socket, server })
            .boxed()
    }
}

/// A socket that sends to one server.
pub(super) struct Datagrams {
    socket: Udp,
    server: SocketAddr,
}

impl DnsUdpSocket for Datagrams {
    type Time = <Udp as DnsUdpSocket>::Time;

    fn poll_recv_from(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<(usize, SocketAddr)>> {
        DnsUdpSocket::poll_recv_from(&self.socket, context, buffer)
    }

    fn poll_send_to(
        &self,
        context: &mut Context<'_>,
        buffer: &[u8],
        _server: SocketAddr,
    ) -> Poll<io::Result<usize>> {
        DnsUdpSocket::poll_send_to(&self.socket, context, buffer, self.server)
    }
}
