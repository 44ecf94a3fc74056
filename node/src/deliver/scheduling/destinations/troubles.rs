//! The slowdowns of one destination, each for the mail that it concerns. Pure.
//!
//! A slowdown is *tentative* unless its reply is known to be a limit. Fresh mail then still leaves slowly, and the
//! first that succeeds ends the slowdown. But if a message succeeds that was refused a moment ago, the reply was about the
//! rate, and is treated as such from then on.

use std::time::{Duration, Instant};

use super::{
    evidence::{Evidence, Signature, Witness},
    line::{Lines, line_of},
    pace::{Load, Pace},
    pattern::{Pattern, RECIPIENT, bit},
    slowdown::Origin,
};
use crate::client::down::MessageKey;

/// Slowdowns of one destination. Those for a single recipient can take half of them.
const TROUBLES_MAX: usize = 200;

/// Refused messages that one slowdown remembers.
const REFUSED_MAX: usize = 1_000;

/// Under a tentative slowdown, each sender may try a fresh message this often, but only so many senders do.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBING_SENDERS_MAX: usize = 20;

/// How long a tentative slowdown outlives the first success, so that a refused message can be tried again first.
const TRIAL_TIME: Duration = Duration::from_millis(1_500);

/// A success so soon after a refusal cannot be the end of greylisting.
const SOON: Duration = Duration::from_secs(20);

/// How long a reply is believed to be about the rate.
const LEARNED_TIME: Duration = Duration::from_secs(15 * 60);

#[derive(Debug)]
pub(super) struct Trouble {
    pub(super) pattern: Pattern,
    pub(super) pace: Pace,
    /// The mail that waits because of this trouble.
    pub(super) lines: Lines,
    refused: Vec<Refused>,
    /// When this node last began a transaction under it.
    started: Instant,
    /// Set during a trial: when the slowdown ends.
    trial_ends: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Refused {
    message: MessageKey,
    signature: Signature,
    at: Instant,
    sleeps: bool,
    /// Its success would say nothing about the rate: it is outside the pattern, or may have outlasted greylisting.
    is_bystander: bool,
}

impl From<&Witness> for Refused {
    fn from(witness: &Witness) -> Self {
        let Witness { message, signature, at, sleeps, .. } = *witness;
        Self { message, signature, at, sleeps, is_bystander: false }
    }
}

impl Trouble {
    /// Returns how long mail under this trouble must wait.
    pub(super) fn delay(&self, is_retry: bool, load: Load) -> Duration {
        if self.trial_ends.is_some_and(|ends| load.now >= ends) {
            return Duration::ZERO;
        }
        let delay = self.pace.wait(load);
        if is_retry || !self.is_tentative(load.now) {
            return delay;
        }
        let fresh = [false, true].map(|is_large| self.lines[line_of(false, is_large)].senders());
        let senders = (fresh[0] + fresh[1]).clamp(1, PROBING_SENDERS_MAX) as u32;
        delay.min((self.started + PROBE_INTERVAL / senders).saturating_duration_since(load.now))
    }

    pub(super) fn start(&mut self, load: Load) {
        self.started = load.now;
        // A probe comes on top of the rate.
        if self.pace.wait(load).is_zero() {
            self.pace.pay(load);
        }
    }

    fn is_tentative(&self, now: Instant) -> bool {
        self.pace.slowdown(now).is_some_and(|slowdown| slowdown.is_tentative)
    }

    fn signature(&self, now: Instant) -> Option<Signature> {
        self.pace.slowdown(now)?.origin.signature
    }

    fn remember(&mut self, witness: &Witness, is_bystander: bool) {
        self.refused
            .retain(|it| it.message != witness.message && (it.sleeps || witness.at < it.at + SOON));
        if self.refused.len() < REFUSED_MAX {
            self.refused.push(Refused { is_bystander, ..witness.into() });
        }
    }

    /// Returns the refused messages that wait for their retry schedule. While the slowdown is tentative, each gets only one
    /// early attempt.
    pub(super) fn wake(&mut self, now: Instant) -> impl Iterator<Item = MessageKey> + use<'_> {
        let is_tentative = self.is_tentative(now);
        let refused = self.refused.iter_mut().filter(move |it| !(is_tentative && it.is_bystander));
        refused.filter_map(|it| std::mem::take(&mut it.sleeps).then_some(it.message))
    }
}

#[derive(Debug, Default)]
pub(super) struct Troubles {
    pub(super) list: Vec<Trouble>,
    evidence: Evidence,
    /// Replies that have turned out to be about the rate, and until when that is believed.
    of_rate: Vec<(Signature, Instant)>,
}

impl Troubles {
    /// Learns from a refusal. `overall` is the pace of the whole queue, and `open` counts its connections. Returns the
    /// mail for which a slowdown begins.
    pub(super) fn refusal(
        &mut self,
        witness: Witness,
        is_repeated: bool,
        reply: &str,
        (overall, open): (&Pace, u32),
    ) -> Option<&Pattern> {
        let now = witness.at;
        self.of_rate.retain(|(_, until)| now < *until);
        let is_learned = self.is_of_rate(witness.signature, now);
        let explains = |it: &Trouble| {
            it.pattern.matches(&witness.mail) && it.signature(now) == Some(witness.signature)
        };
        let explaining = (0..self.list.len()).filter(|number| explains(&self.list[*number]));
        let known = explaining.max_by_key(|number| {
            let mask = self.list[*number].pattern.mask();
            (mask & bit(RECIPIENT), mask.count_ones())
        });
        // The host may object to this message, which is no reason to slow down others again.
        if is_repeated && !witness.is_limit && !witness.is_of_connection {
            self.list[known?].remember(&witness, true);
            return None;
        }
        let is_limit = witness.is_limit || is_learned;
        let known_mask = known.map(|number| self.list[number].pattern.mask());
        // A slowdown may widen. And a flooded mailbox gets its own, so that it does not keep a wider one low.
        let is_wanted = |extent: u8| match known_mask {
            None => true,
            Some(known) if extent & known == extent => extent != known,
            Some(known) => extent & !known & bit(RECIPIENT) != 0 && !witness.is_limit,
        };
        let new = self.evidence.refusal(&witness, is_wanted);
        let number = new.as_ref().and_then(|pattern| self.number_of(pattern, overall, now));
        let Some(number) = number.or(known) else {
            // If the reply turns out to be about the rate, this message must not be the only one that waits.
            let alike =
                self.list.iter_mut().find(|it| it.signature(now) == Some(witness.signature));
            alike?.remember(&witness, true);
            return None;
        };
        let trouble = &mut self.list[number];
        trouble.remember(&witness, false);
        trouble.trial_ends = trouble.trial_ends.filter(|ends| now < *ends);
        let origin =
            Origin { signature: Some(witness.signature), is_of_source: witness.is_of_source };
        if !trouble.pace.throttled((reply, origin), witness.is_of_connection, open, now) {
            return None;
        }
        trouble.pace.set_tentative(!is_limit);
        let all = witness.mail.keeping(0);
        let pattern = &trouble.pattern;
        let refused =
            |it: &Witness| Refused { is_bystander: !pattern.matches(&it.mail), ..it.into() };
        trouble.refused = self.evidence.within(&all, witness.signature).map(refused).collect();
        Some(&trouble.pattern)
    }

    /// Learns from mail that the destination has taken, in a transaction that began at `begun`. Adds the messages
    /// that deserve another attempt to `woken`.
    pub(super) fn success(
        &mut self,
        (mail, message): (&Pattern<&str>, MessageKey),
        (begun, now): (Instant, Instant),
        woken: &mut Vec<MessageKey>,
    ) {
        self.evidence.success(mail, now);
        for trouble in self.list.iter_mut().filter(|it| it.pattern.matches(mail)) {
            trouble.pace.delivered(now);
            let refused = trouble.refused.iter().find(|it| it.message == message && it.at <= begun);
            if let Some(refused) = refused.filter(|it| now < it.at + SOON && !it.is_bystander) {
                let signature = refused.signature;
                if trouble.pattern.part(RECIPIENT).is_none() {
                    self.of_rate.retain(|(known, _)| *known != signature);
                    self.of_rate.push((signature, now + LEARNED_TIME));
                }
                trouble.pace.set_tentative(false);
                trouble.trial_ends = None;
            } else if trouble
                .refused
                .iter()
                .find(|it| !it.is_bystander)
                .is_some_and(|first| begun < first.at)
            {
                // It was taken before the trouble began.
                continue;
            } else if trouble.is_tentative(now) {
                trouble.trial_ends.get_or_insert(now + TRIAL_TIME);
            }
            if trouble.pace.slowdown(now).is_some() {
                woken.extend(trouble.wake(now));
            }
        }
    }

    /// Finds the trouble for a pattern, if this node has met it too, and it is not about this node's address alone.
    pub(super) fn in_common(&self, pattern: &Pattern, now: Instant) -> Option<usize> {
        let is_of_source =
            |it: &Trouble| it.pace.slowdown(now).is_some_and(|it| it.origin.is_of_source);
        self.list.iter().position(|it| it.pattern == *pattern && !is_of_source(it))
    }

    /// Finds or adds the trouble for a pattern. `None` if there are too many.
    pub(super) fn number_of(
        &mut self,
        pattern: &Pattern,
        overall: &Pace,
        now: Instant,
    ) -> Option<usize> {
        if let Some(number) = self.list.iter().position(|it| it.pattern == *pattern) {
            return Some(number);
        }
        let most = if pattern.part(RECIPIENT).is_some() { TROUBLES_MAX / 2 } else { TROUBLES_MAX };
        (self.list.len() < most).then(|| {
            self.list.push(Trouble {
                pattern: pattern.clone(),
                pace: overall.for_part(now),
                lines: Lines::default(),
                refused: Vec::new(),
                started: now,
                trial_ends: None,
            });
            self.list.len() - 1
        })
    }

    /// Whether a reply has turned out to be about the rate.
    pub(super) fn is_of_rate(&self, signature: Signature, now: Instant) -> bool {
        self.of_rate.iter().any(|(known, until)| *known == signature && now < *until)
    }

    pub(super) fn is_on_trial(&self) -> bool {
        self.list.iter().any(|trouble| trouble.trial_ends.is_some())
    }

    /// Ends the trials that are over, and forgets the troubles that have ended.
    pub(super) fn tidy(&mut self, now: Instant) {
        self.list.retain_mut(|trouble| {
            if trouble.trial_ends.take_if(|ends| now >= *ends).is_some() {
                trouble.pace.lift_slowdown(now);
            }
            trouble.pace.slowdown(now).is_some()
                || trouble.refused.last().is_some_and(|last| now < last.at + SOON)
                || trouble.pace.has_news()
                || trouble.lines.iter().any(|line| !line.is_empty())
        });
    }

    /// Forgets the refusals that have not led to a slowdown.
    pub(super) fn forget_evidence(&mut self) {
        (self.evidence, self.of_rate) = Default::default();
    }
}
