//! Logs a lasting failure of the queue runner when it begins and then hourly, not in every run.

use std::{collections::BTreeMap, time::Duration, time::Instant};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_sys::journal::Priority;

const REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// The most failures that are tracked and reported. Any user can fill the spool with bad files.
const FAILURES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct FailureLog {
    /// The subject is a text by which the same failure is recognised in later runs.
    by_subject: BTreeMap<String, OngoingFailure>,
}

struct OngoingFailure {
    reported_at: Instant,
    is_in_this_run: bool,
}

impl FailureLog {
    /// Logs a text, unless the failure with this subject has been reported lately.
    pub(super) fn report(&mut self, subject: &str, priority: Priority, text: &str) {
        let is_due = self.record(subject, SystemClock.instant());
        if is_due {
            super::log(priority, text);
        }
    }

    /// Forgets the failures that are over, so that they are reported at once if they come back.
    pub(super) fn end_run(&mut self) {
        self.by_subject.retain(|_, failure| failure.is_in_this_run);
        for failure in self.by_subject.values_mut() {
            failure.is_in_this_run = false;
        }
    }

    /// Notes that a failure has occurred in this queue run. Returns whether to log it now.
    fn record(&mut self, subject: &str, now: Instant) -> bool {
        let is_full = self.by_subject.len() >= FAILURES_MAX;
        match self.by_subject.get_mut(subject) {
            Some(failure)
                if now.saturating_duration_since(failure.reported_at) < REMINDER_INTERVAL =>
            {
                failure.is_in_this_run = true;
                false
            }
            None if is_full => false,
            _ => {
                let failure = OngoingFailure { reported_at: now, is_in_this_run: true };
                self.by_subject.insert(subject.to_owned(), failure);
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_reported_when_it_begins_and_every_hour() {
        let mut failure_log = FailureLog::default();
        let start = SystemClock.instant();
        let mut run = |minute: u64, fails: bool| {
            let is_due = fails && failure_log.record("x", start + Duration::from_secs(60 * minute));
            failure_log.end_run();
            is_due
        };
        let reported: Vec<u64> = (0..140).filter(|minute| run(*minute, *minute != 130)).collect();
        assert_eq!(reported, [0, 60, 120, 131]);
    }

    #[test]
    fn number_of_reports_is_limited() {
        let mut failure_log = FailureLog::default();
        let now = SystemClock.instant();
        let reported = (0..1000).filter(|n| failure_log.record(&n.to_string(), now));
        assert_eq!(reported.count(), FAILURES_MAX);
    }
}
