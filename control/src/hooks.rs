//! The interfaces between the control plane and the node that it runs in.
//!
//! This crate knows nothing about SMTP, the policy or deliveries. The node implements the traits
//! here, one for each area, and passes them in as [`NodeHooks`]. Most default methods behave like a
//! node that lacks the feature. A method whose summary ends in "Blocks" may compute for long, and
//! must not run on a thread of the asynchronous runtime.
//!
//! The seven traits that make up [`NodeHooks`] come first, and their errors follow. The last two
//! traits are for objects that the node hands out: [`Compiled`] is a policy with its tables, and
//! [`DryRun`] is a simulated SMTP session.

use std::{any::Any, collections::BTreeSet, io, net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::tz::TimeZone;
use ppsw_base::{
    MessageId, PartitionId, Review, UnixMs,
    people::{Cause, Entry, Moment},
};
use ppsw_interface::{DestinationAction, QueueAction, Unanswered, deferrals::Deferrals};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Import, Observer, Partition, QueuedMessage, Selected};
use tokio::net::TcpStream;
use tonic::Status;

use crate::versions::Files;

/// A grace period, as the part of the node that handles mail gets it.
pub struct GracePeriod {
    /// The change and the end of the period. The number is 0 unless this is a standing rule.
    pub rule: pb::StandingRule,
    /// The configuration before the change, or `None` if this node does not have it yet.
    pub baseline: Option<Arc<dyn Compiled>>,
    pub deferrals: Arc<Deferrals>,
}

/// The functions of the node that the control plane calls.
pub trait NodeHooks:
    DrainHooks
    + HealingHooks
    + StatusHooks
    + SharedStateHooks
    + QueueHooks
    + ConfigurationHooks
    + DiagnosticHooks
{
}

impl<T> NodeHooks for T where
    T: DrainHooks
        + HealingHooks
        + StatusHooks
        + SharedStateHooks
        + QueueHooks
        + ConfigurationHooks
        + DiagnosticHooks
{
}

/// The functions by which the control plane drains a node.
pub trait DrainHooks: Send + Sync + 'static {
    /// Starts or ends a drain. A draining node is not ready, refuses new sessions, and finishes
    /// running transactions.
    fn set_draining(&self, draining: bool);
    /// Returns the number of SMTP sessions with an open transaction.
    fn open_transactions(&self) -> usize;
    /// Whether routers send clients to this node because it announces an anycast address.
    fn is_announced(&self) -> bool {
        false
    }
    /// Says how the node should treat its anycast addresses.
    fn set_announcement(&self, _announcement: Announcement) {}
    /// Returns the number of delivery attempts that are running for a partition.
    fn attempts_in_flight(&self, partition: PartitionId) -> usize;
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
}

/// The steps by which a draining node gives up its anycast addresses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Announcement {
    /// The addresses are announced, and new clients are let in.
    #[default]
    Open,
    /// The addresses are announced for the sake of open sessions, and new clients have to wait.
    Held,
    /// The addresses are no longer announced.
    Withdrawn,
}

/// The functions by which a node finds its own faults, and does work that another node cannot.
#[async_trait]
pub trait HealingHooks: Send + Sync + 'static {
    /// Tests the resolver, the scanners that have failed here, and those with these names. Returns
    /// the results that are compared with those of the peers, if the node has any.
    async fn check_services(&self, _scanners: &[String], _has_peers: bool) -> Vec<pb::SelfCheck> {
        Vec::new()
    }
    /// Returns the faults that mail has revealed. Strangers can cause these, so they do not make
    /// the node defer new mail and hand over its partitions.
    fn faults(&self) -> Vec<pb::NodeFault> {
        Vec::new()
    }
    /// Returns the mail servers that take this node's mail only from the addresses of peers.
    fn detours(&self) -> Vec<pb::Detour> {
        Vec::new()
    }
    /// Returns the response of this node's name servers, unless they fail.
    async fn resolve(&self, _request: pb::ResolveRequest) -> Option<Bytes> {
        None
    }
    /// Connects to a mail server as for this node's own mail. Also returns the name to greet with.
    ///
    /// # Errors
    /// `NetworkUnreachable` without a route or this source address, or else the network's error.
    async fn connect(
        &self,
        _egress: &pb::Egress,
        _to: SocketAddr,
    ) -> io::Result<(TcpStream, String)> {
        Err(io::ErrorKind::NetworkUnreachable.into())
    }
}

/// The facts that a node reports about itself.
pub trait StatusHooks: Send + Sync + 'static {
    /// Returns the mail of all nodes in the last day, as far as this one knows it.
    fn traffic(&self) -> Vec<pb::TrafficSample> {
        Vec::new()
    }
    /// Sums up the mail of all nodes in a period, as far as this one knows it.
    fn traffic_in(&self, _period: pb::traffic_request::Period) -> pb::TrafficReply {
        pb::TrafficReply::default()
    }
    /// Returns how the steps that mail depends on have fared, with the mail that waits for them.
    fn flow_steps(&self, _waiting: &ppsw_interface::flow::Waiting) -> Vec<pb::StepReport> {
        Vec::new()
    }
    /// Returns the time zone of the organisation.
    fn time_zone(&self) -> TimeZone {
        TimeZone::UTC
    }
    /// Returns what the node refuses because of its load, if anything.
    fn shedding(&self) -> Option<pb::Shedding>;
    /// Returns what the running configuration lacks for the listeners of the node.
    fn unconfigured(&self) -> Unconfigured {
        Unconfigured::default()
    }
    /// Describes how clients reach the node. Returns `None` while the node starts.
    fn entrance(&self) -> Option<pb::EntranceReport> {
        None
    }
    /// Returns the ways in which the running policy is an open relay.
    fn open_relays(&self) -> Vec<String> {
        Vec::new()
    }

    /// Describes each statement for which the relay guard has deferred mail.
    fn deferred_relays(&self) -> Vec<String> {
        Vec::new()
    }

    /// Says whether the running version may be an open relay, which turns the relay guard off.
    fn allow_open_relay(&self, _is_allowed: bool) {}
    /// Whether the running policy defers recipients because it has no user yet.
    fn awaits_users(&self) -> bool {
        false
    }
    /// Whether the running policy keeps soft bounce on, whatever the standing rules say.
    fn has_soft_bounce_option(&self) -> bool {
        false
    }
    /// Returns the results of this process's deliveries. The spool counts accepted messages.
    fn delivered(&self) -> pb::Totals;
    /// Returns the certificates that mail clients see, and the CAs for theirs.
    fn certificates(&self) -> Vec<pb::CertificateInfo> {
        Vec::new()
    }
    /// Returns the destinations that throttle the cluster, or whose limits make mail wait.
    fn slowed(&self) -> Vec<pb::SlowedDestination> {
        Vec::new()
    }
    /// Returns who has sent to most recipients through this node.
    fn busy_senders(&self) -> pb::BusySenders {
        pb::BusySenders::default()
    }
}

/// The soft state that nodes share outside the replicated logs.
#[async_trait]
pub trait SharedStateHooks: Send + Sync + 'static {
    /// Lends a part of this node's allowance under cluster-wide rate limits to another node.
    fn lend(&self, shares: &[pb::RateShare]) -> pb::BorrowReply {
        pb::BorrowReply { lent: vec![0; shares.len()], recent: Vec::new() }
    }
    /// Merges another node's news about what clients have done there into this node's state.
    fn apply_update(&self, update: pb::ClientNews) {
        let _ = update;
    }
    /// Returns everything that the node knows about a topic of shared state, in pages. Returns
    /// `None` if the topic is unknown, or the node is still starting.
    async fn snapshot(&self, _topic: &str) -> Option<Vec<pb::ClientNews>> {
        None
    }
    /// Returns what is known about clients.
    ///
    /// # Errors
    /// See [`HookError`].
    fn list_clients(
        &self,
        _request: &pb::ListClientsRequest,
    ) -> Result<pb::ListClientsReply, HookError> {
        Ok(pb::ListClientsReply::default())
    }
    /// Forgets the reputation of clients, here and soon on the other nodes.
    ///
    /// # Errors
    /// See [`HookError`].
    fn forget_clients(&self, _network: &str) -> Result<pb::ForgetClientsReply, HookError> {
        Ok(pb::ForgetClientsReply::default())
    }
}

/// The operations on queued messages that need the deliverer or the mail log.
#[async_trait]
pub trait QueueHooks: Send + Sync + 'static {
    /// Returns when a message will be given up, if that is known.
    fn expiry(&self, message: &QueuedMessage) -> Option<UnixMs> {
        let _ = message;
        None
    }
    /// Returns until when something keeps a message from failing, and the reason.
    fn not_before(&self, _message: &QueuedMessage) -> Option<(UnixMs, &'static str)> {
        None
    }
    /// Returns what the scheduler is doing with a message.
    fn scheduler_state(&self, _partition: PartitionId, _message: MessageId) -> pb::SchedulerState {
        pb::SchedulerState::Unspecified
    }
    /// Returns a function that says why a message is untried, if its destination is the reason.
    fn why_waiting(&self) -> Box<dyn Fn(MessageId) -> Option<String> + Send + Sync> {
        Box::new(|_| None)
    }
    /// Applies an operator's action, such as a hold or a bounce, to these members of a message.
    /// This node leads the partition.
    ///
    /// # Errors
    /// Why nothing was changed, for the operator.
    async fn operate(
        &self,
        partition: Partition,
        message: MessageId,
        selected: &[Selected],
        wanted: &QueueAction,
    ) -> Result<(), String>;
    /// Logs that a message of another cluster has entered the queue under the id `message`.
    fn imported(&self, message: MessageId, import: &Import);
    /// Forgets which hosts were unreachable, because an operator wants to retry.
    fn forget_hosts(&self);
    /// Returns what this node has learned about a destination, or about all if `name` is empty.
    fn destination(&self, _name: &str, _action: DestinationAction) -> Vec<pb::Remembered> {
        Vec::new()
    }
    /// Runs a program on this machine for another node.
    ///
    /// # Errors
    /// Why it did not run.
    async fn run_program(
        &self,
        _pieces: BoxStream<'static, pb::ProgramPiece>,
    ) -> Result<pb::ProgramEnd, String> {
        Err("this node runs no programs".to_owned())
    }
    /// Returns the observer that records what happens to the messages of all partitions.
    fn observer(&self) -> Option<Arc<dyn Observer>> {
        None
    }
}

/// The policy, the tables and the managed domains of a node.
#[async_trait]
pub trait ConfigurationHooks: Send + Sync + 'static {
    /// Returns the names of all personalities in the policy.
    fn personalities(&self) -> Vec<String>;
    /// Describes the users' settings that older releases have stored, and that cannot be assigned
    /// to one person with certainty. Each text tells the operator how to assign or erase them.
    async fn unclear_records(&self) -> Vec<String> {
        Vec::new()
    }
    /// Returns everything that the cluster keeps about a person, as JSON.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn show_user(&self, _user: String) -> Result<String, HookError> {
        Err(HookError::Starting)
    }
    /// Renames, removes or restores users.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn change_user(
        &self,
        _by: String,
        _request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, HookError> {
        Err(HookError::Starting)
    }
    /// Compiles the files of a version into a configuration. This uses a thread of its own, because
    /// large tables take seconds. Unchanged tables are shared with other configurations.
    ///
    /// # Errors
    /// The errors in the files, or why they cannot be read.
    async fn compile(&self, files: Files) -> Result<Arc<dyn Compiled>, CompileError>;
    /// Returns the running configuration. `None` while the node starts.
    fn running(&self) -> Option<Arc<dyn Compiled>>;
    /// Compares `new` with the running configuration, on samples of the queue and the mail log.
    ///
    /// # Errors
    /// The node is starting.
    async fn assess(
        &self,
        _new: Arc<dyn Compiled>,
        _partitions: Vec<Partition>,
    ) -> Result<pb::PushImpact, HookError> {
        Err(HookError::Starting)
    }
    /// Sets the grace periods that are in force, the oldest first. The mail that they have deferred
    /// is retried whenever `revision` changes.
    fn set_grace(&self, _periods: Vec<GracePeriod>, _revision: u64) {}
    /// Lists up to `limit` differences between two contents of a file. `None` is a missing file.
    fn diff(
        &self,
        path: &str,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> pb::FileDiff;
    /// Removes what is too old from the history of a domain or list.
    fn trim_history(&self, history: Bytes, _now: UnixMs) -> Bytes {
        history
    }
    /// Returns the managed domain with the name `only`, or all of them if that is empty.
    ///
    /// # Errors
    /// See [`HookError`].
    fn domains(&self, only: &str) -> Result<Vec<pb::DomainInfo>, HookError>;
    /// Fetches the file of a domain now. `force` accepts it even if it has shrunk.
    ///
    /// # Errors
    /// See [`HookError`]. A file with errors is a result, not an error.
    async fn fetch_domain(
        &self,
        domain: &str,
        force: bool,
    ) -> Result<pb::FetchDomainReply, HookError>;
    /// Checks a domain in detail. `mail` sends the result to its managers as well.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn check_domain(
        &self,
        domain: &str,
        mail: bool,
    ) -> Result<pb::CheckDomainReply, HookError>;
}

/// The explanations, traces and searches that operators ask for.
#[async_trait]
pub trait DiagnosticHooks: Send + Sync + 'static {
    /// Returns what other mail servers see of this node.
    ///
    /// # Errors
    /// The node is starting.
    fn appearance(&self) -> Result<pb::NodeAppearance, HookError> {
        Err(HookError::Starting)
    }
    /// Checks the DNS of a domain, or of all domains if `domain` is empty.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn check_dns(
        &self,
        _nodes: Appearances,
        _domain: &str,
    ) -> Result<Vec<pb::DnsFinding>, HookError> {
        Err(HookError::Starting)
    }
    /// Whether one of our host names has TLSA records by which senders verify its certificate.
    ///
    /// # Errors
    /// The node is starting, or the DNS gives no answer.
    async fn has_tlsa(&self, _host: &str) -> Result<bool, HookError> {
        Err(HookError::Starting)
    }
    /// Sums up the reports that have arrived for a domain.
    fn reports(&self, _domain: &str) -> Vec<pb::ReportedSource> {
        Vec::new()
    }
    /// Returns the records that a domain should publish, as a zone file.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn dns_records(&self, _nodes: Appearances, _domain: &str) -> Result<String, HookError> {
        Err(HookError::Starting)
    }
    /// Explains where mail for an address would go. `files` replace the running configuration.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn route(
        &self,
        request: pb::RouteRequest,
        files: Option<Files>,
    ) -> Result<pb::RouteReply, HookError>;
    /// Streams the dialogue of matching SMTP sessions, until it is dropped or its time is up.
    ///
    /// # Errors
    /// See [`HookError`].
    fn trace(
        &self,
        request: &pb::TraceRequest,
    ) -> Result<BoxStream<'static, pb::TracePage>, HookError>;
    /// Searches the mail log of this node, its message history, or both.
    ///
    /// # Errors
    /// A condition is invalid. The text says what was expected.
    fn search_mail_log(
        &self,
        _query: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, HookError> {
        Err(HookError::Refused("this node has no mail log".to_owned()))
    }
    /// Starts a dry run of an SMTP session. `files` replace the running configuration.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn begin_dry_run(
        &self,
        open: pb::SessionOpen,
        files: Option<Files>,
    ) -> Result<Box<dyn DryRun>, HookError>;
}

/// The gaps in the configuration of a node's listeners, which keep the node from being ready.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unconfigured {
    /// There is no policy at all.
    pub lacks_policy: bool,
    /// Texts for operators that name each gap and its remedy.
    pub reasons: Vec<String>,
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

/// The appearance of each node by its number, or `None` if it has not answered.
pub type Appearances = std::collections::BTreeMap<u64, Option<pb::NodeAppearance>>;

impl From<HookError> for Status {
    fn from(error: HookError) -> Self {
        match error {
            HookError::Starting | HookError::Unavailable(_) => Self::unavailable(error.to_string()),
            HookError::Invalid(text) => Self::invalid_argument(text),
            HookError::Refused(text) => Self::failed_precondition(text),
        }
    }
}

/// Why files could not be compiled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompileError {
    /// The files have errors. Lists all of them.
    Wrong(Vec<String>),
    /// The files cannot be read on this node.
    Unread(String),
}

/// A compiled configuration that the node can switch to.
#[async_trait]
pub trait Compiled: Any + Send + Sync {
    /// Returns the path and the number of entries of each table.
    fn tables(&self) -> Vec<(String, u64)>;
    /// Returns the number of entries in all tables.
    fn entries(&self) -> u64 {
        self.tables().iter().map(|(_, entries)| entries).sum()
    }
    /// Returns the number of entries in the table at a path.
    fn entries_of(&self, path: &str) -> u64;
    /// Returns a configuration in which a table of a domain or list has another content. The cost
    /// depends only on the size of that table. Blocks.
    ///
    /// # Errors
    /// The errors in the content.
    fn with_table(
        &self,
        path: &str,
        content: &[u8],
        review: &Review,
    ) -> Result<Arc<dyn Compiled>, CompileError>;
    /// Returns the memory that the tables need.
    fn bytes(&self) -> u64;
    /// Returns the feature level that all members need in order to run it. Blocks.
    fn feature_level(&self) -> u32 {
        0
    }
    /// Returns the ways in which the policy is an open relay.
    async fn objections(&self) -> Vec<String>;
    /// Looks up a key in all the ways that the policy could, or in the order that `search` names.
    /// `None` if there is no such table or order.
    fn look_up(&self, table: &str, key: &str, search: &str) -> Option<pb::GetReply>;
    /// Returns a name and all logins of the same person, the usual one first.
    fn synonyms(&self, name: &str) -> Vec<String> {
        vec![name.to_owned()]
    }
    /// Returns the table entries that record which users arrive and leave if `after` replaces this
    /// configuration. Blocks.
    ///
    /// They must be stored before the switch, so that a new owner of an address is not taken for
    /// the previous one. If `edited` names tables, no others differ. If it is empty, any may.
    fn turnover(&self, _after: &dyn Compiled, _edited: &[String], _moment: Moment) -> Vec<Entry> {
        Vec::new()
    }
    /// Describes the people who have a mailbox but no password if `after` replaces this version.
    fn removed_passwords(&self, _after: &dyn Compiled, _cause: Cause) -> Vec<String> {
        Vec::new()
    }
    /// Describes each password, right and relay network that a rollback to `earlier` brings back.
    async fn revived_by(&self, _earlier: &dyn Compiled) -> Vec<String> {
        Vec::new()
    }
    /// Returns the times at which release 0.5.0 may have mistaken a user with a new password for a
    /// new user. Blocks.
    ///
    /// If a password was removed and later reissued, that release took its user for a new owner of
    /// the address, and withheld their queued mail. The stored history does not say whether the
    /// mailbox stayed. So the caller finds the configurations from each of these times, which are
    /// in Unix milliseconds, and passes them to [`Self::free_withheld_mail`].
    fn doubtful_arrivals(&self) -> BTreeSet<u64> {
        BTreeSet::new()
    }
    /// Returns the entries that release the mail which was withheld at one of the
    /// [`Self::doubtful_arrivals`]. `push` has the versions before and after that time. It is
    /// `None` if only `users/passwd` was changed then. Blocks.
    fn free_withheld_mail(&self, _at_ms: u64, _push: Option<[&dyn Compiled; 2]>) -> Vec<Entry> {
        Vec::new()
    }
    /// Returns the value of the policy's option `grace_period`.
    fn grace_period(&self) -> Option<Duration> {
        None
    }
    /// Whether the table at a path has a source that has never succeeded.
    fn awaits(&self, _path: &str) -> bool {
        false
    }
    /// Returns the form in which the configuration is kept for a grace period, if that differs.
    fn as_baseline(&self) -> Option<Arc<dyn Compiled>> {
        None
    }
    /// Returns this baseline with the edits of the tables at `paths` that have turned `before` into
    /// `after`, or `None` if they do not concern it. Blocks.
    fn with_edits_of(
        &self,
        _before: &dyn Compiled,
        _after: &dyn Compiled,
        _paths: &[String],
    ) -> Option<Arc<dyn Compiled>> {
        None
    }
    /// Returns the memory that the tables of `others` need besides these. Blocks.
    fn extra_bytes_of(&self, _others: &[&dyn Compiled]) -> u64 {
        0
    }
    /// Counts the entries of tables that neither of the `others` has. Blocks.
    fn entries_unlike(&self, _others: [&dyn Compiled; 2]) -> u64 {
        0
    }
    /// Activates the configuration. Running sessions use it from their next command on.
    fn activate(&self);
}

/// A dry run of an SMTP session, which ends when this is dropped.
#[async_trait]
pub trait DryRun: Send {
    /// Returns the greeting.
    async fn banner(&mut self) -> pb::SessionStep;
    /// Returns the answer to a line of the client. Not called after a step that closes the session.
    ///
    /// # Errors
    /// Why this is not a valid line, for the operator.
    async fn line(&mut self, line: String) -> Result<pb::SessionStep, String>;
    /// Takes the next part of a message. Returns the answer after the last one.
    async fn content(&mut self, part: pb::SessionContent) -> Option<pb::SessionStep>;
}
