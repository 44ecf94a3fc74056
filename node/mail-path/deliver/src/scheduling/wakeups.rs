//! Takes up messages outside the order of their due times: those whose turn has come, and those
//! whose destination takes mail again. Also probes the hosts that are down, or that need a detour.
//! To *wake* an address is to make it due now.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use ppsw_base::MutexExt as _;
use ppsw_client::{down::MessageKey, waiters::Waiters};
use ppsw_spool::{
    queue::{FinalAddress, Replica},
    ticks,
};
use ppsw_sys::limits::OPERATE_TIMEOUT;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};
use tracing::debug;

use super::{destinations::Wakeups, dispatch::Dispatcher};
use crate::context::DeliveryContext;

/// How often the hosts that are down are searched for probes that are due.
const PROBE_POLL: Duration = Duration::from_millis(500);

/// Messages that are made due in parallel, so that their log entries share disk syncs. A hundred
/// thousand take seconds, and other writes to the log still have room.
const WOKEN_AT_ONCE: usize = 100;

/// The pause before wake-ups that have failed are repeated.
const WAKE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Runs the three loops of this module. Early retries have their own loop, fed by a channel, so
/// that their writes to the log do not delay the messages that have a slot. Never returns.
pub(crate) async fn run(dispatcher: &Arc<Dispatcher>) {
    let (retry_sender, retry_receiver) = mpsc::unbounded_channel();
    tokio::join!(
        start_granted_messages(dispatcher, retry_sender),
        retry_early(dispatcher, retry_receiver),
        probe_hosts(dispatcher)
    );
}

/// Makes the addresses from the channel due, in batches. Failures are resubmitted after a pause.
async fn retry_early(
    dispatcher: &Dispatcher,
    mut retry_receiver: mpsc::UnboundedReceiver<Waiters>,
) {
    while let Some(mut waiters) = retry_receiver.recv().await {
        while let Ok(mut more) = retry_receiver.try_recv() {
            waiters.take_from(&mut more);
        }
        let mut failed = wake_all(dispatcher, waiters).await;
        if !failed.is_empty() {
            sleep(WAKE_RETRY_PAUSE).await;
            dispatcher.context.destinations.retry_early(&mut failed);
        }
    }
}

/// Makes addresses due. Returns those for which that has failed although this node still leads
/// their partition.
pub(super) async fn wake_all(dispatcher: &Dispatcher, mut waiters: Waiters) -> Waiters {
    let failed = Mutex::new(Waiters::default());
    let messages = stream::iter(std::iter::from_fn(|| waiters.pop_message()));
    let waking = messages.for_each_concurrent(WOKEN_AT_ONCE, |(message, addresses)| {
        wake(dispatcher, message, addresses, &failed)
    });
    waking.await;
    std::mem::take(&mut *failed.locked())
}

/// Makes addresses of one message due, or adds them to `failed` if that should be tried again.
async fn wake(
    dispatcher: &Dispatcher,
    message @ (_, id): MessageKey,
    addresses: Vec<FinalAddress>,
    failed: &Mutex<Waiters>,
) {
    let context = &dispatcher.context;
    // A message that has moved or is held needs no wake-up: the next leader searches its queue
    // itself, and a release makes a held message due.
    let Some(replica) = led_replica_of(context, message) else { return };
    if replica.may_deliver() {
        match replica.wake(id, &addresses, context.deps.clock.now(), OPERATE_TIMEOUT).await {
            Ok(_) => return dispatcher.claims.note_wake(message),
            Err(error) => debug!(%id, "cannot make a message due yet: {error}"),
        }
    }
    failed.locked().extend([(message, addresses)]);
}

/// Starts the messages that have been granted a slot, and sends early retries to `retry_sender`.
async fn start_granted_messages(
    dispatcher: &Arc<Dispatcher>,
    retry_sender: mpsc::UnboundedSender<Waiters>,
) {
    let context = &dispatcher.context;
    let mut last_routing_inputs = None;
    let deps = &context.deps;
    loop {
        let Wakeups { granted, mut early_retries } = context.destinations.next_wakeups().await;

        // Route all waiting mail again if the partitions, routes or standing rules have changed.
        let mut led_replicas = deps.queues.partitions();
        led_replicas.retain(|replica| context.may_deliver(replica));
        let partitions: Vec<_> = led_replicas.iter().map(|replica| replica.id()).collect();
        let rules = (deps.active_rules)();
        let now = deps.clock.now();
        let routing_inputs =
            (partitions, deps.router.version(), rules.suspending(now), rules.ordering(now));
        if last_routing_inputs.as_ref() != Some(&routing_inputs) {
            context.destinations.keep_partitions(&routing_inputs.0);
            dispatcher.claims.review_all();
            last_routing_inputs = Some(routing_inputs);
        }

        early_retries.take_from(&mut context.transmitter.down_hosts().take_mail_to_retry());
        if !early_retries.is_empty() {
            // The receiver lives as long as this loop.
            let _ = retry_sender.send(early_retries);
        }
        dispatcher.start_with_slots(&led_replicas, granted).await;
    }
}

/// Spawns the probes of hosts that are down, and the checks of detours, as they become due.
async fn probe_hosts(dispatcher: &Arc<Dispatcher>) {
    let mut probes = JoinSet::new();
    loop {
        ticks::pause(PROBE_POLL).await;
        // Remove the tasks that have finished.
        while probes.try_join_next().is_some() {}
        let hosts = dispatcher.context.transmitter.down_hosts();
        for target in hosts.begin_probes(|message| is_queued(dispatcher, message)) {
            let dispatcher = Arc::clone(dispatcher);
            probes.spawn(async move { dispatcher.context.transmitter.probe(target).await });
        }
        for check in dispatcher.context.transmitter.begin_checks() {
            let dispatcher = Arc::clone(dispatcher);
            probes.spawn(async move { dispatcher.context.transmitter.check_detour(check).await });
        }
    }
}

/// Whether a message waits in a partition that this node leads. The lease is not checked, because
/// a short gap in it must not remove the message from those that wait for a host.
fn is_queued(dispatcher: &Dispatcher, message: MessageKey) -> bool {
    led_replica_of(&dispatcher.context, message).is_some()
}

/// Returns the replica of a message that is not held, if this node leads it.
fn led_replica_of(context: &DeliveryContext, (partition, id): MessageKey) -> Option<Arc<Replica>> {
    let mut replicas = context.deps.queues.partitions().into_iter();
    let replica = replicas.find(|replica| replica.id() == partition)?;
    if replica.leading_term().is_some() && replica.are_open(id, &[]) { Some(replica) } else { None }
}
