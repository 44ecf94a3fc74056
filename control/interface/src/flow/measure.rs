//! The one rule by which every path of mail is judged. `docs/reference/verdict.md` states it for
//! operators, and must change with it.

use std::{collections::BTreeSet, time::Duration};

use ppsw_base::UnixMs;

use super::counts::{Counts, EXAMPLES_MAX, Fate, Trouble, WINDOW, Weight, window_start};

/// Failures count when they have lasted this long, so that a restart of a service raises no alarm.
pub const LASTING: Duration = Duration::from_secs(10);

/// With fewer different messages, the fault may lie in the messages.
const SEVERAL: usize = 3;

/// The number of different ones that mistyped domains and junk need, because a few come every night.
const MANY: usize = EXAMPLES_MAX;

/// What is wrong with a path, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// It fails whatever the mail is.
    Down,
    /// Most of its good mail has not passed, in several messages.
    Most,
    /// No domain has been reached, but none of them is known to exist.
    NewDomains,
    /// A message that no stranger has arranged is stuck, and nothing has passed since.
    Stalled,
    /// More than a quarter of its good mail has not passed.
    Much,
    /// Most of its mail has not passed, but that mail may be junk.
    MostUnsure,
    /// Some good mail is stuck.
    Stuck,
    /// Only junk has come, or else the rules take everything for junk.
    OnlyJunk,
}

impl Kind {
    pub fn is_outage(self) -> bool {
        self <= Self::Stalled
    }
}

/// The problem of a path.
#[derive(Clone, Debug)]
pub struct Finding<'a> {
    pub kind: Kind,
    /// The trouble that the verdict describes: lost mail if there is any, or else the largest.
    pub trouble: &'a Trouble,
    pub since: UnixMs,
    /// Whether nothing has passed since then.
    pub is_total: bool,
    /// Whether it concerns several different messages.
    pub has_several: bool,
    /// The recipients that have not passed, and all recipients.
    pub affected: u64,
    pub total: u64,
}

/// Some troubles of a path, taken together.
struct Selection<'a> {
    counts: &'a Counts,
    now: UnixMs,
    troubles: Vec<&'a Trouble>,
    /// Similar troubles that have left the window. Their messages count if nothing has passed since.
    earlier: Vec<&'a Trouble>,
}

impl Counts {
    /// Returns the worst problem of this path.
    pub fn judge(&self, now: UnixMs) -> Option<Finding<'_>> {
        let is_after_success = |at: UnixMs| Some(at) > self.succeeded;
        let has_waited = |at: UnixMs| now.since(at) >= WINDOW;

        let proofs =
            self.current(now, |it| it.weight == Weight::Proof && is_after_success(it.last));
        if proofs.has_lasted_since_success() {
            return proofs.since_success(Kind::Down);
        }

        let good = self.current(now, |it| it.weight >= Weight::Good);
        if good.has_lasted() && good.exceeds(2) && good.messages() >= SEVERAL {
            return good.finding(Kind::Most);
        }

        let new = self.current(now, |it| it.weight >= Weight::NewDomain);
        let has_new_domain = new.troubles.iter().any(|it| it.weight == Weight::NewDomain);
        let unreached = if has_new_domain { new.examples_after(self.succeeded) } else { 0 };
        if unreached >= MANY && new.has_lasted_since_success() {
            return new.since_success(Kind::NewDomains);
        }

        let stalled = self.current(now, |it| {
            it.fate == Fate::Queued
                && it.weight == Weight::Own
                && it.examples.iter().any(|it| is_after_success(it.at) && has_waited(it.at))
        });
        if !stalled.troubles.is_empty() {
            return stalled.since_success(Kind::Stalled);
        }

        // One or two messages that have only begun to wait are not worth a look.
        let is_notable = good.affected() >= SEVERAL as u64
            || good.troubles.iter().any(|it| it.fate == Fate::Lost || has_waited(it.first));
        if good.has_lasted() && good.exceeds(4) && is_notable {
            return good.finding(Kind::Much);
        }

        if unreached >= SEVERAL && self.passed(now) == 0 && new.first().is_some_and(has_waited) {
            return new.since_success(Kind::Much);
        }

        let unsure =
            self.current(now, |it| it.weight == Weight::Unsure || it.weight >= Weight::Good);
        if unsure.has_lasted() && unsure.exceeds(2) && unsure.messages() >= SEVERAL {
            return unsure.finding(Kind::MostUnsure);
        }

        let queued = self.troubles.iter().filter(|it| it.fate == Fate::Queued);
        let stuck = queued.filter(|it| it.weight >= Weight::Good && has_waited(it.first));
        let stuck = Selection { counts: self, now, troubles: stuck.collect(), earlier: Vec::new() };
        if !stuck.troubles.is_empty() {
            return stuck.finding(Kind::Stuck);
        }

        let junk = self.current(now, |it| it.weight != Weight::NewDomain);
        let is_queued = junk.troubles.iter().any(|it| it.fate == Fate::Queued);
        let messages =
            if is_queued { junk.messages() } else { junk.examples_after(Some(window_start(now))) };
        let is_all = self.passed(now) == 0 && messages >= MANY;
        if junk.has_lasted() && is_all { junk.finding(Kind::OnlyJunk) } else { None }
    }

    /// Returns the recipients that have passed within the window. The window's count lags by up to
    /// a minute, which must not delay the report of an outage.
    pub fn passed(&self, now: UnixMs) -> u64 {
        if self.succeeded > Some(window_start(now)) { self.passed } else { 0 }
    }

    /// Selects among the troubles within the window. On a quiet path, that includes older mail
    /// which still waits, if nothing has passed after it.
    fn current(&self, now: UnixMs, is_wanted: impl Fn(&Trouble) -> bool) -> Selection<'_> {
        let is_current = |it: &&Trouble| {
            it.count > 0 || (it.fate == Fate::Queued && Some(it.last) > self.succeeded)
        };
        let wanted = self.troubles.iter().filter(|it| is_wanted(it));
        let (troubles, earlier) = wanted.partition(is_current);
        Selection { counts: self, now, troubles, earlier }
    }
}

impl<'a> Selection<'a> {
    fn first(&self) -> Option<UnixMs> {
        self.troubles.iter().map(|it| it.first).min()
    }

    fn has_lasted(&self) -> bool {
        self.first().is_some_and(|first| self.now.since(first) >= LASTING)
    }

    fn has_lasted_since_success(&self) -> bool {
        self.has_lasted() && self.counts.succeeded.is_none_or(|at| self.now.since(at) >= LASTING)
    }

    fn affected(&self) -> u64 {
        self.troubles.iter().fold(0, |sum, it| sum.saturating_add(it.count.max(1)))
    }

    fn total(&self) -> u64 {
        self.affected().saturating_add(self.counts.passed(self.now))
    }

    /// Whether more than one in `parts` recipients is affected.
    fn exceeds(&self, parts: u64) -> bool {
        self.affected().saturating_mul(parts) > self.total()
    }

    /// Counts the different messages within the window, or since the last success if that is longer.
    fn messages(&self) -> usize {
        self.examples_after(self.counts.succeeded.min(Some(window_start(self.now))))
    }

    fn examples_after(&self, time: Option<UnixMs>) -> usize {
        let examples = self.troubles.iter().chain(&self.earlier).flat_map(|it| &it.examples);
        BTreeSet::from_iter(examples.filter(|it| Some(it.at) >= time).map(|it| it.id)).len()
    }

    fn finding(&self, kind: Kind) -> Option<Finding<'a>> {
        let rank = |it: &&&Trouble| (it.fate == Fate::Lost, it.count, it.last);
        let mut since = self.first()?;
        if kind != Kind::Stuck && self.counts.passed(self.now) == 0 {
            since = since.max(self.counts.succeeded.unwrap_or_default());
        }
        Some(Finding {
            kind,
            trouble: self.troubles.iter().max_by_key(rank)?,
            since,
            is_total: self.counts.succeeded <= Some(since),
            has_several: self.messages() >= SEVERAL,
            affected: self.affected(),
            total: self.total(),
        })
    }

    /// Like [`Self::finding`], for the time since the last success.
    fn since_success(&self, kind: Kind) -> Option<Finding<'a>> {
        let finding = self.finding(kind)?;
        let since = finding.since.max(self.counts.succeeded.unwrap_or_default());
        Some(Finding { since, is_total: true, ..finding })
    }
}
