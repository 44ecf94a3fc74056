//! Reports DNS lists that refuse to answer, at most once an hour for each list.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::{Clock as _, MutexExt as _, SystemClock};

/// Each list is reported once in this period.
const PERIOD: Duration = Duration::from_secs(3_600);

/// Maximum number of lists that are remembered, more than a policy uses. Further lists are not
/// reported.
const LISTS_MAX: usize = 256;

static NOTED: Mutex<LastReports> = Mutex::new(LastReports(BTreeMap::new()));

/// Maps each list to the time of its last report.
struct LastReports(BTreeMap<Box<str>, Instant>);

/// Whether this answer means "query refused" instead of "listed". Spamhaus and others send it to
/// public resolvers and to clients with too many queries.
pub(super) const fn is_refusal(answer: Ipv4Addr) -> bool {
    matches!(answer.octets(), [127, 255, 255, _])
}

/// Counts and logs a refusal, unless the list was reported recently.
pub(super) fn report_refusal(list: &str, answer: Ipv4Addr) {
    let now = SystemClock.instant();
    if !NOTED.locked().is_due(list, now) {
        return;
    }
    metrics::counter!("ppsw_dns_list_refusals_total").increment(1);
    tracing::warn!(
        list,
        %answer,
        "this DNSBL refuses our queries, so nobody counts as listed; query it through your own \
         resolver instead of a public one, or use its paid service"
    );
}

impl LastReports {
    /// Whether a refusal of this list must be reported now.
    fn is_due(&mut self, list: &str, now: Instant) -> bool {
        if self.0.get(list).is_some_and(|reported| was_reported_recently(*reported, now)) {
            return false;
        }
        if self.0.len() >= LISTS_MAX {
            self.0.retain(|_, reported| was_reported_recently(*reported, now));
        }
        let has_room = self.0.len() < LISTS_MAX;
        if has_room {
            self.0.insert(list.into(), now);
        }
        has_room
    }
}

fn was_reported_recently(reported: Instant, now: Instant) -> bool {
    now.saturating_duration_since(reported) < PERIOD
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_reported_hourly_and_their_number_is_bounded() {
        let mut noted = LastReports(BTreeMap::new());
        let start = SystemClock.instant();
        assert!(noted.is_due("a.example", start));
        assert!(noted.is_due("b.example", start));
        assert!(!noted.is_due("a.example", start + PERIOD - Duration::from_secs(1)));
        assert!(noted.is_due("a.example", start + PERIOD));
        assert!(!noted.is_due("a.example", start + PERIOD));

        let lists: Vec<String> = (0..2 * LISTS_MAX).map(|n| format!("{n}.example")).collect();
        let due = lists.iter().filter(|list| noted.is_due(list, start + PERIOD)).count();
        // The entry of b.example has expired, so its space is free.
        assert_eq!((due, noted.0.len()), (LISTS_MAX - 1, LISTS_MAX));
        assert!(noted.is_due("b.example", start + 2 * PERIOD));
        assert_eq!(noted.0.len(), 1);
    }
}
