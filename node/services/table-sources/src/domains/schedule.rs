//! Decides when a domain is fetched, and when its managers are notified. All that it needs is in
//! the state of the control group, so a new leader continues where the last one stopped.

use std::time::Duration;

use ppsw_base::{UnixMs, units::millis};
use ppsw_proto::control as pb;
use sha2::{Digest, Sha256};

/// Interval between two notifications about the same problem.
const PROBLEM_NOTIFICATION_PERIOD: Duration = Duration::from_secs(24 * 3_600);

/// Notification that the managers of a domain should get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Notification {
    /// The file cannot be used.
    Problem,
    /// A report about possible improvements.
    Report,
}

/// Returns the time of the first fetch after `after`. Each domain has its own fixed moment within
/// the period, so that fetches are spread over it.
pub(crate) fn next_fetch(domain: &str, after: UnixMs, period: Duration) -> UnixMs {
    let period = millis(period).max(1);
    let offset = name_hash(domain) % period;
    let period_start = after.0 - after.0 % period;
    let next = period_start.saturating_add(offset);
    UnixMs(if next > after.0 { next } else { next.saturating_add(period) })
}

/// Whether it is time for a fetch.
pub(crate) fn fetch_is_due(domain: &pb::HttpsDomain, now: UnixMs, period: Duration) -> bool {
    // The time is wrong if it is more than a period away: the clock was ahead when it was recorded,
    // or the period has become shorter.
    domain.next_due_ms <= now.0 || domain.next_due_ms > now.plus(period).0
}

/// Returns the notification that is due. The same problem is reported once a day, possible
/// improvements once in `report_period`.
pub(crate) fn notification_due(
    domain: &pb::HttpsDomain,
    now: UnixMs,
    report_period: Duration,
) -> Option<Notification> {
    if let Some(problem) = &domain.problem {
        // The `told_` fields describe the last notification about a problem.
        let is_new = domain.told_fingerprint != problem.fingerprint;
        let reminder_due = UnixMs(domain.told_ms).plus(PROBLEM_NOTIFICATION_PERIOD);
        if is_new || now >= reminder_due {
            return Some(Notification::Problem);
        }
    }

    let report_due = UnixMs(domain.reported_ms).plus(report_period);
    if now >= report_due { Some(Notification::Report) } else { None }
}

/// Returns a number that depends only on the name.
fn name_hash(domain: &str) -> u64 {
    let hash = Sha256::digest(domain.as_bytes());
    hash.iter().take(8).fold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const MONTH: Duration = ppsw_sys::limits::REPORT_PERIOD;

    fn hours(count: u64) -> UnixMs {
        UnixMs(count * 3_600_000)
    }

    #[test]
    fn fetches_are_spread_over_the_hour() {
        let mut quarters = [0; 4];
        for n in 0..400 {
            let next = next_fetch(&format!("college-{n}.example"), hours(100), HOUR);
            let minute = (next.0 - hours(100).0) / 60_000;
            quarters[usize::try_from(minute / 15).unwrap().min(3)] += 1;
        }
        assert!(quarters.iter().all(|count| (60..140).contains(count)), "{quarters:?}");
    }

    #[test]
    fn due_time_from_a_fast_clock_is_ignored() {
        let mut domain = pb::HttpsDomain { next_due_ms: hours(5).0, ..pb::HttpsDomain::default() };
        assert!(fetch_is_due(&domain, hours(5), HOUR));
        assert!(!fetch_is_due(&domain, UnixMs(hours(5).0 - 1), HOUR));
        domain.next_due_ms = hours(50).0;
        assert!(fetch_is_due(&domain, hours(5), HOUR));
    }

    #[test]
    fn problem_is_reported_at_once_and_then_daily() {
        let day = |days: u64| hours(1_000 + 24 * days);
        let problem = |fingerprint: &'static [u8]| {
            Some(pb::Problem { fingerprint: fingerprint.into(), ..pb::Problem::default() })
        };
        let mut domain = pb::HttpsDomain { reported_ms: day(0).0, ..pb::HttpsDomain::default() };
        let due = |domain: &pb::HttpsDomain, now| notification_due(domain, now, MONTH);
        assert_eq!(due(&domain, day(1)), None);
        domain.problem = problem(b"one");
        assert_eq!(due(&domain, day(1)), Some(Notification::Problem));
        domain.told_fingerprint = b"one".as_slice().into();
        domain.told_ms = day(1).0;
        assert_eq!(due(&domain, UnixMs(day(2).0 - 1)), None);
        assert_eq!(due(&domain, day(2)), Some(Notification::Problem));
        domain.problem = problem(b"two");
        assert_eq!(due(&domain, UnixMs(day(1).0 + 1)), Some(Notification::Problem));
        domain.told_fingerprint = b"two".as_slice().into();
        domain.told_ms = day(30).0;
        assert_eq!(due(&domain, UnixMs(day(30).0 - 1)), None);
        assert_eq!(
            due(&domain, day(30)),
            Some(Notification::Report),
            "a problem does not hold it up"
        );
    }

    proptest! {
        /// Each period has one fetch, whatever the time and the period are.
        #[test]
        fn next_fetch_is_within_a_period(
            name in "[a-z]{1,10}", now in 0_u64..1 << 45, period_ms in 1_u64..100_000_000,
        ) {
            let period = Duration::from_millis(period_ms);
            let next = next_fetch(&name, UnixMs(now), period);
            prop_assert!(next.0 > now && next.0 <= now + period_ms);
            prop_assert_eq!(next_fetch(&name, next, period), next.plus(period));
            prop_assert_eq!(next_fetch(&name, UnixMs(next.0 - 1), period), next);
        }
    }
}
