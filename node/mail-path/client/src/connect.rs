//! Connections to the servers that mail goes to.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::NodeId;
pub use ppsw_dial::{Dialer, Stream, TcpConnector};
use ppsw_interface::Lenders;
use ppsw_policy::route::Protocol;
use ppsw_proto::control::Egress;
use rustls::sign::SingleCertAndKey;

/// Another node from whose address a connection leaves the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExitNode {
    pub node: NodeId,
    pub egress: Egress,
}

/// Whether an address means the same server on all machines.
pub fn is_shared(address: SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(ip.is_loopback() || ip.is_unspecified() || is_link_local)
}

/// A dialer that can also reach a mail server through another node of the cluster, and that
/// supplies this node's client certificates.
#[async_trait]
pub trait Connector: Dialer {
    /// Returns the server that takes the place of all mail servers with this protocol, in a demo.
    fn sink(&self, _protocol: Protocol) -> Option<SocketAddr> {
        None
    }

    /// Connects to a server on the machine of the node with this name.
    ///
    /// # Errors
    /// Those of [`Dialer::connect`], and those of the connection to the other node.
    async fn connect_via(
        &self,
        node: &str,
        _to: SocketAddr,
        _limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        Err(io::Error::new(io::ErrorKind::Unsupported, format!("cannot connect through {node}")))
    }

    /// Returns the certificate that this node has for a host name in lower case.
    async fn certificate(&self, _name: &str) -> Option<Arc<SingleCertAndKey>> {
        None
    }

    /// Returns the nodes that can act as an [`ExitNode`], and so lend their address to this one.
    fn lenders(&self) -> Lenders {
        Lenders::default()
    }

    /// Connects from the address of another node. Also returns the name to greet with.
    ///
    /// # Errors
    /// As [`Self::connect_via`].
    async fn connect_from(
        &self,
        _exit: &ExitNode,
        _to: SocketAddr,
    ) -> io::Result<(Box<dyn Stream>, String)> {
        Err(io::ErrorKind::NetworkUnreachable.into())
    }
}

impl Connector for TcpConnector {}
