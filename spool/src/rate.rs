//! Limits how many bytes per second a background task may use.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::{Clock, MutexExt as _};

pub(crate) struct RateLimit {
    clock: Arc<dyn Clock>,
    bytes_per_second: u64,
    /// The time at which all bytes reserved so far will have been used, at the allowed rate.
    reserved_until: Mutex<Option<Instant>>,
}

impl RateLimit {
    pub(crate) fn new(clock: Arc<dyn Clock>, bytes_per_second: u64) -> Self {
        Self { clock, bytes_per_second, reserved_until: Mutex::default() }
    }

    pub(crate) fn now(&self) -> Instant {
        self.clock.instant()
    }

    /// Waits until `bytes` more may be used.
    pub(crate) async fn spend(&self, bytes: usize) {
        let wait = self.reserve(self.now(), bytes);
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    /// Reserves the time that `bytes` take, and returns how long it is until that time begins.
    fn reserve(&self, now: Instant, bytes: usize) -> Duration {
        let mut reserved_until = self.reserved_until.locked();
        let start = reserved_until.map_or(now, |at| at.max(now));
        *reserved_until =
            Some(start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64));
        start.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;

    use super::*;

    #[test]
    fn bytes_are_used_at_the_allowed_rate() {
        let limit = RateLimit::new(Arc::new(SystemClock), 1_000);
        let start = SystemClock.instant();
        assert_eq!(limit.reserve(start, 250), Duration::ZERO);
        assert_eq!(limit.reserve(start, 250), Duration::from_millis(250));
        let later = start + Duration::from_millis(400);
        assert_eq!(limit.reserve(later, 1_000), Duration::from_millis(100));
        // Unused bytes are not saved up, because they would allow a burst.
        let late = start + Duration::from_secs(60);
        assert_eq!(limit.reserve(late, 1_000), Duration::ZERO);
        assert_eq!(limit.reserve(late, 1), Duration::from_secs(1));
    }
}
