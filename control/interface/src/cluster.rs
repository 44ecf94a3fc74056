//! What the mail path asks of the control plane.

use std::{io, net::SocketAddr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use ppsw_base::{Envelope, FirstUse, NodeId, PartitionId, RequestKey};
use ppsw_proto::control::{self as pb, miss_reply::Freshness};
use ppsw_spool::queue::{AttemptOutcome, Keyed, MessageWriter};
use tokio::{io::DuplexStream, sync::mpsc};
use zeroize::Zeroizing;

/// Why the cluster has not done what it was asked to do.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ClusterError(pub String);

/// The members of the cluster, and the requests that this node can make to them.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns the number of this node.
    fn node(&self) -> NodeId;
    /// Returns the members, or `None` until this node has learned the state of the cluster.
    fn members(&self) -> Option<Vec<Member>>;
    /// Returns the nodes that share rate limits. Until all nodes support that, it is only this one.
    fn sharing(&self) -> Vec<NodeId>;
    /// Whether all nodes support the features of a level.
    fn supports(&self, level: u32) -> bool;
    /// Whether this node leads the control group, and so does the work that only one node may do.
    /// This is never true of a witness.
    fn leads_control(&self) -> bool;
    /// Tells the other nodes what clients have done here, if all of them support that. Returns the
    /// nodes that have answered in time. The others miss the update.
    async fn broadcast(&self, update: pb::ClientNews) -> Vec<NodeId>;
    /// Asks another node for everything that it knows about a topic of soft state. The caller limits
    /// the time and the number of pages.
    ///
    /// # Errors
    /// The node cannot be reached, is still starting, or is too old.
    async fn snapshot(
        &self,
        node: NodeId,
        topic: &str,
    ) -> Result<BoxStream<'static, Result<pb::ClientNews, ClusterError>>, ClusterError>;
    /// Borrows shares of another node's allowance under cluster-wide rate limits, and gives other
    /// shares back. Returns `None` if the node does not answer in time.
    async fn borrow_shares(
        &self,
        node: NodeId,
        shares: Vec<pb::RateShare>,
    ) -> Option<pb::BorrowReply>;
    /// Has the leader refresh tables after a miss. If they are fresh, this node runs them.
    async fn refresh_on_miss(&self, request: &pb::MissRequest) -> Freshness;
    /// Returns the peers from whose addresses this node may deliver.
    fn lenders(&self) -> Lenders;
    /// Connects to a mail server from another node's address. Also returns the name to greet with.
    ///
    /// # Errors
    /// Those of that connection, or of the one to the node.
    async fn connect_from(
        &self,
        node: NodeId,
        egress: pb::Egress,
        to: SocketAddr,
    ) -> io::Result<(DuplexStream, String)>;
    /// Connects to a server that only the machine of another node can reach. Returns `None` if the
    /// name means this node.
    ///
    /// # Errors
    /// Those of that connection, or of the one to the node.
    async fn reach(
        &self,
        node: &str,
        to: SocketAddr,
        limit: Duration,
    ) -> io::Result<Option<DuplexStream>>;
}

/// A node of the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Member {
    pub id: NodeId,
    pub has_started: bool,
    pub is_witness: bool,
}

/// The peers from whose addresses a node can deliver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lenders {
    /// Those that can be asked now, the fittest first.
    pub present: Vec<NodeId>,
    /// Whether a peer that would lend its address is drained or silent. A server might accept that
    /// address later.
    pub is_one_away: bool,
}

/// Forwards an outcome to the node that leads the partition now.
#[async_trait]
pub trait Forward: Send + Sync + 'static {
    /// # Errors
    /// Why the outcome was not recorded, or is not known to be.
    async fn forward(
        &self,
        partition: PartitionId,
        outcome: AttemptOutcome,
        deadline: Duration,
    ) -> Result<(), String>;
    /// Whether a name means this node.
    fn is_here(&self, _node: &str) -> bool {
        true
    }
    /// Has another node run a program. The first piece names it, and the last one starts it.
    ///
    /// # Errors
    /// Why it did not run, or that this is not known.
    async fn run_program(
        &self,
        node: &str,
        _pieces: mpsc::Receiver<pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        Err(format!("there is no node {node}"))
    }
}

/// Accepts each message with an idempotency key once, whichever nodes it is given to.
#[async_trait]
pub trait KeyedQueue: Send + Sync + 'static {
    /// Finds the messages that have used the keys of an application, whose record names `partition`.
    async fn find_keys(
        &self,
        partition: PartitionId,
        hashes: &[u128],
    ) -> Result<FoundKeys, ClusterError>;
    /// Commits the content of `writer` in the partition that [`Self::find_keys`] has returned. After
    /// an error, the message may have been accepted all the same.
    async fn accept_once(
        &self,
        partition: PartitionId,
        writer: MessageWriter,
        envelope: Envelope,
        key: RequestKey,
    ) -> Result<Keyed, ClusterError>;
}

/// The state of an application's keys.
#[derive(Debug)]
pub struct FoundKeys {
    /// The partition that takes its new keys.
    pub partition: PartitionId,
    /// The first use of each key, in the order of the question.
    pub uses: Vec<Option<FirstUse>>,
}

/// The other nodes, as a resolver sees them.
#[async_trait]
pub trait Peers: Send + Sync {
    fn nodes(&self) -> Vec<NodeId>;
    /// Asks a peer. Returns its response in DNS wire format, or `None` if it gives none.
    async fn resolve(&self, node: NodeId, request: pb::ResolveRequest) -> Option<Bytes>;
    /// Whether their resolvers have just passed a check that ours has failed.
    fn outperform_our_resolver(&self) -> bool;
    /// Whether their records may be used. If not, they only turn a denial into a temporary error.
    fn may_borrow_answers(&self) -> bool;
}

/// The refresh tokens that all nodes share.
#[async_trait]
pub trait SharedGrants: Send + Sync + 'static {
    /// Reserves a grant for this node, and returns the refresh token that the cluster has stored.
    async fn claim(&self, id: &str) -> Result<RefreshToken, ClusterError>;
    /// Ends a claim. Unless `next_token` is empty, it replaces the token with `replaced_serial`.
    async fn release(
        &self,
        id: &str,
        next_token: &str,
        replaced_serial: u64,
    ) -> Result<(), ClusterError>;
}

/// The newest refresh token of a grant.
#[derive(Clone, Default)]
pub struct RefreshToken {
    /// Empty if the provider has not replaced the one that the operator gave.
    pub text: Zeroizing<String>,
    /// How often the provider has replaced the token.
    pub serial: u64,
}

impl std::fmt::Debug for RefreshToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RefreshToken").field("serial", &self.serial).finish_non_exhaustive()
    }
}
