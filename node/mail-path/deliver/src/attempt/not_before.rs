//! Decides until when an address may not fail.
//!
//! An address *fails* if it is refused permanently, or if its retry rule has run out. Several
//! circumstances make a bounce premature, and each gives a [`NotBefore`]: a time and a reason. While
//! any of these times lies ahead, the failure is a deferral instead.

use std::time::Duration;

use ppsw_base::{PartitionId, UnixMs};
use ppsw_policy::retry::{DeliveryError, RetryRule};
use ppsw_spool::queue::{MessageState, RecipientEntry};

use super::result::{AttemptContext, SUSPENDED_RETRY};

/// The longest *extension*, in which overdue mail gets further attempts after an outage or a pause.
/// After a power failure, the next hops may need this much longer to come back than we do.
const EXTENSION_MAX: Duration = Duration::from_secs(3_600);

/// The least number of retries within an extension.
const EXTRA_ATTEMPTS: u32 = 4;

/// The way in which an address would fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Refusal,
    Expiry,
}

/// The reason why an address may not fail yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// No majority has confirmed this node's clock, so the message counts as new.
    Clock,
    Outage,
    /// The message was suspended or held, or its sender was locked.
    Pause,
    Grace,
    /// The standing rule ends by itself, so it also keeps mail from expiring.
    SoftBounceRule,
    /// The option never ends. Mail expires as usual, or its sender would never hear of it.
    SoftBounceOption,
    /// The host may refuse only this node, and accept the mail once its own node has recovered.
    StandingIn,
    /// Nobody is told when a bounce fails, so it is kept in case somebody repairs the fault.
    YoungBounce,
}

impl Why {
    /// Returns the words that follow "because" for an operator.
    pub(crate) const fn clause(self) -> &'static str {
        match self {
            Self::Clock => "the other nodes have not confirmed the clock",
            Self::Outage => "the node could not deliver for a while",
            Self::Pause => "it has been suspended, held or locked",
            Self::Grace => ppsw_soft_state::grace::GRACE_CLAUSE,
            Self::SoftBounceRule => "soft bounce is on",
            Self::SoftBounceOption => "the policy has the option soft_bounce",
            Self::StandingIn => "this node stands in for one that has a fault",
            Self::YoungBounce => "it is a bounce itself, so nobody would be told",
        }
    }
}

/// A time before which an address may not fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NotBefore {
    pub(crate) time: UnixMs,
    pub(crate) why: Why,
}

/// The facts about an address that decide when it may fail.
pub(crate) struct Circumstances {
    pub(crate) rule: RetryRule,
    /// The end of its last pause, or zero.
    pub(crate) paused_until: UnixMs,
    /// The end of a grace period that protects it.
    pub(crate) grace_until: Option<UnixMs>,
}

impl AttemptContext<'_> {
    /// Returns the times that lie ahead for an address. The first one decides when it is retried.
    pub(crate) fn not_before(
        &self,
        failure: Failure,
        circumstances: &Circumstances,
    ) -> impl Iterator<Item = NotBefore> + use<> {
        let options = self.routing.options();
        let lifetime = circumstances.rule.expires_after();
        let born = if self.knows_age { self.message.envelope.received } else { self.now };
        let extension = extension_for(&circumstances.rule);
        let after_outage = self.outage_end.plus(extension);
        let after_pause = circumstances.paused_until.plus(extension);
        let last_retry = born.plus(lifetime).max(after_outage).max(after_pause);

        let is_expiry = failure == Failure::Expiry;
        let soft_bounce_until = (self.active_rules)().soft_bounce_until(self.now);
        let is_standing_in = (self.stands_in_for)(PartitionId::from(self.message.id.node));
        let candidates = [
            (Why::Clock, is_expiry && !self.knows_age, born.plus(lifetime)),
            (Why::Pause, is_expiry && circumstances.paused_until > UnixMs(0), after_pause),
            (Why::Outage, is_expiry, after_outage),
            (Why::Grace, true, circumstances.grace_until.unwrap_or_default()),
            (Why::SoftBounceRule, true, soft_bounce_until.unwrap_or_default()),
            (Why::SoftBounceOption, !is_expiry && options.soft_bounce, last_retry),
            (Why::StandingIn, !is_expiry && is_standing_in, last_retry),
            (
                Why::YoungBounce,
                self.is_kept_bounce(),
                born.plus(options.ignore_bounce_errors_after),
            ),
        ];
        let now = self.now;
        let ahead =
            candidates.into_iter().filter(move |(_, applies, time)| *applies && now < *time);
        ahead.map(|(why, _, time)| NotBefore { time, why })
    }

    /// Returns the wait before an address is tried again that may not fail yet.
    pub(crate) fn wait_for(
        &self,
        not_before: NotBefore,
        circumstances: &Circumstances,
    ) -> Duration {
        let rule = &circumstances.rule;
        let time_left = not_before.time.since(self.now);
        let since_resumed = self.now.since(self.outage_end.max(circumstances.paused_until));
        let by_rule = rule.next(self.known_age()).or_else(|| extra_wait(rule, since_resumed));
        let by_rule = by_rule.unwrap_or_default();
        match not_before.why {
            Why::Clock | Why::Outage | Why::Pause | Why::StandingIn => by_rule,
            // The mail is woken by the next change, and at the end of the period.
            Why::Grace => time_left.min(SUSPENDED_RETRY),
            // The host has said that the mail will never be accepted, so it is seldom asked again.
            Why::SoftBounceRule => by_rule.max(SUSPENDED_RETRY),
            Why::SoftBounceOption => by_rule.max(time_left.min(SUSPENDED_RETRY)),
            // This is the interval of Exim's frozen messages.
            Why::YoungBounce => {
                time_left.min(self.routing.options().auto_thaw).max(Duration::from_secs(1))
            }
        }
    }

    /// Returns the latest time before which a recipient of the message may not fail, unless its
    /// retry rule would keep that recipient for longer anyway.
    pub(crate) fn latest_not_before(&self) -> Option<NotBefore> {
        let open = self.message.recipients.iter().filter(|entry| entry.is_open());
        open.filter_map(|entry| self.not_before_of(entry)).max_by_key(|it| it.time)
    }

    fn not_before_of(&self, entry: &RecipientEntry) -> Option<NotBefore> {
        let rule = self.retry_rule(&entry.recipient.address, &DeliveryError::default());
        let usual_expiry = self.message.envelope.received.plus(rule.expires_after());
        let is_held = self.message.state == MessageState::Held;
        let circumstances = Circumstances {
            rule,
            paused_until: if is_held { self.now } else { entry.paused_until },
            grace_until: self.routing.grace().and_then(|grace| grace.end_for(entry.reason)),
        };
        let is_refused = circumstances.grace_until.is_some()
            || entry.reason.status().is_some_and(|status| status.is_permanent());
        let failure = if is_refused { Failure::Refusal } else { Failure::Expiry };
        let times = self.not_before(failure, &circumstances);
        times.filter(|it| is_refused || it.time > usual_expiry).max_by_key(|it| it.time)
    }

    /// Returns when the message will be given up. `None` for a bounce whose last error has no
    /// status code: permanent and temporary errors end it at different times.
    pub(crate) fn expiry(&self) -> Option<UnixMs> {
        let mut lifetime = None;
        for entry in self.message.recipients.iter().filter(|entry| entry.is_open()) {
            let rule = self.retry_rule(&entry.recipient.address, &DeliveryError::default());
            let is_refused_bounce = self.is_kept_bounce() && entry.reason.status()?.is_permanent();
            let bounce_lifetime = self.routing.options().ignore_bounce_errors_after;
            let own_lifetime =
                if is_refused_bounce { bounce_lifetime } else { rule.expires_after() };
            lifetime = lifetime.max(Some(own_lifetime));
        }
        let expiry = self.message.envelope.received.plus(lifetime?);
        // The clock is usually confirmed within seconds.
        let later = self.latest_not_before().filter(|it| it.why != Why::Clock);
        Some(later.map_or(expiry, |later| later.time.max(expiry)))
    }
}

/// Returns the length of an extension. It is at most the normal lifetime, so mail that arrives
/// after an outage gains nothing.
fn extension_for(rule: &RetryRule) -> Duration {
    rule.expires_after().min(EXTENSION_MAX)
}

/// Returns the wait for the next attempt of overdue mail, whose rule begins again with an extension.
fn extra_wait(rule: &RetryRule, since_resumed: Duration) -> Option<Duration> {
    let extension = extension_for(rule);
    let remaining = extension.saturating_sub(since_resumed);
    if remaining.is_zero() {
        return None;
    }
    Some(rule.next(since_resumed)?.min(extension / EXTRA_ATTEMPTS).min(remaining))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_mail_gets_several_attempts() {
        for (rule, expected) in [("F,5d,8h", vec![900; 4]), ("F,6s,1s", vec![1; 6])] {
            let rule: RetryRule = rule.parse().unwrap();
            let mut waits = Vec::new();
            while let Some(wait) = extra_wait(&rule, Duration::from_secs(waits.iter().sum())) {
                waits.push(wait.as_secs());
            }
            assert_eq!(waits, expected);
        }
    }
}
