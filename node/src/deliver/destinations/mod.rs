//! Destination queues, so that a slow destination does not hold up the others, and no destination
//! gets more than it allows.
//!
//! A transaction waits in the `line` of its destination's `queue`. The queue has limits from the
//! policy, and learns a `slowdown` from throttling replies. `pace` divides both among the nodes,
//! which talk through `sharing`.

mod line;
mod pace;
mod queue;
mod sharing;
mod slowdown;

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::{Arc, Mutex, atomic::AtomicBool},
};

use metrics::gauge;
use ppsw_control::sync::MutexExt as _;
use ppsw_policy::{destinations::DestinationLimits, route::Destination};
use ppsw_proto::control as pb;
use ppsw_spool::{
    env::Clock,
    queue::{MessageId, Turn},
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::client::{connections::Connections, hosts::HostPermits};
use pace::{CONNECTIONS_MAX, Limits};
pub(crate) use queue::DestinationPermit;
use queue::Queue;
pub(crate) use sharing::Pacing;

/// Transactions with other servers at once on a node: bounds sockets.
pub(crate) const TRANSACTIONS_MAX: usize = 200;

/// Share of [`TRANSACTIONS_MAX`] for messages that were tried before: servers that do not answer
/// cannot occupy more.
const RETRY_TRANSACTIONS_MAX: usize = TRANSACTIONS_MAX / 2;

/// Transactions at once with a new destination: each answer allows one more.
const WINDOW_FIRST: usize = 2;

/// Programs of one `pipe` transport at once: each is a process with its own memory.
const PIPES_MAX: usize = 8;

/// Destinations with a queue. Beyond this number, those without a transaction are forgotten, and
/// those with limits last.
const DESTINATIONS_MAX: usize = 4_000;

/// Slowed destinations that a node reports.
const REPORTED_MAX: usize = 100;

pub(crate) struct DestinationQueues {
    transactions: Arc<Semaphore>,
    /// Permits for messages that were tried before.
    retries: Arc<Semaphore>,
    hosts: HostPermits,
    /// By [`DestinationLimits::of`].
    queues: Mutex<HashMap<Arc<str>, Arc<Queue>>>,
    shared: Arc<Shared>,
}

/// The part that all queues use.
struct Shared {
    clock: Arc<dyn Clock>,
    /// Messages that were turned away and may be taken again.
    released: Mutex<Vec<MessageId>>,
    /// No other node has to agree before this one connects.
    is_alone: AtomicBool,
}

/// Permit of the node for one transaction. Dropping it releases it. A gauge counts those in use.
pub(crate) struct NodePermit {
    _retry: Option<OwnedSemaphorePermit>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for NodePermit {
    fn drop(&mut self) {
        gauge!("ppsw_deliveries_in_flight").decrement(1.0);
    }
}

/// Gives a transaction the permits to talk to a host: first the host's, then the node's, so that a
/// transaction that waits for a slow host holds nothing that others need. The caller releases both
/// before it turns to another host.
#[derive(Clone, Copy)]
pub(crate) struct Permits<'a> {
    queues: &'a DestinationQueues,
    turn: Turn,
    /// The connections that the node has with the destination.
    pub(crate) connections: Option<&'a Connections>,
}

/// Permit to talk to one host. Dropping it releases it.
pub(crate) struct HostPermit {
    pub(crate) address: SocketAddr,
    _node: NodePermit,
    _host: OwnedSemaphorePermit,
}

impl<'a> Permits<'a> {
    /// Counts the connections of the transaction against the limit of its destination.
    pub(crate) fn under(self, permit: &'a DestinationPermit) -> Self {
        Self { connections: Some(permit.connections()), ..self }
    }

    /// Waits for both permits. `None` never occurs, because no semaphore is ever closed.
    pub(crate) async fn enter(&self, address: SocketAddr) -> Option<HostPermit> {
        let host = self.queues.hosts.enter(address).await?;
        let node = self.node().await.ok()?;
        Some(HostPermit { address, _node: node, _host: host })
    }

    /// Waits for the node's permit only: for programs, which need no host.
    pub(crate) async fn node(&self) -> Result<NodePermit, TurnedAway> {
        let of = |permits: &Arc<Semaphore>| Arc::clone(permits).acquire_owned();
        let retry = match self.turn {
            Turn::First => None,
            Turn::Again => Some(of(&self.queues.retries).await.map_err(|_| TurnedAway::Full)?),
        };
        let permit = of(&self.queues.transactions).await.map_err(|_| TurnedAway::Full)?;
        gauge!("ppsw_deliveries_in_flight").increment(1.0);
        Ok(NodePermit { _retry: retry, _permit: permit })
    }
}

/// The reasons why a transaction does not wait for its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TurnedAway {
    /// Too many messages are waiting, so this one should stay in the spool.
    Full,
    /// The destination has refused all mail for a while, last with this reply.
    Stalled(String),
}

impl DestinationQueues {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        let shared = Shared { clock, released: Mutex::default(), is_alone: AtomicBool::new(true) };
        Self {
            transactions: Arc::new(Semaphore::new(TRANSACTIONS_MAX)),
            retries: Arc::new(Semaphore::new(RETRY_TRANSACTIONS_MAX)),
            hosts: HostPermits::default(),
            queues: Mutex::default(),
            shared: Arc::new(shared),
        }
    }

    /// Waits for a permit of the destination. `behind` counts the transactions of the message that
    /// will follow. If too many wait, [`Self::released`] returns the message once there is room.
    pub(crate) async fn enter(
        &self,
        destination: &Destination,
        limits: &DestinationLimits,
        message: MessageId,
        behind: usize,
    ) -> Result<DestinationPermit, TurnedAway> {
        let (name, rule) = limits.of(destination);
        let queue = match destination.program {
            Some(_) => self.queue(&name, PIPES_MAX, PIPES_MAX),
            None => self.of_hosts(&name),
        };
        let rate = rule.and_then(|rule| rule.rate);
        let configured = Limits {
            connections: rule.and_then(|rule| rule.connections),
            rate: rate.map(|rate| f64::from(rate.times.get()) / rate.time.as_secs_f64()),
        };
        queue.enter(configured, message, behind).await
    }

    /// Gives access to the other permits that a message needs. `turn` says whether it was tried
    /// before.
    pub(crate) fn permits(&self, turn: Turn) -> Permits<'_> {
        Permits { queues: self, turn, connections: None }
    }

    /// Takes the messages that were turned away and for which there is room now.
    pub(crate) fn released(&self) -> Vec<MessageId> {
        std::mem::take(&mut *self.shared.released.locked())
    }

    /// Forgets what throttling replies have taught, on all nodes.
    pub(crate) fn lift_slowdowns(&self) {
        let now = self.shared.clock.instant();
        for queue in self.queues.locked().values() {
            queue.change_pace(|pace| pace.lift_slowdown(now));
        }
    }

    /// Describes the destinations that limits hold back, beginning with the longest queue.
    pub(crate) fn slowed(&self) -> Vec<pb::SlowedDestination> {
        let now = self.shared.clock.instant();
        let mut slowed = self.collect(|_, queue| queue.report(now));
        slowed.sort_by_key(|destination| std::cmp::Reverse(destination.waiting));
        slowed.truncate(REPORTED_MAX);
        slowed
    }

    /// Returns a function that explains why a message waits for a destination that throttles us now.
    pub(crate) fn why_waiting(&self) -> impl Fn(MessageId) -> Option<String> + use<> {
        let now = self.shared.clock.instant();
        let queues = self.queues.locked();
        let throttling: Vec<_> =
            queues.values().filter(|queue| queue.slowdown(now).is_some()).cloned().collect();
        move |message| throttling.iter().find_map(|queue| queue.why_waiting(message, now))
    }

    fn collect<T>(&self, of: impl Fn(&str, &Queue) -> Option<T>) -> Vec<T> {
        self.queues.locked().iter().filter_map(|(name, queue)| of(name, queue)).collect()
    }

    fn of_hosts(&self, name: &str) -> Arc<Queue> {
        self.queue(name, WINDOW_FIRST, CONNECTIONS_MAX as usize)
    }

    fn queue(&self, name: &str, window: usize, window_max: usize) -> Arc<Queue> {
        let mut queues = self.queues.locked();
        if let Some(queue) = queues.get(name) {
            return Arc::clone(queue);
        }
        if queues.len() >= DESTINATIONS_MAX {
            let now = self.shared.clock.instant();
            queues.retain(|_, queue| queue.is_busy() || queue.is_paced(now));
            if queues.len() >= DESTINATIONS_MAX {
                queues.retain(|_, queue| queue.is_busy());
            }
        }
        let name: Arc<str> = name.into();
        let queue = Queue::new(Arc::clone(&name), Arc::clone(&self.shared), window, window_max);
        Arc::clone(queues.entry(name).or_insert_with(|| Arc::new(queue)))
    }
}

#[cfg(test)]
mod tests;
