//! The waiting mail and the limits of one destination on this node. This module does no I/O.
//!
//! The concurrency window follows the destination's answers. It starts small, grows by one with
//! each transaction that is answered, and halves after one that nobody answered. So a dead host
//! occupies only one slot. Large messages have a second window of the same size, because they may
//! take minutes. The limits of the policy ([`RateLimiter`]) and the slowdowns come on top of that.

use std::{collections::HashMap, time::Instant};

use ppsw_base::MessageId;
use ppsw_client::connections::ConnectionCounter;

use super::{
    fair_queue::{FairQueues, fair_queue_index},
    limiter::{CONNECTIONS_MAX, Demand, QueueLoad, RateLimiter},
    pattern::MailPattern,
    pools::Slot,
    throttles::Throttles,
};

/// Transactions at once with a new destination: each answer allows one more.
pub(super) const WINDOW_FIRST: usize = 2;

/// Programs of one `pipe` transport at once: each is a process with its own memory.
const PIPES_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct DestinationQueue {
    /// The concurrency window: how many transactions may run at once, from 1 to `window_max`.
    window: usize,
    window_max: usize,
    /// Transactions that run, or that have a reserved slot.
    pub(super) running: usize,
    /// Those of them that have a large message.
    running_large: usize,
    /// Transactions in all fair queues.
    pub(super) waiting: usize,
    /// For each message that needs several transactions, the number that are not queued yet.
    pub(super) following_transactions: HashMap<MessageId, usize>,
    /// The last transaction got an answer.
    pub(super) is_answering: bool,
    /// The queue is among those that the allocator serves in turn.
    pub(super) is_backlogged: bool,
    /// Counts the transactions that have left the fair queues.
    pub(super) total_slots_granted: usize,
    /// The mail that no throttle holds back.
    pub(super) unthrottled: FairQueues,
    pub(super) limiter: RateLimiter,
    pub(super) throttles: Throttles,
    pub(super) connections: ConnectionCounter,
}

impl DestinationQueue {
    pub(super) fn new(is_program: bool, now: Instant) -> Self {
        Self {
            window: if is_program { PIPES_MAX } else { WINDOW_FIRST },
            window_max: if is_program { PIPES_MAX } else { CONNECTIONS_MAX as usize },
            running: 0,
            running_large: 0,
            waiting: 0,
            following_transactions: HashMap::new(),
            is_answering: false,
            is_backlogged: false,
            total_slots_granted: 0,
            unthrottled: FairQueues::default(),
            limiter: RateLimiter::new(now),
            throttles: Throttles::default(),
            connections: ConnectionCounter::default(),
        }
    }

    /// Summarizes the queue for its limiters. `is_only_node` says that the cluster has no other
    /// node.
    pub(super) fn load(&self, is_only_node: bool, now: Instant) -> QueueLoad {
        let demand = Demand {
            wanted_connections: capped_connection_count(self.running + self.waiting),
            open_connections: capped_connection_count(self.connections.count().max(self.running)),
        };
        QueueLoad { demand, running: capped_connection_count(self.running), is_only_node, now }
    }

    /// Whether the window has room for a transaction of this size. Large messages never take the
    /// last quarter of the slots, nor the last of several connections that a limit allows.
    pub(super) fn has_room(&self, is_large: bool) -> bool {
        let has_room = if is_large {
            let but_last = self.connections.limit().saturating_sub(1).max(1);
            self.running_large < self.window.min(self.window_max * 3 / 4).min(but_last)
        } else {
            self.running - self.running_large < self.window
        };
        has_room && self.running < self.window_max
    }

    /// Returns the index of the first throttle that holds this mail back.
    pub(super) fn blocking_throttle(
        &self,
        mail: &MailPattern<impl AsRef<str>>,
        is_retry: bool,
        load: QueueLoad,
    ) -> Option<usize> {
        let mut throttles = self.throttles.throttles.iter();
        throttles.position(|it| it.pattern.matches(mail) && !it.delay(is_retry, load).is_zero())
    }

    /// Whether other mail would be passed over if this started now.
    pub(super) fn has_mail_queued_ahead(&self, mail: &MailPattern<&str>) -> bool {
        if self.waiting == 0 {
            return false;
        }
        for throttle in &self.throttles.throttles {
            if throttle.pattern.matches(mail) && self.has_mail_with_room(&throttle.waiting) {
                return true;
            }
        }
        self.has_mail_with_room(&self.unthrottled)
    }

    /// Whether these queues have mail that could use a slot. Mail whose window is full cannot.
    fn has_mail_with_room(&self, queues: &FairQueues) -> bool {
        for is_large in [false, true] {
            let fresh = &queues[fair_queue_index(false, is_large)];
            let retries = &queues[fair_queue_index(true, is_large)];
            if self.has_room(is_large) && (!fresh.is_empty() || !retries.is_empty()) {
                return true;
            }
        }
        false
    }

    /// Returns the fair queues of the throttle with this index, or those of the unthrottled mail.
    pub(super) fn fair_queues(&mut self, throttle: Option<usize>) -> &mut FairQueues {
        match throttle.and_then(|index| self.throttles.throttles.get_mut(index)) {
            Some(throttle) => &mut throttle.waiting,
            None => &mut self.unthrottled,
        }
    }

    /// Counts a transaction against all limits.
    pub(super) fn start(
        &mut self,
        mail: &MailPattern<impl AsRef<str>>,
        slot: Slot,
        load: QueueLoad,
    ) {
        self.running += 1;
        if slot.class.is_large {
            self.running_large += 1;
        }
        self.limiter.charge(load);
        for throttle in &mut self.throttles.throttles {
            if throttle.pattern.matches(mail) {
                throttle.start(load);
            }
        }
        self.update_connection_limit(load);
    }

    pub(super) fn finish(&mut self, slot: Slot) {
        self.running -= 1;
        if slot.class.is_large {
            self.running_large -= 1;
        }
    }

    /// Takes back [`Self::start`] for a transaction that has not taken place.
    pub(super) fn refund(&mut self, mail: &MailPattern<&str>, slot: Slot, now: Instant) {
        self.finish(slot);
        self.limiter.refund(now);
        for throttle in &mut self.throttles.throttles {
            if throttle.pattern.matches(mail) {
                throttle.limiter.refund(now);
            }
        }
    }

    /// Tells the connection pool how many connections this node may have.
    pub(super) fn update_connection_limit(&self, QueueLoad { is_only_node, now, .. }: QueueLoad) {
        let mut allowed = usize::MAX;
        for limiter in self.limiters() {
            if let Some(limits) = limiter.limits(now)
                && limits.connections.is_some()
            {
                allowed = allowed.min(limiter.connections(limits, is_only_node, now) as usize);
            }
        }
        self.connections.set_limit(allowed);
    }

    fn limiters(&self) -> impl Iterator<Item = &RateLimiter> {
        std::iter::once(&self.limiter)
            .chain(self.throttles.throttles.iter().map(|throttle| &throttle.limiter))
    }

    /// Allows one more transaction at once, and marks the destination as answering.
    pub(super) fn widen_window(&mut self) {
        self.window = self.window_max.min(self.window + 1);
        self.is_answering = true;
    }

    pub(super) fn halve_window(&mut self) {
        self.window = (self.window / 2).max(1);
    }

    pub(super) const fn is_busy(&self) -> bool {
        self.running > 0 || self.waiting > 0
    }

    /// Whether the queue knows something about limits that must not be forgotten.
    pub(super) fn has_limits_to_remember(&self, now: Instant) -> bool {
        self.limiters().any(|limiter| limiter.has_state_to_remember(now))
            || self.limiter.limits(now).is_some() && self.connections.count() > 0
    }

    /// Whether the queue or one of its throttles limits the rate, so that a wait may outlast the
    /// running transactions.
    pub(super) fn has_rate_limit(&self, now: Instant) -> bool {
        self.limiters()
            .any(|limiter| limiter.limits(now).is_some_and(|limits| limits.rate.is_some()))
    }
}

/// Converts a count for a [`QueueLoad`], and caps it at twice the connections that a node may have.
fn capped_connection_count(count: usize) -> u32 {
    count.min(CONNECTIONS_MAX as usize * 2) as u32
}
