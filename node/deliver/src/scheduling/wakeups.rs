//! Takes up messages outside the order of their due times: those whose turn has come, and those whose destination takes
//! mail again. Also probes the hosts that are down, or that need a detour.

use std::{sync::Arc, time::Duration};

use ppsw_client::down::MessageKey;
use ppsw_spool::{
    queue::{MessageState, Replica, Turn},
    ticks,
};
use ppsw_sys::limits::FENCE_POLL;
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use super::{destinations::Wakeups, dispatch::Dispatcher};
use crate::operations::standing_rules::{RESUMED_AT_ONCE, make_due};

/// How often the hosts that are down are searched for probes that are due.
const PROBE_POLL: Duration = Duration::from_millis(500);

/// How often a woken message is looked at while the attempt that has deferred it is still running.
const WAKE_POLLS: u32 = 25;

/// Never returns.
pub(crate) async fn run(dispatcher: &Arc<Dispatcher>) {
    let (woken, to_wake) = mpsc::unbounded_channel();
    tokio::join!(
        start_granted_messages(dispatcher, woken),
        retry_all_now(dispatcher, to_wake),
        probe_hosts(dispatcher)
    );
}

async fn retry_all_now(
    dispatcher: &Arc<Dispatcher>,
    mut to_wake: mpsc::UnboundedReceiver<MessageKey>,
) {
    let mut waking = JoinSet::new();
    while let Some(message) = to_wake.recv().await {
        if waking.len() >= RESUMED_AT_ONCE {
            waking.join_next().await;
        }
        let dispatcher = Arc::clone(dispatcher);
        waking.spawn(async move { retry_now(&dispatcher, message).await });
    }
}

async fn start_granted_messages(
    dispatcher: &Arc<Dispatcher>,
    to_wake: mpsc::UnboundedSender<MessageKey>,
) {
    let context = &dispatcher.context;
    let mut known = None;
    let deps = &context.deps;
    loop {
        let Wakeups { granted, early_retries } = context.destinations.next_wakeups().await;
        let mut led = deps.queues.partitions();
        led.retain(|replica| context.may_deliver(replica));
        let partitions: Vec<_> = led.iter().map(|replica| replica.id()).collect();
        let suspending = (deps.active_rules)().suspending(deps.clock.now());
        let current = (partitions, deps.router.version(), suspending);
        if known.as_ref() != Some(&current) {
            context.destinations.keep_partitions(&current.0);
            dispatcher.claims.review_all();
            known = Some(current);
        }
        for message in
            early_retries.into_iter().chain(context.transmitter.down_hosts().take_mail_to_retry())
        {
            // The receiver lives as long as this loop.
            let _ = to_wake.send(message);
        }
        dispatcher.start_with_slots(&led, granted).await;
    }
}

fn led_replica_of(dispatcher: &Dispatcher, (partition, _): MessageKey) -> Option<Arc<Replica>> {
    let mut replicas = dispatcher.context.deps.queues.partitions().into_iter();
    replicas.find(|replica| replica.id() == partition && replica.may_deliver())
}

/// Makes a deferred message due. The claim keeps an operator from holding it meanwhile, which this would undo.
async fn retry_now(dispatcher: &Arc<Dispatcher>, message @ (_, id): MessageKey) {
    let Some(replica) = led_replica_of(dispatcher, message) else { return };
    for _ in 0..WAKE_POLLS {
        if let Some(_claim) = dispatcher.claims.claim_for_delivery(&replica, id, Turn::First) {
            return make_due(&replica, id, dispatcher.context.deps.clock.now()).await;
        }
        sleep(FENCE_POLL).await;
    }
    dispatcher.context.destinations.retry_early(vec![message]);
}

async fn probe_hosts(dispatcher: &Arc<Dispatcher>) {
    let mut probes = JoinSet::new();
    loop {
        ticks::pause(PROBE_POLL).await;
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

fn is_queued(dispatcher: &Dispatcher, message: MessageKey) -> bool {
    let found = led_replica_of(dispatcher, message).and_then(|replica| replica.get(message.1));
    found.is_some_and(|message| message.state == MessageState::Queued)
}
