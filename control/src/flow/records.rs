//! Records when each step of mail has last succeeded on this node, and how it has failed since.
//!
//! A step is a kind of thing that mail depends on, and its *names* tell its instances apart, such
//! as the single filters or next hops. Each name has one [`Record`]. Failures add up in it until a
//! success clears them.
//!
//! [`FlowRecords::report`] selects the records that matter most for the cluster's verdict. It
//! includes successes, because a success here shows that another node's failures are no outage.
//!
//! The *verdict* is the sentence of `ppswctl status` that says whether mail is flowing. Failures
//! are an *outage* if neither a stranger nor a few broken recipients can explain them.
//!
//! Deliveries have four steps. `Store` is a server or program that the policy names. `OwnDomain`
//! and `ForeignDomain` are single domains whose servers are found in the DNS, ours and other
//! people's respectively. `Outbound` stands for all foreign domains together.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_base::{MutexExt as _, UnixMs};
use ppsw_proto::control::{self as pb, FlowStep};

use super::{
    evidence::ByStep,
    spread::{Failures, Kind, age_ms, time_of},
};

/// Failures end after this time even without a success, because their step may no longer be used.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(24 * 3_600);

/// The most names that are recorded for one step.
const NAMES_MAX: usize = 2_000;

/// How many failing and how many working names of one step are reported. The numbers are small,
/// because every node reports once a second.
const FAILING_REPORTED_MAX: usize = 8;
const WORKING_REPORTED_MAX: usize = 32;

/// The records of this node, by step and then by name. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FlowRecords(Arc<Mutex<BTreeMap<FlowStep, BTreeMap<String, Record>>>>);

/// The last success of one name, and what has happened since.
#[derive(Debug, Default)]
struct Record {
    succeeded: Option<UnixMs>,
    /// The failures since `succeeded`.
    failures: Failures,
}

/// A failing name of a step, which is a candidate for the report.
struct Failing<'a> {
    name: &'a str,
    succeeded: Option<UnixMs>,
    failures: &'a Failures,
    /// Whether the failures stand for mail that is still in the queue.
    is_waiting: bool,
}

/// A name of a step without recent failures, which is a candidate for the report.
struct Working<'a> {
    name: &'a str,
    record: &'a Record,
}

/// Orders failures by their chance of changing the verdict. Earlier fields matter more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_outage: bool,
    /// The name has worked before and has failed since, unlike a mistyped domain that never worked.
    has_stopped_working: bool,
    senders: usize,
    failures: u64,
}

impl Failing<'_> {
    fn rank(&self, step: FlowStep) -> Rank {
        let recent = self.failures.after(self.succeeded);
        Rank {
            is_outage: recent.are_outage(step),
            has_stopped_working: self.succeeded.is_some() && !recent.is_empty(),
            senders: recent.spread(Kind::Sender),
            failures: self.failures.count,
        }
    }

    fn report(&self, step: FlowStep, now: UnixMs) -> pb::StepReport {
        // Waiting mail may have failed before the last success, and merely not have been retried
        // yet. All of it is reported, but only the later failures can prove an outage.
        let is_conclusive = self.failures.after(self.succeeded).are_outage(step);
        let streak = self.failures.to_report(step, now);
        pb::StepReport {
            step: step.into(),
            name: self.name.to_owned(),
            success_age_ms: self.succeeded.map(|at| age_ms(at, now)),
            failures: Some(pb::FailureStreak {
                is_conclusive,
                is_waiting: self.is_waiting,
                ..streak
            }),
        }
    }
}

impl Record {
    fn has_recent_failures(&self, now: UnixMs) -> bool {
        !self.failures.is_empty() && now.since(self.failures.last) <= FORGOTTEN_AFTER
    }

    const fn as_failing<'a>(&'a self, name: &'a str) -> Failing<'a> {
        Failing { name, succeeded: self.succeeded, failures: &self.failures, is_waiting: false }
    }

    fn note_success(&mut self, at: UnixMs) {
        self.succeeded = self.succeeded.max(Some(at));
        self.failures = self.failures.after(self.succeeded);
    }

    fn report(&self, step: FlowStep, name: &str, now: UnixMs) -> pb::StepReport {
        // The failures of a table source never expire, because it may run only once a day.
        let has_expired =
            now.since(self.failures.last) > FORGOTTEN_AFTER && step != FlowStep::TableSource;
        let is_failing = !self.failures.is_empty() && !has_expired;
        pb::StepReport {
            step: step.into(),
            name: name.to_owned(),
            success_age_ms: self.succeeded.map(|at| age_ms(at, now)),
            failures: if is_failing { Some(self.failures.to_report(step, now)) } else { None },
        }
    }
}

impl FlowRecords {
    /// Records a success, which clears the failures of this name.
    pub fn succeeded(&self, step: FlowStep, name: &str, now: UnixMs) {
        self.update(step, name, |record| {
            *record = Record { succeeded: Some(now), failures: Failures::default() };
        });
    }

    /// Records failures, unless there has been a success after them.
    pub fn failed(&self, step: FlowStep, name: &str, failures: &Failures) {
        self.update(step, name, |record| {
            // `None` is less than any time, so this also holds if there has never been a success. A
            // failure in the same millisecond as the last success counts as later.
            if record.succeeded <= Some(failures.last) {
                record.failures.add(failures);
            }
        });
    }

    /// Marks a name as broken, by recording a failure that proves an outage on its own.
    pub fn is_broken(&self, step: FlowStep, name: &str, now: UnixMs) {
        // The number normally tells senders or recipients apart. A proof concerns none, so it is 0.
        self.failed(step, name, &Failures::one(now, String::new(), &[(Kind::Proof, 0)]));
    }

    /// Records a round of self-tests in which only the names in `failed` have failed. The records
    /// of the step's other names are removed.
    pub fn tested(&self, step: FlowStep, failed: &[String], now: UnixMs) {
        for name in failed {
            self.is_broken(step, name, now);
        }
        let mut steps = self.0.locked();
        let records = steps.entry(step).or_default();
        let count_before = records.len();
        records.retain(|name, _| failed.contains(name));
        if records.len() < count_before {
            // Something that was broken, such as a virus scanner, works again or is no longer used.
            // The deferrals that it has caused are recorded under `Accept`, where only an accepted
            // message would clear them. On a quiet night, the alarm would thus outlast the repair.
            for record in steps.entry(FlowStep::Accept).or_default().values_mut() {
                record.failures = Failures::default();
            }
        }
    }

    /// Lists the next hops at which the mail of several senders has bounced. Unless `name` is
    /// empty, only that hop counts. With `forget`, the failures of the listed hops are cleared.
    #[must_use]
    pub fn bouncing(&self, name: &str, forget: bool, now: UnixMs) -> Vec<pb::Remembered> {
        let mut steps = self.0.locked();
        let mut hops = Vec::new();
        for step in [FlowStep::Store, FlowStep::OwnDomain, FlowStep::ForeignDomain] {
            for (hop, Record { failures, .. }) in steps.entry(step).or_default() {
                if !name.is_empty() && !hop.eq_ignore_ascii_case(name) {
                    continue;
                }
                let Some(bouncing) = describe_bouncing(step, hop, failures, now) else { continue };
                hops.push(bouncing);
                if forget {
                    *failures = Failures::default();
                }
            }
        }
        hops
    }

    /// Changes a record. If it is new, older ones may have to make room for it.
    fn update(&self, step: FlowStep, name: &str, change: impl FnOnce(&mut Record)) {
        let mut steps = self.0.locked();
        let records = steps.entry(step).or_default();
        if let Some(record) = records.get_mut(name) {
            return change(record);
        }
        if records.len() >= NAMES_MAX {
            forget_older_half(records);
        }
        change(records.entry(name.to_owned()).or_default());
    }

    /// Reports the worst failures and the latest successes of each step. `waiting` is the mail in
    /// this node's queues.
    #[must_use]
    pub fn report(&self, waiting: &ByStep, now: UnixMs) -> Vec<pb::StepReport> {
        let steps = self.0.locked();
        let mut failing = BTreeMap::<FlowStep, Vec<_>>::new();

        // The waiting mail and the recorded failures compete for the same places in the report.
        for ((step, name), failures) in waiting {
            let record = steps.get(step).and_then(|records| records.get(name));
            let succeeded = record.and_then(|record| record.succeeded);
            let entry = Failing { name, succeeded, failures, is_waiting: true };
            failing.entry(*step).or_default().push(entry);
        }

        let mut reports = Vec::new();
        for (step, records) in steps.iter() {
            let mut working = Vec::new();
            for (name, record) in records {
                if record.has_recent_failures(now) {
                    failing.entry(*step).or_default().push(record.as_failing(name));
                } else {
                    working.push(Working { name, record });
                }
            }
            reports
                .extend(latest_successes(working).map(|it| it.record.report(*step, it.name, now)));
        }

        for (step, entries) in failing {
            reports.extend(worst_failures(step, entries).map(|entry| entry.report(step, now)));
        }
        reports
    }

    /// Returns the records that no self-test would restore after a restart, with ages as of `now`.
    #[must_use]
    pub fn all(&self, now: UnixMs) -> Vec<pb::StepReport> {
        let steps_without_self_test = [
            FlowStep::Accept,
            FlowStep::PassRules,
            FlowStep::Store,
            FlowStep::Outbound,
            FlowStep::OwnDomain,
            FlowStep::ForeignDomain,
        ];
        let steps = self.0.locked();
        let mut reports = Vec::new();
        for step in steps_without_self_test {
            for (name, record) in steps.get(&step).into_iter().flatten() {
                reports.push(record.report(step, name, now));
            }
        }
        reports
    }

    /// Adds a record that [`Self::all`] has returned at the time `saved_at`.
    pub fn restore(&self, report: &pb::StepReport, saved_at: UnixMs) {
        self.update(report.step(), &report.name, |record| {
            if let Some(age_ms) = report.success_age_ms {
                record.note_success(time_of(age_ms, saved_at));
            }
            if let Some(failures) = &report.failures {
                let failures = Failures::from_report(failures, saved_at);
                record.failures.add(&failures.after(record.succeeded));
            }
        });
    }
}

/// Selects the working names of a step that are reported, the latest success first.
fn latest_successes(mut working: Vec<Working<'_>>) -> impl Iterator<Item = Working<'_>> {
    working.sort_unstable_by_key(|entry| Reverse(entry.record.succeeded));
    working.into_iter().take(WORKING_REPORTED_MAX)
}

/// Selects the failing names of a step that are reported, the worst first.
fn worst_failures(
    step: FlowStep,
    mut failing: Vec<Failing<'_>>,
) -> impl Iterator<Item = Failing<'_>> {
    failing.sort_by_cached_key(|entry| Reverse(entry.rank(step)));
    failing.into_iter().take(FAILING_REPORTED_MAX)
}

/// Describes a next hop as bouncing, if its failures are widespread and not yet forgotten.
fn describe_bouncing(
    step: FlowStep,
    hop: &str,
    failures: &Failures,
    now: UnixMs,
) -> Option<pb::Remembered> {
    let seconds_left = failures.last.plus(FORGOTTEN_AFTER).since(now).as_secs();
    let is_widespread = failures.has_several(Kind::Sender) || failures.are_outage(step);
    if !is_widespread || seconds_left == 0 {
        return None;
    }
    Some(pb::Remembered {
        kind: "bouncing".to_owned(),
        subject: hop.to_owned(),
        reason: failures.detail.clone(),
        seconds_left,
        // The gRPC handler fills in the number of this node.
        node: 0,
    })
}

/// Keeps the half of the records whose last success or failure is the most recent.
fn forget_older_half(records: &mut BTreeMap<String, Record>) {
    let mut all = Vec::from_iter(std::mem::take(records));
    all.sort_by_key(|(_, record)| Reverse(record.succeeded.max(Some(record.failures.last))));
    records.extend(all.into_iter().take(NAMES_MAX / 2));
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: UnixMs = UnixMs(1_800_000_000_000);

    fn is_alarmed(records: &FlowRecords, now: UnixMs) -> bool {
        let reports = records.report(&ByStep::new(), now);
        reports.iter().flat_map(|it| &it.failures).any(|it| it.is_conclusive)
    }

    #[test]
    fn failure_outlasts_a_restart_and_ends_with_a_success() {
        let before = FlowRecords::default();
        before.is_broken(FlowStep::Store, "store", NOW);
        let after = FlowRecords::default();
        before.all(NOW).iter().for_each(|report| after.restore(report, NOW));
        let later = NOW.plus(FORGOTTEN_AFTER / 2);
        assert!(is_alarmed(&after, later));
        after.succeeded(FlowStep::Store, "store", later);
        before.all(NOW).iter().for_each(|report| after.restore(report, NOW));
        assert!(!is_alarmed(&after, later));
    }

    #[test]
    fn flood_of_domains_displaces_no_store() {
        let records = FlowRecords::default();
        records.is_broken(FlowStep::Store, "store", NOW);
        for number in 0..3 * NAMES_MAX {
            records.succeeded(FlowStep::ForeignDomain, &number.to_string(), NOW);
        }
        assert!(is_alarmed(&records, NOW) && records.all(NOW).len() <= NAMES_MAX + 1);
    }

    #[test]
    fn hop_that_is_no_longer_used_is_forgotten_by_time_or_by_an_operator() {
        let records = FlowRecords::default();
        records.is_broken(FlowStep::Store, "old", NOW);
        assert!(!is_alarmed(&records, NOW.plus(2 * FORGOTTEN_AFTER)));
        assert!(records.bouncing("other", true, NOW).is_empty() && is_alarmed(&records, NOW));
        assert!(records.bouncing("OLD", true, NOW).len() == 1 && !is_alarmed(&records, NOW));
    }

    #[test]
    fn repaired_filter_ends_the_alarm_without_a_message() {
        let records = FlowRecords::default();
        records.is_broken(FlowStep::Accept, "", NOW);
        records.tested(FlowStep::RequiredFilter, &[], NOW);
        assert!(is_alarmed(&records, NOW));
        records.tested(FlowStep::RequiredFilter, &["clamd".to_owned()], NOW);
        records.tested(FlowStep::RequiredFilter, &[], NOW);
        assert!(!is_alarmed(&records, NOW));
    }
}
