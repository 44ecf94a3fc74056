//! Summaries of the DMARC and TLS reports that have arrived for our domains. Every node has them
//! all.
//!
//! A report has a *row* of passes and failures for each source. Reports are broadcast to the other
//! nodes, saved over a restart, and added up when somebody asks.
//!
//! The *kind* of a row is `dmarc` or `tls`. The *sender* or *reporter* is the domain that has
//! mailed the report to us, and the report is *verified* if that mail has passed DMARC.
//!
//! Anybody can send reports, so the number of rows is limited. Beyond the limit, the oldest reports
//! are reduced to their sums, or dropped. A summary then has a row that says so.

use std::{
    cmp::Reverse,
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

const RETENTION: Duration = Duration::from_secs(30 * 86_400);

/// The limit on the total [`weight`] of all reports. A source takes about 200 bytes.
const SOURCES_MAX: usize = 100_000;

/// The total weight to which the reports are reduced once they exceed the limit.
const TARGET_WEIGHT: usize = SOURCES_MAX / 10 * 9;

/// Sources of each kind in a summary, which must fit into one reply.
const SUMMARY_SOURCES_MAX: usize = 1_000;

/// The source of a row that sums up all sources without a row of their own.
pub const OTHERS: &str = "other sources";

/// The source of a row that says why the sums may lack some reports.
const MISSING: &str = "missing reports";

/// The id of an empty report that marks the loss of others, and expires when they would have. The
/// ids of real reports begin with their kind.
const OVERFLOW_ID: &str = "overflow";

/// The most problems, and the most reporters, that one row names.
const NAMES_MAX: usize = 5;

/// Reports in one update or one page of a snapshot.
const PAGE_REPORTS: usize = 100;

/// The reports that the cluster has received. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct ReceivedReports(Arc<Mutex<State>>);

/// The domain, the sender, whether the sender is verified, and the id of a report. Its `Debug` form
/// is the key in the state cache.
type Key = (String, String, bool, String);

#[derive(Debug, Default)]
struct State {
    /// By domain, sender and id, so that a report counts once and nobody replaces that of another.
    reports: BTreeMap<Key, pb::ReceivedReport>,
    /// The sum of [`weight`].
    total_weight: usize,
    /// The reports that have not been broadcast yet.
    unsent: Vec<pb::ReceivedReport>,
}

/// Adds the counts and names of `row` to `sum`.
pub fn add_up(sum: &mut pb::ReportedSource, row: &pb::ReportedSource) {
    sum.kind.clone_from(&row.kind);
    sum.source.clone_from(&row.source);
    sum.passed = sum.passed.saturating_add(row.passed);
    sum.failed = sum.failed.saturating_add(row.failed);
    add_names(&mut sum.problems, &row.problems);
    add_names(&mut sum.reporters, &row.reporters);
}

/// Adds those of the `new` names that are missing, as far as there is room.
fn add_names(names: &mut Vec<String>, new: &[String]) {
    for name in new {
        if names.len() < NAMES_MAX && !name.is_empty() && !names.contains(name) {
            names.push(name.clone());
        }
    }
}

/// Keeps `sources_max` sources of each kind, and adds up the rest in one row, so that the sums stay
/// the same. Half of the places go to the most failures, and the others to the most passes, so that
/// forgers do not displace the domain's own servers.
pub fn condense(all: Vec<pb::ReportedSource>, sources_max: usize) -> Vec<pb::ReportedSource> {
    let mut rows = Vec::new();
    let mut by_kind: BTreeMap<String, Vec<pb::ReportedSource>> = BTreeMap::new();
    for row in all {
        if row.source == MISSING {
            rows.push(row);
        } else {
            by_kind.entry(row.kind.clone()).or_default().push(row);
        }
    }

    for of_kind in by_kind.into_values() {
        condense_kind(of_kind, sources_max, &mut rows);
    }

    // Notes on missing reports come first, and the sums of other sources last.
    rows.sort_by_key(|row| {
        (row.source != MISSING, row.source == OTHERS, Reverse((row.failed, row.passed)))
    });
    rows.shrink_to_fit();
    rows
}

/// Appends at most `sources_max` named sources of one kind to `rows`, and then the sum of the rest.
fn condense_kind(
    of_kind: Vec<pb::ReportedSource>,
    sources_max: usize,
    rows: &mut Vec<pb::ReportedSource>,
) {
    // The rows may have been condensed before. An earlier sum joins the new one, instead of
    // competing for a place as if it were a source.
    let (mut rest, mut named): (Vec<_>, Vec<_>) =
        of_kind.into_iter().partition(|row| row.source == OTHERS);
    if named.len() > sources_max {
        // The first sort fills half of the places by failures. The second leaves those alone, and
        // orders all remaining rows by passes to fill the other half.
        named.sort_by_key(|row| Reverse((row.failed, row.passed)));
        named[sources_max / 2..].sort_by_key(|row| Reverse((row.passed, row.failed)));
        rest.extend(named.drain(sources_max..));
    }
    rows.append(&mut named);

    if !rest.is_empty() {
        let mut sum = pb::ReportedSource::default();
        for row in &rest {
            add_up(&mut sum, row);
        }
        rows.push(pb::ReportedSource { source: OTHERS.to_owned(), ..sum });
    }
}

/// Returns a row that tells the reader why the sums may be too low.
pub fn missing(kind: &str, why: &str) -> pb::ReportedSource {
    pb::ReportedSource {
        kind: kind.to_owned(),
        source: MISSING.to_owned(),
        problems: vec![why.to_owned()],
        ..Default::default()
    }
}

/// Estimates the memory of a report, counted in sources. The report itself counts as two.
const fn weight(report: &pb::ReceivedReport) -> usize {
    report.sources.len() + 2
}

impl State {
    fn insert(&mut self, report: pb::ReceivedReport) {
        let key =
            (report.domain.clone(), report.sender.clone(), report.is_verified, report.id.clone());
        self.total_weight += weight(&report);
        if let Some(replaced) = self.reports.insert(key, report) {
            self.total_weight -= weight(&replaced);
        }
        if self.total_weight > SOURCES_MAX {
            self.make_room();
        }
    }

    /// Frees a tenth of the room, at the cost of either the verified or the unverified reports,
    /// whichever take more. The oldest are reduced to their sums, and dropped only as a last
    /// resort.
    ///
    /// Choosing the larger group keeps a flood of forged reports from displacing the verified ones,
    /// as long as those take at most half of the room.
    fn make_room(&mut self) {
        let verified_weight: usize =
            self.reports.values().filter(|report| report.is_verified).map(weight).sum();
        let evicts_verified = verified_weight > self.total_weight / 2;
        let mut oldest: Vec<_> = self
            .reports
            .iter_mut()
            .filter(|(_, report)| report.is_verified == evicts_verified)
            .collect();
        oldest.sort_by_key(|(_, report)| report.arrived_ms);

        for (_, report) in &mut oldest {
            if self.total_weight > TARGET_WEIGHT && report.sources.len() > 1 {
                self.total_weight -= weight(report);
                // A limit of 0 leaves only the sum for each kind, so the totals stay right.
                report.sources = condense(std::mem::take(&mut report.sources), 0);
                self.total_weight += weight(report);
            }
        }

        // If that was not enough, drop the oldest.
        let mut dropped_keys = Vec::new();
        for (key, report) in oldest {
            if self.total_weight > TARGET_WEIGHT {
                self.total_weight -= weight(report);
                dropped_keys.push(key.clone());
            }
        }
        self.replace_with_marker(&dropped_keys, evicts_verified);
    }

    /// Removes reports whose weight has already been subtracted, and leaves a marker of the loss.
    ///
    /// The marker has no domain and no sender, so it replaces the previous marker of its group, and
    /// cannot fill the room itself. In return, the summary of every domain has to mention the loss.
    fn replace_with_marker(&mut self, dropped_keys: &[Key], is_verified: bool) {
        let mut latest_arrival_ms: Option<u64> = None;
        for key in dropped_keys {
            if let Some(report) = self.reports.remove(key) {
                latest_arrival_ms = latest_arrival_ms.max(Some(report.arrived_ms));
            }
        }
        if let Some(arrived_ms) = latest_arrival_ms {
            let id = OVERFLOW_ID.to_owned();
            self.insert(pb::ReceivedReport { id, is_verified, arrived_ms, ..Default::default() });
        }
    }

    fn expire(&mut self, now: UnixMs) {
        self.reports.retain(|_, report| now.since(UnixMs(report.arrived_ms)) < RETENTION);
        self.total_weight = self.reports.values().map(weight).sum();
    }
}

impl ReceivedReports {
    pub fn add(&self, report: pb::ReceivedReport) {
        let mut state = self.0.locked();
        // A flood stays on this node until the others next ask for a snapshot.
        if state.unsent.len() < 10 * PAGE_REPORTS {
            state.unsent.push(report.clone());
        }
        state.insert(report);
    }

    /// Sums up the reports about a domain, beginning with the source that has the most failures.
    pub fn summary(&self, domain: &str, now: UnixMs) -> Vec<pb::ReportedSource> {
        let mut state = self.0.locked();
        state.expire(now);

        let mut sums = Sums::new();
        for report in state.reports.values().filter(|report| report.domain == domain) {
            add_report_rows(&mut sums, report);
        }

        for overflow in state.reports.values().filter(|report| report.id == OVERFLOW_ID) {
            add_overflow_rows(&mut sums, overflow);
        }
        condense(sums.into_values().collect(), SUMMARY_SOURCES_MAX)
    }
}

/// The rows of a summary, by their kind and source.
type Sums<'a> = BTreeMap<(&'a str, &'a str), pb::ReportedSource>;

/// Adds the rows of a report, with its sender as their reporter.
fn add_report_rows<'a>(sums: &mut Sums<'a>, report: &'a pb::ReceivedReport) {
    let suffix = if report.is_verified { "" } else { " (unverified)" };
    let reporter = format!("{}{suffix}", report.sender);
    for row in &report.sources {
        let sum = sums.entry((&row.kind, &row.source)).or_default();
        add_up(sum, &pb::ReportedSource { reporters: vec![reporter.clone()], ..row.clone() });
    }
}

/// Notes a loss of reports under both kinds, because the marker does not say which were lost.
fn add_overflow_rows(sums: &mut Sums<'_>, overflow: &pb::ReceivedReport) {
    let category = if overflow.is_verified { "verified" } else { "unverified" };
    let why = format!("the cluster had no room for its oldest {category} reports");
    for kind in ["dmarc", "tls"] {
        add_up(sums.entry((kind, MISSING)).or_default(), &missing(kind, &why));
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
        let update = &mut self.0.locked().unsent;
        let reports = update.split_off(update.len().saturating_sub(PAGE_REPORTS));
        pb::ClientNews { reports, ..Default::default() }
    }

    fn learn(&self, update: &mut pb::ClientNews, _: UnixMs) {
        let mut state = self.0.locked();
        for report in update.reports.drain(..) {
            state.insert(report);
        }
    }

    fn snapshot(&self) -> Vec<pb::ClientNews> {
        let all = Vec::from_iter(self.0.locked().reports.values().cloned());
        all.chunks(PAGE_REPORTS)
            .map(|page| pb::ClientNews { reports: page.to_vec(), ..Default::default() })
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
        for (_, value) in &records {
            if let Ok(report) = pb::ReceivedReport::decode(value.as_slice()) {
                state.insert(report);
            }
        }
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
            reports.add(pb::ReceivedReport { id: id.to_owned(), arrived_ms, ..Default::default() });
        }
        assert_eq!(BTreeMap::from_iter(reports.dump(&SystemClock)).len(), 2);
    }

    #[test]
    #[ignore = "slow"]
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
                    ..Default::default()
                };
                sources
            ],
        };
        let received = ReceivedReports::default();
        received.add(report(0, true, 1));
        received.add(report(0, true, 1));
        (1..2_000).for_each(|id| received.add(report(id, false, 100)));
        let summary = received.summary("a.example", UnixMs(2_000));
        assert!(received.0.locked().total_weight <= SOURCES_MAX);
        assert_eq!(summary.iter().map(|row| row.passed).sum::<u64>(), 199_901);
        assert_eq!((summary[1].passed, &*summary[1].reporters[0]), (1, "b.example"));

        (2_000..40_000).for_each(|id| received.add(report(id, false, 1)));
        let summary = received.summary("a.example", UnixMs(40_000));
        assert!(received.0.locked().total_weight <= SOURCES_MAX);
        assert_eq!(summary[0].source, MISSING);
        assert!(summary.iter().any(|row| row.source == "true"), "{summary:?}");
        assert_eq!(received.summary("a.example", UnixMs(40_000).plus(RETENTION)), []);
    }

    #[test]
    fn condensing_twice_keeps_the_sums_of_each_kind() {
        let row = |kind: &str, source: &str, passed, failed| pb::ReportedSource {
            kind: kind.to_owned(),
            source: source.to_owned(),
            passed,
            failed,
            ..Default::default()
        };
        let mut all = vec![row("dmarc", "own", 3, 0), row("tls", "provider", 2, 0)];
        all.extend((1..=100).map(|failed: u64| row("dmarc", &failed.to_string(), 0, failed)));
        let expected = [
            row("dmarc", "100", 0, 100),
            row("dmarc", "own", 3, 0),
            row("tls", "provider", 2, 0),
            row("dmarc", OTHERS, 0, 4_950),
        ];
        assert_eq!(condense(condense(all, 10), 2), expected);
    }
}
