//! Records the outcome of an attempt in the log, whichever node leads the partition by then.

use std::{sync::Arc, time::Duration};

use metrics::counter;
use ppsw_spool::{
    group::ProposeError,
    queue::{AttemptOutcome, RecordError, Replica},
};
use ppsw_sys::limits::RECORD_DEADLINE;
use tracing::warn;

use ppsw_interface::Forward;

/// Pause between attempts to record or forward an outcome.
pub(crate) const RECORD_PAUSE: Duration = Duration::from_millis(200);

/// How many times an outcome is forwarded to a partition's new leader. Together the tries last
/// longer than an election. If all fail, the message may be delivered twice.
pub(crate) const FORWARD_TRIES_MAX: u32 = 100;

/// Why no node is known to have recorded an outcome.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum OutcomeNotRecorded {
    /// This node leads the partition no more, or is stopping. The next leader continues.
    #[error("{0}")]
    Unknown(String),
    /// The queue will never take this outcome.
    #[error("{0}")]
    Refused(String),
}

/// Records an outcome, whichever node leads. If another one does, this node forwards the outcome.
/// It tries only for a limited time, because a new leader does not wait for ever before it delivers
/// the message itself.
pub(crate) async fn record(
    replica: &Arc<Replica>,
    forward: &dyn Forward,
    outcome: AttemptOutcome,
) -> Result<(), OutcomeNotRecorded> {
    let mut failed_forwards = 0;
    loop {
        match record_here(replica, &outcome).await {
            Ok(()) => return Ok(()),
            Err(RecordError::Propose(ProposeError::NotLeader { .. })) => {
                let result = forward.forward(replica.id(), outcome.clone(), RECORD_DEADLINE).await;
                let Err(why) = result else {
                    counter!("ppsw_outcomes_forwarded_total").increment(1);
                    return Ok(());
                };
                failed_forwards += 1;
                if failed_forwards == FORWARD_TRIES_MAX {
                    return Err(OutcomeNotRecorded::Unknown(why));
                }
            }
            Err(error @ RecordError::Propose(_)) => {
                return Err(OutcomeNotRecorded::Unknown(error.to_string()));
            }
            Err(error @ RecordError::Refused(_)) => {
                return Err(OutcomeNotRecorded::Refused(error.to_string()));
            }
        }
        tokio::time::sleep(RECORD_PAUSE).await;
    }
}

/// Records an outcome while this node leads the partition. Tries until it succeeds, however long
/// that takes: the queue recognises a repetition, and nothing else may happen to the message
/// meanwhile.
pub(crate) async fn record_here(
    replica: &Replica,
    outcome: &AttemptOutcome,
) -> Result<(), RecordError> {
    loop {
        match replica.record(outcome, RECORD_DEADLINE).await {
            Err(RecordError::Propose(ProposeError::Timeout(after))) => {
                warn!(id = %outcome.message, "no majority has recorded a delivery result within {after:?}; still trying");
            }
            result => return result,
        }
        tokio::time::sleep(RECORD_PAUSE).await;
    }
}
