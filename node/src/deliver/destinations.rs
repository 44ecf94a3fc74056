//! Destination queues, so that a slow destination does not hold up the others.
//!
//! The concurrency window of a destination follows its answers. It starts small, grows by one with
//! each transaction that is answered, and halves after one that nobody answered. So a dead host
//! occupies only one of the node's permits.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use metrics::gauge;
use ppsw_control::sync::MutexExt as _;
use ppsw_policy::route::{Destination, Protocol};
use ppsw_spool::queue::{MessageId, Turn};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{client::hosts::HostPermits, sys::limits::MESSAGES_TAKEN_MAX};

/// Transactions with other servers at once on a node: bounds sockets.
pub(crate) const TRANSACTIONS_MAX: usize = 200;

/// Share of [`TRANSACTIONS_MAX`] for messages that were tried before: servers that do not answer
/// cannot occupy more.
const RETRY_TRANSACTIONS_MAX: usize = TRANSACTIONS_MAX / 2;

/// Transactions at once with one destination: enough to be fast, few enough to be polite.
const TRANSACTIONS_PER_DESTINATION_MAX: usize = 20;

/// Transactions at once with a new destination: each answer allows one more.
const TRANSACTIONS_PER_DESTINATION_FIRST: usize = 2;

/// Messages that wait for a permit of one destination. More stay in the queue, so that a slow
/// destination cannot fill [`MESSAGES_TAKEN_MAX`].
const WAITING_PER_DESTINATION_MAX: usize = 100;

const _: () = assert!(WAITING_PER_DESTINATION_MAX < MESSAGES_TAKEN_MAX);

/// Programs of one `pipe` transport at once: each is a process with its own memory.
const PIPES_MAX: usize = 8;

/// Destinations with a queue. Beyond this number, those without a transaction are forgotten.
const DESTINATIONS_MAX: usize = 4_000;

/// Identifies a destination by its hosts, whichever router led there and in whatever order the DNS
/// listed them.
type Key = (Protocol, Vec<(String, u16)>);

pub(crate) struct DestinationQueues {
    transactions: Arc<Semaphore>,
    /// Permits for messages that were tried before.
    retries: Arc<Semaphore>,
    hosts: HostPermits,
    queues: Mutex<HashMap<Key, Arc<DestinationQueue>>>,
    /// Messages that were turned away and may be taken again.
    released: Arc<Mutex<Vec<MessageId>>>,
}

struct DestinationQueue {
    permits: Arc<Semaphore>,
    window: Mutex<Window>,
    /// Transactions in progress.
    running: AtomicUsize,
    /// Messages that wait for a permit, each with the number of permits that it waits for: a
    /// message to a list has many transactions with one destination.
    waiting: Mutex<HashMap<MessageId, usize>>,
    /// Messages that were turned away, oldest first.
    parked: Mutex<BTreeSet<MessageId>>,
}

/// Concurrency window: how many transactions a destination may have at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Window {
    /// From 1 to `most`.
    now: usize,
    most: usize,
    /// Permits in use that exceed the window: they are destroyed when they are released.
    surplus: usize,
}

/// Permit for one transaction with a destination. Dropping it releases it.
pub(crate) struct DestinationPermit {
    queue: Arc<DestinationQueue>,
    released: Arc<Mutex<Vec<MessageId>>>,
    /// `Some` until it is dropped.
    permit: Option<OwnedSemaphorePermit>,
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
}

/// Permit to talk to one host. Dropping it releases it.
pub(crate) struct HostPermit {
    pub(crate) address: SocketAddr,
    _node: NodePermit,
    _host: OwnedSemaphorePermit,
}

impl Permits<'_> {
    /// Waits for both permits. `None` never occurs, because no semaphore is ever closed.
    pub(crate) async fn enter(&self, address: SocketAddr) -> Option<HostPermit> {
        let host = self.queues.hosts.enter(address).await?;
        let node = self.node().await.ok()?;
        Some(HostPermit { address, _node: node, _host: host })
    }

    /// Waits for the node's permit only: for programs, which need no host.
    pub(crate) async fn node(&self) -> Result<NodePermit, Full> {
        let of = |permits: &Arc<Semaphore>| Arc::clone(permits).acquire_owned();
        let retry = match self.turn {
            Turn::First => None,
            Turn::Again => Some(of(&self.queues.retries).await.map_err(|_| Full)?),
        };
        let permit = of(&self.queues.transactions).await.map_err(|_| Full)?;
        gauge!("ppsw_deliveries_in_flight").increment(1.0);
        Ok(NodePermit { _retry: retry, _permit: permit })
    }
}

/// The destination's wait list is full, so the message should stay in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Full;

impl DestinationQueues {
    pub(crate) fn new() -> Self {
        Self {
            transactions: Arc::new(Semaphore::new(TRANSACTIONS_MAX)),
            retries: Arc::new(Semaphore::new(RETRY_TRANSACTIONS_MAX)),
            hosts: HostPermits::default(),
            queues: Mutex::default(),
            released: Arc::default(),
        }
    }

    /// Waits for a permit of the destination, first come, first served. If the wait list is full,
    /// [`Self::released`] returns the message once there is room for it.
    pub(crate) async fn enter(
        &self,
        destination: &Destination,
        message: MessageId,
    ) -> Result<DestinationPermit, Full> {
        let queue = self.queue(destination);
        let Some(_waiting) = Waiting::begin(&queue, message) else {
            queue.parked.locked().insert(message);
            return Err(Full);
        };
        let permit = Arc::clone(&queue.permits).acquire_owned().await.map_err(|_| Full)?;
        queue.running.fetch_add(1, Ordering::Relaxed);
        let released = Arc::clone(&self.released);
        Ok(DestinationPermit { queue: Arc::clone(&queue), released, permit: Some(permit) })
    }

    /// Gives access to the other permits that a message needs. `turn` says whether it was tried
    /// before.
    pub(crate) fn permits(&self, turn: Turn) -> Permits<'_> {
        Permits { queues: self, turn }
    }

    /// Takes the messages that were turned away and for which there is room now.
    pub(crate) fn released(&self) -> Vec<MessageId> {
        std::mem::take(&mut *self.released.locked())
    }

    fn queue(&self, destination: &Destination) -> Arc<DestinationQueue> {
        let mut hosts: Vec<_> =
            destination.hosts.iter().map(|host| (host.name.clone(), host.port)).collect();
        hosts.sort();
        let (mut most, mut first) =
            (TRANSACTIONS_PER_DESTINATION_MAX, TRANSACTIONS_PER_DESTINATION_FIRST);
        if destination.program.is_some() {
            hosts = vec![(destination.transport.clone(), 0)];
            (most, first) = (PIPES_MAX, PIPES_MAX);
        }
        let mut queues = self.queues.locked();
        if queues.len() >= DESTINATIONS_MAX {
            queues.retain(|_, queue| queue.is_busy());
        }
        let queue = queues.entry((destination.protocol, hosts)).or_insert_with(|| {
            Arc::new(DestinationQueue {
                permits: Arc::new(Semaphore::new(first)),
                window: Mutex::new(Window { now: first, most, surplus: 0 }),
                running: AtomicUsize::new(0),
                waiting: Mutex::default(),
                parked: Mutex::default(),
            })
        });
        Arc::clone(queue)
    }
}

impl DestinationQueue {
    fn is_busy(&self) -> bool {
        !self.waiting.locked().is_empty() || self.running.load(Ordering::Relaxed) > 0
    }
}

impl DestinationPermit {
    /// Widens the window by one, because the destination has answered.
    pub(crate) fn answered(&self) {
        let mut window = self.queue.window.locked();
        if window.now == window.most {
            return;
        }
        window.now += 1;
        match window.surplus.checked_sub(1) {
            Some(fewer) => window.surplus = fewer,
            None => self.queue.permits.add_permits(1),
        }
    }

    /// Halves the window, because nobody answered for the destination.
    pub(crate) fn unanswered(&self) {
        let mut window = self.queue.window.locked();
        let fewer = window.now - (window.now / 2).max(1);
        window.now -= fewer;
        // Free permits are destroyed at once, the others when they are released.
        window.surplus += fewer - self.queue.permits.forget_permits(fewer);
    }
}

impl Drop for DestinationPermit {
    fn drop(&mut self) {
        self.queue.running.fetch_sub(1, Ordering::Relaxed);
        let mut window = self.queue.window.locked();
        if let Some(fewer) = window.surplus.checked_sub(1)
            && let Some(permit) = self.permit.take()
        {
            window.surplus = fewer;
            permit.forget();
        }
        drop(window);
        let room = WAITING_PER_DESTINATION_MAX.saturating_sub(self.queue.waiting.locked().len());
        let mut parked = self.queue.parked.locked();
        let mut released = self.released.locked();
        released.extend((0..room).map_while(|_| parked.pop_first()));
    }
}

/// Counts a message as waiting until it is dropped.
struct Waiting<'a>(&'a DestinationQueue, MessageId);

impl<'a> Waiting<'a> {
    /// Returns `None` if too many other messages wait.
    fn begin(queue: &'a DestinationQueue, message: MessageId) -> Option<Self> {
        let mut waiting = queue.waiting.locked();
        let room = waiting.len() < WAITING_PER_DESTINATION_MAX;
        match waiting.entry(message) {
            Entry::Occupied(mut permits) => *permits.get_mut() += 1,
            Entry::Vacant(first) if room => drop(first.insert(1)),
            Entry::Vacant(_) => return None,
        }
        Some(Self(queue, message))
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut permits) = self.0.waiting.locked().entry(self.1) {
            *permits.get_mut() -= 1;
            if *permits.get() == 0 {
                permits.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use tokio::task::unconstrained;

    use super::*;
    use crate::sys::limits::TRANSACTIONS_PER_HOST_MAX;
    use ppsw_policy::route::{ClientOptions, Host, Tls};

    fn destination(host: &str) -> Destination {
        Destination {
            router: "r".into(),
            transport: "t".into(),
            protocol: Protocol::Smtp,
            hosts: vec![Host {
                name: host.into(),
                addresses: vec![],
                port: 25,
                preference: 0,
                mx: true,
                demands: Default::default(),
            }],
            strip_nul: false,
            tls: Tls::May,
            client: ClientOptions::default(),
            program: None,
        }
    }

    #[tokio::test]
    async fn full_destination_does_not_block_others() {
        let queues = DestinationQueues::new();
        let (slow, fast) = (destination("slow"), destination("fast"));
        let message = |counter| MessageId { second: 1, counter, node: 1 };
        let id = message(0);
        let mut permits = Vec::new();
        for _ in 0..TRANSACTIONS_PER_DESTINATION_FIRST {
            permits.push(queues.enter(&slow, id).await.unwrap());
        }
        let mut waiting = Vec::new();
        // The limit counts messages, not transactions: the first message goes to a list.
        let messages = (1..WAITING_PER_DESTINATION_MAX as u64).map(message);
        for id in [id; 2 * WAITING_PER_DESTINATION_MAX].into_iter().chain(messages) {
            let mut entry = Box::pin(queues.enter(&slow, id));
            assert!((&mut entry).now_or_never().is_none());
            waiting.push(entry);
        }
        let late = message(1_000);
        assert_eq!(queues.enter(&slow, late).await.err(), Some(Full));
        assert!(queues.released().is_empty());
        assert!(queues.enter(&fast, id).now_or_never().unwrap().is_ok());
        drop(permits);
        while !waiting.is_empty() {
            let first = waiting.remove(0);
            assert!(tokio::time::timeout(Duration::from_secs(5), first).await.unwrap().is_ok());
        }
        assert_eq!(queues.released(), [late]);
        assert!(queues.queue(&slow).waiting.locked().is_empty());
    }

    #[tokio::test]
    async fn waiting_for_a_host_holds_no_node_permit() {
        let queues = DestinationQueues::new();
        let address = |host: usize| format!("192.0.2.{host}:25").parse().unwrap();
        let permits = queues.permits(Turn::First);
        // The host that is everybody's backup has no permit left, and neither has the node.
        let mut backup = Vec::new();
        for _ in 0..TRANSACTIONS_PER_HOST_MAX {
            backup.push(permits.enter(address(0)).await.unwrap());
        }
        let mut others = Vec::new();
        for number in 0..TRANSACTIONS_MAX - TRANSACTIONS_PER_HOST_MAX {
            others.push(
                permits.enter(address(1 + number / TRANSACTIONS_PER_HOST_MAX)).await.unwrap(),
            );
        }
        // `unconstrained`, because tokio's budget for one task ends in the middle of so many.
        assert!(unconstrained(permits.node()).now_or_never().is_none());
        // All others turn to the backup: each releases its permits and waits.
        let waits = others.drain(..).map(|permit| {
            drop(permit);
            let mut entry = Box::pin(permits.enter(address(0)));
            assert!(unconstrained(&mut entry).now_or_never().is_none());
            entry
        });
        let waiting: Vec<_> = waits.collect();
        assert!(unconstrained(permits.node()).now_or_never().is_some());
        drop(backup);
        for entry in waiting {
            assert!(tokio::time::timeout(Duration::from_secs(5), entry).await.unwrap().is_some());
        }
    }

    #[tokio::test]
    async fn concurrency_window_follows_the_answers() {
        let queues = DestinationQueues::new();
        let there = destination("there");
        let id = MessageId { second: 1, counter: 0, node: 1 };
        // Number of transactions that may start without waiting.
        let window = || {
            let mut permits = Vec::new();
            while let Some(permit) = queues.enter(&there, id).now_or_never() {
                permits.push(permit.unwrap());
            }
            permits.len()
        };
        assert_eq!(window(), TRANSACTIONS_PER_DESTINATION_FIRST);
        let permit = queues.enter(&there, id).await.unwrap();
        permit.answered();
        drop(permit);
        assert_eq!(window(), TRANSACTIONS_PER_DESTINATION_FIRST + 1);
        for _ in 0..2 * TRANSACTIONS_PER_DESTINATION_MAX {
            queues.enter(&there, id).await.unwrap().answered();
        }
        assert_eq!(window(), TRANSACTIONS_PER_DESTINATION_MAX);
        let mut running = Vec::new();
        for _ in 0..TRANSACTIONS_PER_DESTINATION_MAX {
            running.push(queues.enter(&there, id).await.unwrap());
        }
        running[0].unanswered();
        running[1].unanswered();
        drop(running.split_off(5));
        assert_eq!(window(), 0, "5 of 5 run");
        drop(running);
        assert_eq!(window(), 5);
        for _ in 0..10 {
            queues.enter(&there, id).await.unwrap().unanswered();
        }
        assert_eq!(window(), 1, "somebody has to find out whether it is there again");
        queues.enter(&there, id).await.unwrap().answered();
        assert_eq!(window(), 2);
    }
}
