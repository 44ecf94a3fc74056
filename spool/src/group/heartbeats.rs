//! Keeps several heartbeats to a follower under way.
//!
//! openraft sends the next heartbeat only when it has the answer to the last one. On a link with a
//! round trip of 300 ms, the lease would then end before each answer. So we let every heartbeat run
//! by itself, and give openraft whichever answer arrives next.
//!
//! openraft then believes that the answer is up to a round trip newer than it is. This makes the
//! leader refuse votes for a little longer. The lease does not rely on that record, but on
//! [`super::promises`].

use std::time::Duration;

use futures::future::BoxFuture;
use openraft::{
    AnyError,
    errors::{RPCError, Unreachable},
    raft::{AppendError, AppendResult},
};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};

use super::types::{LogId, TypeConfig};

/// The outer error means that no usable answer arrived, and the inner one that the follower
/// rejected the request.
type HeartbeatResult = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// The heartbeats to one follower whose results have not been passed to openraft yet. Each yields
/// the time at which it ended. Their number is bounded, because each ends within `RPC_ANSWER_MAX`.
#[derive(Default)]
pub(super) struct Heartbeats(JoinSet<(Instant, HeartbeatResult)>);

impl Heartbeats {
    /// Starts a heartbeat after a delay, and leaves its outcome to [`Self::send`].
    pub(super) fn start(
        &mut self,
        delay: Duration,
        heartbeat: BoxFuture<'static, HeartbeatResult>,
    ) {
        self.0.spawn(async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let outcome = heartbeat.await;
            (Instant::now(), outcome)
        });
    }

    /// Starts a heartbeat whose previous entry is `previous`. Returns the next outcome of any
    /// heartbeat, or an error if there is none within `interval`.
    pub(super) async fn send(
        &mut self,
        heartbeat: BoxFuture<'static, HeartbeatResult>,
        previous: Option<LogId>,
        interval: Duration,
    ) -> HeartbeatResult {
        let now = Instant::now();
        let mut outcome = self.take_recent_outcome(now, interval);
        self.start(Duration::ZERO, heartbeat);
        if outcome.is_none()
            && let Ok(Some(Ok((_, next)))) = timeout_at(now + interval, self.0.join_next()).await
        {
            outcome = Some(next);
        }

        match outcome {
            // This conflict answers an earlier heartbeat about another entry, but openraft would
            // apply it to `previous`. So report only that the follower has answered.
            Some(Ok(Err(AppendError::Conflict { log_id, .. }))) if Some(log_id) != previous => {
                Ok(Ok(None))
            }
            Some(outcome) => outcome,
            None => Err(Unreachable::new(&AnyError::error("no answer has arrived yet")).into()),
        }
    }

    /// Removes all heartbeats that have ended. Returns the outcome of the last one that ended less
    /// than `max_age` ago.
    fn take_recent_outcome(&mut self, now: Instant, max_age: Duration) -> Option<HeartbeatResult> {
        let mut outcome = None;
        while let Some(ended) = self.0.try_join_next() {
            // An old answer does not show that the follower is still there.
            if let Ok((ended_at, earlier)) = ended
                && now < ended_at + max_age
            {
                outcome = Some(earlier);
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::{Position, types::log_id};

    const INTERVAL: Duration = Duration::from_millis(150);

    fn after(ms: u64, result: AppendResult<TypeConfig>) -> BoxFuture<'static, HeartbeatResult> {
        Box::pin(async move {
            sleep(Duration::from_millis(ms)).await;
            Ok(result)
        })
    }

    #[tokio::test(start_paused = true)]
    async fn late_answer_counts_only_while_it_is_recent() {
        let mut heartbeats = Heartbeats::default();
        assert!(heartbeats.send(after(200, Ok(None)), None, INTERVAL).await.is_err());
        assert!(heartbeats.send(after(200, Ok(None)), None, INTERVAL).await.is_ok());
        sleep(10 * INTERVAL).await;
        assert!(heartbeats.send(after(200, Ok(None)), None, INTERVAL).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn conflict_is_reported_only_for_the_entry_that_it_names() {
        let id = |index| log_id(Position { term: 1, index });
        let conflict = || Err(AppendError::Conflict { log_id: id(5), hint: None });
        for (newest, is_reported) in [(Some(id(5)), true), (Some(id(6)), false), (None, false)] {
            let mut heartbeats = Heartbeats::default();
            assert!(heartbeats.send(after(200, conflict()), Some(id(5)), INTERVAL).await.is_err());
            let result = heartbeats.send(after(200, Ok(None)), newest, INTERVAL).await.unwrap();
            assert_eq!(result.is_err(), is_reported, "{newest:?}");
        }
    }
}
