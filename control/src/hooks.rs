//! What the control plane needs of its node from the start, or of several parts together.
//!
//! This crate knows nothing about the policy's language, so the node compiles and explains it.
//! A method whose summary ends in "Blocks" may compute for long, and must not run on a thread of the
//! asynchronous runtime.

use std::{any::Any, collections::BTreeSet, io, net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;
use jiff::tz::TimeZone;
use ppsw_base::{
    Review, UnixMs,
    people::{Cause, Entry, Moment},
};
use ppsw_interface::{deferrals::Deferrals, parts::HookError};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Observer, Partition};
use tokio::net::TcpStream;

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
pub trait NodeHooks: ConfigurationHooks + DiagnosticHooks + HealingHooks {}

impl<T: ConfigurationHooks + DiagnosticHooks + HealingHooks> NodeHooks for T {}

/// The functions by which a node finds its own faults, and does work that another node cannot.
#[async_trait]
pub trait HealingHooks: Send + Sync + 'static {
    /// Tests the resolver, the scanners that have failed here, and those with these names. Returns
    /// the results that are compared with those of the peers, if the node has any.
    async fn check_services(&self, scanners: &[String], has_peers: bool) -> Vec<pb::SelfCheck>;
    /// Returns the faults that mail has revealed. Strangers can cause these, so they do not make
    /// the node defer new mail and hand over its partitions.
    fn faults(&self) -> Vec<pb::NodeFault>;
    /// Takes note of the crashes at another node. Delivery must know the suspects before it starts.
    fn learn_crashes(&self, crashes: &pb::CrashNews);
    /// Returns the response of this node's name servers, unless they fail.
    async fn resolve(&self, request: pb::ResolveRequest) -> Option<Bytes>;
    /// Connects to a mail server as for this node's own mail. Also returns the name to greet with.
    ///
    /// # Errors
    /// `NetworkUnreachable` without a route or this source address, or else the network's error.
    async fn connect(&self, egress: &pb::Egress, to: SocketAddr)
    -> io::Result<(TcpStream, String)>;
}

/// The policy, the tables and the managed domains of a node.
#[async_trait]
pub trait ConfigurationHooks: Send + Sync + 'static {
    /// Returns the time zone of the organisation.
    fn time_zone(&self) -> TimeZone;
    /// Returns what the running configuration lacks for the listeners of the node.
    fn unconfigured(&self) -> Unconfigured;
    /// Returns the ways in which the running policy is an open relay.
    fn open_relays(&self) -> Vec<String>;
    /// Describes each statement for which the relay guard has deferred mail.
    fn deferred_relays(&self) -> Vec<String>;
    /// Says whether the running version may be an open relay, which turns the relay guard off.
    fn allow_open_relay(&self, is_allowed: bool);
    /// Whether the running policy defers recipients because it has no user yet.
    fn awaits_users(&self) -> bool;
    /// Whether the running policy keeps soft bounce on, whatever the standing rules say.
    fn has_soft_bounce_option(&self) -> bool;
    /// Returns the names of all personalities in the policy.
    fn personalities(&self) -> Vec<String>;
    /// Describes the users' settings that older releases have stored, and that cannot be assigned
    /// to one person with certainty. Each text tells the operator how to assign or erase them.
    async fn unclear_records(&self) -> Vec<String>;
    /// Returns everything that the cluster keeps about a person, as JSON.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn show_user(&self, user: String) -> Result<String, HookError>;
    /// Renames, removes or restores users.
    ///
    /// # Errors
    /// See [`HookError`].
    async fn change_user(
        &self,
        by: String,
        request: pb::ChangeUserRequest,
    ) -> Result<pb::ChangeUserReply, HookError>;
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
        new: Arc<dyn Compiled>,
        partitions: Vec<Partition>,
    ) -> Result<pb::PushImpact, HookError>;
    /// Sets the grace periods that are in force, the oldest first. The mail that they have deferred
    /// is retried whenever `revision` changes.
    fn set_grace(&self, periods: Vec<GracePeriod>, revision: u64);
    /// Lists up to `limit` differences between two contents of a file. `None` is a missing file.
    fn diff(
        &self,
        path: &str,
        before: Option<&[u8]>,
        after: Option<&[u8]>,
        limit: usize,
    ) -> pb::FileDiff;
    /// Removes what is too old from the history of a domain or list.
    fn trim_history(&self, history: Bytes, now: UnixMs) -> Bytes;
}

/// The explanations, traces and searches that operators ask for.
#[async_trait]
pub trait DiagnosticHooks: Send + Sync + 'static {
    /// Returns the observer that records what happens to the messages of all partitions.
    fn observer(&self) -> Option<Arc<dyn Observer>>;
    /// Sums up the reports that have arrived for a domain.
    fn reports(&self, domain: &str) -> Vec<pb::ReportedSource>;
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
        query: &pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, HookError>;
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
    fn feature_level(&self) -> u32;
    /// Returns the ways in which the policy is an open relay.
    async fn objections(&self) -> Vec<String>;
    /// Looks up a key in all the ways that the policy could, or in the order that `search` names.
    /// `None` if there is no such table or order.
    fn look_up(&self, table: &str, key: &str, search: &str) -> Option<pb::GetReply>;
    /// Returns a name and all logins of the same person, the usual one first.
    fn synonyms(&self, name: &str) -> Vec<String>;
    /// Returns the table entries that record which users arrive and leave if `after` replaces this
    /// configuration. Blocks.
    ///
    /// They must be stored before the switch, so that a new owner of an address is not taken for
    /// the previous one. If `edited` names tables, no others differ. If it is empty, any may.
    fn turnover(&self, after: &dyn Compiled, edited: &[String], moment: Moment) -> Vec<Entry>;
    /// Describes the people who have a mailbox but no password if `after` replaces this version.
    fn removed_passwords(&self, after: &dyn Compiled, cause: Cause) -> Vec<String>;
    /// Describes each password, right and relay network that a rollback to `earlier` brings back.
    async fn revived_by(&self, earlier: &dyn Compiled) -> Vec<String>;
    /// Returns the times at which release 0.5.0 may have mistaken a user with a new password for a
    /// new user. Blocks.
    ///
    /// If a password was removed and later reissued, that release took its user for a new owner of
    /// the address, and withheld their queued mail. The stored history does not say whether the
    /// mailbox stayed. So the caller finds the configurations from each of these times, which are
    /// in Unix milliseconds, and passes them to [`Self::free_withheld_mail`].
    fn doubtful_arrivals(&self) -> BTreeSet<u64>;
    /// Returns the entries that release the mail which was withheld at one of the
    /// [`Self::doubtful_arrivals`]. `push` has the versions before and after that time. It is
    /// `None` if only `users/passwd` was changed then. Blocks.
    fn free_withheld_mail(&self, at_ms: u64, push: Option<[&dyn Compiled; 2]>) -> Vec<Entry>;
    /// Returns the value of the policy's option `grace_period`.
    fn grace_period(&self) -> Option<Duration>;
    /// Whether the table at a path has a source that has never succeeded.
    fn awaits(&self, path: &str) -> bool;
    /// Returns the form in which the configuration is kept for a grace period, if that differs.
    fn as_baseline(&self) -> Option<Arc<dyn Compiled>>;
    /// Returns this baseline with the edits of the tables at `paths` that have turned `before` into
    /// `after`, or `None` if they do not concern it. Blocks.
    fn with_edits_of(
        &self,
        before: &dyn Compiled,
        after: &dyn Compiled,
        paths: &[String],
    ) -> Option<Arc<dyn Compiled>>;
    /// Returns the memory that the tables of `others` need besides these. Blocks.
    fn extra_bytes_of(&self, others: &[&dyn Compiled]) -> u64;
    /// Counts the entries of tables that neither of the `others` has. Blocks.
    fn entries_unlike(&self, others: [&dyn Compiled; 2]) -> u64;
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
