//! The slowdowns of one destination, each for the mail that it concerns. This module does no I/O.
//!
//! A [`Throttle`] applies a slowdown to the mail that matches a pattern, such as that of one
//! sender. Deferrals create or tighten throttles. Each throttle remembers the messages that were
//! deferred, so that they can be retried ahead of their schedule when similar mail succeeds.
//!
//! A slowdown is *tentative* unless its reply is known to be a limit. Fresh mail then still leaves
//! slowly, and the first that succeeds ends the slowdown. But if a message succeeds that was
//! refused a moment ago, the reply was about the rate, and is treated as such from then on. To find
//! that out, the first success begins a short *trial*, in which refused mail is retried.
//!
//! A throttle *explains* a deferral if it matches the mail, and its slowdown was caused by the same
//! reply codes. Its extent is the set of parts that its pattern names. The fewer parts it names,
//! the *wider* it is.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use ppsw_client::{down::MessageKey, waiters::Waiters};
use ppsw_spool::queue::FinalAddress;

use super::{
    deferrals::{Deferral, RecentDeferrals, ReplyCodes},
    fair_queue::{FairQueues, fair_queue_index},
    limiter::{QueueLoad, RateLimiter},
    pattern::{MailPattern, PartMask, RECIPIENT, mask_of_part},
    slowdown::SlowdownCause,
};

/// Slowdowns of one destination. Those for a single recipient can take half of them.
const THROTTLES_MAX: usize = 200;

/// One slowdown remembers this many deferred messages.
const DEFERRED_MAX: usize = 1_000;

/// Under a tentative slowdown, each sender may try a fresh message this often, but only so many
/// senders do.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBING_SENDERS_MAX: usize = 20;

/// How long a tentative slowdown outlives the first success, so that a refused message can be tried
/// again first.
const TRIAL_TIME: Duration = Duration::from_millis(1_500);

/// A success so soon after a refusal cannot be the end of greylisting.
const QUICK_SUCCESS_TIME: Duration = Duration::from_secs(20);

/// How long a reply is believed to be about the rate.
const LEARNED_TIME: Duration = Duration::from_secs(15 * 60);

#[derive(Debug)]
pub(super) struct Throttle {
    pub(super) pattern: MailPattern,
    pub(super) limiter: RateLimiter,
    /// The mail that waits because of this throttle.
    pub(super) waiting: FairQueues,
    deferred_messages: Vec<DeferredMessage>,
    /// When this node last began a transaction under it.
    last_start: Instant,
    /// Set during a trial: when the slowdown ends.
    trial_ends: Option<Instant>,
}

#[derive(Clone, Debug)]
struct DeferredMessage {
    message: MessageKey,
    addresses: BTreeSet<FinalAddress>,
    codes: ReplyCodes,
    at: Instant,
    /// It may still get an early retry.
    awaits_retry: bool,
    relevance: Relevance,
}

/// Whether the success of a deferred message would say something about the rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relevance {
    Related,
    /// The message is outside the pattern, or may have outlasted greylisting.
    Unrelated,
}

/// The meaning of a successful transaction for a throttle.
enum SuccessEvidence {
    /// This very message got these codes a moment ago, so they were about the rate.
    RateLimit(ReplyCodes),
    /// The transaction began before the first refusal, so it proves nothing.
    Outdated,
    /// The destination takes such mail, and the reason for its refusals stays unknown.
    MailPasses,
}

impl From<&Deferral> for DeferredMessage {
    fn from(deferral: &Deferral) -> Self {
        let Deferral { message, codes, at, awaits_retry, .. } = *deferral;
        let addresses = deferral.addresses.iter().cloned().collect();
        Self { message, addresses, codes, at, awaits_retry, relevance: Relevance::Related }
    }
}

impl Throttle {
    /// Returns how long mail under this throttle must wait.
    pub(super) fn delay(&self, is_retry: bool, load: QueueLoad) -> Duration {
        if self.trial_ends.is_some_and(|ends| load.now >= ends) {
            return Duration::ZERO;
        }
        let delay = self.limiter.time_until_allowed(load);
        if is_retry || !self.is_tentative(load.now) {
            return delay;
        }

        // Fresh mail may leave sooner than the rate allows, as a probe of whether the destination
        // takes such mail at all. With four senders waiting, one probe goes every 250 ms.
        let small = self.waiting[fair_queue_index(false, false)].sender_count();
        let large = self.waiting[fair_queue_index(false, true)].sender_count();
        let senders = (small + large).clamp(1, PROBING_SENDERS_MAX) as u32;
        delay.min((self.last_start + PROBE_INTERVAL / senders).saturating_duration_since(load.now))
    }

    /// Counts a transaction that starts under this throttle.
    pub(super) fn start(&mut self, load: QueueLoad) {
        self.last_start = load.now;
        // A probe comes on top of the rate.
        if self.limiter.time_until_allowed(load).is_zero() {
            self.limiter.charge(load);
        }
    }

    /// Slows this mail down after a refusal. Returns whether that begins a slowdown.
    fn tighten(&mut self, deferral: &Deferral, reply: &str, open_connections: u32) -> bool {
        let now = deferral.at;
        self.remember_deferral(deferral, Relevance::Related);
        if self.trial_ends.is_some_and(|ends| now >= ends) {
            self.trial_ends = None;
        }
        let cause = SlowdownCause {
            codes: Some(deferral.codes),
            is_about_source_ip: deferral.is_about_source_ip,
        };
        self.limiter.slow_down(
            (reply, cause),
            deferral.is_connection_refusal,
            open_connections,
            now,
        )
    }

    /// Decides what the success of `message`, in a transaction that began at `started_at`, shows.
    ///
    /// Greylisting and a rate limit both refuse a message and accept it later. They differ in how
    /// soon: acceptance within [`QUICK_SUCCESS_TIME`] is too early for greylisting.
    fn interpret_success(
        &self,
        message: MessageKey,
        started_at: Instant,
        now: Instant,
    ) -> SuccessEvidence {
        let deferrals = &self.deferred_messages;
        let own_deferral = deferrals.iter().find(|it| it.message == message && it.at <= started_at);
        if let Some(deferred) = own_deferral
            && now < deferred.at + QUICK_SUCCESS_TIME
            && deferred.relevance == Relevance::Related
        {
            return SuccessEvidence::RateLimit(deferred.codes);
        }
        match deferrals.iter().find(|it| it.relevance == Relevance::Related) {
            Some(first) if started_at < first.at => SuccessEvidence::Outdated,
            _ => SuccessEvidence::MailPasses,
        }
    }

    fn begin_trial_if_tentative(&mut self, now: Instant) {
        if self.is_tentative(now) {
            self.trial_ends.get_or_insert(now + TRIAL_TIME);
        }
    }

    /// Lifts the slowdown if its trial has passed without evidence of a rate limit.
    fn end_trial_if_over(&mut self, now: Instant) {
        if self.trial_ends.is_some_and(|ends| now >= ends) {
            self.trial_ends = None;
            self.limiter.lift_slowdown(now);
        }
    }

    /// Whether the throttle must be kept.
    ///
    /// Even after its slowdown has ended, a message that was just deferred may yet prove a rate
    /// limit, the other nodes may not have been told of the end, or its queues may still hold mail.
    fn is_still_needed(&self, now: Instant) -> bool {
        self.limiter.slowdown(now).is_some()
            || self.deferred_messages.last().is_some_and(|last| now < last.at + QUICK_SUCCESS_TIME)
            || self.limiter.needs_announcement()
            || self.waiting.iter().any(|queue| !queue.is_empty())
    }

    fn is_tentative(&self, now: Instant) -> bool {
        self.limiter.slowdown(now).is_some_and(|slowdown| slowdown.is_tentative)
    }

    fn is_about_source_ip(&self, now: Instant) -> bool {
        self.limiter.slowdown(now).is_some_and(|slowdown| slowdown.cause.is_about_source_ip)
    }

    fn reply_codes(&self, now: Instant) -> Option<ReplyCodes> {
        self.limiter.slowdown(now)?.cause.codes
    }

    /// Remembers a deferred message, merged with its earlier deferrals.
    fn remember_deferral(&mut self, deferral: &Deferral, relevance: Relevance) {
        let mut deferred = DeferredMessage { relevance, ..deferral.into() };
        // The other transactions of a list may have been deferred too.
        for earlier in self.deferred_messages.iter_mut().filter(|it| it.message == deferral.message)
        {
            std::mem::swap(&mut deferred.addresses, &mut earlier.addresses);
            deferred.addresses.extend(std::mem::take(&mut earlier.addresses));
        }
        self.deferred_messages.retain(|it| {
            it.message != deferral.message
                && (it.awaits_retry || deferral.at < it.at + QUICK_SUCCESS_TIME)
        });
        if self.deferred_messages.len() < DEFERRED_MAX {
            self.deferred_messages.push(deferred);
        }
    }

    /// Replaces the deferred messages by all recent ones that got the same reply as `deferral`.
    fn take_over_deferrals(&mut self, recent_deferrals: &RecentDeferrals, deferral: &Deferral) {
        // A pattern without any parts matches every host, domain, recipient and sender.
        let all_mail = deferral.mail_pattern.keeping_only_parts(0);
        let mut deferred_messages = Vec::new();
        for recent in recent_deferrals.deferrals_within(&all_mail, deferral.codes) {
            let relevance = if self.pattern.matches(&recent.mail_pattern) {
                Relevance::Related
            } else {
                Relevance::Unrelated
            };
            deferred_messages.push(DeferredMessage { relevance, ..recent.into() });
        }
        self.deferred_messages = deferred_messages;
    }

    /// Returns the deferred messages that wait for their retry schedule. While the slowdown is
    /// tentative, each gets only one early attempt.
    pub(super) fn take_early_retries(
        &mut self,
        now: Instant,
    ) -> impl Iterator<Item = (MessageKey, Vec<FinalAddress>)> + use<'_> {
        let is_tentative = self.is_tentative(now);
        self.deferred_messages.iter_mut().filter_map(move |deferred| {
            if !deferred.awaits_retry
                || (is_tentative && deferred.relevance == Relevance::Unrelated)
            {
                return None;
            }
            deferred.awaits_retry = false;
            Some((deferred.message, Vec::from_iter(std::mem::take(&mut deferred.addresses))))
        })
    }
}

#[derive(Debug, Default)]
pub(super) struct Throttles {
    pub(super) throttles: Vec<Throttle>,
    recent_deferrals: RecentDeferrals,
    /// Replies that have turned out to be about the rate, and until when that is believed.
    rate_limit_replies: Vec<(ReplyCodes, Instant)>,
}

impl Throttles {
    /// Learns from a refusal. `is_repeated` says that the address got the same reply last time.
    /// `queue_limiter` is the limiter of the whole queue, and `open_connections` counts its
    /// connections. Returns the mail for which a slowdown begins.
    pub(super) fn note_deferral(
        &mut self,
        deferral: Deferral,
        is_repeated: bool,
        reply: &str,
        (queue_limiter, open_connections): (&RateLimiter, u32),
    ) -> Option<&MailPattern> {
        let now = deferral.at;
        self.rate_limit_replies.retain(|(_, until)| now < *until);
        let is_learned = self.is_rate_limit(deferral.codes, now);
        let explaining_index = self.narrowest_explaining(&deferral);
        // The host may object to this message, which is no reason to slow down others again.
        if is_repeated && !deferral.is_limit && !deferral.is_connection_refusal {
            if let Some(index) = explaining_index {
                self.throttles[index].remember_deferral(&deferral, Relevance::Unrelated);
            }
            return None;
        }

        let is_limit = deferral.is_limit || is_learned;
        let justified_index =
            self.count_towards_throttle(&deferral, explaining_index, queue_limiter);
        let Some(index) = justified_index.or(explaining_index) else {
            // No throttle covers this mail, but another one may have met the same reply. That one
            // remembers the message, so that it is retried early with the others if the reply turns
            // out to be about the rate. Otherwise it alone would wait for its retry schedule.
            let with_same_codes =
                self.throttles.iter_mut().find(|it| it.reply_codes(now) == Some(deferral.codes));
            if let Some(throttle) = with_same_codes {
                throttle.remember_deferral(&deferral, Relevance::Unrelated);
            }
            return None;
        };

        let throttle = &mut self.throttles[index];
        let is_new_slowdown = throttle.tighten(&deferral, reply, open_connections);
        if !is_new_slowdown {
            return None;
        }
        throttle.limiter.set_tentative(!is_limit);
        throttle.take_over_deferrals(&self.recent_deferrals, &deferral);
        Some(&throttle.pattern)
    }

    /// Adds a deferral to the recent ones. If they now justify a throttle other than the one that
    /// explains it already, finds or adds that throttle and returns its index.
    fn count_towards_throttle(
        &mut self,
        deferral: &Deferral,
        explaining_index: Option<usize>,
        queue_limiter: &RateLimiter,
    ) -> Option<usize> {
        let explaining_extent = explaining_index.map(|index| self.throttles[index].pattern.mask());
        let pattern = self.recent_deferrals.note_deferral(deferral, |extent| {
            deserves_throttle(extent, explaining_extent, deferral)
        })?;
        self.find_or_add(&pattern, queue_limiter, deferral.at)
    }

    /// Returns the index of the narrowest throttle that explains a deferral.
    fn narrowest_explaining(&self, deferral: &Deferral) -> Option<usize> {
        let mut narrowest = None;
        let mut best_rank = (0, 0);
        for (index, throttle) in self.throttles.iter().enumerate() {
            if !throttle.pattern.matches(&deferral.mail_pattern)
                || throttle.reply_codes(deferral.at) != Some(deferral.codes)
            {
                continue;
            }
            let mask = throttle.pattern.mask();
            // A pattern for one recipient is the narrowest. Otherwise, more parts are narrower.
            let rank = (mask & mask_of_part(RECIPIENT), mask.count_ones());
            if rank >= best_rank {
                best_rank = rank;
                narrowest = Some(index);
            }
        }
        narrowest
    }

    /// Learns from mail that the destination has taken, in a transaction that began at
    /// `started_at`. Adds the messages that deserve another attempt to `early_retries`.
    pub(super) fn note_success(
        &mut self,
        (mail, message): (&MailPattern<&str>, MessageKey),
        (started_at, now): (Instant, Instant),
        early_retries: &mut Waiters,
    ) {
        self.recent_deferrals.note_success(mail, now);
        for throttle in self.throttles.iter_mut().filter(|it| it.pattern.matches(mail)) {
            throttle.limiter.note_delivery(now);
            match throttle.interpret_success(message, started_at, now) {
                SuccessEvidence::Outdated => continue,
                SuccessEvidence::RateLimit(codes) => {
                    // The codes are remembered for the whole destination, so that later slowdowns
                    // are not tentative. A limit on one mailbox is not taken as evidence for that.
                    if throttle.pattern.part(RECIPIENT).is_none() {
                        self.rate_limit_replies.retain(|(known, _)| *known != codes);
                        self.rate_limit_replies.push((codes, now + LEARNED_TIME));
                    }
                    throttle.limiter.set_tentative(false);
                    throttle.trial_ends = None;
                }
                SuccessEvidence::MailPasses => throttle.begin_trial_if_tentative(now),
            }
            if throttle.limiter.slowdown(now).is_some() {
                early_retries.extend(throttle.take_early_retries(now));
            }
        }
    }

    /// Finds the throttle for a pattern, to share it with a node at another address. `None` also if
    /// the reply has named this node's IP address, since that says nothing about other addresses.
    pub(super) fn index_of_shared(&self, pattern: &MailPattern, now: Instant) -> Option<usize> {
        self.throttles.iter().position(|it| it.pattern == *pattern && !it.is_about_source_ip(now))
    }

    /// Finds or adds the throttle for a pattern. `None` if there are too many.
    pub(super) fn find_or_add(
        &mut self,
        pattern: &MailPattern,
        queue_limiter: &RateLimiter,
        now: Instant,
    ) -> Option<usize> {
        if let Some(index) = self.throttles.iter().position(|it| it.pattern == *pattern) {
            return Some(index);
        }
        let throttles_max =
            if pattern.part(RECIPIENT).is_some() { THROTTLES_MAX / 2 } else { THROTTLES_MAX };
        if self.throttles.len() >= throttles_max {
            return None;
        }
        self.throttles.push(Throttle {
            pattern: pattern.clone(),
            limiter: queue_limiter.for_throttle(now),
            waiting: FairQueues::default(),
            deferred_messages: Vec::new(),
            last_start: now,
            trial_ends: None,
        });
        Some(self.throttles.len() - 1)
    }

    /// Whether a reply has turned out to be about the rate.
    pub(super) fn is_rate_limit(&self, codes: ReplyCodes, now: Instant) -> bool {
        self.rate_limit_replies.iter().any(|(known, until)| *known == codes && now < *until)
    }

    pub(super) fn is_on_trial(&self) -> bool {
        self.throttles.iter().any(|throttle| throttle.trial_ends.is_some())
    }

    /// Ends the trials that are over, and forgets the throttles that have ended.
    pub(super) fn remove_ended(&mut self, now: Instant) {
        for throttle in &mut self.throttles {
            throttle.end_trial_if_over(now);
        }
        self.throttles.retain(|throttle| throttle.is_still_needed(now));
    }

    /// Forgets the refusals that have not led to a slowdown.
    pub(super) fn forget_deferrals(&mut self) {
        self.recent_deferrals = RecentDeferrals::default();
        self.rate_limit_replies = Vec::new();
    }
}

/// Whether a deferral may begin a throttle of this extent. `existing_extent` is the extent of a
/// throttle that explains it already.
fn deserves_throttle(
    extent: PartMask,
    existing_extent: Option<PartMask>,
    deferral: &Deferral,
) -> bool {
    let Some(existing_extent) = existing_extent else { return true };
    if extent & existing_extent == extent {
        // The new extent names no part that the existing one lacks, so it is the same or wider.
        // Only a wider one adds anything, such as all mail to a host instead of one sender's.
        return extent != existing_extent;
    }
    // Any other extent is accepted only if it adds the recipient. A flooded mailbox then gets its
    // own slowdown, and its refusals stop lowering the rate for everybody else. A reply that is
    // known to be a limit applies to all the mail, so it must tighten the existing throttle.
    extent & !existing_extent & mask_of_part(RECIPIENT) != 0 && !deferral.is_limit
}
