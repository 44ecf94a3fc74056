//! Makes addresses due when a change of the policy or a table has altered their route.
//!
//! The leader of a partition routes each waiting recipient with both configurations, without asking
//! the DNS. That takes minutes for a very long queue, so it pauses often, and all changes that arrive
//! meanwhile share the next pass.

use std::{
    collections::{BTreeMap, HashSet},
    future::pending,
    pin::pin,
    sync::{Arc, Mutex},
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
use tokio::{sync::watch, time::sleep};

use super::{dispatch::Dispatcher, wakeups::wake_all};
use crate::traits::{context_for_delivery, recipients_of};

const POLL: Duration = Duration::from_secs(1);

/// The number of messages between two pauses.
const BATCH: usize = 100;

/// A pause is this many times as long as the work before it.
const PAUSE_FACTOR: u32 = 3;

/// The latest change of the configuration.
struct Change {
    configuration: Arc<Configuration>,
    at: UnixMs,
    /// The messages whose attempts were running, and so went on with the old routes.
    running: HashSet<MessageId>,
}

impl Change {
    fn now(
        dispatcher: &Dispatcher,
        configuration: &mut watch::Receiver<Arc<Configuration>>,
    ) -> Arc<Self> {
        let configuration = Arc::clone(&configuration.borrow_and_update());
        let running = dispatcher.claims.all_running().into_iter().map(|((_, id), _)| id).collect();
        Arc::new(Self { configuration, at: dispatcher.context.deps.clock.now(), running })
    }

    /// Whether a member waits because of an attempt that has not seen this change. If that attempt is
    /// still running, a wake-up outlasts the deferral that it may record.
    fn has_missed(&self, message: &QueuedMessage, member: &Member<'_>) -> bool {
        let entry = member.entry;
        let obstacle = entry.waits.get(member.key).map_or(&entry.obstacle, |wait| &wait.obstacle);
        let tried_at = obstacle.as_ref().map_or(message.envelope.received, |obstacle| obstacle.at);
        let was_waiting = tried_at <= self.at && member.schedule.due > self.at;
        !member.schedule.is_held && (was_waiting || self.running.contains(&message.id))
    }
}

/// Notes each change, and then passes over the partitions that this node leads. Never returns.
pub(crate) async fn follow(dispatcher: &Arc<Dispatcher>) {
    let Some(mut configuration) = dispatcher.context.deps.router.watch() else {
        return pending().await;
    };
    let latest = Mutex::new(Change::now(dispatcher, &mut configuration));
    let noting = async {
        while configuration.changed().await.is_ok() {
            *latest.locked() = Change::now(dispatcher, &mut configuration);
        }
    };
    tokio::join!(noting, pass_after_changes(dispatcher, &latest));
}

async fn pass_after_changes(dispatcher: &Dispatcher, latest: &Mutex<Arc<Change>>) {
    let context = &dispatcher.context;
    // For each partition, the configuration under which its mail was deferred.
    let mut baselines: BTreeMap<PartitionId, Arc<Configuration>> = BTreeMap::new();
    loop {
        ticks::pause(POLL).await;
        let mut replicas = context.deps.queues.partitions();
        replicas.retain(|replica| replica.leading_term().is_some());
        baselines.retain(|id, _| replicas.iter().any(|replica| replica.id() == *id));
        for replica in replicas.iter().filter(|replica| context.may_deliver(replica)) {
            let change = Arc::clone(&latest.locked());
            let new = &change.configuration;
            let old = baselines.entry(replica.id()).or_insert_with(|| Arc::clone(new));
            if !Arc::ptr_eq(old, new) && wake_rerouted(dispatcher, replica, old, &change).await {
                *old = Arc::clone(new);
            }
        }
    }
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
        }
        let worked = clock.instant().saturating_duration_since(started_at);
        if !wake_all(dispatcher, rerouted).await.is_empty() || replica.leading_term().is_none() {
            return false;
        }
        sleep(worked * PAUSE_FACTOR).await;
    }
    true
}

/// Returns the waiting members whose route a change has altered.
async fn rerouted_members(
    message: &QueuedMessage,
    old: &Configuration,
    change: &Change,
) -> Vec<FinalAddress> {
    let new = &change.configuration;
    let waits = |member: &Member<'_>| change.has_missed(message, member);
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
