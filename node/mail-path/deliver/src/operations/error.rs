//! The ways in which a change to a queued message fails.

use ppsw_spool::{group::ProposeError, queue::RecordError};

/// Why nothing was done to a message, or why the result is unknown. The texts are for operators.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OperationError {
    #[error("it is no longer in the queue")]
    NotQueued,
    #[error("it is already held")]
    AlreadyHeld,
    #[error("it is not held")]
    NotHeld,
    #[error("it is held; use `release`")]
    Held,
    #[error("an operator holds it, so only an operator can release or remove it")]
    HeldByOperator,
    #[error("it is not held as spam, so only an administrator can release it")]
    NotSpam,
    #[error(
        "not all addresses that it leads to are known yet; select it by its recipient, or try again after its next attempt"
    )]
    MembersUnknown,
    #[error(
        "single members can be redirected only once all nodes are upgraded; select the whole recipient"
    )]
    OlderNodes,
    #[error("it has already been released")]
    AlreadyReleased,
    #[error("it has no sender to notify; use `drop`")]
    NullSender,
    /// Has the description of the lock.
    #[error("{0}; unlock the user first (`ppswctl user unlock`)")]
    UserLocked(String),
    #[error("{0} is not valid in an SMTP command")]
    InvalidAddress(String),
    #[error("a delivery attempt is running; hold the message, and try again later")]
    AttemptRunning,
    #[error(
        "the previous leader has sent it, and is waiting for the answer; try again when its drain has ended"
    )]
    Parked,
    #[error("the previous leader may still be delivering it; try again in {seconds} s")]
    Takeover { seconds: u64 },
    #[error("this node cannot create messages")]
    NoMessageId,
    /// The bounce, notice or copy that belongs to the change cannot be written.
    #[error("{0}")]
    NewMessage(String),
    /// The queue has refused the change.
    #[error("{0}")]
    Refused(String),
    #[error("its partition has moved to another node; try again")]
    NotLeader,
    #[error("the change may or may not have been made: {0}")]
    Uncertain(ProposeError),
}

impl From<ProposeError> for OperationError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { .. } => Self::NotLeader,
            error => Self::Uncertain(error),
        }
    }
}

impl From<RecordError> for OperationError {
    fn from(error: RecordError) -> Self {
        match error {
            RecordError::Propose(error) => error.into(),
            RecordError::Refused(_) => Self::Refused(error.to_string()),
        }
    }
}
