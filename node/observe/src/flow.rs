//! Records whether the steps on which mail depends succeed on this node. [`ppsw_control::flow`] judges the records of all nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use ppsw_base::MutexExt as _;
use ppsw_mail::AddrSpec;
use ppsw_proto::control::{self as pb, FlowStep};

/// Failures that are not repeated within this time are over, unless mail still waits because of them.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);

/// Names that are recorded for one step.
const NAMES_MAX: usize = 1_000;

/// Names that are reported for one step. Every node reports once a second.
const REPORTED_MAX: usize = 4;

/// Failures in a row that are no accident.
const REPEATS_NEEDED: usize = 3;

/// The same for foreign domains, of which some are always down.
const FOREIGN_DOMAINS_NEEDED: usize = 5;

/// How much a failure says about its step.
#[derive(Clone, Copy, Debug)]
pub enum Evidence<'a> {
    /// It is usual, like the refusal of junk.
    Nothing,
    /// It may be the fault of this one address or domain.
    About(&'a str),
    /// It is our fault, but may be an accident.
    Ours,
    Proof,
}

/// Tells whether the effect of a failure continues, for example because its message still waits.
pub type Continues = Box<dyn Fn() -> bool + Send>;

pub struct Failure<'a> {
    pub evidence: Evidence<'a>,
    /// Anybody may read this.
    pub detail: String,
    pub continues: Option<Continues>,
}

impl<'a> From<Evidence<'a>> for Failure<'a> {
    fn from(evidence: Evidence<'a>) -> Self {
        Self { evidence, detail: String::new(), continues: None }
    }
}

/// The recent results of steps. Clones share them.
#[derive(Clone, Default)]
pub struct FlowRecords(Arc<Mutex<BTreeMap<FlowStep, BTreeMap<String, Record>>>>);

#[derive(Default)]
struct Record {
    succeeded: Option<Instant>,
    /// The failures since then that say nothing by themselves. They are kept apart, so that junk cannot prolong an alarm.
    usual: Option<Streak>,
    telling: Option<Streak>,
}

struct Streak {
    first: Instant,
    last: Instant,
    subjects: BTreeSet<String>,
    repeats: usize,
    is_conclusive: bool,
    detail: String,
    continues: Option<Continues>,
}

impl FlowRecords {
    pub fn succeeded(&self, step: FlowStep, name: &str, now: Instant) {
        self.update(step, name, |record| {
            *record = Record { succeeded: Some(now), ..<_>::default() }
        });
    }

    pub fn failed(&self, step: FlowStep, name: &str, failure: Failure<'_>, now: Instant) {
        self.update(step, name, |record| {
            let streak = match failure.evidence {
                Evidence::Nothing => &mut record.usual,
                Evidence::About(_) | Evidence::Ours | Evidence::Proof => &mut record.telling,
            };
            streak.take_if(|streak| streak.is_over(now));
            streak.get_or_insert_with(|| Streak::new(now)).add(step, failure, now);
        });
    }

    pub fn last_success(&self, step: FlowStep, name: &str) -> Option<Instant> {
        self.0.locked().get(&step)?.get(name)?.succeeded
    }

    /// Takes a round of self-tests, in which only these names have failed.
    pub fn tested(&self, step: FlowStep, failed: &[String], now: Instant) {
        for name in failed {
            self.failed(step, name, Evidence::Proof.into(), now);
        }
        let mut steps = self.0.locked();
        let records = steps.entry(step).or_default();
        let before = records.len();
        records.retain(|name, _| failed.contains(name));
        if records.len() < before {
            // The refusals had a cause, which is gone. On a quiet night, no message would show that.
            for record in steps.entry(FlowStep::Accept).or_default().values_mut() {
                *record = Record { succeeded: record.succeeded, ..<_>::default() };
            }
        }
    }

    fn update(&self, step: FlowStep, name: &str, change: impl FnOnce(&mut Record)) {
        let mut steps = self.0.locked();
        let records = steps.entry(step).or_default();
        if let Some(record) = records.get_mut(name) {
            return change(record);
        }
        if records.len() >= NAMES_MAX {
            records.retain(|_, record| record.telling.as_ref().is_some_and(|it| it.is_conclusive));
        }
        if records.len() < NAMES_MAX {
            change(records.entry(name.to_owned()).or_default());
        }
    }

    pub fn report(&self, now: Instant) -> Vec<pb::StepReport> {
        let mut all = Vec::new();
        for (step, records) in self.0.locked().iter_mut() {
            // Clients can go to another node, so it matters whether these steps work elsewhere.
            let reports_success = matches!(step, FlowStep::Accept | FlowStep::Login);
            let mut reports = Vec::new();
            for (name, record) in records {
                let failures = record.current_streak(now).map(|streak| streak.report(now));
                if failures.is_some() || reports_success {
                    let success_age_ms = record.succeeded.map(|at| age_ms(at, now));
                    reports.push(pb::StepReport {
                        step: (*step).into(),
                        name: name.clone(),
                        success_age_ms,
                        failures,
                    });
                }
            }
            reports.sort_by_key(|it| {
                it.failures.as_ref().map(|it| (it.is_conclusive, it.first_age_ms))
            });
            all.extend(reports.into_iter().rev().take(REPORTED_MAX));
        }
        all
    }
}

impl fmt::Debug for FlowRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FlowRecords").finish_non_exhaustive()
    }
}

impl Record {
    fn current_streak(&mut self, now: Instant) -> Option<&Streak> {
        self.telling.take_if(|streak| streak.is_over(now));
        self.usual.take_if(|streak| streak.is_over(now));
        self.telling.as_ref().or(self.usual.as_ref())
    }
}

impl Streak {
    const fn new(now: Instant) -> Self {
        Self {
            first: now,
            last: now,
            subjects: BTreeSet::new(),
            repeats: 0,
            is_conclusive: false,
            detail: String::new(),
            continues: None,
        }
    }

    fn add(&mut self, step: FlowStep, failure: Failure<'_>, now: Instant) {
        match failure.evidence {
            _ if self.is_conclusive => {}
            Evidence::Nothing => {}
            Evidence::About(subject) => {
                // Anybody can make up further suffixes for one mailbox.
                let (local, domain) = AddrSpec::new(subject).parts_or("");
                let name = local.split('+').next().unwrap_or_default();
                self.subjects.insert(format!("{name}@{domain}").to_lowercase());
            }
            Evidence::Ours => self.repeats += 1,
            Evidence::Proof => self.is_conclusive = true,
        }
        let needed =
            if step == FlowStep::Outbound { FOREIGN_DOMAINS_NEEDED } else { REPEATS_NEEDED };
        self.is_conclusive |= self.subjects.len() + self.repeats >= needed;
        self.last = now;
        self.detail = failure.detail;
        self.continues = failure.continues;
    }

    fn is_over(&self, now: Instant) -> bool {
        match &self.continues {
            Some(continues) => !continues(),
            None => now >= self.last + FORGOTTEN_AFTER,
        }
    }

    fn report(&self, now: Instant) -> pb::FailureStreak {
        pb::FailureStreak {
            first_age_ms: age_ms(self.first, now),
            last_age_ms: age_ms(self.last, now),
            is_conclusive: self.is_conclusive,
            detail: self.detail.clone(),
        }
    }
}

fn age_ms(then: Instant, now: Instant) -> u64 {
    now.saturating_duration_since(then).as_millis() as u64
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    fn is_alarmed(records: &FlowRecords, now: Instant) -> bool {
        records.report(now).iter().flat_map(|it| &it.failures).any(|it| it.is_conclusive)
    }

    #[test]
    fn junk_and_one_bad_address_neither_raise_nor_prolong_an_alarm() {
        let records = FlowRecords::default();
        let now = SystemClock.instant();
        let fail =
            |evidence: Evidence<'_>, at| records.failed(FlowStep::Accept, "", evidence.into(), at);
        for number in 0..100 {
            fail(Evidence::Nothing, now);
            fail(Evidence::About(&format!("a+{number}@x")), now);
        }
        assert!(!is_alarmed(&records, now));
        fail(Evidence::About("b"), now);
        fail(Evidence::About("c"), now);
        assert!(is_alarmed(&records, now));
        fail(Evidence::Nothing, now + FORGOTTEN_AFTER / 2);
        assert!(!is_alarmed(&records, now + FORGOTTEN_AFTER));
    }

    #[test]
    fn alarm_lasts_while_mail_waits() {
        let records = FlowRecords::default();
        let now = SystemClock.instant();
        let message = Arc::new(());
        let waiting = Arc::downgrade(&message);
        let continues: Continues = Box::new(move || waiting.strong_count() > 0);
        let failure = Failure { continues: Some(continues), ..Evidence::Proof.into() };
        records.failed(FlowStep::Store, "store", failure, now);
        for number in 0..3 * NAMES_MAX {
            records.failed(FlowStep::Store, &number.to_string(), Evidence::Nothing.into(), now);
        }
        assert!(is_alarmed(&records, now) && is_alarmed(&records, now + 10 * FORGOTTEN_AFTER));
        drop(message);
        assert!(!is_alarmed(&records, now));
    }

    #[test]
    fn repaired_filter_ends_the_alarm_without_a_message() {
        let records = FlowRecords::default();
        let now = SystemClock.instant();
        records.failed(FlowStep::Accept, "", Evidence::Proof.into(), now);
        records.tested(FlowStep::RequiredFilter, &[], now);
        assert!(is_alarmed(&records, now));
        records.tested(FlowStep::RequiredFilter, &["clamd".to_owned()], now);
        records.tested(FlowStep::RequiredFilter, &[], now);
        assert!(!is_alarmed(&records, now));
    }
}
