//! Watches the hosts that an earlier leader could not reach, so that their mail follows when they
//! answer. The queue knows only that an address was unreachable, so it is routed again to find its
//! hosts.

use std::{pin::pin, sync::Arc};

use futures::future::join_all;
use ppsw_base::{MessageId, Reason, UnixMs};
use ppsw_mail::AddrSpec;
use ppsw_policy::route::{Protocol, RouteResult};
use ppsw_spool::queue::{FinalAddress, QueuedMessage, RecipientEntry, Replica, Schedule};
use ppsw_sys::{contain::Task, limits::FENCE_POLL};
use tokio::time::sleep;

use super::dispatch::Dispatcher;
use crate::{context::DeliveryContext, suspects::Work};

/// Messages that are routed at the same time, and share a write of the crash journal.
const ROUTED_AT_ONCE: usize = 50;

/// Whether an address is not due yet, and was deferred because its host was unreachable.
pub(super) fn waits_for_host(schedule: Schedule, now: UnixMs) -> bool {
    schedule.due > now && !schedule.is_held && matches!(schedule.reason, Reason::Unreached { .. })
}

/// Watches the hosts of these messages, in batches. Stops early if the leadership changes.
pub(super) async fn watch_hosts(
    dispatcher: Arc<Dispatcher>,
    replica: Arc<Replica>,
    messages: Vec<MessageId>,
) {
    let term = replica.leading_term();
    let mut remaining = messages;
    while !remaining.is_empty() {
        let mut postponed = Vec::new();
        for batch in remaining.chunks(ROUTED_AT_ONCE) {
            if replica.leading_term() != term {
                return;
            }
            watch_batch(&dispatcher, &replica, batch, &mut postponed).await;
        }
        remaining = postponed;
        sleep(FENCE_POLL).await;
    }
}

/// Routes messages at the same time, and adds those that may not begin yet to `postponed`.
async fn watch_batch(
    dispatcher: &Dispatcher,
    replica: &Replica,
    batch: &[MessageId],
    postponed: &mut Vec<MessageId>,
) {
    let context = &dispatcher.context;
    let suspects = &dispatcher.containment.suspects;
    let mut routings = Vec::new();
    for &id in batch {
        // Routing a message may be what has crashed the last leader, so a suspect waits for
        // its turn.
        match suspects.begin(id, context.deps.clock.instant()) {
            Some(journal_entry) => {
                routings.push(watch_hosts_catching_panics(context, replica, id, journal_entry))
            }
            None => postponed.push(id),
        }
    }
    if !routings.is_empty() {
        suspects.write_journal().await;
        join_all(routings).await;
    }
}

async fn watch_hosts_catching_panics(
    context: &DeliveryContext,
    replica: &Replica,
    id: MessageId,
    journal_entry: Work,
) {
    let routing = pin!(watch_hosts_of(context, replica, id));
    // A panic is logged, and the message keeps its retry time.
    let _ = journal_entry.scope(Task::Delivery).catch(routing).await;
}

/// Routes the unreached addresses of a message, and registers each for a retry when a probe finds
/// one of its hosts up again.
async fn watch_hosts_of(context: &DeliveryContext, replica: &Replica, id: MessageId) {
    let Some(message) = replica.get(id) else { return };
    let now = context.deps.clock.now();
    let recipient_indexes = recipients_waiting_for_hosts(&message, now);
    let routing = context.deps.router.current();
    let routed = routing.route(&message, &recipient_indexes).await;
    for (recipient, targets) in recipient_indexes.into_iter().zip(routed) {
        let recipient_state = &message.recipients[recipient as usize];
        for target in targets {
            let RouteResult::Deliver(destination) = &target.result else { continue };
            let key = target.key();
            if recipient_state.done.contains(&key)
                || !waits_for_host(recipient_state.schedule_of(&key), now)
            {
                continue;
            }
            let address = address_in_queue(recipient, recipient_state, key);
            let domain = AddrSpec::new(&target.address).domain();
            let is_own = destination.protocol != Protocol::Smtp || routing.is_own_domain(domain);
            let transmitter = &context.transmitter;
            for probe in transmitter.probe_targets(destination, &message.envelope, domain, is_own) {
                transmitter.down_hosts().inherit(probe, (replica.id(), id), address.clone());
            }
        }
    }
}

/// Returns the indexes of the open recipients that have an address whose host was unreachable.
fn recipients_waiting_for_hosts(message: &QueuedMessage, now: UnixMs) -> Vec<u32> {
    let mut indexes = Vec::new();
    for (index, entry) in (0..).zip(&message.recipients) {
        if entry.is_open() && entry.schedules().any(|(_, schedule)| waits_for_host(schedule, now)) {
            indexes.push(index);
        }
    }
    indexes
}

/// Identifies a final address to the queue. Its key is used only if the recipient has separate
/// schedules for its addresses.
fn address_in_queue(recipient: u32, entry: &RecipientEntry, key: String) -> FinalAddress {
    if entry.waits.is_empty() {
        FinalAddress::others(recipient)
    } else {
        FinalAddress { recipient, address: key }
    }
}
