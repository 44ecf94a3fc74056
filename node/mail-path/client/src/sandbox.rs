//! The dialer of a node of `ppswd dev --policy`, which cuts it off from everything that its policy
//! names. The node has no other dialer, so this also holds for policies that are pushed later.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_dial::Sink;
use ppsw_policy::route::Protocol;

use super::connect::{Connector, Dialer, Stream, TcpConnector};

/// Connects only to the sink. Loopback addresses and Unix sockets are no exception, because a mail
/// server or proxy on this machine could pass the data on.
pub struct Sandbox(pub Sink);

fn refusal() -> io::Error {
    let text = "a node of `ppswd dev --policy` connects only to its mail sink";
    io::Error::new(io::ErrorKind::PermissionDenied, text)
}

#[async_trait]
impl Dialer for Sandbox {
    async fn connect(
        &self,
        _from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        if to != self.0.smtp && to != self.0.lmtp && Some(to) != self.0.webhook {
            return Err(refusal());
        }
        TcpConnector::default().connect(None, to, limit).await
    }

    async fn connect_to_socket(&self, _path: &str) -> io::Result<Box<dyn Stream>> {
        Err(refusal())
    }

    async fn look_up(&self, _server: &str) -> io::Result<Vec<SocketAddr>> {
        Err(refusal())
    }

    fn is_confined(&self) -> bool {
        true
    }
}

impl Connector for Sandbox {
    fn sink(&self, protocol: Protocol) -> Option<SocketAddr> {
        Some(if protocol == Protocol::Lmtp { self.0.lmtp } else { self.0.smtp })
    }
}

#[cfg(test)]
mod tests {
    use ppsw_sys::net;

    use super::*;

    #[tokio::test]
    async fn only_the_sink_can_be_reached() {
        let listeners = [(); 2].map(|()| net::listen("127.0.0.1:0".parse().unwrap()).unwrap());
        let [sink, other] = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let _socket = tokio::net::UnixListener::bind(&path).unwrap();
        let sandbox = Sandbox(Sink { smtp: sink, lmtp: sink, webhook: None });
        let limit = Duration::from_secs(9);
        assert!(sandbox.connect(None, sink, limit).await.is_ok());
        assert!(sandbox.connect(None, other, limit).await.is_err());
        for server in [&other.to_string(), path.to_str().unwrap()] {
            assert!(ppsw_dial::dial(&TcpConnector::default(), server, limit).await.is_ok());
            let error = ppsw_dial::dial(&sandbox, server, limit).await.err().unwrap();
            assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        }
    }
}
