//! Measures how widely failures are spread, to tell an outage from the trouble of a few addresses.
//!
//! The more different senders, messages or recipients are affected, the more likely it is that the
//! step itself is broken. The protocol calls each of them a [`Witness`], which has nothing to do
//! with voting in the cluster. These kinds decide whether there is an outage:
//!
//! - `Message`: a message that has failed.
//! - `Victim`: a mailbox, login or domain that has failed in a way that no stranger can cause.
//! - `OwnSender` and `OwnRecipient`: a user or host of this site, and a recipient of its mail.
//! - `Proof`: marks a failure that no message can have caused. One is enough.

use std::cmp::Reverse;

pub use ppsw_proto::control::witness::Kind;

use ppsw_base::UnixMs;
use ppsw_proto::control::{self as pb, FlowStep};

/// Failures of this many different senders or messages are no coincidence.
pub(super) const SEVERAL: usize = 3;

/// An outage of deliveries needs this many different recipients, because a few are always broken.
const MANY: usize = 5;

/// Somebody or something that a failure has concerned, with the [`checksum`] of its name.
pub type Witness = (Kind, u32);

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

/// A sender, message or recipient that failures have affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Affected {
    kind: Kind,
    /// The [`checksum`] of its name.
    id: u32,
    /// The time of its latest failure.
    at: UnixMs,
}

/// The failures of one step, in bounded memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    pub count: u64,
    pub first: UnixMs,
    pub last: UnixMs,
    /// Describes the last failure. It must be fit for the public status page.
    pub detail: String,
    /// The latest [`MANY`] of each kind, the latest first.
    affected: Vec<Affected>,
}

impl Failures {
    /// Describes a single failure.
    #[must_use]
    pub fn one(at: UnixMs, detail: String, witnesses: &[Witness]) -> Self {
        let affected = witnesses.iter().map(|&(kind, id)| Affected { kind, id, at }).collect();
        Self { count: 1, first: at, last: at, detail, affected }
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Merges other failures into these. The later ones determine the `detail`.
    pub fn add(&mut self, other: &Self) {
        if other.is_empty() {
            return;
        }
        self.first = if self.is_empty() { other.first } else { self.first.min(other.first) };
        self.count = self.count.saturating_add(other.count);
        if other.last >= self.last {
            self.last = other.last;
            self.detail.clone_from(&other.detail);
        }
        for &affected in &other.affected {
            self.record(affected);
        }
    }

    /// Adds an entry or updates its time, and keeps only the latest [`MANY`] of its kind.
    fn record(&mut self, new: Affected) {
        let existing = self.affected.iter_mut().find(|it| it.kind == new.kind && it.id == new.id);
        match existing {
            Some(existing) => existing.at = existing.at.max(new.at),
            None => self.affected.push(new),
        }
        self.affected.sort_by_key(|it| Reverse(it.at));

        let mut same_kind_count = 0;
        self.affected.retain(|it| {
            if it.kind != new.kind {
                return true;
            }
            same_kind_count += 1;
            same_kind_count <= MANY
        });
    }

    /// Returns the failures that came after a success, or all of them if there was none. Their
    /// number is estimated by assuming that the failures were evenly spread over time.
    #[must_use]
    pub fn after(&self, success: Option<UnixMs>) -> Self {
        let Some(success) = success.filter(|success| *success >= self.first) else {
            return self.clone();
        };
        if success >= self.last {
            return Self::default();
        }
        let share = self.last.since(success).div_duration_f64(self.last.since(self.first));
        let mut later = self.clone();
        later.count = (self.count as f64 * share).ceil() as u64;
        later.first = success;
        later.affected.retain(|it| it.at > success);
        later
    }

    /// Returns how many different names of a kind are affected, up to [`MANY`].
    #[must_use]
    pub fn spread(&self, kind: Kind) -> usize {
        self.affected.iter().filter(|it| it.kind == kind).count()
    }

    #[must_use]
    pub fn has_several(&self, kind: Kind) -> bool {
        self.spread(kind) >= SEVERAL
    }

    /// Whether neither a stranger nor a few broken recipients can explain these failures.
    #[must_use]
    pub fn are_outage(&self, step: FlowStep) -> bool {
        // Before a message is accepted, full or broken mailboxes have no influence.
        let recipients_needed =
            if matches!(step, FlowStep::Accept | FlowStep::Login) { SEVERAL } else { MANY };
        let has_victims =
            self.spread(Kind::Victim) >= recipients_needed && self.has_several(Kind::Message);
        let has_own_mail = self.has_several(Kind::OwnSender)
            && self.spread(Kind::OwnRecipient) >= recipients_needed;
        self.spread(Kind::Proof) > 0 || has_victims || has_own_mail
    }

    /// Encodes the failures for another node. Times become ages, so that clocks need not agree.
    #[must_use]
    pub fn to_report(&self, step: FlowStep, now: UnixMs) -> pb::FailureStreak {
        let mut witnesses = Vec::new();
        for &Affected { kind, id, at } in &self.affected {
            witnesses.push(pb::Witness { kind: kind.into(), id, age_ms: age_ms(at, now) });
        }
        pb::FailureStreak {
            first_age_ms: age_ms(self.first, now),
            last_age_ms: age_ms(self.last, now),
            is_conclusive: self.are_outage(step),
            detail: self.detail.clone(),
            witnesses,
            count: self.count,
            is_waiting: false,
        }
    }

    /// Decodes the result of [`Self::to_report`].
    #[must_use]
    pub fn from_report(report: &pb::FailureStreak, now: UnixMs) -> Self {
        let mut failures = Self {
            count: report.count.max(1),
            first: time_of(report.first_age_ms, now),
            last: time_of(report.last_age_ms, now),
            detail: report.detail.clone(),
            affected: Vec::new(),
        };
        for witness in &report.witnesses {
            let at = time_of(witness.age_ms, now);
            failures.record(Affected { kind: witness.kind(), id: witness.id, at });
        }
        // A node of 0.5.0 sends only its own conclusion, and does so for as long as that holds.
        if report.count == 0 && report.is_conclusive {
            failures.last = now;
            failures.record(Affected { kind: Kind::Proof, id: 0, at: now });
        }
        failures
    }
}

#[must_use]
pub const fn age_ms(then: UnixMs, now: UnixMs) -> u64 {
    now.0.saturating_sub(then.0)
}

/// Converts an age back into a point in time. This is the inverse of [`age_ms`].
#[must_use]
pub const fn time_of(age_ms: u64, now: UnixMs) -> UnixMs {
    UnixMs(now.0.saturating_sub(age_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(second: u64, victim: &str) -> Failures {
        let witnesses = [(Kind::Message, second as u32), (Kind::Victim, mailbox_checksum(victim))];
        Failures::one(UnixMs(1_000 * second), String::new(), &witnesses)
    }

    #[test]
    fn suffixes_of_one_mailbox_are_no_spread() {
        let mut all = Failures::default();
        (0..100).for_each(|number| all.add(&failure(number, &format!("Anna+{number}@x"))));
        assert_eq!((all.count, all.spread(Kind::Victim)), (100, 1));
        assert!(!all.are_outage(FlowStep::Store));
    }

    #[test]
    fn success_on_another_node_ends_only_the_earlier_failures() {
        let mut all = Failures::default();
        (0..100).rev().for_each(|number| all.add(&failure(number, &format!("u{number}@x"))));
        let now = UnixMs(200_000);
        let heard = Failures::from_report(&all.to_report(FlowStep::Store, now), now);
        assert_eq!(heard, all);
        assert!(heard.after(Some(UnixMs(94_000))).are_outage(FlowStep::Store));
        assert!(!heard.after(Some(UnixMs(95_000))).are_outage(FlowStep::Store));
        assert!(heard.after(Some(UnixMs(99_000))).is_empty());
    }
}
