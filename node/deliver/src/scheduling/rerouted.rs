//! Makes addresses due when a change of the policy or a table has altered their route.
//!
//! The leader of a partition routes each waiting recipient with both configurations, without asking
//! the DNS. That takes minutes for a very long queue, so it pauses often, and all changes that arrive
//! meanwhile share the next pass.

use std::{
    collections::{BTreeMap, HashSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use ppsw_base::{PartitionId, UnixMs};
use ppsw_client::waiters::Waiters;
use ppsw_policy::{Configuration, offline::rerouted_keys};
use ppsw_spool::{
    queue::{FinalAddress, Member, MessageState, QueuedMessage, Replica},
    ticks,
};
use ppsw_sys::contain::Task;
use tokio::time::sleep;

use super::{dispatch::Dispatcher, wakeups::wake_all};
use crate::traits::{context_for_delivery, recipients_of};

const POLL: Duration = Duration::from_secs(1);

/// The number of messages between two pauses.
const BATCH: usize = 100;

/// A pause is this many times as long as the work before it.
const PAUSE_FACTOR: u32 = 3;

/// Passes over each partition that this node leads after each change. Never returns.
pub(crate) async fn follow(dispatcher: &Arc<Dispatcher>) {
    let context = &dispatcher.context;
    // For each partition, the configuration under which its mail was deferred.
    let mut baselines: BTreeMap<PartitionId, Arc<Configuration>> = BTreeMap::new();
    loop {
        ticks::pause(POLL).await;
        let mut replicas = context.deps.queues.partitions();
        replicas.retain(|replica| replica.leading_term().is_some());
        baselines.retain(|id, _| replicas.iter().any(|replica| replica.id() == *id));
        for replica in replicas.iter().filter(|replica| context.may_deliver(replica)) {
            let Some(new) = context.deps.router.current().configuration() else { continue };
            let old = baselines.entry(replica.id()).or_insert_with(|| Arc::clone(&new));
            if !Arc::ptr_eq(old, &new) && wake_rerouted(dispatcher, replica, old, &new).await {
                *old = new;
            }
        }
    }
}

/// Makes one pass. Returns false if it must be repeated.
async fn wake_rerouted(
    dispatcher: &Dispatcher,
    replica: &Arc<Replica>,
    old: &Configuration,
    new: &Configuration,
) -> bool {
    let clock = &dispatcher.context.deps.clock;
    let now = clock.now();
    // These attempts still use the old routes. A wake-up outlasts the deferral that they may record.
    let running = dispatcher.claims.all_running().into_iter().map(|((_, id), _)| id);
    let running: HashSet<_> = running.collect();
    let mut messages = replica.messages().peekable();
    while messages.peek().is_some() {
        let started_at = clock.instant();
        let mut rerouted = Waiters::default();
        for message in messages.by_ref().take(BATCH) {
            let after = if running.contains(&message.id) { UnixMs(0) } else { now };
            let suspects = &dispatcher.containment.suspects;
            let Some(work) = suspects.begin(message.id, started_at) else { continue };
            let search = pin!(rerouted_members(&message, after, old, new));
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

/// Returns the members that are due only `after` a time, and whose route has changed.
async fn rerouted_members(
    message: &QueuedMessage,
    after: UnixMs,
    old: &Configuration,
    new: &Configuration,
) -> Vec<FinalAddress> {
    let waits = |member: &Member<'_>| !member.schedule.is_held && member.schedule.due > after;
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
