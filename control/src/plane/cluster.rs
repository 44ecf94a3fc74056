//! Answers the requests of the mail path.

use std::{io, net::SocketAddr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, future::join_all, stream::BoxStream};
use ppsw_base::{
    Envelope, MutexExt as _, NodeId, PartitionId, RequestKey,
    levels::{BROADCAST_LEVEL, RATES_LEVEL},
};
use ppsw_interface::{
    Cluster, ClusterError, Forward, FoundKeys, KeyedQueue, Lenders, Member, Peers,
};
use ppsw_proto::control::{self as pb, miss_reply::Freshness};
use ppsw_spool::queue::{AttemptOutcome, Keyed, MessageWriter};
use tokio::{io::DuplexStream, sync::mpsc, time::timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::Plane;
use crate::{keys, limits, outcome, tunnel, versions::refresh};

#[async_trait]
impl Cluster for Plane {
    fn node(&self) -> NodeId {
        self.context.node
    }

    fn members(&self) -> Option<Vec<Member>> {
        let state = self.context.state();
        let members = state.members.values().map(|member| Member {
            id: member.id,
            has_started: member.started,
            is_witness: member.witness,
        });
        state.known().then(|| members.collect())
    }

    fn sharing(&self) -> Vec<NodeId> {
        let state = self.context.state();
        if state.require_level(RATES_LEVEL).is_err() {
            return vec![self.context.node];
        }
        state.members.values().filter(|member| member.started).map(|member| member.id).collect()
    }

    fn supports(&self, level: u32) -> bool {
        self.context.state().require_level(level).is_ok()
    }

    fn leads_control(&self) -> bool {
        self.context.leads_control()
    }

    async fn broadcast(&self, update: pb::ClientNews) -> Vec<NodeId> {
        if self.context.state().require_level(BROADCAST_LEVEL).is_err() {
            return Vec::new();
        }
        let others = self.sharing().into_iter().filter(|node| *node != self.context.node);
        let calls = others.map(|node| {
            let update = update.clone();
            async move {
                let call = self.context.dialer.call(
                    node,
                    limits::REPORT_TIMEOUT,
                    |mut client| async move { client.learn_clients(update).await },
                );
                call.await.ok()?;
                Some(node)
            }
        });
        join_all(calls).await.into_iter().flatten().collect()
    }

    async fn snapshot(
        &self,
        node: NodeId,
        topic: &str,
    ) -> Result<BoxStream<'static, Result<pb::ClientNews, ClusterError>>, ClusterError> {
        let Some(mut client) = self.context.dialer.node(node) else {
            return Err(ClusterError(format!("the address of node {node} is unknown")));
        };
        let pages = client.snapshot(pb::SnapshotRequest { topic: topic.to_owned() }).await;
        Ok(pages.map_err(peer_error)?.into_inner().map_err(peer_error).boxed())
    }

    async fn borrow_shares(
        &self,
        node: NodeId,
        shares: Vec<pb::RateShare>,
    ) -> Option<pb::BorrowReply> {
        let call =
            self.context.dialer.call(node, limits::BORROW_TIMEOUT, |mut client| async move {
                client.borrow(pb::BorrowRequest { shares }).await
            });
        call.await.ok()
    }

    async fn refresh_on_miss(&self, request: &pb::MissRequest) -> Freshness {
        refresh::after_miss(&self.context, request).await
    }

    fn lenders(&self) -> Lenders {
        if self.context.options.self_healing { self.context.lenders() } else { Lenders::default() }
    }

    async fn connect_from(
        &self,
        node: NodeId,
        egress: pb::Egress,
        to: SocketAddr,
    ) -> io::Result<(DuplexStream, String)> {
        tunnel::open_outward(&self.context, node, egress, to).await
    }

    async fn reach(
        &self,
        node: &str,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Option<DuplexStream>> {
        if self.is_here(node) {
            return Ok(None);
        }
        tunnel::open(&self.context, node, to, limit).await.map(Some)
    }
}

#[async_trait]
impl Forward for Plane {
    async fn forward(
        &self,
        partition: PartitionId,
        outcome: AttemptOutcome,
        deadline: Duration,
    ) -> Result<(), String> {
        let work = outcome::forward(&self.context, partition, &outcome);
        let forwarded = timeout(deadline, work).await.map_err(|_| {
            format!("no leader of partition {partition} recorded the outcome within {deadline:?}")
        })?;
        forwarded.map_err(|error| error.to_string())
    }

    fn is_here(&self, node: &str) -> bool {
        tunnel::is_here(&self.context, node)
    }

    async fn run_program(
        &self,
        node: &str,
        pieces: mpsc::Receiver<pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        let ran = tunnel::run_program(&self.context, node, ReceiverStream::new(pieces)).await;
        ran.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl KeyedQueue for Plane {
    async fn find_keys(
        &self,
        partition: PartitionId,
        hashes: &[u128],
    ) -> Result<FoundKeys, ClusterError> {
        let found = keys::find(&self.context, partition, hashes).await;
        found.map_err(|status| ClusterError(status.message().to_owned()))
    }

    async fn accept_once(
        &self,
        partition: PartitionId,
        writer: MessageWriter,
        envelope: Envelope,
        key: RequestKey,
    ) -> Result<Keyed, ClusterError> {
        let accepted = keys::accept(&self.context, partition, writer, envelope, key).await;
        accepted.map_err(|status| ClusterError(status.message().to_owned()))
    }
}

#[async_trait]
impl Peers for Plane {
    fn nodes(&self) -> Vec<NodeId> {
        self.context.substitutes()
    }

    async fn resolve(&self, node: NodeId, request: pb::ResolveRequest) -> Option<Bytes> {
        let reply = self.context.dialer.lookups(node)?.resolve(request).await;
        Some(reply.ok()?.into_inner().response)
    }

    fn outperform_our_resolver(&self) -> bool {
        !self.context.condition.locked().doubts.is_empty()
    }

    fn may_borrow_answers(&self) -> bool {
        self.context.options.self_healing
    }
}

fn peer_error(status: tonic::Status) -> ClusterError {
    ClusterError(status.to_string())
}
