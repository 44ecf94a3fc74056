//! What the control plane asks of the mail path.
//!
//! Each part implements its trait itself. The control plane starts before the parts, and gets the
//! answers of the default methods until they exist.

use async_trait::async_trait;
use futures::stream::BoxStream;
use ppsw_base::{MessageId, PartitionId, UnixMs};
use ppsw_proto::control::{self as pb, traffic_request::Period};
use ppsw_spool::queue::{Import, Partition, QueuedMessage, Selected};
use tonic::Status;

use crate::QueueAction;

/// The SMTP server.
pub trait Sessions: Send + Sync {
    /// Starts or ends a drain, in which new sessions are refused and transactions may finish.
    fn drain(&self, _is_draining: bool) {}
    /// Returns the number of sessions with an open transaction.
    fn open_transactions(&self) -> usize {
        0
    }
    /// Returns what the node refuses because of its load, if anything.
    fn shedding(&self) -> Option<pb::Shedding> {
        None
    }
    /// Returns the certificates that mail clients see, and the CAs for theirs.
    fn certificates(&self) -> Vec<pb::CertificateInfo> {
        Vec::new()
    }
    /// Returns who has sent to most recipients through this node.
    fn busy_senders(&self) -> pb::BusySenders {
        pb::BusySenders::default()
    }
    /// Lends a part of this node's allowance under cluster-wide rate limits to another node.
    fn lend(&self, _shares: &[pb::RateShare]) -> pb::BorrowReply {
        pb::BorrowReply::default()
    }
    /// Returns what is known about clients.
    fn list_clients(&self, _: &pb::ListClientsRequest) -> Result<pb::ListClientsReply, HookError> {
        Err(HookError::Starting)
    }
    /// Forgets the reputation of clients, here and soon on the other nodes.
    fn forget_clients(&self, _network: &str) -> Result<pb::ForgetClientsReply, HookError> {
        Err(HookError::Starting)
    }
}

/// The deliverer.
#[async_trait]
pub trait Deliveries: Hints {
    /// Returns the number of a partition's attempts that have begun and are not recorded yet.
    fn attempts_in_flight(&self, _: PartitionId) -> usize {
        0
    }
    /// Returns the number of those attempts that another leader of the partition might repeat.
    ///
    /// A handover waits only for these. An attempt that merely awaits the reply to its final dot
    /// can record a short deferral for its addresses. The next leader then leaves them alone, so
    /// that attempt no longer counts.
    fn attempts_before_handover(&self, partition: PartitionId) -> usize {
        self.attempts_in_flight(partition)
    }
    /// Returns the deliveries that can no longer be stopped. `only` limits them to one message.
    fn unanswered(&self, _only: Option<(PartitionId, MessageId)>) -> Vec<Unanswered> {
        Vec::new()
    }
    /// Returns the results of this process's deliveries. The spool counts accepted messages.
    fn totals(&self) -> pb::Totals {
        pb::Totals::default()
    }
    /// Returns the destinations that throttle the cluster, or whose limits make mail wait.
    fn slowed(&self) -> Vec<pb::SlowedDestination> {
        Vec::new()
    }
    /// Returns the mail servers that take this node's mail only from the addresses of peers.
    fn detours(&self) -> Vec<pb::Detour> {
        Vec::new()
    }
    /// Returns when a message will be given up, if that is known.
    fn expiry(&self, _: &QueuedMessage) -> Option<UnixMs> {
        None
    }
    /// Returns until when something keeps a message from failing, and the reason.
    fn not_before(&self, _: &QueuedMessage) -> Option<(UnixMs, &'static str)> {
        None
    }
    /// Returns what the scheduler is doing with a message.
    fn scheduler_state(&self, _: PartitionId, _: MessageId) -> pb::SchedulerState {
        pb::SchedulerState::Unspecified
    }
    /// Says why a message is untried, if its destination is the reason.
    fn why_waiting(&self, _: MessageId) -> Option<String> {
        None
    }
    /// Returns the names under which the [`Hints`] about the servers of a domain or an address are kept.
    async fn next_hop_names(&self, _domain_or_address: &str) -> Vec<String> {
        Vec::new()
    }
    /// Applies an operator's action, such as a hold or a bounce, to these members of a message.
    /// This node leads the partition.
    ///
    /// # Errors
    /// Why nothing was changed, for the operator.
    async fn apply(
        &self,
        _: &Partition,
        _: MessageId,
        _: &[Selected],
        _: &QueueAction,
    ) -> Result<(), String> {
        Err(HookError::Starting.to_string())
    }
    /// Logs that a message of another cluster has entered the queue under this id.
    fn log_import(&self, _: MessageId, _: &Import) {}
    /// Runs a program on this machine for another node.
    ///
    /// # Errors
    /// Why it did not run.
    async fn run_program(
        &self,
        _: BoxStream<'static, pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        Err(HookError::Starting.to_string())
    }
}

/// A part that keeps *hints*: what it has learned about destinations from earlier attempts, such as
/// that a host is down, or the answer to a callout.
pub trait Hints: Send + Sync {
    /// Lists or clears the hints about a name, or all hints if it is empty.
    fn list_or_clear_hints(&self, _name: &str, _: DestinationAction) -> Vec<pb::Remembered> {
        Vec::new()
    }
}

/// The state that nodes share outside the replicated logs.
#[async_trait]
pub trait SoftState: Send + Sync {
    /// Applies an update from another node.
    fn receive(&self, _: pb::ClientNews) {}
    /// Returns everything that the node knows about a topic, in pages. Returns `None` if the topic is
    /// unknown, or the other node has to ask again later.
    async fn snapshot(&self, _topic: &str) -> Option<Vec<pb::ClientNews>> {
        None
    }
}

/// The amounts of mail on all nodes, as far as this one knows them.
pub trait TrafficHistory: Send + Sync {
    /// Returns the samples of the last day.
    fn samples(&self) -> Vec<pb::TrafficSample> {
        Vec::new()
    }
    fn summary(&self, _: Period) -> pb::TrafficReply {
        pb::TrafficReply::default()
    }
}

/// A delivery that has sent its final dot or started its program, and waits for the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unanswered {
    pub partition: PartitionId,
    pub message: MessageId,
    /// The best host, or else the name of the transport.
    pub destination: String,
    pub hosts: Vec<String>,
    pub domains: Vec<String>,
}

/// The action on the state that a node has learned about a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DestinationAction {
    Show,
    Forget,
}
/// Why a node has not answered an operator's request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HookError {
    #[error("this node is starting: try again in a second")]
    Starting,
    /// The cluster cannot do this now, for example because it has no majority.
    #[error("{0}")]
    Unavailable(String),
    /// The request is wrong. The text says what was expected.
    #[error("{0}")]
    Invalid(String),
    /// The request is not possible in the current state.
    #[error("{0}")]
    Refused(String),
}

impl From<HookError> for Status {
    fn from(error: HookError) -> Self {
        match error {
            HookError::Starting | HookError::Unavailable(_) => Self::unavailable(error.to_string()),
            HookError::Invalid(text) => Self::invalid_argument(text),
            HookError::Refused(text) => Self::failed_precondition(text),
        }
    }
}
