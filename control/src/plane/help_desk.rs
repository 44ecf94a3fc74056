//! The operators' commands that the web pages offer to users and to the help desk.

use futures::stream::BoxStream;
use ppsw_base::levels::ACCOUNTS_LEVEL;
use ppsw_proto::control as pb;
use tonic::Status;

use super::Plane;
use crate::{
    error::PlaneError,
    serve::{held, search, users},
    state::operate::Wanted,
};

impl Plane {
    /// Searches the mail logs of all nodes.
    ///
    /// # Errors
    /// The query is invalid, or some node is too old and would ignore a part of it.
    pub async fn search_mail_log(
        &self,
        query: pb::MailLogQuery,
    ) -> Result<BoxStream<'static, pb::MailLogPage>, PlaneError> {
        self.context.last_state().require_level(ACCOUNTS_LEVEL).map_err(PlaneError::Refused)?;
        search::everywhere(&self.context, query).await.map_err(refused)
    }

    /// Applies a verb to a queued message, or to one of its recipients. Returns false if that is not in the queue.
    ///
    /// # Errors
    /// Why nothing has changed, or that this is not known.
    pub async fn operate(
        &self,
        id: String,
        recipient: Option<String>,
        wanted: &Wanted,
    ) -> Result<bool, PlaneError> {
        self.context.last_state().require_level(ACCOUNTS_LEVEL).map_err(PlaneError::Refused)?;
        let filter = pb::QueueFilter { ids: vec![id], recipient, ..pb::QueueFilter::default() };
        held::apply(&self.context, filter, wanted).await.map_err(PlaneError::Refused)
    }

    /// Locks a user until somebody unlocks them.
    ///
    /// # Errors
    /// The name or the reason is invalid, or there is no majority.
    pub async fn lock_user(&self, user: &str, by: &str, reason: &str) -> Result<(), PlaneError> {
        let (user, reason) = (user.to_owned(), reason.to_owned());
        let request = pb::LockUserRequest { user, reason, duration_ms: 0 };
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
