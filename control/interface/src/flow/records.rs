//! Counts what becomes of the mail at each step on this node.
//!
//! A step is a kind of thing that mail depends on, and its *names* tell its instances apart, such
//! as the single filters or next hops. Each name has one [`Record`]. Waiting mail is not recorded
//! here, because the queue knows it.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use ppsw_base::{MutexExt as _, NextHop, Obstacle, UnixMs};
use ppsw_proto::control::{self as pb, FlowStep};
use ppsw_spool::queue::QueuedMessage;

use super::{
    counts::{Counts, Fate, Trouble, WINDOW, Weight, window_start},
    evidence::{NAMES_MAX, Waiting, of_bounces, step_of},
    node_report::{self, ByStep, Transaction},
    window::Window,
};

/// The steps that no self-test would examine again after a restart.
const SAVED_STEPS: [FlowStep; 5] = [
    FlowStep::Accept,
    FlowStep::FirstAttempt,
    FlowStep::Store,
    FlowStep::OwnDomain,
    FlowStep::ForeignDomain,
];

/// The records of this node. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FlowRecords(Arc<Mutex<Records>>);

#[derive(Debug, Default)]
struct Records {
    steps: BTreeMap<FlowStep, BTreeMap<String, Record>>,
    /// The transactions that have begun and not ended, by rising numbers.
    running: BTreeMap<u64, Transaction>,
}

#[derive(Debug, Default)]
struct Record {
    passed: Window,
    succeeded: Option<UnixMs>,
    troubles: Vec<(Trouble, Window)>,
}

/// Shows a transaction as running until it is dropped.
#[derive(Debug)]
pub struct RunningTransaction<'a> {
    records: &'a FlowRecords,
    number: u64,
}

impl Drop for RunningTransaction<'_> {
    fn drop(&mut self) {
        self.records.0.locked().running.remove(&self.number);
    }
}

impl Record {
    fn add(&mut self, new: Trouble) {
        // Once mail has passed and the old failures have left the window, a new problem begins.
        let start = window_start(new.last);
        self.troubles.retain(|(it, _)| it.last >= start || Some(it.last) > self.succeeded);
        let count = new.count;
        let at = new.last;
        if let Some((like, window)) = self.troubles.iter_mut().find(|(it, _)| it.is_like(&new)) {
            like.add(&new);
            return window.add(count, at);
        }
        let mut window = Window::default();
        window.add(count, at);
        self.troubles.push((new, window));
    }

    fn counts(&self, now: UnixMs) -> Counts {
        let mut troubles = Vec::new();
        for (trouble, window) in &self.troubles {
            let count = window.sum(now);
            if count > 0 || Some(trouble.last) > self.succeeded {
                troubles.push(Trouble { count, ..trouble.clone() });
            }
        }
        Counts { passed: self.passed.sum(now), succeeded: self.succeeded, troubles }
    }
}

impl FlowRecords {
    /// Counts recipients that have passed a step.
    pub fn passed(&self, step: FlowStep, name: &str, recipients: usize, now: UnixMs) {
        self.update(step, name, |record| {
            record.succeeded = Some(now);
            record.passed.add(recipients as u64, now);
        });
    }

    /// Counts mail that has not passed a step.
    pub fn failed(&self, step: FlowStep, name: &str, trouble: Trouble) {
        self.update(step, name, |record| record.add(trouble));
    }

    /// Counts the bounced addresses of a message.
    pub fn bounced<'o>(
        &self,
        message: &QueuedMessage,
        obstacles: impl Iterator<Item = &'o Obstacle>,
        now: UnixMs,
    ) {
        for (hop, trouble) in of_bounces(message, obstacles, now) {
            self.failed(step_of(hop), &hop.name, trouble);
        }
    }

    /// Notes that a transaction with a next hop begins. `domain` is that of its first recipient, as
    /// the client has written it. If the hop hangs, this shows which mail waits for it.
    #[must_use]
    pub fn begin(&self, hop: NextHop, domain: &str, now: UnixMs) -> RunningTransaction<'_> {
        let transaction = Transaction { hop, domain: domain.to_lowercase(), began: now };
        let running = &mut self.0.locked().running;
        let number = running.last_key_value().map_or(0, |(last, _)| last + 1);
        running.insert(number, transaction);
        RunningTransaction { records: self, number }
    }

    /// Records that a service has failed for a reason of its own.
    pub fn is_broken(&self, step: FlowStep, name: &str, now: UnixMs) {
        self.failed(step, name, Trouble::new(Fate::Deferred, Weight::Proof, 0, now, String::new()));
    }

    /// Records that a service works, which ends what [`Self::is_broken`] has recorded.
    pub fn works(&self, step: FlowStep, name: &str, now: UnixMs) {
        self.update(step, name, |record| {
            record.succeeded = Some(now);
            record.troubles.retain(|(trouble, _)| trouble.weight != Weight::Proof);
        });
    }

    /// Records a round of self-tests in which only the names in `failed` have failed. The records
    /// of the step's other names are removed.
    pub fn tested(&self, step: FlowStep, failed: &[String], now: UnixMs) {
        for name in failed {
            self.is_broken(step, name, now);
        }
        let steps = &mut self.0.locked().steps;
        let records = steps.entry(step).or_default();
        let count_before = records.len();
        records.retain(|name, _| failed.contains(name));
        if records.len() < count_before {
            // Something that was broken, such as a virus scanner, works again or is no longer used.
            // So the deferrals that it has caused need not stay until they leave the window.
            for record in steps.entry(FlowStep::Accept).or_default().values_mut() {
                record.troubles.retain(|(trouble, _)| trouble.fate != Fate::Deferred);
            }
        }
    }

    /// Whether the virus scanners should be tested: either an entrance has turned away most of its
    /// mail for reasons that may be wrong, or a scanner was mistaken at its last test.
    #[must_use]
    pub fn doubts_scanners(&self, now: UnixMs) -> bool {
        let steps = &self.0.locked().steps;
        let records = |step| steps.get(&step).into_iter().flat_map(BTreeMap::values);
        records(FlowStep::MistakenFilter).next().is_some()
            || records(FlowStep::Accept).map(|record| record.counts(now)).any(|counts| {
                let unsure = counts.troubles.iter().filter(|it| it.weight == Weight::Unsure);
                unsure.map(|it| it.count).sum::<u64>() > counts.passed(now).max(1)
            })
    }

    /// Lists the next hops at which much good mail has bounced. Unless `name` is empty, only that
    /// hop counts. With `forget`, the bounces of the listed hops are cleared.
    #[must_use]
    pub fn bouncing(&self, name: &str, forget: bool, now: UnixMs) -> Vec<pb::Remembered> {
        let steps = &mut self.0.locked().steps;
        let mut hops = Vec::new();
        for step in [FlowStep::Store, FlowStep::OwnDomain, FlowStep::ForeignDomain] {
            for (hop, record) in steps.entry(step).or_default() {
                if !name.is_empty() && !hop.eq_ignore_ascii_case(name) {
                    continue;
                }
                let counts = record.counts(now);
                let Some(finding) = counts.judge(now) else { continue };
                hops.push(pb::Remembered {
                    kind: "bouncing".to_owned(),
                    subject: hop.clone(),
                    reason: finding.trouble.detail.clone(),
                    seconds_left: finding.trouble.last.plus(WINDOW).since(now).as_secs(),
                    // The gRPC handler fills in the number of this node.
                    node: 0,
                });
                if forget {
                    record.troubles.clear();
                }
            }
        }
        hops
    }

    /// Changes a record. If it is new, older ones may have to make room for it.
    fn update(&self, step: FlowStep, name: &str, change: impl FnOnce(&mut Record)) {
        let steps = &mut self.0.locked().steps;
        let records = steps.entry(step).or_default();
        if let Some(record) = records.get_mut(name) {
            return change(record);
        }
        if records.len() >= NAMES_MAX {
            forget_older_half(records);
        }
        change(records.entry(name.to_owned()).or_default());
    }

    fn counts(&self, now: UnixMs) -> ByStep {
        let mut all = ByStep::new();
        for (step, records) in &self.0.locked().steps {
            all.extend(records.iter().map(|(name, it)| ((*step, name.clone()), it.counts(now))));
        }
        all
    }

    /// Returns this node's part of the cluster's verdict. `waiting` is the mail in its queues.
    #[must_use]
    pub fn report(&self, waiting: &Waiting, now: UnixMs) -> Vec<pb::StepReport> {
        let running = Vec::from_iter(self.0.locked().running.values().cloned());
        node_report::of(self.counts(now), waiting, &running, now)
    }

    /// Returns the records that should outlast a restart, with ages as of `now`.
    #[must_use]
    pub fn all(&self, now: UnixMs) -> Vec<pb::StepReport> {
        let saved =
            self.counts(now).into_iter().filter(|((step, _), _)| SAVED_STEPS.contains(step));
        saved.map(|((step, name), counts)| counts.to_report(step, &name, now)).collect()
    }

    /// Adds a record that [`Self::all`] has returned at the time `saved_at`. Each count is taken to
    /// be as old as its last event.
    pub fn restore(&self, report: &pb::StepReport, saved_at: UnixMs) {
        if !SAVED_STEPS.contains(&report.step()) {
            return;
        }
        let Counts { passed, succeeded, troubles } = Counts::from_report(report, saved_at);
        self.update(report.step(), &report.name, |record| {
            record.succeeded = record.succeeded.max(succeeded);
            succeeded.inspect(|at| record.passed.add(passed, *at));
            troubles.into_iter().for_each(|trouble| record.add(trouble));
        });
    }
}

/// Keeps the half of the records whose last success or failure is the most recent.
fn forget_older_half(records: &mut BTreeMap<String, Record>) {
    let mut all = Vec::from_iter(std::mem::take(records));
    all.sort_by_cached_key(|(_, record)| {
        Reverse(record.succeeded.max(record.troubles.iter().map(|(it, _)| it.last).max()))
    });
    records.extend(all.into_iter().take(NAMES_MAX / 2));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW: UnixMs = UnixMs(1_800_000_000_000);
    const SOON: UnixMs = UnixMs(NOW.0 + 20_000);

    /// Also shows what a leader of an older version would conclude.
    fn is_alarmed(records: &FlowRecords, now: UnixMs) -> bool {
        let reports = records.report(&Waiting::default(), now);
        reports.iter().flat_map(|it| &it.failures).any(|it| it.is_conclusive)
    }

    fn with_bounces(step: FlowStep, fate: Fate) -> FlowRecords {
        let records = FlowRecords::default();
        for id in 0..5 {
            records.failed(step, "name", Trouble::new(fate, Weight::Good, id, NOW, String::new()));
        }
        records
    }

    #[test]
    fn failures_outlast_a_restart_and_a_success_but_not_the_window() {
        let after = FlowRecords::default();
        let saved = with_bounces(FlowStep::Store, Fate::Lost).all(NOW);
        saved.iter().for_each(|report| after.restore(report, NOW));
        after.passed(FlowStep::Store, "name", 1, SOON);
        assert!(is_alarmed(&after, SOON) && is_alarmed(&after, NOW.plus(WINDOW)));
        assert!(!is_alarmed(&after, NOW.plus(WINDOW + Duration::from_secs(60))));
        after.passed(FlowStep::Store, "name", 4, SOON);
        assert!(!is_alarmed(&after, SOON));
    }

    #[test]
    fn flood_of_domains_displaces_no_store() {
        let records = with_bounces(FlowStep::Store, Fate::Lost);
        for number in 0..3 * NAMES_MAX {
            records.passed(FlowStep::ForeignDomain, &number.to_string(), 1, NOW);
        }
        assert!(is_alarmed(&records, SOON) && records.all(NOW).len() <= NAMES_MAX + 1);
    }

    #[test]
    fn operator_can_clear_the_bounces_of_a_hop() {
        let records = with_bounces(FlowStep::Store, Fate::Lost);
        assert!(records.bouncing("other", true, SOON).is_empty() && is_alarmed(&records, SOON));
        assert!(records.bouncing("NAME", true, SOON).len() == 1 && !is_alarmed(&records, SOON));
    }

    #[test]
    fn repaired_filter_ends_the_alarm_without_a_message() {
        let records = with_bounces(FlowStep::Accept, Fate::Deferred);
        records.tested(FlowStep::RequiredFilter, &[], NOW);
        assert!(is_alarmed(&records, SOON));
        records.tested(FlowStep::RequiredFilter, &["clamd".to_owned()], NOW);
        records.tested(FlowStep::RequiredFilter, &[], NOW);
        assert!(!is_alarmed(&records, SOON));
    }
}
