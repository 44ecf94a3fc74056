//! The temporary failures of the list program.

use ppsw_deliver::content::derived::DeriveError;
use ppsw_policy::tables::Awaited;

/// Why a list cannot handle a message now. The message is deferred with this text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ListError {
    #[error("this node has not loaded the cluster's secrets yet")]
    NoSecrets,
    #[error("this node cannot create messages")]
    NoMessageId,
    #[error("held messages need a newer ppswd on every node")]
    HoldUnsupported,
    #[error(transparent)]
    Awaited(Awaited),
    /// The content of the message could not be read or processed.
    #[error("{0}")]
    Content(String),
    /// A message could not be created. A loop is the only failure that is permanent.
    #[error(transparent)]
    Derive(#[from] DeriveError),
    /// A message could not be changed in the queue.
    #[error("{0}")]
    Queue(String),
    /// The members or their bounce scores could not be saved.
    #[error("{0}")]
    Tables(String),
}

impl ListError {
    pub(crate) fn content(error: impl ToString) -> Self {
        Self::Content(error.to_string())
    }
}
