//! Decides how often the queue is scanned, and how much of it. Pure.
//!
//! Mail that waits for its turn stays due, so a full scan has to pass over all of it. While there
//! is much of it, full scans are rare, and scans of the recent messages find the fresh mail.

use std::time::{Duration, Instant};

use ppsw_spool::queue::Scan;

/// Longest pause between two scans of the queue, even if it reports no change.
pub(super) const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Shortest pause between two scans. A scan is not free, and messages may arrive every millisecond,
/// so one scan serves several wake-ups.
const COALESCE: Duration = Duration::from_millis(2);

/// With fewer waiting messages, all scans are full ones.
const MANY_WAITING: usize = 200;

/// The time between full scans, in multiples of their duration: with few waiting messages, and
/// with many. It ends after [`SCAN_INTERVAL`], because a scan also takes long if the machine stalls.
const FEW_FACTOR: u32 = 9;
const MANY_FACTOR: u32 = 99;

#[derive(Default)]
pub(super) struct Scans {
    /// Set while many messages wait.
    next_full: Option<Instant>,
}

impl Scans {
    pub(super) fn choose(&self, now: Instant) -> Scan {
        if self.next_full.is_some_and(|at| now < at) { Scan::Recent } else { Scan::Full }
    }

    /// Notes a scan. Returns the shortest pause after it, and the longest wait for a change.
    pub(super) fn note(
        &mut self,
        scan: Scan,
        took: Duration,
        waiting: usize,
        now: Instant,
    ) -> (Duration, Duration) {
        let times = |factor: u32| (took * factor).clamp(COALESCE, SCAN_INTERVAL);
        if let (Scan::Recent, Some(next_full)) = (scan, self.next_full) {
            // The change that led to this scan may concern an older message.
            return (times(1), next_full.saturating_duration_since(now));
        }
        let are_many = waiting >= MANY_WAITING;
        self.next_full = are_many.then(|| now + times(MANY_FACTOR));
        (if are_many { COALESCE } else { times(FEW_FACTOR) }, SCAN_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn slow_full_scan_does_not_delay_the_scans_for_fresh_mail() {
        let ms = Duration::from_millis;
        let begun = SystemClock.instant();
        let mut scans = Scans::default();
        assert_eq!(scans.note(Scan::Full, ms(50), 100_000, begun), (COALESCE, SCAN_INTERVAL));
        let soon = begun + ms(300);
        assert_eq!(scans.choose(soon), Scan::Recent);
        assert_eq!(scans.note(Scan::Recent, ms(0), 100_000, soon), (COALESCE, ms(700)));
        let later = soon + ms(700);
        assert_eq!(scans.choose(later), Scan::Full);
        assert_eq!(scans.note(Scan::Full, ms(1), 0, later), (ms(9), SCAN_INTERVAL));
        assert_eq!(scans.choose(later), Scan::Full);
    }
}
