//! Connections to mail servers, directly or through another node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use ppsw_interface::{Cluster, Lenders};
use rustls::sign::SingleCertAndKey;
use tokio::sync::watch;

use crate::connect::{Connector, Dialer, ExitNode, Stream, TcpConnector};

/// Finds the certificate that this node has for a name.
type FindCertificate = Box<dyn Fn(&str) -> Option<Arc<SingleCertAndKey>> + Send + Sync>;

/// Opens connections from this node, or asks another node to open and relay them.
pub struct ClusterConnector {
    /// The control plane, through which the other nodes are reached.
    cluster: Arc<dyn Cluster>,
    direct: TcpConnector,
    find_certificate: FindCertificate,
    /// Turns true when the node has tried to load the certificates of the cluster.
    certificates_loaded: watch::Receiver<bool>,
}

impl ClusterConnector {
    pub fn new(
        cluster: Arc<dyn Cluster>,
        find_certificate: FindCertificate,
        certificates_loaded: watch::Receiver<bool>,
    ) -> Self {
        Self { cluster, direct: TcpConnector::default(), find_certificate, certificates_loaded }
    }
}

#[async_trait]
impl Dialer for ClusterConnector {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        timeout: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        self.direct.connect(from, to, timeout).await
    }

    async fn connect_to_socket(&self, path: &str) -> io::Result<Box<dyn Stream>> {
        self.direct.connect_to_socket(path).await
    }

    async fn look_up(&self, server: &str) -> io::Result<Vec<SocketAddr>> {
        self.direct.look_up(server).await
    }
}

#[async_trait]
impl Connector for ClusterConnector {
    async fn certificate(&self, name: &str) -> Option<Arc<SingleCertAndKey>> {
        // Wait for the cluster's certificates, so that the first deliveries after a start are not
        // deferred and present no outdated one. The receiver is cloned because waiting mutates it.
        self.certificates_loaded.clone().wait_for(|is_loaded| *is_loaded).await.ok()?;
        (self.find_certificate)(name)
    }

    fn lenders(&self) -> Lenders {
        self.cluster.lenders()
    }

    async fn connect_from(
        &self,
        exit: &ExitNode,
        to: SocketAddr,
    ) -> io::Result<(Box<dyn Stream>, String)> {
        let (stream, name) = self.cluster.connect_from(exit.node, exit.egress.clone(), to).await?;
        Ok((Box::new(stream), name))
    }

    async fn connect_via(
        &self,
        node: &str,
        to: SocketAddr,
        timeout: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        match self.cluster.reach(node, to, timeout).await? {
            Some(tunnel) => Ok(Box::new(tunnel)),
            None => self.direct.connect(None, to, timeout).await,
        }
    }
}
