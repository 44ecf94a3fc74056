//! Logs a lasting failure of the queue runner when it begins and then hourly, not in every run.

use std::{collections::BTreeMap, time::Duration, time::Instant};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_sys::journal::Priority;

const REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// The most failures that are tracked and reported. Any user can fill the spool with bad files.
const TROUBLES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Troubles {
    by_subject: BTreeMap<String, Trouble>,
}

struct Trouble {
    reported: Instant,
    is_in_this_run: bool,
}

impl Troubles {
    /// Logs a text, unless the failure with this subject has been reported lately.
    pub(super) fn report(&mut self, subject: &str, priority: Priority, text: &str) {
        if self.is_due(subject, SystemClock.instant()) {
            super::say(priority, text);
        }
    }

    /// Forgets the failures that are over, so that they are reported at once if they come back.
    pub(super) fn end_run(&mut self) {
        self.by_subject.retain(|_, trouble| std::mem::take(&mut trouble.is_in_this_run));
    }

    fn is_due(&mut self, subject: &str, now: Instant) -> bool {
        let is_full = self.by_subject.len() >= TROUBLES_MAX;
        match self.by_subject.get_mut(subject) {
            Some(known) if now.saturating_duration_since(known.reported) < REMINDER_INTERVAL => {
                known.is_in_this_run = true;
                false
            }
            None if is_full => false,
            _ => {
                let trouble = Trouble { reported: now, is_in_this_run: true };
                self.by_subject.insert(subject.to_owned(), trouble);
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
        let mut troubles = Troubles::default();
        let start = SystemClock.instant();
        let mut run = |minute: u64, fails: bool| {
            let is_due = fails && troubles.is_due("x", start + Duration::from_secs(60 * minute));
            troubles.end_run();
            is_due
        };
        let reported: Vec<u64> = (0..140).filter(|minute| run(*minute, *minute != 130)).collect();
        assert_eq!(reported, [0, 60, 120, 131]);
    }

    #[test]
    fn number_of_reports_is_limited() {
        let mut troubles = Troubles::default();
        let now = SystemClock.instant();
        let reported = (0..1000).filter(|n| troubles.is_due(&n.to_string(), now));
        assert_eq!(reported.count(), TROUBLES_MAX);
    }
}
