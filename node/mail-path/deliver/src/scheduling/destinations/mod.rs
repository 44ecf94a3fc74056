//! Decides when each transaction starts, so that a fault delays only the mail that it concerns, and
//! no destination gets more than it allows.
//!
//! A *slot* is the permission to start a transaction with a destination. The `allocator` keeps the
//! waiting transactions in the `queue` of their destination, and gives them slots from the `pools`.
//! A running transaction holds a `permit`, through which it reports how the destination has
//! answered.
//!
//! A destination's recent `deferrals` lead to `throttles`. Each applies a `slowdown`, which is a
//! learned limit, to the mail that matches a `pattern` of host, domain, recipient and sender. The
//! `limiter` divides the limits among the nodes, which exchange their demand through `sharing`.

mod allocator;
mod deferrals;
mod fair_queue;
mod limiter;
mod pattern;
mod permit;
pub(crate) mod pools;
mod queue;
mod report;
mod sharing;
mod slowdown;
mod throttles;

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    sync::{Arc, Mutex},
    time::Instant,
};

use allocator::{SlotAllocator, SlotAnswer, SlotRequest};
use limiter::Limits;
use pattern::MailPattern;
use ppsw_base::{Clock, MessageId, MutexExt as _, PartitionId};
use ppsw_client::{down::MessageKey, waiters::Waiters};
use ppsw_mail::AddrSpec;
use ppsw_policy::destinations::DestinationLimits;
use ppsw_spool::{queue::QueuedMessage, ticks};
use ppsw_sys::limits::FENCE_POLL;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::attempt::plan::{Address, Delivery};
pub(crate) use permit::Permit;
pub(crate) use report::WaitReason;
pub use sharing::RateSharing;

/// A larger message may keep a connection to a slow host busy for many seconds.
const LARGE_BYTES: u64 = 256 << 10;

/// The queues of all destinations on this node: an asynchronous interface to the allocator.
pub struct DestinationQueues {
    clock: Arc<dyn Clock>,
    allocator: Mutex<SlotAllocator>,
    /// Wakes whoever waits in [`Self::next_wakeups`].
    changed: Notify,
}

/// A transaction that needs a permit.
#[derive(Clone, Copy)]
pub(crate) struct PermitRequest<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) message: &'a QueuedMessage,
    pub(crate) delivery: &'a Delivery,
    /// See [`Delivery::sender_without_verp`].
    pub(crate) sender: &'a str,
    pub(crate) limits: &'a DestinationLimits,
    /// The mail is for our own domains.
    pub(crate) is_own: bool,
    pub(crate) position: Position,
}

/// The position of a transaction among those of its message to the same hosts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Position {
    /// The number of transactions that follow this one.
    pub(crate) following: usize,
    /// An earlier one has been left to wait for its turn.
    pub(crate) follows_waiting: bool,
}

/// Messages that the deliverer must take up.
#[derive(Debug)]
pub(crate) struct Wakeups {
    /// The messages for which a slot has been reserved.
    pub(crate) granted: Vec<MessageKey>,
    /// The deferred addresses whose destination takes mail again.
    pub(crate) early_retries: Waiters,
}

impl<'a> PermitRequest<'a> {
    /// Returns what these addresses of the transaction have in common.
    fn pattern(&self, addresses: &'a [Address]) -> MailPattern<&'a str> {
        let mut domain = None;
        let mut recipient = None;
        if let [first, others @ ..] = addresses {
            let first_domain = domain_of(first);
            if others.iter().all(|other| domain_of(other).eq_ignore_ascii_case(first_domain)) {
                domain = Some(first_domain);
            }
            if others.is_empty() {
                recipient = Some(first.rcpt.address.as_str());
            }
        }
        let destination = &self.delivery.destination;
        let host = destination.best_host().map_or(&destination.transport, |host| &host.name);
        let parts = [Some(host.as_str()), domain, recipient, Some(self.sender)];
        MailPattern { is_own: self.is_own, parts }
    }
}

/// Identifies a transaction by its message and the hash of its first address.
fn transaction_key(message: MessageId, first: &Address) -> fair_queue::TransactionKey {
    let mut hasher = DefaultHasher::new();
    first.key.hash(&mut hasher);
    (message, hasher.finish())
}

fn domain_of(address: &Address) -> &str {
    AddrSpec::new(&address.rcpt.address).domain()
}

impl DestinationQueues {
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            allocator: Mutex::new(SlotAllocator::new(clock.instant())),
            clock,
            changed: Notify::new(),
        }
    }

    /// Waits for a permit for as long as `may_wait` returns true. The argument of `may_wait` tells
    /// whether the wait is likely to be short.
    ///
    /// Returns `None` if the transaction cannot start yet. If it was queued, it keeps its place,
    /// and [`Self::next_wakeups`] returns the message when its turn comes.
    pub(crate) async fn acquire_permit<'a>(
        &'a self,
        request: PermitRequest<'a>,
        may_wait: impl Fn(bool) -> bool,
    ) -> Option<Permit<'a>> {
        let PermitRequest { partition, message, delivery, sender, limits, is_own, position } =
            request;
        let first = delivery.addresses.first()?;
        let (queue, rule) = limits.of(&delivery.destination, is_own);
        let rate = rule.and_then(|rule| rule.rate);

        let user = message.envelope.origin.authenticated.as_str();
        let slot_request = SlotRequest {
            key: transaction_key(message.id, first),
            partition,
            queue: &queue,
            is_program: delivery.destination.program.is_some(),
            limits: Limits {
                connections: rule.and_then(|rule| rule.connections),
                rate: rate.map(|rate| f64::from(rate.times.get()) / rate.time.as_secs_f64()),
            },
            mail: request.pattern(&delivery.addresses),
            sender_for_fairness: if user.is_empty() { sender } else { user },
            is_retry: first.schedule.attempts > 0,
            is_large: message.size > LARGE_BYTES,
            following_transactions: position.following,
            may_enqueue: !position.follows_waiting,
        };

        // Ask again after each notification. The inner loop polls `may_wait` in between.
        loop {
            match self.with_allocator(|allocator, now| allocator.request_slot(&slot_request, now)) {
                SlotAnswer::Start(queue, slot) => {
                    return Some(Permit::new(self, request, queue, slot));
                }
                SlotAnswer::NotQueued => return None,
                SlotAnswer::Wait { notify, is_short } => loop {
                    if !may_wait(is_short) {
                        self.allocator.locked().stop_waiting(slot_request.key);
                        return None;
                    }
                    if timeout(FENCE_POLL, notify.notified()).await.is_ok() && may_wait(is_short) {
                        break;
                    }
                },
            }
        }
    }

    /// Ends an attempt. With `keeps_places`, its waiting transactions stay in their queues. Returns
    /// whether the message still has a queued transaction.
    pub(crate) fn end_attempt(&self, message: MessageId, keeps_places: bool) -> bool {
        self.with_allocator(|allocator, now| allocator.end_attempt(message, keeps_places, now))
    }

    /// Forgets the waiting mail of all partitions but these.
    pub(crate) fn keep_partitions(&self, partitions: &[PartitionId]) {
        self.with_allocator(|allocator, now| allocator.keep_partitions(partitions, now));
    }

    /// Takes these deferred addresses, so that the next wake-up retries them before they are due.
    pub(crate) fn retry_early(&self, waiters: &mut Waiters) {
        self.with_allocator(|allocator, _| allocator.early_retries.take_from(waiters));
    }

    /// Waits for a change or for the allocator's next pass over all queues, and takes the wake-ups
    /// that have accumulated. There may be none.
    pub(crate) async fn next_wakeups(&self) -> Wakeups {
        let pause = {
            let allocator = self.allocator.locked();
            let until_round = allocator.next_round.saturating_duration_since(self.clock.instant());
            if allocator.is_idle() { ticks::pause(until_round) } else { sleep(until_round) }
        };
        tokio::select! {
            () = self.changed.notified() => {}
            () = pause => {}
        }

        let mut allocator = self.allocator.locked();
        let now = self.clock.instant();
        if now >= allocator.next_round {
            allocator.serve_all_queues(now);
        }
        Wakeups {
            granted: std::mem::take(&mut allocator.granted_messages),
            early_retries: std::mem::take(&mut allocator.early_retries),
        }
    }

    /// Runs `change` under the lock. Then wakes [`Self::next_wakeups`] if there is something to
    /// take, or if its sleep should end sooner.
    fn with_allocator<T>(&self, change: impl FnOnce(&mut SlotAllocator, Instant) -> T) -> T {
        let mut allocator = self.allocator.locked();
        let previous_round = allocator.next_round;
        let was_idle = allocator.is_idle();
        let result = change(&mut allocator, self.clock.instant());
        let is_sooner = allocator.next_round < previous_round || (was_idle && !allocator.is_idle());
        if is_sooner
            || !allocator.granted_messages.is_empty()
            || !allocator.early_retries.is_empty()
        {
            self.changed.notify_one();
        }
        result
    }
}
