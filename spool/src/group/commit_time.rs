//! Measures how long recent entries took to be committed, so that callers can accept less work when
//! this becomes long.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use crate::limits::COMMIT_TIME_AGE_MAX;

/// A moving average without a lock. A lost update does no harm.
#[derive(Debug)]
pub(super) struct CommitTime {
    epoch: Instant,
    average_micros: AtomicU64,
    /// When the average was last updated, in microseconds after `epoch`.
    updated_at: AtomicU64,
}

/// A new sample makes up `1 / WEIGHT` of the average.
const WEIGHT: u64 = 16;

impl CommitTime {
    pub(super) fn new(now: Instant) -> Self {
        Self { epoch: now, average_micros: AtomicU64::new(0), updated_at: AtomicU64::new(0) }
    }

    /// Adds the duration of one commit to the average.
    pub(super) fn record(&self, now: Instant, duration: Duration) {
        let old = self.average_micros.load(Ordering::Relaxed);
        let new = old - old / WEIGHT + micros(duration) / WEIGHT;
        self.average_micros.store(new, Ordering::Relaxed);
        self.updated_at.store(micros(now.saturating_duration_since(self.epoch)), Ordering::Relaxed);
    }

    /// The average, or zero if nothing was committed for a while: old values say nothing about the
    /// present.
    pub(super) fn average(&self, now: Instant) -> Duration {
        let updated = self.epoch + Duration::from_micros(self.updated_at.load(Ordering::Relaxed));
        if now.saturating_duration_since(updated) > COMMIT_TIME_AGE_MAX {
            return Duration::ZERO;
        }
        Duration::from_micros(self.average_micros.load(Ordering::Relaxed))
    }
}

/// Converts a duration to microseconds. Real durations are far below the limit of 64 bits.
fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX / 2)
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock, SystemClock};

    use super::*;

    #[test]
    fn average_follows_new_values_and_expires() {
        let begin = SystemClock.instant();
        let commits = CommitTime::new(begin);
        assert_eq!(commits.average(begin), Duration::ZERO);
        for _ in 0..200 {
            commits.record(begin, Duration::from_secs(2));
        }
        let slow = commits.average(begin);
        assert!(slow > Duration::from_millis(1_990) && slow <= Duration::from_secs(2), "{slow:?}");
        for _ in 0..200 {
            commits.record(begin, Duration::from_millis(1));
        }
        assert!(commits.average(begin) < Duration::from_millis(10));
        commits.record(begin, Duration::from_secs(2));
        assert!(commits.average(begin + COMMIT_TIME_AGE_MAX) > Duration::from_millis(100));
        let later = begin + COMMIT_TIME_AGE_MAX + Duration::from_secs(1);
        assert_eq!(commits.average(later), Duration::ZERO);
    }
}
