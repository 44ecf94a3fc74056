//! Makes addresses due when a change of the policy or a table has altered their route.
//!
//! The leader of a partition routes each waiting recipient with both configurations, without asking
//! the DNS. That takes minutes for a very long queue, so it pauses often, and all changes that arrive
//! meanwhile share the next pass. A new leader cannot know how far the old one has come, so it repeats
//! the pass for the latest change. The mail that has been tried since then is left alone. A node that
//! has just started learns of that change from its grace period.

use std::{
    collections::{BTreeMap, HashSet},
    future::pending,
    pin::pin,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use ppsw_base::{MessageId, MutexExt as _, PartitionId, UnixMs};
use ppsw_client::waiters::Waiters;
use ppsw_policy::{Configuration, offline::rerouted_keys};
use ppsw_spool::{
    queue::{FinalAddress, Member, MessageState, QueuedMessage, Replica},
    ticks,
};
use ppsw_sys::contain::Task;
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{dispatch::Dispatcher, wakeups::wake_all};
use crate::traits::{context_for_delivery, recipients_of};

const POLL: Duration = Duration::from_secs(1);

/// The most messages, and the most time, between two pauses. Sessions wait while a thread routes.
const BATCH: usize = 100;
const BATCH_TIME: Duration = Duration::from_micros(500);

/// A pause is this many times as long as the work before it.
const PAUSE_FACTOR: u32 = 3;

/// A pass has ended this long after its change, so the replaced configuration can be freed.
const PASS_TIME_MAX: Duration = Duration::from_hours(1);

/// A configuration, and the time at which this node began to use it.
#[derive(Clone)]
struct Version {
    configuration: Arc<Configuration>,
    since: UnixMs,
}

/// The latest change of the configuration.
struct Change {
    new: Version,
    /// It is kept for up to [`PASS_TIME_MAX`].
    replaced: Mutex<Option<Version>>,
    /// The messages whose attempts were running, and so went on with the old routes.
    running: HashSet<MessageId>,
}

impl Change {
    fn now(
        dispatcher: &Dispatcher,
        configuration: &mut watch::Receiver<Arc<Configuration>>,
        replaced: Option<Version>,
    ) -> Arc<Self> {
        let configuration = Arc::clone(&configuration.borrow_and_update());
        let running = dispatcher.claims.all_running().into_iter().map(|((_, id), _)| id).collect();
        let new = Version { configuration, since: dispatcher.context.deps.clock.now() };
        Arc::new(Self { new, replaced: Mutex::new(replaced), running })
    }

    /// Returns the time of a member's last attempt, if it waits because that attempt has not seen
    /// this change. If the attempt is still running, a wake-up outlasts the deferral that it may record.
    fn missed_at(&self, message: &QueuedMessage, member: &Member<'_>) -> Option<UnixMs> {
        let changed_at = self.new.since;
        if member.schedule.is_held {
            return None;
        }
        if self.running.contains(&message.id) {
            return Some(changed_at);
        }
        let entry = member.entry;
        let obstacle = entry.waits.get(member.key).map_or(&entry.obstacle, |wait| &wait.obstacle);
        let tried_at = obstacle.as_ref().map_or(message.envelope.received, |obstacle| obstacle.at);
        (tried_at <= changed_at && member.schedule.due > changed_at).then_some(tried_at)
    }
}

/// Notes each change, and then passes over the partitions that this node leads. Never returns.
pub(crate) async fn follow(dispatcher: &Arc<Dispatcher>) {
    let Some(mut configuration) = dispatcher.context.deps.router.watch() else {
        return pending().await;
    };
    let latest = Mutex::new(Change::now(dispatcher, &mut configuration, None));
    let noting = async {
        loop {
            match timeout(PASS_TIME_MAX, configuration.changed()).await {
                Ok(Ok(())) => {
                    let replaced = latest.locked().new.clone();
                    *latest.locked() = Change::now(dispatcher, &mut configuration, Some(replaced));
                }
                Ok(Err(_)) => break,
                Err(_) => *latest.locked().replaced.locked() = None,
            }
        }
    };
    tokio::join!(noting, pass_after_changes(dispatcher, &latest));
}

async fn pass_after_changes(dispatcher: &Dispatcher, latest: &Mutex<Arc<Change>>) {
    let context = &dispatcher.context;
    // For each partition, the configuration that the last pass has seen.
    let mut baselines: BTreeMap<PartitionId, Arc<Configuration>> = BTreeMap::new();
    // This stands for the start of the node, and ends with the first real change.
    let mut start = Arc::downgrade(&latest.locked());
    loop {
        ticks::pause(POLL).await;
        if let Some(change) = start.upgrade()
            && let Some(configuration) = last_replaced(dispatcher)
        {
            *change.replaced.locked() = Some(Version { configuration, since: UnixMs(0) });
            baselines.clear();
            start = Weak::new();
        }
        let mut replicas = context.deps.queues.partitions();
        replicas.retain(|replica| replica.leading_term().is_some());
        baselines.retain(|id, _| replicas.iter().any(|replica| replica.id() == *id));
        for replica in replicas.iter().filter(|replica| context.may_deliver(replica)) {
            let change = Arc::clone(&latest.locked());
            let new = &change.new.configuration;
            let old = baselines.entry(replica.id()).or_insert_with(|| {
                Arc::clone(&change.replaced.locked().as_ref().unwrap_or(&change.new).configuration)
            });
            if !Arc::ptr_eq(old, new) && wake_rerouted(dispatcher, replica, old, &change).await {
                *old = Arc::clone(new);
            }
        }
    }
}

/// Returns the configuration before the latest change, if a grace period keeps it and this node has
/// compiled it.
fn last_replaced(dispatcher: &Dispatcher) -> Option<Arc<Configuration>> {
    let routing = dispatcher.context.deps.router.current();
    let grace = routing.grace().filter(|grace| grace.unknown().next().is_none())?;
    let (period, _) = grace.baselines().next()?;
    period.baseline.clone()
}

/// Makes one pass. Returns false if it must be repeated.
async fn wake_rerouted(
    dispatcher: &Dispatcher,
    replica: &Arc<Replica>,
    old: &Configuration,
    change: &Change,
) -> bool {
    let clock = &dispatcher.context.deps.clock;
    let mut messages = replica.messages().peekable();
    while messages.peek().is_some() {
        let started_at = clock.instant();
        let mut rerouted = Waiters::default();
        for message in messages.by_ref().take(BATCH) {
            let suspects = &dispatcher.containment.suspects;
            let Some(work) = suspects.begin(message.id, started_at) else { continue };
            let search = pin!(rerouted_members(&message, old, change));
            // A panic is logged, and the message keeps its retry time.
            for address in work.scope(Task::Delivery).catch(search).await.unwrap_or_default() {
                rerouted.insert((replica.id(), message.id), address);
            }
            if clock.instant().saturating_duration_since(started_at) >= BATCH_TIME {
                break;
            }
        }
        let worked = clock.instant().saturating_duration_since(started_at);
        if !wake_all(dispatcher, rerouted).await.is_empty() || replica.leading_term().is_none() {
            return false;
        }
        sleep(worked * PAUSE_FACTOR).await;
    }
    true
}

/// Returns the waiting members whose route is no longer that of their last attempt.
async fn rerouted_members(
    message: &QueuedMessage,
    baseline: &Configuration,
    change: &Change,
) -> Vec<FinalAddress> {
    let new = &change.new.configuration;
    let missed_at = |member: &Member<'_>| change.missed_at(message, member);
    let Some(replaced) = change.replaced.locked().clone() else {
        return compare(message, baseline, new, |member| missed_at(member).is_some()).await;
    };
    // If two changes share this pass, some mail has been tried between them.
    let is_older = |member: &Member<'_>| missed_at(member).is_some_and(|at| at < replaced.since);
    let is_newer = |member: &Member<'_>| missed_at(member).is_some_and(|at| at >= replaced.since);
    let mut addresses = compare(message, baseline, new, is_older).await;
    addresses.extend(compare(message, &replaced.configuration, new, is_newer).await);
    addresses
}

/// Returns those of the members selected by `waits` that two configurations route differently.
async fn compare(
    message: &QueuedMessage,
    old: &Configuration,
    new: &Configuration,
    waits: impl Fn(&Member<'_>) -> bool + Copy,
) -> Vec<FinalAddress> {
    let mut numbers = Vec::from_iter(message.members().filter(waits).map(|it| it.recipient));
    numbers.dedup();
    if message.state == MessageState::Held || numbers.is_empty() {
        return Vec::new();
    }

    let recipients = recipients_of(message, &numbers);
    let changed = rerouted_keys(old, new, &context_for_delivery(message), &recipients).await;
    let mut addresses = Vec::new();
    for (recipient, keys) in numbers.into_iter().zip(changed) {
        let entry = &message.recipients[recipient as usize];
        let is_unlisted =
            |key: &String| !entry.done.contains(key) && !entry.waits.contains_key(key);
        for Member { key, .. } in entry.members(recipient).filter(waits) {
            if keys.contains(key) || key.is_empty() && keys.iter().any(is_unlisted) {
                addresses.push(FinalAddress { recipient, address: key.to_owned() });
            }
        }
    }
    addresses
}
