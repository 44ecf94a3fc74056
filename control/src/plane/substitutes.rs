//! Requests by which a node has another one try what it could not do itself.

use std::{io, net::SocketAddr};

use bytes::Bytes;
use ppsw_base::{MutexExt as _, NodeId, PartitionId};
use ppsw_proto::control as pb;
use tokio::io::DuplexStream;

use super::Plane;
use crate::{Lenders, tunnel};

impl Plane {
    /// Returns the peers from whose addresses this node may deliver.
    #[must_use]
    pub fn lenders(&self) -> Lenders {
        if self.is_self_healing() { self.context.lenders() } else { Lenders::default() }
    }

    /// Whether this node has to lead a partition in place of the partition's home node, which hands
    /// over its work because of a fault.
    #[must_use]
    pub fn stands_in_for(&self, partition: PartitionId) -> bool {
        self.context.stands_in_for(partition)
    }

    /// Returns the peers whose resolvers may be asked, the fittest first.
    #[must_use]
    pub fn substitutes(&self) -> Vec<NodeId> {
        self.context.substitutes()
    }

    /// Whether this node may work around its faults by itself.
    #[must_use]
    pub fn is_self_healing(&self) -> bool {
        self.context.options.self_healing
    }

    /// Whether this node's resolver fails a check that another node's has passed.
    #[must_use]
    pub fn doubts_resolver(&self) -> bool {
        !self.context.condition.locked().doubts.is_empty()
    }

    /// Returns the response of another node's name servers, if any. The caller limits the time.
    pub async fn resolve_at(&self, node: NodeId, request: pb::ResolveRequest) -> Option<Bytes> {
        let reply = self.context.dialer.lookups(node)?.resolve(request).await;
        Some(reply.ok()?.into_inner().response)
    }

    /// Connects to a mail server from another node's address. Also returns the name to greet with.
    ///
    /// # Errors
    /// Those of that connection, or of the one to the node.
    pub async fn connect_from(
        &self,
        node: NodeId,
        egress: pb::Egress,
        to: SocketAddr,
    ) -> io::Result<(DuplexStream, String)> {
        tunnel::open_outward(&self.context, node, egress, to).await
    }
}
