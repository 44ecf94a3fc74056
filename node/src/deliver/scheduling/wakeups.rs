//! Takes up messages outside the order of their due times: those whose turn has come, and those whose destination takes
//! mail again. Also probes the hosts that are down, or that need a detour.

use std::{sync::Arc, time::Duration};

use ppsw_spool::{
    queue::{MessageState, Replica, Turn},
    ticks,
};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use super::{destinations::Calls, dispatch::Dispatcher};
use crate::{
    client::down::MessageKey,
    deliver::operations::standing_rules::{RESUMED_AT_ONCE, make_due},
    sys::limits::FENCE_POLL,
};

/// How often the hosts that are down are searched for probes that are due.
const PROBE_POLL: Duration = Duration::from_millis(500);

/// How often a woken message is looked at while the attempt that has deferred it is still running.
const WAKE_POLLS: u32 = 25;

/// Never returns.
pub(crate) async fn follow(dispatcher: &Arc<Dispatcher>) {
    let (woken, to_wake) = mpsc::unbounded_channel();
    tokio::join!(follow_calls(dispatcher, woken), wake_all(dispatcher, to_wake), probe(dispatcher));
}

async fn wake_all(dispatcher: &Arc<Dispatcher>, mut to_wake: mpsc::UnboundedReceiver<MessageKey>) {
    let mut waking = JoinSet::new();
    while let Some(message) = to_wake.recv().await {
        if waking.len() >= RESUMED_AT_ONCE {
            waking.join_next().await;
        }
        let dispatcher = Arc::clone(dispatcher);
        waking.spawn(async move { wake(&dispatcher, message).await });
    }
}

async fn follow_calls(dispatcher: &Arc<Dispatcher>, to_wake: mpsc::UnboundedSender<MessageKey>) {
    let context = &dispatcher.context;
    let mut known = None;
    let parts = &context.parts;
    loop {
        let Calls { called, woken } = context.destinations.calls().await;
        let mut led = parts.queues.partitions();
        led.retain(|replica| context.may_deliver(replica));
        let partitions: Vec<_> = led.iter().map(|replica| replica.id()).collect();
        let suspending = (parts.active_rules)().suspending(parts.clock.now());
        let current = (partitions, parts.router.version(), suspending);
        if known.as_ref() != Some(&current) {
            context.destinations.keep_partitions(&current.0);
            dispatcher.claims.review_all();
            known = Some(current);
        }
        for message in woken.into_iter().chain(context.transmitter.down_hosts().returned()) {
            // The receiver lives as long as this loop.
            let _ = to_wake.send(message);
        }
        dispatcher.start_with_slots(&led, called).await;
    }
}

fn leader_of(dispatcher: &Dispatcher, (partition, _): MessageKey) -> Option<Arc<Replica>> {
    let mut replicas = dispatcher.context.parts.queues.partitions().into_iter();
    replicas.find(|replica| replica.id() == partition && replica.may_deliver())
}

/// Makes a deferred message due. The claim keeps an operator from holding it meanwhile, which this would undo.
async fn wake(dispatcher: &Arc<Dispatcher>, message @ (_, id): MessageKey) {
    let Some(replica) = leader_of(dispatcher, message) else { return };
    for _ in 0..WAKE_POLLS {
        if let Some(_claim) = dispatcher.claims.claim_for_delivery(&replica, id, Turn::First) {
            return make_due(&replica, id, dispatcher.context.parts.clock.now()).await;
        }
        sleep(FENCE_POLL).await;
    }
    dispatcher.context.destinations.wake(vec![message]);
}

async fn probe(dispatcher: &Arc<Dispatcher>) {
    let mut probes = JoinSet::new();
    loop {
        ticks::pause(PROBE_POLL).await;
        while probes.try_join_next().is_some() {}
        let hosts = dispatcher.context.transmitter.down_hosts();
        for way in hosts.begin_probes(|message| is_queued(dispatcher, message)) {
            let dispatcher = Arc::clone(dispatcher);
            probes.spawn(async move { dispatcher.context.transmitter.probe(way).await });
        }
        for check in dispatcher.context.transmitter.begin_checks() {
            let dispatcher = Arc::clone(dispatcher);
            probes.spawn(async move { dispatcher.context.transmitter.check(check).await });
        }
    }
}

fn is_queued(dispatcher: &Dispatcher, message: MessageKey) -> bool {
    let found = leader_of(dispatcher, message).and_then(|replica| replica.get(message.1));
    found.is_some_and(|message| message.state == MessageState::Queued)
}
