//! Timestamps, and the [`Clock`] trait, which lets tests and simulations control the time.

use std::time::{Duration, Instant};

use crate::units::millis;

/// Milliseconds since 1970-01-01T00:00:00Z.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixMs(pub u64);

impl UnixMs {
    /// The time `more` after this one; saturates.
    #[must_use]
    pub fn plus(self, more: Duration) -> Self {
        Self(self.0.saturating_add(millis(more)))
    }

    /// Time from `earlier` to `self`; zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// A source of time. Simulations have their own.
pub trait Clock: Send + Sync + 'static {
    /// Wall clock, for timestamps. May jump.
    fn now(&self) -> UnixMs;
    /// Monotonic clock, for leases and timeouts.
    fn instant(&self) -> Instant;
}

/// The machine's clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

#[allow(clippy::disallowed_methods, reason = "this is the module that owns the clock")]
impl Clock for SystemClock {
    fn now(&self) -> UnixMs {
        let since = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or(Duration::ZERO);
        UnixMs(millis(since))
    }

    fn instant(&self) -> Instant {
        Instant::now()
    }
}
