//! Takes up messages outside the order of their due times: those whose turn has come, and those whose destination takes
//! mail again. Also probes the hosts that are down, or that need a detour.

use std::{sync::Arc, time::Duration};

use ppsw_spool::{
    queue::{MessageState, Replica, Turn},
    ticks,
};
use tokio::{sync::mpsc, task::JoinSet, time::sleep};

use super::{
    destinations::Calls,
    schedule::{Shared, Token},
    standing::{RESUMED_AT_ONCE, make_due},
};
use crate::{client::down::Waiter, sys::limits::FENCE_POLL};

/// How often the hosts that are down are searched for probes that are due.
const PROBE_POLL: Duration = Duration::from_millis(500);

/// How often a woken message is looked at while the attempt that has deferred it is still running.
const WAKE_POLLS: u32 = 25;

/// Never returns.
pub(super) async fn follow(shared: &Arc<Shared>) {
    let (woken, to_wake) = mpsc::unbounded_channel();
    tokio::join!(follow_calls(shared, woken), wake_all(shared, to_wake), probe(shared));
}

async fn wake_all(shared: &Arc<Shared>, mut to_wake: mpsc::UnboundedReceiver<Waiter>) {
    let mut waking = JoinSet::new();
    while let Some(message) = to_wake.recv().await {
        if waking.len() >= RESUMED_AT_ONCE {
            waking.join_next().await;
        }
        let shared = Arc::clone(shared);
        waking.spawn(async move { wake(&shared, message).await });
    }
}

async fn follow_calls(shared: &Arc<Shared>, to_wake: mpsc::UnboundedSender<Waiter>) {
    let (context, mut known) = (shared.context(), None);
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
            shared.review_waiting();
            known = Some(current);
        }
        for message in woken.into_iter().chain(context.transmitter.down_hosts().returned()) {
            // The receiver lives as long as this loop.
            let _ = to_wake.send(message);
        }
        shared.start_called(&led, called).await;
    }
}

fn leader_of(shared: &Shared, (partition, _): Waiter) -> Option<Arc<Replica>> {
    let mut replicas = shared.context().parts.queues.partitions().into_iter();
    replicas.find(|replica| replica.id() == partition && replica.may_deliver())
}

/// Makes a deferred message due. The token keeps an operator from holding it meanwhile, which this would undo.
async fn wake(shared: &Arc<Shared>, message @ (partition, id): Waiter) {
    let Some(replica) = leader_of(shared, message) else { return };
    for _ in 0..WAKE_POLLS {
        if let Some(_token) = Token::take_unless_operated(shared, partition, Turn::First, id) {
            return make_due(&replica, id, shared.context().parts.clock.now()).await;
        }
        sleep(FENCE_POLL).await;
    }
    shared.context().destinations.wake(vec![message]);
}

async fn probe(shared: &Arc<Shared>) {
    let mut probes = JoinSet::new();
    loop {
        ticks::pause(PROBE_POLL).await;
        while probes.try_join_next().is_some() {}
        let hosts = shared.context().transmitter.down_hosts();
        for way in hosts.begin_probes(|message| is_queued(shared, message)) {
            let shared = Arc::clone(shared);
            probes.spawn(async move { shared.context().transmitter.probe(way).await });
        }
        for check in shared.context().transmitter.begin_checks() {
            let shared = Arc::clone(shared);
            probes.spawn(async move { shared.context().transmitter.check(check).await });
        }
    }
}

fn is_queued(shared: &Shared, message: Waiter) -> bool {
    let found = leader_of(shared, message).and_then(|replica| replica.get(message.1));
    found.is_some_and(|message| message.state == MessageState::Queued)
}
