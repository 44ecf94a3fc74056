//! Makes addresses due when the reason that the queue has recorded for them has ended: a
//! suspension, the lock of a user, a grace period, or a wrong clock. It also does so when a new
//! standing rule or lock concerns them, which their next attempt then applies. Each new leader does
//! the same, so no order is lost in a restart or a failover.
//!
//! Searching a partition is expensive. So [`follow`] polls three counters: the leader's term, the
//! changes of orders, and the corrections of the clock. It searches a partition only if one of them
//! has changed since the last successful search.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use ppsw_base::{MessageId, MutexExt as _, PartitionId, Reason, UnixMs};
use ppsw_client::waiters::Waiters;
use ppsw_interface::ActiveRules;
use ppsw_policy::retry::DeliveryError;
use ppsw_spool::{
    queue::{FinalAddress, Member, MessageState, QueuedMessage, Replica, Schedule},
    ticks,
};
use tokio::task::{JoinSet, spawn_blocking};
use tracing::info;

use super::{dispatch::Dispatcher, inherited, wakeups::wake_all};
use crate::{attempt::result::SUSPENDED_RETRY, context::DeliveryContext, traits::Routing};

/// How often a node checks whether a reason has ended. For people, mail then goes out at once.
const POLL: Duration = Duration::from_secs(1);

/// An attempt that is this much further away than its retry rule allows was planned by a wrong
/// clock. If the mail really waits so long, for example under a rule for a certain error, the price
/// is one early attempt.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// The values of the three counters when a partition was searched.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SearchCounters {
    term: Option<u64>,
    /// The number of times that orders had begun or ended.
    orders: u64,
    /// The counter for corrections of the clock. See [`crate::ConfirmedClock`].
    clock: u64,
}

/// One search of a partition.
struct Search {
    context: Arc<DeliveryContext>,
    now: UnixMs,
    /// The numbers of the rules that still suspend mail.
    suspending: BTreeSet<u64>,
    rules: Arc<ActiveRules>,
    /// After the clock was corrected: the retry rules that tell what it has planned too late.
    retry_rules: Option<Arc<dyn Routing>>,
    is_new_leader: bool,
}

/// The result of a [`Search`].
#[derive(Default)]
struct Findings {
    /// The addresses whose reason to wait has ended.
    ended: Waiters,
    /// The messages that wait for a host. Only a new leader collects them.
    unreached: Vec<MessageId>,
}

/// Searches the partitions whenever a reason has ended, and notes outages. Never returns.
pub(crate) async fn follow(dispatcher: &Arc<Dispatcher>) {
    let context = &dispatcher.context;
    let mut last_searches: BTreeMap<PartitionId, SearchCounters> = BTreeMap::new();
    let mut orders = 0;
    let mut ordering = Vec::new();
    let mut host_watchers = JoinSet::new();
    loop {
        ticks::pause(POLL).await;
        // Remove the tasks that have finished.
        while host_watchers.try_join_next().is_some() {}
        let now = context.deps.clock.now();
        let have_locks_changed = refresh_locks(context, now);
        let has_suspension_ended = refresh_suspensions(context, now);
        let has_grace_changed = refresh_grace(context);
        let earlier = std::mem::replace(&mut ordering, (context.deps.active_rules)().ordering(now));
        let has_new_rule = ordering.iter().any(|rule| !earlier.contains(rule));
        if have_locks_changed || has_suspension_ended || has_grace_changed || has_new_rule {
            orders += 1;
        }
        let mut led_replicas = context.deps.queues.partitions();
        led_replicas.retain(|replica| replica.may_deliver());
        context.outages.poll(!led_replicas.is_empty(), now);

        for replica in led_replicas.into_iter().filter(|replica| context.may_deliver(replica)) {
            let never_searched = SearchCounters { term: None, orders: 0, clock: 0 };
            let last = last_searches.get(&replica.id()).copied().unwrap_or(never_searched);
            let clock = (context.deps.confirmed_clock)().unwrap_or(0).max(last.clock);
            let current = SearchCounters { term: replica.leading_term(), orders, clock };
            if current == last {
                continue;
            }

            let search = Search::new(context, last, current);
            let Some(unreached) = search_and_wake(dispatcher, &replica, search).await else {
                continue;
            };
            last_searches.insert(replica.id(), current);
            if !unreached.is_empty() {
                host_watchers.spawn(inherited::watch_hosts(
                    Arc::clone(dispatcher),
                    replica,
                    unreached,
                ));
            }
        }
    }
}

/// Returns the numbers of the rules that suspend mail.
fn suspending(context: &DeliveryContext, now: UnixMs) -> BTreeSet<u64> {
    BTreeSet::from_iter((context.deps.active_rules)().suspending(now))
}

/// Returns whether there has been a change, or a period has ended, since a grace period deferred
/// mail here.
fn refresh_grace(context: &DeliveryContext) -> bool {
    let current = context.deps.router.current().grace().map(|grace| grace.revision);
    let mut revisions = context.grace_revisions.locked();
    revisions.extract_if(.., |revision| Some(*revision) != current).count() > 0
}

/// Updates the locks for which mail may be waiting, and returns whether one has begun or ended.
fn refresh_locks(context: &DeliveryContext, now: UnixMs) -> bool {
    let locked = (context.deps.active_rules)().locks.users(now);
    let mut users = context.locked_users();
    let has_ended = users.extract_if(.., |user| context.user_lock(user).is_none()).count() > 0;
    let has_begun = !locked.is_subset(&users);
    users.extend(locked);
    has_ended || has_begun
}

/// Updates the suspensions for which mail may be waiting, and returns whether one has ended.
fn refresh_suspensions(context: &DeliveryContext, now: UnixMs) -> bool {
    let current = suspending(context, now);
    let mut previous_rules = context.suspending_rules();
    let has_ended = !previous_rules.is_subset(&current);
    *previous_rules = current;
    has_ended
}

/// Wakes what a search finds. Returns the messages with hosts to watch, or `None` if it must be
/// repeated.
async fn search_and_wake(
    dispatcher: &Arc<Dispatcher>,
    replica: &Arc<Replica>,
    search: Search,
) -> Option<Vec<MessageId>> {
    let replica_for_task = Arc::clone(replica);
    // A search through a long queue takes a while.
    let Findings { ended, unreached } =
        spawn_blocking(move || search.run(&replica_for_task)).await.ok()?;
    if ended.is_empty() {
        return Some(unreached);
    }
    info!(partition = replica.id(), "taking up mail that an order, or the end of one, concerns");
    let failed = wake_all(dispatcher, ended).await;
    if failed.is_empty() { Some(unreached) } else { None }
}

impl Search {
    /// Prepares a search of a partition whose counters have changed from `last` to `current`.
    fn new(context: &Arc<DeliveryContext>, last: SearchCounters, current: SearchCounters) -> Self {
        let now = context.deps.clock.now();
        Self {
            context: Arc::clone(context),
            now,
            suspending: suspending(context, now),
            rules: (context.deps.active_rules)(),
            retry_rules: if current.clock > last.clock {
                Some(context.deps.router.current())
            } else {
                None
            },
            is_new_leader: current.term != last.term,
        }
    }

    fn run(&self, replica: &Arc<Replica>) -> Findings {
        let mut findings = Findings::default();
        for message in replica.messages().filter(|it| it.state == MessageState::Queued) {
            self.examine_message(replica.id(), &message, &mut findings);
        }
        findings
    }

    /// Examines the addresses of a message that are not yet due.
    fn examine_message(
        &self,
        partition: PartitionId,
        message: &QueuedMessage,
        findings: &mut Findings,
    ) {
        let mut waits_for_host = false;
        let is_locked = self.context.user_lock(&message.envelope.origin.authenticated).is_some();
        for member in message.members() {
            let Member { recipient, key, schedule, .. } = member;
            if schedule.due <= self.now || schedule.is_held {
                continue;
            }
            if self.has_ended(schedule, is_locked)
                || self.rules.would_apply(message, &member, self.now)
                || self.is_planned_too_late(message, member.address(), schedule)
            {
                let address = FinalAddress { recipient, address: key.to_owned() };
                findings.ended.insert((partition, message.id), address);
            }
            waits_for_host |= inherited::waits_for_host(schedule, self.now);
        }
        if waits_for_host && self.is_new_leader {
            findings.unreached.push(message.id);
        }
    }

    /// Whether the recorded reason is no longer the one for which an address waits.
    fn has_ended(&self, schedule: Schedule, is_locked: bool) -> bool {
        match schedule.reason {
            Reason::Suspended { rule } => !self.suspending.contains(&rule),
            // Only another attempt can tell whether the address is still protected.
            Reason::Grace { .. } => true,
            Reason::Locked => !is_locked,
            // The attempt records the lock as the reason, so that any leader sees when it ends.
            Reason::Other
            | Reason::Reply { .. }
            | Reason::Local { .. }
            | Reason::Unreached { .. } => is_locked,
            Reason::Unanswered => false,
        }
    }

    /// Whether the next attempt for an address is further away than a right clock would have
    /// planned it.
    fn is_planned_too_late(
        &self,
        message: &QueuedMessage,
        address: &str,
        schedule: Schedule,
    ) -> bool {
        let Some(routing) = &self.retry_rules else { return false };
        let longest_delay = match schedule.reason {
            Reason::Suspended { .. } | Reason::Locked | Reason::Grace { .. } => SUSPENDED_RETRY,
            Reason::Unanswered => return false,
            _ => {
                let rule = match message.envelope.event_for() {
                    Some(_) => crate::applications::event_retry_rule(),
                    None => routing.retry(address, &DeliveryError::default()),
                };
                let age = self.now.since(message.envelope.received);
                // A node that doubts its clock plans as for new mail.
                rule.next(age).max(rule.next(Duration::ZERO)).unwrap_or_default()
            }
        };
        schedule.due.since(self.now).saturating_sub(CLOCK_TOLERANCE) > longest_delay
    }
}
