//! The handle through which the rest of the node starts and stops delivery, and queries its state.
//!
//! The suspects that it is given come from earlier crashes.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
use ppsw_base::MessageId;
use ppsw_spool::queue::Replica;
use tokio::sync::watch;

use super::{
    attempt::outages::Outages,
    context::{DeliveryContext, DeliveryDeps, LoggedDeliveries},
    scheduling::{
        destinations::DestinationQueues, dispatch::Dispatcher, reasons, rerouted, wakeups,
    },
    transports::smtp::Transmitter,
};
use crate::{reports::lost_bounces::LostBounces, suspects::Suspects};

/// Delivers the messages of the partitions that this node leads. Clones share it.
#[derive(Clone)]
pub struct Deliverer {
    pub(crate) dispatcher: Arc<Dispatcher>,
    /// True when nothing runs any more.
    has_ended: watch::Sender<bool>,
}

impl Deliverer {
    #[must_use]
    pub fn lost_bounces(&self) -> LostBounces {
        self.dispatcher.context.lost_bounces.clone()
    }

    /// Starts to deliver; [`Self::finish`] ends it.
    #[must_use]
    pub fn start(deps: DeliveryDeps, suspects: Suspects) -> Self {
        let deliverer = Self::new(deps, suspects);
        let running = deliverer.clone();
        tokio::spawn(async move { running.run_all().await });
        deliverer
    }

    /// Does all work of the deliverer until [`Self::stop`]. Call it once.
    pub(crate) async fn run_all(&self) {
        tokio::select! {
            () = self.dispatcher.run() => {}
            () = wakeups::run(&self.dispatcher) => {}
            () = reasons::follow(&self.dispatcher) => {}
            () = rerouted::follow(&self.dispatcher) => {}
        }
        self.has_ended.send_replace(true);
    }

    /// Creates a deliverer that does nothing until it runs.
    #[must_use]
    pub fn new(deps: DeliveryDeps, suspects: Suspects) -> Self {
        let transmitter = Transmitter::new(
            Arc::clone(&deps.connector),
            Arc::clone(&deps.clock),
            deps.own_hostname.clone(),
            deps.source_addresses.clone(),
        )
        .with_tls_counters(deps.tls_sessions.clone())
        .with_tokens(deps.oauth_tokens.clone())
        .with_own_greeting_tag(deps.loops.greeting_tag())
        .with_tracer(deps.tracer.clone());
        describe_metrics();
        let context = DeliveryContext {
            outages: Outages::new(deps.clock.now()),
            destinations: Arc::new(DestinationQueues::new(Arc::clone(&deps.clock))),
            deps,
            transmitter,
            suspending_rules: Mutex::default(),
            grace_revisions: <_>::default(),
            locked_users: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            logged_deliveries: LoggedDeliveries::default(),
            hop_memory: Default::default(),
            lost_bounces: LostBounces::default(),
            route_generation: AtomicU64::new(0),
        };
        Self {
            dispatcher: Dispatcher::new(context, suspects),
            has_ended: watch::Sender::new(false),
        }
    }

    /// Takes no more messages, and gives up transactions that have not reached their final dot.
    pub fn stop(&self) {
        self.dispatcher.context.is_stopping.store(true, Ordering::Release);
        self.dispatcher.claims.wakeup.notify_one();
    }

    /// Stops, and waits up to `max_wait` until everything that was sent is recorded. Returns false
    /// if something is left.
    pub async fn finish(&self, max_wait: Duration) -> bool {
        self.stop();
        let mut ended = self.has_ended.subscribe();
        // `wait_for` cannot fail, because `self` keeps the sender alive. Only the timeout can.
        tokio::time::timeout(max_wait, ended.wait_for(|ended| *ended)).await.is_ok()
    }

    /// Runs the check of a held message with the same protection against crashes as an attempt.
    /// Returns `None` if the check has panicked, or if the message is suspected of an earlier crash
    /// and must wait for other suspects.
    pub async fn contain<F: Future>(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        check: Pin<&mut F>,
    ) -> Option<F::Output> {
        self.dispatcher.containment.recheck(&self.dispatcher.context, replica, id, check).await
    }

    /// Describes the hosts that this node reaches only through others.
    pub fn unreachable_host_faults(&self) -> Vec<ppsw_proto::control::NodeFault> {
        self.dispatcher.context.transmitter.unreachable_host_faults()
    }

    pub fn destinations(&self) -> &Arc<DestinationQueues> {
        &self.dispatcher.context.destinations
    }
}

impl std::fmt::Debug for Deliverer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deliverer").finish_non_exhaustive()
    }
}

fn describe_metrics() {
    describe_counter!(
        "ppsw_delivery_attempts_total",
        "Delivery attempts, counted for each address."
    );
    describe_histogram!(
        "ppsw_delivery_seconds",
        Unit::Seconds,
        "Time from the first connection for an address to its final answer."
    );
    describe_counter!(
        "ppsw_delivery_throttled_total",
        "Transactions that a destination refused with a request to slow down."
    );
    describe_gauge!("ppsw_deliveries_in_flight", "Delivery transactions in progress.");
    describe_counter!(
        "ppsw_delivery_connections_total",
        "Connections opened to other mail servers, for deliveries and callouts."
    );
    describe_counter!(
        "ppsw_owner_changed_deferrals_total",
        "Deferrals of mail whose address has passed to another person since it was accepted."
    );
    describe_counter!(
        "ppsw_bounces_total",
        "Bounces, delay warnings and success reports that this node generated."
    );
    describe_counter!(
        "ppsw_outcomes_forwarded_total",
        "Delivery results that another node recorded because it had become the leader of the partition."
    );
    describe_counter!(
        "ppsw_operated_messages_total",
        "Queued messages that an operator or a standing rule changed."
    );
    describe_counter!(
        "ppsw_crash_holds_total",
        "Messages that this node held because the work on them crashed again and again."
    );
    describe_counter!(
        "ppsw_outcomes_lost_total",
        "Delivery results that no node could record, so that the message may be delivered twice."
    );
}
