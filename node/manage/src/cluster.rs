//! The interface between the pages and their node.

use std::{net::IpAddr, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_control::versions::{NewLines, Stamp};
use ppsw_lists::List;
use ppsw_policy::Configuration;
use zeroize::Zeroizing;

/// The cluster, as one of its nodes sees it.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns the policy and tables that this node uses now.
    fn configuration(&self) -> Arc<Configuration>;
    /// Returns the domains in which a user `anna` has the address `anna@…`. Managers are known by these addresses.
    fn user_domains(&self) -> Vec<String>;
    /// Returns the content of an active file. `None`: there is none.
    ///
    /// # Errors
    /// Why it is not known, for the user.
    async fn read(&self, path: &str) -> Result<Option<Bytes>, String>;
    /// Returns the current point in the history of the cluster's state.
    fn stamp(&self) -> Stamp;
    /// Changes lines of tables on all nodes at once.
    ///
    /// # Errors
    /// Why nothing has changed, as far as that is known.
    async fn write(&self, new: NewLines) -> Result<(), WriteError>;
    /// Whether a login has ended that began at this revision of the state.
    fn has_login_ended(&self, user: &str, login: &str, revision: u64) -> bool;
    /// Ends a login on all nodes.
    ///
    /// # Errors
    /// Why it may still be valid.
    async fn end_login(&self, user: &str, login: &str) -> Result<(), WriteError>;
    /// Checks a user's password.
    ///
    /// # Errors
    /// Why this user cannot sign in.
    async fn check_password(
        &self,
        client: IpAddr,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<(), SignInError>;
    /// Whether administrators have locked a user.
    fn is_locked(&self, user: &str) -> bool;
    /// Returns why mail to an address would fail. `None`: no problem is known.
    async fn fault(&self, address: &str) -> Option<String>;
    /// Returns the URL from which the aliases of a domain are fetched, if they are.
    fn fetched_from(&self, domain: &str) -> Option<String>;
    /// Returns the messages that wait for a moderator of a list, and the beginning of each.
    async fn held(&self, list: &List<'_>) -> Vec<Held>;
    /// Decides about a held message of a list. Returns false if it was already moderated.
    ///
    /// # Errors
    /// Why it did not work.
    async fn decide(
        &self,
        list: &List<'_>,
        id: &str,
        decision: Decision,
        by: &str,
    ) -> Result<bool, String>;
    /// Returns the time in milliseconds since 1970.
    fn now_ms(&self) -> u64;
}

/// A message that waits for a moderator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    pub id: String,
    pub received_ms: u64,
    /// Why it waits.
    pub reason: String,
    /// The beginning of its content.
    pub content: Vec<u8>,
}

/// Decision of a moderator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Approve,
    /// The author gets it back.
    Reject,
    Discard,
}

/// Why tables were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("somebody else has changed this at the same time")]
    Changed,
    #[error("{}", .0.join("\n"))]
    Refused(Vec<String>),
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
}
