//! Connections to mail servers, directly or through another node.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use async_trait::async_trait;
use ppsw_base::NodeId;
use ppsw_control::Plane;

use crate::client::connect::{Connector, Exit, Stream, TcpConnector};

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

    fn substitutes(&self) -> Vec<NodeId> {
        if self.plane.is_self_healing() { self.plane.substitutes() } else { Vec::new() }
    }

    async fn connect_from(
        &self,
        exit: &Exit,
        to: SocketAddr,
    ) -> io::Result<(Box<dyn Stream>, String)> {
        let (stream, name) = self.plane.connect_from(exit.node, exit.egress.clone(), to).await?;
        Ok((Box::new(stream), name))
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
