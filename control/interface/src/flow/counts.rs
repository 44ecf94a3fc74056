//! What has become of the mail at one step, such as an entrance or a next hop.
//!
//! Each node counts in a sliding window, and the counts of several nodes or domains add up. Mail
//! that has not passed is a [`Trouble`]. Its [`Weight`] is decided where the facts are known, when
//! the mail fails.

use std::{cmp::Reverse, time::Duration};

use ppsw_base::UnixMs;
use ppsw_proto::control as pb;
pub use ppsw_proto::control::trouble::{Fate, Weight};

/// The mail of this time is judged, and mail that has waited this long is stuck.
pub const WINDOW: Duration = Duration::from_secs(5 * 60);

/// A trouble keeps this many examples, which is the most that any rule asks for.
pub const EXAMPLES_MAX: usize = 5;

/// Returns the number by which the nodes tell names apart, without sending them to each other.
#[must_use]
pub fn checksum(name: &str) -> u32 {
    crc32c::crc32c(name.to_lowercase().as_bytes())
}

/// Like [`checksum`], but ignores a `+suffix`, with which anybody could multiply one mailbox.
#[must_use]
pub fn mailbox_checksum(address: &str) -> u32 {
    let (local, domain) = ppsw_mail::AddrSpec::new(address).parts_or("");
    let (name, _) = local.split_once('+').unwrap_or((local, ""));
    checksum(&format!("{name}@{domain}"))
}

pub const fn window_start(now: UnixMs) -> UnixMs {
    time_of(WINDOW.as_millis() as u64, now)
}

const fn age_ms(then: UnixMs, now: UnixMs) -> u64 {
    now.0.saturating_sub(then.0)
}

const fn time_of(age_ms: u64, now: UnixMs) -> UnixMs {
    UnixMs(now.0.saturating_sub(age_ms))
}

/// One message of a trouble. Repeating the same mail gives the same `id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Example {
    pub id: u32,
    pub at: UnixMs,
}

/// Mail that has not passed a step. All of it has the same fate and weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    pub fate: Fate,
    pub weight: Weight,
    /// The recipients within the window.
    pub count: u64,
    pub first: UnixMs,
    pub last: UnixMs,
    /// Describes the last failure. It must be fit for the public status page.
    pub detail: String,
    /// The latest different ones, the latest first.
    pub examples: Vec<Example>,
}

impl Trouble {
    /// Describes a failure for one recipient. Failures with the same `id` count as one message.
    #[must_use]
    pub fn new(fate: Fate, weight: Weight, id: u32, at: UnixMs, detail: String) -> Self {
        let examples = vec![Example { id, at }];
        Self { fate, weight, count: 1, first: at, last: at, detail, examples }
    }

    #[must_use]
    pub fn for_recipients(self, count: usize) -> Self {
        Self { count: count.max(1) as u64, ..self }
    }

    pub fn is_like(&self, other: &Self) -> bool {
        (self.fate, self.weight) == (other.fate, other.weight)
    }

    pub fn add(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.first = self.first.min(other.first);
        if other.last >= self.last {
            self.last = other.last;
            self.detail.clone_from(&other.detail);
        }
        for &example in &other.examples {
            match self.examples.iter_mut().find(|it| it.id == example.id) {
                Some(known) => known.at = known.at.max(example.at),
                None => self.examples.push(example),
            }
        }
        self.examples.sort_by_key(|it| Reverse(it.at));
        self.examples.truncate(EXAMPLES_MAX);
    }

    fn to_report(&self, now: UnixMs) -> pb::Trouble {
        let example = |it: &Example| pb::trouble::Example { id: it.id, age_ms: age_ms(it.at, now) };
        pb::Trouble {
            fate: self.fate.into(),
            weight: self.weight.into(),
            count: self.count,
            first_age_ms: age_ms(self.first, now),
            last_age_ms: age_ms(self.last, now),
            detail: self.detail.clone(),
            examples: self.examples.iter().map(example).collect(),
        }
    }

    fn from_report(report: &pb::Trouble, now: UnixMs) -> Self {
        let examples = report.examples.iter().take(EXAMPLES_MAX);
        Self {
            fate: report.fate(),
            weight: report.weight(),
            count: report.count,
            first: time_of(report.first_age_ms, now),
            last: time_of(report.last_age_ms, now),
            detail: report.detail.clone(),
            examples: examples
                .map(|it| Example { id: it.id, at: time_of(it.age_ms, now) })
                .collect(),
        }
    }

    /// Takes over the conclusion of a node before 0.7.0, which does not count in a window.
    fn from_older_node(streak: &pb::FailureStreak, now: UnixMs) -> Self {
        // A node of 0.5.0 sends no count, and repeats its conclusion for as long as that holds.
        let last = if streak.count == 0 { now } else { time_of(streak.last_age_ms, now) };
        let fate = if streak.is_waiting { Fate::Queued } else { Fate::Deferred };
        Self {
            count: u64::from(last >= window_start(now)),
            first: time_of(streak.first_age_ms, now),
            ..Self::new(fate, Weight::Proof, 0, last, streak.detail.clone())
        }
    }
}

/// The mail at one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The recipients that have passed within the window.
    pub passed: u64,
    /// The last success, however old it is.
    pub succeeded: Option<UnixMs>,
    pub troubles: Vec<Trouble>,
}

impl Counts {
    pub fn add(&mut self, other: &Self) {
        self.passed = self.passed.saturating_add(other.passed);
        self.succeeded = self.succeeded.max(other.succeeded);
        other.troubles.iter().for_each(|trouble| self.add_trouble(trouble));
    }

    pub fn add_trouble(&mut self, trouble: &Trouble) {
        match self.troubles.iter_mut().find(|it| it.is_like(trouble)) {
            Some(like) => like.add(trouble),
            None => self.troubles.push(trouble.clone()),
        }
    }

    /// Encodes the counts for another node. Times become ages, so that clocks need not agree.
    pub fn to_report(&self, step: pb::FlowStep, name: &str, now: UnixMs) -> pb::StepReport {
        pb::StepReport {
            step: step.into(),
            name: name.to_owned(),
            success_age_ms: self.succeeded.map(|at| age_ms(at, now)),
            failures: None,
            passed: self.passed,
            troubles: self.troubles.iter().map(|trouble| trouble.to_report(now)).collect(),
        }
    }

    pub fn from_report(report: &pb::StepReport, now: UnixMs) -> Self {
        let succeeded = report.success_age_ms.map(|age_ms| time_of(age_ms, now));
        let mut troubles =
            Vec::from_iter(report.troubles.iter().map(|it| Trouble::from_report(it, now)));
        if troubles.is_empty() {
            let conclusion = report.failures.iter().filter(|streak| streak.is_conclusive);
            troubles.extend(conclusion.map(|streak| Trouble::from_older_node(streak, now)));
        }
        // An older node tells only of its last success.
        let passed = report.passed.max(u64::from(succeeded >= Some(window_start(now))));
        Self { passed, succeeded, troubles }
    }
}
