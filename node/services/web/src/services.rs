//! The interface between a node and the pages of users and of the help desk.

use async_trait::async_trait;
use ppsw_control::Operator;
use ppsw_interface::QueueAction;
use ppsw_log_search::Collected;
use ppsw_policy::rate::Rate;
use ppsw_proto::control::{MailLogQuery, QuarantineReply, QuarantineRequest, UserLock};

/// The mail log, the queue and the locks of the cluster.
#[async_trait]
pub trait Services: Send + Sync {
    /// Searches the mail logs of all nodes.
    async fn search(&self, query: MailLogQuery) -> Result<Searched, Unavailable>;
    /// Finds held spam. Also returns whether the whole queue was searched.
    async fn quarantine(&self, request: QuarantineRequest) -> (QuarantineReply, bool);
    /// Applies an action to a queued message, or to one of its recipients. Returns false if that is
    /// not in the queue.
    async fn operate(
        &self,
        id: &str,
        recipient: Option<&str>,
        wanted: &QueueAction,
    ) -> Result<bool, Unavailable>;
    /// Returns the commands of the role `operator`, under this name. `None` if the pages run
    /// without a control plane.
    fn operator(&self, _name: String) -> Option<Operator> {
        None
    }
    /// Whether all nodes of the cluster support a feature level.
    fn supports(&self, level: u32) -> bool;
    /// Returns the locks that have not ended.
    fn locks(&self) -> Vec<UserLock>;
    async fn lock(&self, user: &str, by: &str, reason: &str) -> Result<(), Unavailable>;
    async fn unlock(&self, user: &str, by: &str) -> Result<(), Unavailable>;
    /// Sends a notice, and waits until it is in the queue.
    async fn notify(&self, notice: &Notice) -> Result<(), Unavailable>;
    /// Counts an event on all nodes. Returns false if it exceeds the rate.
    async fn allows(&self, rate: Rate, key: &str) -> bool;
    /// Returns when the application password with this id was last used, in milliseconds since
    /// 1970.
    fn last_use(&self, password: &str) -> Option<u64>;
    /// Writes to the mail log what somebody has done. The text continues a sentence that begins
    /// with their name.
    fn audit(&self, actor: Actor<'_>, text: &str);
}

/// The reason why the cluster cannot do something now, for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// The answer to a search.
#[derive(Debug, Default)]
pub struct Searched {
    pub events: Collected,
    /// Older mail matches too.
    pub more: bool,
    /// All logs were searched to their end.
    pub is_complete: bool,
}

/// A message to a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    pub to: String,
    pub subject: String,
    /// Lines end with `\n`.
    pub text: String,
    /// The notice goes to the user's own mailbox, even if they forward their mail.
    pub is_for_mailbox: bool,
}

/// Somebody who is signed in, by their name.
#[derive(Clone, Copy, Debug)]
pub enum Actor<'a> {
    User(&'a str),
    HelpDesk(&'a str),
    Operator(&'a str),
}
