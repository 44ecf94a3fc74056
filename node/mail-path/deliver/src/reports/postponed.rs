//! Keeps the daily reports that could not be sent, so that a fault of the DNS or of a web server
//! does not lose them.
//!
//! Only the node that has made the first try knows them. The cluster forgets a day as a whole, and
//! keeping it would make the next leader repeat the reports that have been sent.

use ppsw_soft_state::daily::Subject;

/// The waits double from one turn of a minute, so the last try is after 17 hours. RFC 8460 §5.5
/// asks for up to a day.
const TRIES_MAX: u32 = 11;

/// The counts of one day that are still to be reported.
#[derive(Clone, Debug)]
pub(super) struct Unsent {
    /// In the order of their domains.
    pub(super) counts: Vec<(Subject, u32)>,
    /// The only URI that lacks the report. `None` if all do.
    pub(super) uri: Option<String>,
    failed_tries: u32,
}

impl Unsent {
    pub(super) fn new(counts: &[(Subject, u32)]) -> Self {
        Self { counts: counts.to_vec(), uri: None, failed_tries: 0 }
    }

    pub(super) fn is_for(&self, uri: &str) -> bool {
        self.uri.as_ref().is_none_or(|only| only == uri)
    }

    /// Returns the part of this work that has failed, for one `uri` or for the same ones as before.
    pub(super) fn rest(&self, counts: &[(Subject, u32)], uri: Option<&str>) -> Self {
        let uri = uri.or(self.uri.as_deref()).map(str::to_owned);
        Self { counts: counts.to_vec(), uri, failed_tries: self.failed_tries + 1 }
    }
}

/// The unsent reports, each with the number of turns until its next try.
#[derive(Default)]
pub(super) struct Postponed(Vec<(u32, Unsent)>);

impl Postponed {
    pub(super) fn add(&mut self, unsent: Unsent) {
        if unsent.failed_tries < TRIES_MAX && !unsent.counts.is_empty() {
            self.0.push((1 << unsent.failed_tries.saturating_sub(1), unsent));
        }
    }

    /// Counts a turn, and returns the reports whose wait has ended.
    pub(super) fn take_due(&mut self) -> Vec<Unsent> {
        let due = self.0.extract_if(.., |(turns, _)| {
            *turns -= 1;
            *turns == 0
        });
        due.map(|(_, unsent)| unsent).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_destination_is_tried_ever_less_often_for_less_than_a_day() {
        let (domain, host, result) = <_>::default();
        let counts = [(Subject { day: 1, domain, host, dane: false, result }, 1)];
        let mut postponed = Postponed::default();
        postponed.add(Unsent::new(&counts).rest(&counts, Some("failed")));
        let mut minutes = Vec::new();
        for minute in 1..5_000 {
            for unsent in postponed.take_due() {
                assert!(unsent.is_for("failed") && !unsent.is_for("served"));
                minutes.push(minute);
                postponed.add(unsent.rest(&counts, None));
            }
        }
        assert_eq!(minutes, [1, 3, 7, 15, 31, 63, 127, 255, 511, 1_023]);
    }
}
