//! The operators' commands that the web pages offer to users, to the help desk and in the console.

use std::sync::Arc;

use futures::stream::BoxStream;
use ppsw_base::levels::{ACCOUNTS_LEVEL, QUARANTINE_LEVEL};
use ppsw_base::people::{Entry, Moment};
use ppsw_interface::QueueAction;
use ppsw_proto::control as pb;
use tonic::Status;

use super::Plane;
use crate::{
    error::PlaneError,
    hooks::Compiled,
    serve::{held, operator::Operator, quarantine, search, users},
    versions::{VersionError, people},
};

impl Plane {
    /// Returns a handle that runs the commands of the role `operator` in the name of `name`. The
    /// caller must have authorised that person.
    #[must_use]
    pub fn operator(&self, name: String) -> Operator {
        Operator { context: Arc::clone(&self.context), name }
    }

    /// Searches the mail logs of all nodes.
    ///
    /// # Errors
    /// The query is invalid, or some node is too old and would ignore a part of it.
    pub async fn search_mail_log(
        &self,
        query: pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, PlaneError> {
        self.require_accounts()?;
        search::everywhere(&self.context, query).await.map_err(refused)
    }

    /// Fails unless all nodes are new enough for [`ACCOUNTS_LEVEL`].
    fn require_accounts(&self) -> Result<(), PlaneError> {
        let supported = self.context.last_state().require_level(ACCOUNTS_LEVEL);
        supported.map_err(|why| PlaneError::Refused(why.to_string()))
    }

    /// Finds held spam on all nodes. Also returns whether the whole queue was searched.
    pub async fn quarantine(&self, request: &pb::QuarantineRequest) -> (pb::QuarantineReply, bool) {
        match self.context.last_state().require_level(QUARANTINE_LEVEL) {
            Ok(()) => quarantine::everywhere(&self.context, request).await,
            Err(_) => quarantine::in_replicas(&self.context, request).await,
        }
    }

    /// Applies an action, such as a hold or a bounce, to a message or one of its recipients.
    /// Returns false if the message or recipient is not in the queue.
    ///
    /// # Errors
    /// The operation was refused, or its outcome is unknown. The text says which.
    pub async fn operate(
        &self,
        id: String,
        recipient: Option<String>,
        action: &QueueAction,
    ) -> Result<bool, PlaneError> {
        self.require_accounts()?;
        let filter = pb::QueueFilter { ids: vec![id], recipient, ..pb::QueueFilter::default() };
        let applied = held::apply(&self.context, filter, action).await;
        applied.map_err(|error| PlaneError::Refused(error.to_string()))
    }

    /// Stores the entries that an operation on people computes from the running configuration.
    ///
    /// # Errors
    /// The operation refuses, some node is too old, or there is no majority.
    pub async fn change_people(
        &self,
        by: &str,
        reason: &str,
        operation: impl Fn(&dyn Compiled, Moment) -> Result<Vec<Entry>, String> + Send + Sync + 'static,
    ) -> Result<(), VersionError> {
        people::change(&self.context, by, reason, operation).await
    }

    /// Returns the lock of a user, under whichever of their names it was made.
    #[must_use]
    pub fn lock_of(&self, user: &str) -> Option<pb::UserLock> {
        let rules = self.active_rules();
        let now = self.context.now();
        rules.locks.of_person(user, || users::synonyms(&self.context, user), now).cloned()
    }

    /// Locks a user until somebody unlocks them.
    ///
    /// # Errors
    /// The name or the reason is invalid, or there is no majority.
    pub async fn lock_user(&self, user: &str, by: &str, reason: &str) -> Result<(), PlaneError> {
        let request = pb::LockUserRequest {
            user: user.to_owned(),
            reason: reason.to_owned(),
            duration_ms: 0,
        };
        users::lock(&self.context, by.to_owned(), request).await.map(drop).map_err(refused)
    }

    /// Ends the lock of a user.
    ///
    /// # Errors
    /// The user is not locked, or there is no majority.
    pub async fn unlock_user(&self, user: &str, by: &str) -> Result<(), PlaneError> {
        users::unlock(&self.context, by, user.to_owned()).await.map(drop).map_err(refused)
    }
}

fn refused(status: Status) -> PlaneError {
    PlaneError::Refused(status.message().to_owned())
}
