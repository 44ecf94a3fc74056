//! Measures how long a node has been unable to store new messages.
//!
//! Clients are kept waiting during a short outage, such as an election or a handover. During a
//! longer one, they are told at once to try again later.

use std::{
    sync::{Mutex, Weak},
    time::{Duration, Instant},
};

use ppsw_base::MutexExt as _;

use super::{Spool, spool::Inner};
use crate::ticks;

/// How often a node notes that it can store messages. The length of an outage may be overestimated
/// by up to this period.
const PERIOD: Duration = Duration::from_millis(250);

/// The last time at which a node could store messages.
pub(super) struct LastUsable(Mutex<Instant>);

impl LastUsable {
    pub(super) const fn new(now: Instant) -> Self {
        Self(Mutex::new(now))
    }

    /// Begins to measure anew.
    pub(super) fn reset(&self, now: Instant) {
        *self.0.locked() = now;
    }

    /// Returns the length of the outage. `majority_age` is the time since a majority last answered
    /// in any partition that takes messages, if there is one.
    pub(super) fn outage(&self, now: Instant, majority_age: Option<Duration>) -> Duration {
        let mut last_usable = self.0.locked();
        if let Some(answered) = majority_age.and_then(|age| now.checked_sub(age)) {
            *last_usable = answered.max(*last_usable);
        }
        now.saturating_duration_since(*last_usable)
    }
}

/// Keeps the measurement up to date until the spool is dropped.
pub(super) async fn run(inner: Weak<Inner>) {
    while let Some(inner) = inner.upgrade() {
        // The length is not needed here. The call updates `LastUsable` as a side effect.
        Spool::from_inner(inner).outage();
        ticks::pause(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn outage_begins_with_the_last_answer_of_a_majority() {
        let start = SystemClock.instant();
        let at = |ms| start + Duration::from_millis(ms);
        let ms = Duration::from_millis;
        let usable = LastUsable::new(start);
        assert_eq!(usable.outage(at(300), None), ms(300), "no partition yet");
        assert_eq!(usable.outage(at(1_000), Some(ms(10))), ms(10));
        assert_eq!(usable.outage(at(4_000), Some(ms(3_010))), ms(3_010), "it leads in vain");
        assert_eq!(usable.outage(at(5_000), None), ms(4_010), "it does not lead any more");
        usable.reset(at(6_000));
        assert_eq!(usable.outage(at(6_100), None), ms(100));
        assert_eq!(usable.outage(at(6_200), Some(Duration::MAX)), ms(200));
    }
}
