//! Standing rules of operators for messages that come to delivery. A rule replaces the attempt by
//! something else, or suspends a destination. Mail of locked users waits in the same way.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use ppsw_base::{MessageId, PartitionId, Reason, UnixMs};
use ppsw_control::{Order, Suspension, Verb};
use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_policy::retry::DeliveryError;
use ppsw_spool::{
    queue::{Attempt, Delivered, MessageState, Outcome, QueuedMessage, Replica, Verdict},
    ticks,
};
use ppsw_sys::limits::OPERATE_TIMEOUT;
use tracing::{info, warn};

use super::actions::{give_up, into_result, log_operator, redirect};
use crate::{
    attempt::{
        plan::{Plan, UnsentAddress, UnsentReason},
        record::record,
        result::SUSPENDED_RETRY,
    },
    context::{AttemptEnd, DeliveryContext},
    traits::Routing,
};

/// How often a node checks whether a suspension has ended. For people, mail then goes out at once.
const STANDING_POLL: Duration = Duration::from_secs(1);

/// Polls for which the end of a suspension is remembered. An election takes a few seconds.
const RESUMPTION_POLLS: u32 = 60;

/// Messages that are made due in parallel after a suspension. A hundred thousand take seconds, and
/// other proposals still have room.
pub(crate) const RESUMED_AT_ONCE: usize = 100;

/// Applies the standing rule for a message, to which the caller has the exclusive right. Returns
/// `None` if there is no rule.
pub(crate) async fn apply_standing_rule(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
) -> Option<AttemptEnd> {
    let order = (context.deps.active_rules)().about(message, context.deps.clock.now())?;
    let Order { rule, mut wanted, recipients } = order;
    if wanted.verb == Verb::Bounce && message.envelope.sender.is_empty() {
        // A bounce has no sender who could be told.
        wanted.verb = Verb::Drop;
    }
    let result = match &wanted.verb {
        Verb::Redirect { to } => {
            redirect(context, replica, message, &recipients, to, &wanted).await
        }
        Verb::Bounce | Verb::Drop | Verb::Reject { .. } | Verb::Expire | Verb::ExpireSilently => {
            give_up(context, replica, message, &recipients, &wanted).await
        }
        Verb::Hold => {
            let held = into_result(replica.hold(message.id, OPERATE_TIMEOUT).await);
            if held.is_ok() {
                log_operator(context, message, &recipients, &wanted);
            }
            held
        }
        // Only a newer version can have created such a rule.
        Verb::Retry
        | Verb::Release
        | Verb::ReleaseQuarantined
        | Verb::ReleaseCopy
        | Verb::ReleaseCopyTo { .. } => {
            return None;
        }
    };
    match result {
        Ok(()) => Some(AttemptEnd::Done),
        Err(why) => {
            warn!(id = %message.id, rule, "cannot apply a standing rule: {why}");
            Some(AttemptEnd::Postponed)
        }
    }
}

/// Defers a message of a locked user, to which the caller has the exclusive right. Nobody is told,
/// because the sender of spam is often forged. Returns `None` if the user is not locked.
pub(crate) async fn wait_for_unlock(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
) -> Option<AttemptEnd> {
    let user = &message.envelope.origin.authenticated;
    let (text, until) = context.user_lock(user)?;
    // The lock may end before `follow_suspensions` sees it.
    context.locked_users().insert(canonical_user(user));
    let latest = context.deps.clock.now().plus(SUSPENDED_RETRY);
    let next_due = until.map_or(latest, |until| until.min(latest));
    let mut results = Vec::new();
    for (recipient, attempt) in (0_u32..).zip(&message.recipients) {
        if !attempt.is_open() {
            continue;
        }
        results.push(Delivered {
            recipient,
            address: attempt.recipient.address.clone(),
            verdict: Verdict::Deferred { next_due },
            text: text.clone(),
            reason: Reason::Locked,
            host: String::new(),
        });
    }
    let outcome = Outcome {
        message: message.id,
        results,
        finished: Vec::new(),
        creates: Vec::new(),
        warned: false,
        partial: false,
    };
    if let Err(why) = record(replica, &*context.deps.forward, outcome).await {
        warn!(id = %message.id, "cannot defer a message of a locked user: {why}");
        return Some(AttemptEnd::Postponed);
    }
    Some(AttemptEnd::Done)
}

/// Takes addresses with a suspended destination out of the transactions of a plan, and defers them.
pub(crate) fn defer_suspended(context: &DeliveryContext, plan: &mut Plan) {
    let active_rules = (context.deps.active_rules)();
    let now = context.deps.clock.now();
    if active_rules.suspending(now).is_empty() {
        return;
    }
    let Plan { deliveries, unsent, .. } = plan;
    deliveries.retain_mut(|delivery| {
        let hosts = &delivery.destination.hosts;
        let addresses = std::mem::take(&mut delivery.addresses);
        for address in addresses {
            let domain = AddrSpec::new(&address.rcpt.address).domain();
            let names = hosts.iter().map(|host| host.name.as_str());
            match active_rules.suspended(domain, names, now) {
                Some(Suspension { rule, text, until }) => {
                    context.suspending_rules().insert(rule);
                    unsent.push(UnsentAddress {
                        address,
                        text,
                        decision: UnsentReason::Suspended { rule, until },
                    });
                }
                None => delivery.addresses.push(address),
            }
        }
        !delivery.addresses.is_empty()
    });
}

/// Makes mail due soon after the suspension of its destination, or the lock of its user, has ended,
/// and after a wrong clock was corrected. Also notes outages. Never returns.
pub(crate) async fn follow_suspensions(context: &DeliveryContext) {
    let mut pending: Vec<Resumption> = Vec::new();
    let mut clock = Some(0);
    let mut has_started = false;
    loop {
        ticks::pause(STANDING_POLL).await;
        let now = context.deps.clock.now();
        let active_rules = (context.deps.active_rules)();
        let locked = active_rules.locks.users(now);
        let ended: Vec<String> = context
            .locked_users()
            .extract_if(.., |user| context.user_lock(user).is_none())
            .collect();
        // Another node may have deferred the mail, and this one may lead it by the end.
        context.locked_users().extend(locked);
        for user in ended {
            pending.push(Resumption::new(DelayCause::Lock(user)));
        }
        let mut suspending = active_rules.suspending(now);
        suspending.extend(context.deps.router.current().grace_rule());
        let ended: Vec<u64> =
            context.suspending_rules().extract_if(.., |rule| !suspending.contains(rule)).collect();
        context.suspending_rules().extend(suspending);
        for rule in ended {
            pending.push(Resumption::new(DelayCause::Suspension(rule)));
        }
        let may_deliver = context.deps.queues.partitions().iter().any(|it| it.may_deliver());
        context.outages.poll(may_deliver, now);
        if may_deliver && !has_started {
            has_started = true;
            let known = context.suspending_rules().iter().copied().collect();
            pending.push(Resumption::new(DelayCause::SuspensionExcept(known)));
        }
        let confirmed = (context.deps.confirmed_clock)();
        if confirmed > clock {
            clock = confirmed;
            pending.push(Resumption::new(DelayCause::Clock(context.deps.router.current())));
        }
        for resumption in &mut pending {
            resumption.resume_partitions(context, now).await;
        }
        pending.retain(|resumption| resumption.polls < RESUMPTION_POLLS);
    }
}

/// An attempt that is this much further away than its retry rule allows was planned by a wrong clock. If the mail really waits
/// so long, for example under a rule for a certain error, the price is one early attempt.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// The reason why messages have waited.
#[derive(Clone)]
enum DelayCause {
    Lock(String),
    Suspension(u64),
    /// Any suspension but these has ended before this node could see it.
    SuspensionExcept(Vec<u64>),
    /// A wrong clock may have planned their next attempt later than these retry rules allow.
    Clock(Arc<dyn Routing>),
}

impl DelayCause {
    fn has_delayed(&self, message: &QueuedMessage, now: UnixMs) -> bool {
        let mut open = message.recipients.iter().filter(|attempt| attempt.is_open());
        match self {
            Self::Lock(user) => canonical_user(&message.envelope.origin.authenticated) == *user,
            Self::Clock(routing) => {
                let age = now.since(message.envelope.received);
                open.any(|attempt| is_retry_time_implausible(attempt, &**routing, age, now))
            }
            Self::SuspensionExcept(known) => open.any(
                |attempt| matches!(attempt.reason, Reason::Suspended { rule } if !known.contains(&rule)),
            ),
            Self::Suspension(rule) => {
                open.any(|attempt| attempt.reason == Reason::Suspended { rule: *rule })
            }
        }
    }
}

/// Whether the next attempt for a recipient is further away than a right clock would have planned it.
fn is_retry_time_implausible(
    attempt: &Attempt,
    routing: &dyn Routing,
    age: Duration,
    now: UnixMs,
) -> bool {
    let wait = attempt.next_due.since(now).saturating_sub(CLOCK_TOLERANCE);
    if wait.is_zero() {
        return false;
    }
    let longest = match attempt.reason {
        Reason::Suspended { .. } | Reason::Locked => SUSPENDED_RETRY,
        _ => {
            let rule = routing.retry(&attempt.recipient.address, &DeliveryError::default());
            // A node that doubts its clock plans as for new mail.
            rule.next(age).max(rule.next(Duration::ZERO)).unwrap_or_default()
        }
    };
    wait > longest
}

/// A cause of delay that has ended. It is remembered for a while, because a partition may be
/// between two leaders at that moment.
struct Resumption {
    cause: DelayCause,
    resumed_partitions: BTreeSet<PartitionId>,
    polls: u32,
}

impl Resumption {
    const fn new(cause: DelayCause) -> Self {
        Self { cause, resumed_partitions: BTreeSet::new(), polls: 0 }
    }

    /// Makes the delayed mail due, once in each partition that this node may deliver.
    async fn resume_partitions(&mut self, context: &DeliveryContext, now: UnixMs) {
        let mut count = 0;
        for replica in context.deps.queues.partitions() {
            if replica.may_deliver() && self.resumed_partitions.insert(replica.id()) {
                count += resume(&replica, now, self.cause.clone()).await;
            }
        }
        match &self.cause {
            _ if self.polls > 0 && count == 0 => {}
            DelayCause::Clock(_) | DelayCause::SuspensionExcept(_) if count == 0 => {}
            DelayCause::SuspensionExcept(_) => info!(count, "suspension ended during a restart"),
            DelayCause::Clock(_) => info!(count, "retrying mail that a wrong clock has deferred"),
            DelayCause::Lock(user) => info!(user, count, "lock ended"),
            DelayCause::Suspension(rule) => info!(rule, count, "suspension ended"),
        }
        self.polls += 1;
    }
}

/// Makes the queued messages of a partition due that `cause` has delayed, and returns their number.
async fn resume(replica: &Arc<Replica>, now: UnixMs, cause: DelayCause) -> usize {
    let searched = Arc::clone(replica);
    // A search through a long queue takes a while.
    let search = tokio::task::spawn_blocking(move || {
        let mut delayed = Vec::new();
        for message in searched.messages() {
            if message.state == MessageState::Queued && cause.has_delayed(&message, now) {
                delayed.push(message.id);
            }
        }
        delayed
    });
    let delayed: Vec<MessageId> = search.await.unwrap_or_default();
    let count = delayed.len();
    // Each message needs its own log entry. In parallel, the entries share syncs.
    stream::iter(delayed)
        .for_each_concurrent(RESUMED_AT_ONCE, |id| make_due(replica, id, now))
        .await;
    count
}

/// Makes all recipients of a queued message due.
pub(crate) async fn make_due(replica: &Replica, id: MessageId, now: UnixMs) {
    let Some(message) = replica.get(id) else { return };
    // A release would also end a hold.
    if message.state != MessageState::Queued {
        return;
    }
    if !message.recipients.iter().any(|attempt| attempt.is_open() && attempt.next_due > now) {
        return;
    }
    if let Err(why) = into_result(replica.release(id, Some(now), OPERATE_TIMEOUT).await) {
        info!(%id, "cannot schedule an immediate retry: {why}");
    }
}
