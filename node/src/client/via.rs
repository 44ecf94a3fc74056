//! Connections to mail servers, directly or through another node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_control::Plane;

use crate::client::connect::{Connector, Stream, TcpConnector};

pub(crate) struct ClusterConnector {
    plane: Plane,
    direct: TcpConnector,
}

impl ClusterConnector {
    pub(crate) fn new(plane: Plane) -> Self {
        Self { plane, direct: TcpConnector::default() }
    }
}

#[async_trait]
impl Connector for ClusterConnector {
    async fn connect(
        &self,
        from: Option<IpAddr>,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        self.direct.connect(from, to, limit).await
    }

    async fn connect_via(
        &self,
        node: &str,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Box<dyn Stream>> {
        if self.plane.is_here(node) {
            return self.direct.connect(None, to, limit).await;
        }
        Ok(Box::new(self.plane.reach(node, to, limit).await?))
    }
}
