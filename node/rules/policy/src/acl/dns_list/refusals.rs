//! Reports DNS lists that refuse to answer, at most once an hour for each list.

use std::{
    collections::BTreeMap,
    net::Ipv4Addr,
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::{Clock as _, MutexExt as _, SystemClock};

/// Each list is reported once in this period.
const REPORT_INTERVAL: Duration = Duration::from_secs(3_600);

/// Maximum number of lists that are remembered, more than a policy uses. Further lists are not
/// reported.
const LISTS_MAX: usize = 256;

static LAST_REPORTS: Mutex<LastReports> = Mutex::new(LastReports(BTreeMap::new()));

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
    if !LAST_REPORTS.locked().claim_report(list, now) {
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
    /// Returns whether a refusal of this list must be reported now, and if so records the time.
    fn claim_report(&mut self, list: &str, now: Instant) -> bool {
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
    now.saturating_duration_since(reported) < REPORT_INTERVAL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_reported_hourly_and_their_number_is_bounded() {
        let mut reports = LastReports(BTreeMap::new());
        let start = SystemClock.instant();
        assert!(reports.claim_report("a.example", start));
        assert!(reports.claim_report("b.example", start));
        assert!(
            !reports.claim_report("a.example", start + REPORT_INTERVAL - Duration::from_secs(1))
        );
        assert!(reports.claim_report("a.example", start + REPORT_INTERVAL));
        assert!(!reports.claim_report("a.example", start + REPORT_INTERVAL));

        let lists: Vec<String> = (0..2 * LISTS_MAX).map(|n| format!("{n}.example")).collect();
        let due =
            lists.iter().filter(|list| reports.claim_report(list, start + REPORT_INTERVAL)).count();
        // The entry of b.example has expired, so its space is free.
        assert_eq!((due, reports.0.len()), (LISTS_MAX - 1, LISTS_MAX));
        assert!(reports.claim_report("b.example", start + 2 * REPORT_INTERVAL));
        assert_eq!(reports.0.len(), 1);
    }
}
