//! Summaries of the DMARC and TLS reports that have arrived for our domains. Every node has them all.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{Clock, MutexExt as _, UnixMs};
use ppsw_proto::control as pb;
use prost::Message as _;

use super::{
    broadcast::Topic,
    cache::{Persistent, Record},
};

const KEPT: Duration = Duration::from_secs(30 * 86_400);

/// Sources in all reports together, about 200 bytes each. Beyond this, reports of unverified senders
/// go first, and then the oldest.
const SOURCES_MAX: usize = 100_000;

/// Different problems and reporters that are named for a source.
const NAMED_MAX: usize = 5;

/// Reports in one update or one page of a snapshot.
const PAGE_REPORTS: usize = 100;

/// Clones share the reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReceivedReports(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// By domain, sender and id, so that a report counts once and nobody replaces that of another.
    reports: BTreeMap<(String, String, bool, String), pb::ReceivedReport>,
    /// The sum of [`weight`].
    sources: usize,
    update: Vec<pb::ReceivedReport>,
}

/// Adds the counts and names of `one` to `sum`.
pub(crate) fn add_up(sum: &mut pb::ReportedSource, one: &pb::ReportedSource) {
    sum.kind.clone_from(&one.kind);
    sum.source.clone_from(&one.source);
    sum.passed = sum.passed.saturating_add(one.passed);
    sum.failed = sum.failed.saturating_add(one.failed);
    for (all, new) in [(&mut sum.problems, &one.problems), (&mut sum.reporters, &one.reporters)] {
        for name in new {
            if all.len() < NAMED_MAX && !name.is_empty() && !all.contains(name) {
                all.push(name.clone());
            }
        }
    }
}

const fn weight(report: &pb::ReceivedReport) -> usize {
    report.sources.len() + 2
}

impl State {
    fn insert(&mut self, report: pb::ReceivedReport) {
        let key =
            (report.domain.clone(), report.sender.clone(), report.is_verified, report.id.clone());
        self.sources += weight(&report);
        self.sources -= self.reports.insert(key, report).as_ref().map_or(0, weight);
        if self.sources > SOURCES_MAX {
            let mut ranks =
                Vec::from_iter(self.reports.values().map(|it| (it.is_verified, it.arrived_ms)));
            ranks.sort_unstable();
            let lowest = ranks[ranks.len() / 10];
            self.retain(|report| (report.is_verified, report.arrived_ms) > lowest);
        }
    }

    fn retain(&mut self, keeps: impl Fn(&pb::ReceivedReport) -> bool) {
        self.reports.retain(|_, report| keeps(report));
        self.sources = self.reports.values().map(weight).sum();
    }

    fn expire(&mut self, now: UnixMs) {
        self.retain(|report| now.since(UnixMs(report.arrived_ms)) < KEPT);
    }
}

impl ReceivedReports {
    pub(crate) fn add(&self, report: pb::ReceivedReport) {
        let mut state = self.0.locked();
        // A flood stays on this node until the others next ask for a snapshot.
        if state.update.len() < 10 * PAGE_REPORTS {
            state.update.push(report.clone());
        }
        state.insert(report);
    }

    /// Sums up the reports about a domain, beginning with the source that has the most failures.
    pub(crate) fn summary(&self, domain: &str, now: UnixMs) -> Vec<pb::ReportedSource> {
        let mut state = self.0.locked();
        state.expire(now);
        let mut sums: BTreeMap<(&str, &str), pb::ReportedSource> = BTreeMap::new();
        for report in state.reports.values().filter(|report| report.domain == domain) {
            let reporter = format!(
                "{}{}",
                report.sender,
                if report.is_verified { "" } else { " (unverified)" }
            );
            for one in &report.sources {
                let sum = sums.entry((&one.kind, &one.source)).or_default();
                add_up(
                    sum,
                    &pb::ReportedSource { reporters: vec![reporter.clone()], ..one.clone() },
                );
            }
        }
        let mut sums = Vec::from_iter(sums.into_values());
        sums.sort_by_key(|sum| std::cmp::Reverse((sum.failed, sum.passed)));
        sums
    }
}

impl Topic for ReceivedReports {
    fn name(&self) -> &'static str {
        "reports"
    }

    fn period(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn take_update(&self) -> pb::ClientNews {
        let update = &mut self.0.locked().update;
        let reports = update.split_off(update.len().saturating_sub(PAGE_REPORTS));
        pb::ClientNews { reports, ..<_>::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let mut state = self.0.locked();
        update.reports.drain(..).for_each(|report| state.insert(report));
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let all = Vec::from_iter(self.0.locked().reports.values().cloned());
        all.chunks(PAGE_REPORTS)
            .map(|page| pb::ClientNews { reports: page.to_vec(), ..<_>::default() })
            .collect()
    }

    fn merge(&self, mut page: pb::ClientNews, now: UnixMs) {
        self.learn(&mut page, now);
    }
}

impl Persistent for ReceivedReports {
    fn name(&self) -> &'static str {
        "reports"
    }

    fn dump(&self, clock: &dyn Clock) -> Vec<Record> {
        let mut state = self.0.locked();
        state.expire(clock.now());
        let reports = state.reports.iter();
        reports
            .map(|(key, report)| (format!("{key:?}").into_bytes(), report.encode_to_vec()))
            .collect()
    }

    fn load(&self, records: Vec<Record>, _: &dyn Clock) {
        let mut state = self.0.locked();
        let reports =
            records.iter().filter_map(|(_, value)| pb::ReceivedReport::decode(&**value).ok());
        reports.for_each(|report| state.insert(report));
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;

    use super::*;

    #[test]
    fn each_report_is_saved_under_its_own_key() {
        let reports = ReceivedReports::default();
        let arrived_ms = SystemClock.now().0;
        for id in ["monday", "tuesday"] {
            reports.add(pb::ReceivedReport { id: id.to_owned(), arrived_ms, ..<_>::default() });
        }
        assert_eq!(BTreeMap::from_iter(reports.dump(&SystemClock)).len(), 2);
    }

    #[test]
    fn flood_of_unverified_reports_displaces_no_verified_one() {
        let report = |id: u64, is_verified, sources| pb::ReceivedReport {
            domain: "a.example".to_owned(),
            sender: "b.example".to_owned(),
            id: id.to_string(),
            is_verified,
            arrived_ms: id,
            sources: vec![
                pb::ReportedSource {
                    source: is_verified.to_string(),
                    passed: 1,
                    ..<_>::default()
                };
                sources
            ],
        };
        let received = ReceivedReports::default();
        received.add(report(0, true, 1));
        received.add(report(0, true, 1));
        (1..2_000).for_each(|id| received.add(report(id, false, 100)));
        let summary = received.summary("a.example", UnixMs(2_000));
        assert!(summary[0].passed <= SOURCES_MAX as u64, "{summary:?}");
        assert_eq!((summary[1].passed, &*summary[1].reporters[0]), (1, "b.example"));
        assert_eq!(received.summary("a.example", UnixMs(2_000).plus(KEPT)), []);
    }
}
