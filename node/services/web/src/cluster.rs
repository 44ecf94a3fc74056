//! The interface between the management pages and the node that serves them.
//!
//! The node implements [`Cluster`], and the tests of the pages use a fake. The mail log and the
//! queue are reached through its supertrait, [`Services`].

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_base::people::{Entry, Moment};
use ppsw_control::versions::{NewLines, Stamp};
use ppsw_list_rules::List;
use ppsw_policy::Configuration;
use ppsw_proto::control::{DnsFinding, ReportedSource};
use zeroize::Zeroizing;

use crate::services::Services;

/// Computes the entries that rename, remove or restore people. It is repeated after a conflict.
pub type Operation =
    Box<dyn Fn(&Configuration, Moment) -> Result<Vec<Entry>, String> + Send + Sync>;

/// The cluster, as one of its nodes sees it.
#[async_trait]
pub trait Cluster: Services + 'static {
    // The configuration.

    /// Returns the policy and tables that this node uses now.
    fn configuration(&self) -> Arc<Configuration>;

    /// Returns the domains in which a user `anna` has the address `anna@…`. Managers are known by
    /// these addresses.
    fn user_domains(&self) -> Vec<String>;

    /// Returns the content of a file in the active configuration, if it exists.
    ///
    /// # Errors
    /// Fails if the file cannot be read. The text is shown to the user.
    async fn read(&self, path: &str) -> Result<Option<Bytes>, String>;

    /// Returns the current point in the history of the cluster's state.
    /// A caller takes it before reading tables, so that [`Self::write`] can detect conflicts.
    fn stamp(&self) -> Stamp;

    /// Changes lines of tables on all nodes at once.
    ///
    /// # Errors
    /// Fails if the change conflicts with another, is refused, or cannot be confirmed.
    async fn write(&self, new: NewLines) -> Result<(), WriteError>;

    /// Stores the result of an operation on people.
    ///
    /// # Errors
    /// Fails if the change conflicts with another, is refused, or cannot be confirmed.
    async fn change_people(
        &self,
        by: &str,
        reason: &str,
        operation: Operation,
    ) -> Result<(), WriteError>;

    // Logins.

    /// Whether the browser session with the ID `login` has been ended. `revision` is the
    /// [`Stamp::revision`] at which it began.
    fn has_login_ended(&self, user: &str, login: &str, revision: u64) -> bool;

    /// Ends a login on all nodes.
    ///
    /// # Errors
    /// After an error, the login may still be valid.
    async fn end_login(&self, user: &str, login: &str) -> Result<(), WriteError>;

    /// Checks a user's password.
    ///
    /// # Errors
    /// Fails if the password is wrong or cannot be checked, or if the client is blocked.
    async fn check_password(
        &self,
        client: IpAddr,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<(), SignInError>;

    // The status of domains, users and addresses.

    /// Compares the DNS of a domain with the cluster. `None` if this node cannot do that now.
    async fn check_dns(&self, domain: &str) -> Option<Vec<DnsFinding>>;

    /// Sums up the DMARC and TLS reports that have arrived for a domain.
    fn reports(&self, domain: &str) -> Vec<ReportedSource>;

    /// Whether administrators have locked a user.
    fn is_locked(&self, user: &str) -> bool;

    /// Routes an address, and returns why it is undeliverable. Returns `None` if it is
    /// deliverable, or if that cannot be decided now.
    async fn fault(&self, address: &str) -> Option<String>;

    /// Returns the URL from which the aliases of a domain are fetched, if they are.
    fn fetched_from(&self, domain: &str) -> Option<String>;

    // Mailing lists.

    /// Lists the messages that wait for a moderator of a list.
    async fn held(&self, list: &List<'_>) -> Waiting;

    /// Counts the messages that wait for the moderators of the lists in a domain, by list. Some may
    /// be missed.
    async fn held_counts(&self, domain: &str) -> BTreeMap<String, usize>;

    /// Returns the beginning of a message that [`Self::held`] has listed, if a reachable node has
    /// it.
    async fn held_content(&self, id: &str, bytes_max: usize) -> Option<Vec<u8>>;

    /// Applies the decision of the moderator `by` to a held message. The author of a rejected one
    /// gets `reason`. Returns `Ok(false)` if the message was already moderated.
    ///
    /// # Errors
    /// Fails if the decision cannot be applied.
    async fn decide(
        &self,
        list: &List<'_>,
        id: &str,
        decision: Decision,
        by: &str,
        reason: &str,
    ) -> Result<bool, String>;

    /// Answers an address as if it had written to the list's `-subscribe` address, within the same
    /// limits.
    ///
    /// # Errors
    /// Fails if the request cannot be handled. The text is shown to the user.
    async fn ask_to_subscribe(&self, list: &List<'_>, address: &str) -> Result<(), String>;

    // The clock.

    /// Returns the time in milliseconds since 1970.
    fn now_ms(&self) -> u64;
}

/// The messages that wait for the moderators of a list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Waiting {
    pub messages: Vec<Held>,
    /// The whole queue was searched. During a failover, a part of it has no leader.
    pub is_complete: bool,
    /// There are too many to list them all.
    pub has_more: bool,
}

/// A message that waits for a moderator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    pub id: String,
    pub received_ms: u64,
    /// The reason why the message needs a moderator.
    pub reason: String,
    /// The sender in its envelope.
    pub sender: String,
    /// The size of the message in bytes.
    pub size: u64,
}

/// Decision of a moderator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Approve,
    /// The message is returned to its author.
    Reject,
    Discard,
}

/// Why tables were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("somebody else has changed this at the same time")]
    Changed,
    /// The change is not acceptable, for these reasons.
    #[error("{}", .0.join("\n"))]
    Refused(Vec<String>),
    /// The cluster could not make or confirm the change.
    #[error("{0}")]
    Unable(String),
}

/// Why a user cannot sign in with a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignInError {
    #[error("The user name or the password is wrong.")]
    Wrong,
    #[error("Too many failed sign-ins from your network. Try again in ten minutes.")]
    Blocked,
    #[error("Passwords cannot be checked at the moment. Try again later.")]
    Unavailable,
}
