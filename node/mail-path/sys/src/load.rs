//! Load average of the machine, cached for a short time.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::MutexExt as _;

use crate::files;

/// How long a load average is cached. The kernel computes a new one every 5 seconds.
const LOAD_AGE_MAX: Duration = Duration::from_secs(1);

/// Returns the load average of the last minute, or `None` if it is unknown.
pub type LoadAverage = Arc<dyn Fn() -> Option<f64> + Send + Sync>;

/// Caches the load average, because connections and queue checks ask for it more often than it
/// changes.
pub struct Load {
    average: LoadAverage,
    /// Time and result of the last reading.
    cached: Mutex<Option<(Instant, Option<u32>)>>,
}

impl Load {
    #[must_use]
    pub fn new(average: LoadAverage) -> Self {
        Self { average, cached: Mutex::default() }
    }

    /// Reads the load average of this machine.
    #[must_use]
    pub fn of_machine() -> Self {
        Self::new(Arc::new(files::load_average))
    }

    /// Returns the load average times 100, at most [`LOAD_AGE_MAX`] old, or `None` if it is
    /// unknown.
    pub fn hundredths(&self, now: Instant) -> Option<u32> {
        let mut cached = self.cached.locked();
        if let Some((read_at, load)) = *cached
            && now.saturating_duration_since(read_at) < LOAD_AGE_MAX
        {
            return load;
        }

        // The cast saturates, but no load average is negative or in the millions.
        let load = (self.average)().map(|load| (load * 100.0).round() as u32);
        *cached = Some((now, load));
        load
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        time::Duration,
    };

    use ppsw_base::{Clock, SystemClock};

    use super::*;

    #[test]
    fn old_load_is_read_again() {
        let asked = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&asked);
        let load = Load::new(Arc::new(move || match count.fetch_add(1, Ordering::Relaxed) {
            0 => Some(1.25),
            _ => None,
        }));
        let now = SystemClock.instant();
        assert_eq!(load.hundredths(now), Some(125));
        assert_eq!(load.hundredths(now + LOAD_AGE_MAX - Duration::from_millis(1)), Some(125));
        assert_eq!(load.hundredths(now + LOAD_AGE_MAX), None, "not known any more");
        assert_eq!(load.hundredths(now + LOAD_AGE_MAX), None);
        assert_eq!(asked.load(Ordering::Relaxed), 2);
    }
}
