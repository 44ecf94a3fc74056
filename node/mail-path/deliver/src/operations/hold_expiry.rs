//! Returns or drops mail that has been held for too long. Each node does so for the queue
//! partitions that it leads.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use metrics::{describe_gauge, gauge};
use ppsw_base::{
    Clock, FilterVerdict, MessageId, Owner, Quarantine, Recipient, SenderKind, UnixMs,
};
use ppsw_interface::{QueueAction, Verb};
use ppsw_list_rules::holder_in;
use ppsw_policy::{Configuration, Options};
use ppsw_sign_and_verify::provenance::kind_of;
use ppsw_soft_state::grace::{CurrentGrace, Grace};
use ppsw_spool::{
    queue::{Partition, QueuedMessage, Spool},
    ticks,
};
use ppsw_sys::blocking;
use tokio::sync::watch;

use crate::Deliverer;

/// Shortest and longest time between two searches. In between, it is a tenth of the shorter expiry.
const PERIOD_MIN: Duration = Duration::from_secs(1);
const PERIOD_MAX: Duration = Duration::from_secs(600);

/// How many messages are returned in parallel, so that their log entries share syncs.
const RETURNED_AT_ONCE: usize = 16;

/// The background task that ends expired holds, and keeps the gauge of held messages up to date.
pub struct Expiry {
    pub spool: Spool,
    pub deliverer: Deliverer,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub grace: CurrentGrace,
    pub clock: Arc<dyn Clock>,
}

impl Expiry {
    /// Searches for expired holds periodically, and never returns.
    pub async fn run(self) {
        describe_gauge!(
            "ppsw_queue_awaiting_review",
            "Held messages that are not in a quarantine, in the partitions that this node leads."
        );
        let review_gauge = gauge!("ppsw_queue_awaiting_review");
        let deps = &self.deliverer.dispatcher.context.deps;
        let mut last_search = self.clock.instant();
        loop {
            // The wait is split into short steps, because a new policy may shorten the period.
            ticks::pause(PERIOD_MIN).await;
            let configuration = Arc::clone(&self.configuration.borrow());
            review_gauge.set(self.awaiting_review(&configuration) as f64);

            let Options { hold_expiry, lists_hold_expiry, .. } = configuration.options();
            let tenths = hold_expiry.iter().chain(lists_hold_expiry).map(|expiry| *expiry / 10);
            let period = tenths.fold(PERIOD_MAX, Duration::min);
            let waited = self.clock.instant().saturating_duration_since(last_search);
            if waited < period {
                continue;
            }
            // No hold expires during a period of soft bounce. The policy's option does not count,
            // because it never ends.
            if (deps.active_rules)().soft_bounce_until(self.clock.now()).is_some() {
                continue;
            }

            for partition in self.spool.partitions() {
                if partition.may_deliver() && (deps.confirmed_clock)().is_some() {
                    self.expire_in_partition(&partition, Arc::clone(&configuration)).await;
                }
            }
            last_search = self.clock.instant();
        }
    }

    /// Counts the held messages about which somebody other than their recipients must decide.
    fn awaiting_review(&self, configuration: &Configuration) -> usize {
        let has_quarantine =
            configuration.offers_quarantine() || configuration.options().hold_expiry.is_some();
        let led_partitions =
            self.spool.partitions().into_iter().filter(|partition| partition.group().leads());
        let summaries = led_partitions.map(|partition| partition.summary());
        summaries
            .map(|summary| if has_quarantine { summary.for_review } else { summary.held })
            .sum()
    }

    /// Ends the expired holds in one partition.
    async fn expire_in_partition(&self, partition: &Partition, configuration: Arc<Configuration>) {
        let held = partition.held();
        let now = self.clock.now();
        let grace = self.grace.get();
        let expired: Vec<(MessageId, QueueAction)> = blocking::run(move || {
            held.filter_map(|message| {
                let action = action_if_expired(&message, &configuration, now)?;
                let is_protected = grace.as_ref().is_some_and(|it| protects(it, &message, now));
                if is_protected { None } else { Some((message.id, action)) }
            })
            .collect()
        })
        .await;

        stream::iter(expired)
            .for_each_concurrent(RETURNED_AT_ONCE, |(id, action)| {
                self.expire(partition, id, action)
            })
            .await;
    }

    async fn expire(&self, partition: &Partition, id: MessageId, action: QueueAction) {
        let Some(message) = partition.get(id) else { return };
        let recipients: Vec<u32> = (0_u32..).take(message.recipients.len()).collect();
        if let Err(why) = self.deliverer.operate(partition, id, &recipients, &action).await {
            // The message stays, and the next round finds it again.
            tracing::warn!(%id, "cannot remove a message whose hold has expired: {why}");
        }
    }
}

/// Returns how long a held message is kept, and the name of the option that says so. Returns `None`
/// if it is kept until somebody acts.
pub(crate) fn hold_limit(
    message: &QueuedMessage,
    configuration: &Configuration,
) -> Option<(Duration, &'static str)> {
    let reason = message.envelope.quarantine.as_ref().map_or("", |hold| &hold.reason);
    if kind_of(&message.envelope) == SenderKind::ListPost && holder_in(reason).is_some() {
        Some((configuration.options().lists_hold_expiry?, "lists_hold_expiry"))
    } else {
        Some((configuration.hold_expiry(reason)?, "hold_expiry"))
    }
}

/// Whether a hold may have expired only because a recent change has shortened its limit.
fn protects(grace: &Grace, message: &QueuedMessage, now: UnixMs) -> bool {
    grace.unknown().next().is_some()
        || grace
            .baselines()
            .any(|(_, baseline)| action_if_expired(message, baseline, now).is_none())
}

/// Returns the end of the last grace period whose change has shortened the hold of a message.
pub(crate) fn hold_grace_until(
    message: &QueuedMessage,
    running: &Configuration,
    grace: &Grace,
) -> Option<UnixMs> {
    let (limit, _) = hold_limit(message, running)?;
    let was_longer =
        |baseline: &Configuration| hold_limit(message, baseline).is_none_or(|(old, _)| old > limit);
    let periods = grace.baselines().filter(|(_, baseline)| was_longer(baseline));
    periods.map(|(period, _)| period.until).max()
}

/// Returns the operation that removes a held message, if its hold has expired.
fn action_if_expired(
    message: &QueuedMessage,
    configuration: &Configuration,
    now: UnixMs,
) -> Option<QueueAction> {
    let (expiry, option) = hold_limit(message, configuration)?;
    if now.since(message.envelope.received) < expiry {
        return None;
    }

    let verb =
        if is_backscatter(message, configuration) { Verb::ExpireSilently } else { Verb::Expire };
    Some(QueueAction {
        verb,
        by: "ppswd".to_owned(),
        reason: format!("held for longer than {option} allows"),
    })
}

/// Whether a bounce would probably go to a forged sender (RFC 5321 §6.2). The site's own senders
/// must learn that their outgoing mail has never left.
fn is_backscatter(message: &QueuedMessage, configuration: &Configuration) -> bool {
    let envelope = &message.envelope;
    let Some(hold) = &envelope.quarantine else { return false };
    if message.is_from_stranger() {
        let is_flagged_by_filter =
            envelope.provenance.as_ref().is_some_and(|it| it.filters >= FilterVerdict::Spam);
        return hold.is_spam
            || is_flagged_by_filter
            || hold.reason.starts_with(Quarantine::UNWANTED);
    }

    let mut pending_recipients = message.recipients.iter().filter(|attempt| attempt.is_open());
    hold.is_spam
        && configuration.offers_quarantine()
        && pending_recipients.all(|it| has_owner(&it.recipient, configuration))
}

/// Whether a recipient is a user, who can see the message in their quarantine.
fn has_owner(recipient: &Recipient, configuration: &Configuration) -> bool {
    match recipient.owner {
        Owner::Account(_) => true,
        Owner::Nobody => false,
        Owner::Unrecorded | Owner::Redirected => {
            configuration.owner_of(&recipient.address).is_some()
        }
    }
}
