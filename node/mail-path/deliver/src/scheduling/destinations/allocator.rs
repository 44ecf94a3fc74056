//! Decides which transaction starts next, for all destinations of a node. It does no I/O.
//!
//! A transaction needs a slot, which it gets if the node's pools, the limits of its destination and
//! all throttles allow it. Otherwise it gets an *entry* in one of the fair queues of its
//! destination. When its turn comes, a slot is *reserved* for it, and it is told: its attempt goes
//! on if it is still there, or else the message is attempted anew. Either way it asks again, and
//! takes the slot. A *round* frees the reservations that nobody took, and serves all queues.
//!
//! Removing an entry leaves its item in the fair queue. Such an item is *void*, because no entry
//! has its number, and is dropped when it reaches the front.
//!
//! In a *fair queue*, senders take turns. A destination has four of them, for fresh and retried
//! mail that is small or large, and four more for each throttle. A [`Lane`] names one of them.
//!
//! Attempts call [`SlotAllocator::request_slot`], [`SlotAllocator::release_slot`] and
//! [`SlotAllocator::end_attempt`], and [`SlotAllocator::serve_all_queues`] runs a round. The choice
//! of the next waiting transaction is made by [`SlotAllocator::grant_next_slot`], with the
//! functions at the end of the file.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, PartitionId};
use ppsw_client::{down::MessageKey, waiters::Waiters};
use tokio::sync::Notify;

use super::{
    fair_queue::{FairQueues, TransactionKey, fair_queue_index},
    limiter::{Limits, QueueLoad},
    pattern::{MailPattern, PackedPattern},
    pools::{Pools, Slot, SlotClass},
    queue::DestinationQueue,
};

/// The number of queues at which idle ones are forgotten. Those that remember something about a
/// limit are spared, unless there are still too many without the others.
const DESTINATIONS_MAX: usize = 4_000;

/// How long a slot stays reserved.
const RESERVATION_TIME: Duration = Duration::from_secs(2);

/// One turn in so many goes to mail that was tried before, even while fresh mail waits.
const SLOTS_PER_RETRY_TURN: usize = 8;

/// The longest and the shortest time between two passes over all queues. These are needed because
/// other nodes change the limits.
const ROUND_INTERVAL_MAX: Duration = Duration::from_millis(100);
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// A wait counts as short only if at most this many transactions wait for the destination.
const SHORT_QUEUE: usize = 100;
/// A wait counts as short only if at most this many attempts wait on the whole node.
const SHORT_WAITS_MAX: usize = 400;

/// A transaction that wants to start.
pub(super) struct SlotRequest<'a> {
    pub(super) key: TransactionKey,
    pub(super) partition: PartitionId,
    pub(super) queue: &'a str,
    pub(super) is_program: bool,
    pub(super) limits: Limits,
    pub(super) mail: MailPattern<&'a str>,
    /// The senders of a destination take turns.
    pub(super) sender_for_fairness: &'a str,
    pub(super) is_retry: bool,
    pub(super) is_large: bool,
    /// Transactions of the message that follow it to this destination.
    pub(super) following_transactions: usize,
    /// If false, it gets no entry, because earlier transactions of the message have one.
    pub(super) may_enqueue: bool,
}

pub(super) enum SlotAnswer {
    /// The transaction has this slot in the queue with this name.
    Start(Arc<str>, Slot),
    /// `notify` fires when a slot is reserved for the transaction. `is_short` says that this is
    /// likely to happen soon, so that it is worth keeping the attempt alive until then.
    Wait { notify: Arc<Notify>, is_short: bool },
    /// It cannot start, and has no entry.
    NotQueued,
}

#[derive(Debug)]
pub(super) struct QueueEntry {
    /// Tells this entry from earlier ones of the same transaction.
    number: u64,
    partition: PartitionId,
    pub(super) queue: Arc<str>,
    pub(super) mail: PackedPattern,
    pub(super) enqueued_at: Instant,
    state: State,
    /// Set while an attempt waits for a slot.
    notify: Option<Arc<Notify>>,
    /// The attempt in progress has asked for it.
    is_requested: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Waiting,
    Reserved(Slot),
    /// Its reservation has lapsed. It has had its turn, so it need not wait for others again.
    Missed,
}

/// Whether a transaction that is not waiting in a queue may overtake the mail that is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Precedence {
    Newcomer,
    /// It has reached the front before, but has missed its slot.
    HasHadTurn,
}

/// The time limit for taking a reserved slot.
#[derive(Debug)]
struct Reservation {
    lapses_at: Instant,
    key: TransactionKey,
    entry_number: u64,
}

#[derive(Debug)]
pub(super) struct SlotAllocator {
    pub(super) queues: HashMap<Arc<str>, DestinationQueue>,
    /// No other node has to agree before this one connects.
    pub(super) is_only_node: bool,
    /// Messages that must be attempted now.
    pub(super) granted_messages: Vec<MessageKey>,
    /// Deferred messages that deserve an attempt before their time.
    pub(super) early_retries: Waiters,
    /// When [`Self::serve_all_queues`] is due.
    pub(super) next_round: Instant,
    /// Boxed, because ascending keys leave the nodes of the tree half empty.
    entries: BTreeMap<TransactionKey, Box<QueueEntry>>,
    last_entry_number: u64,
    /// The number of entries for which an attempt waits.
    waiting_attempts: usize,
    /// The oldest comes first. Some may have been taken since.
    reservations: VecDeque<Reservation>,
    /// The queues with waiting mail. Those that were served last are at the end.
    backlogged_queues: Vec<Arc<str>>,
    pools: Pools,
}

/// Returns the range that covers all transactions of a message.
fn transaction_keys_of(message: MessageId) -> RangeInclusive<TransactionKey> {
    (message, 0)..=(message, u64::MAX)
}

impl SlotAllocator {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            queues: HashMap::new(),
            is_only_node: true,
            granted_messages: Vec::new(),
            early_retries: Waiters::default(),
            next_round: now,
            entries: BTreeMap::new(),
            last_entry_number: 0,
            waiting_attempts: 0,
            reservations: VecDeque::new(),
            backlogged_queues: Vec::new(),
            pools: Pools::default(),
        }
    }

    /// Creates the queue if it is missing, and returns its shared name, which is its key in
    /// `queues`.
    pub(super) fn get_or_create_queue(
        &mut self,
        name: &str,
        is_program: bool,
        now: Instant,
    ) -> Arc<str> {
        if let Some((name, _)) = self.queues.get_key_value(name) {
            return Arc::clone(name);
        }
        // Eviction visits every queue, so it runs only for every hundredth new one.
        if self.queues.len() >= DESTINATIONS_MAX && self.queues.len().is_multiple_of(100) {
            self.queues.retain(|_, queue| queue.is_busy() || queue.has_limits_to_remember(now));
            if self.queues.len() >= DESTINATIONS_MAX {
                self.queues.retain(|_, queue| queue.is_busy());
            }
        }
        let name: Arc<str> = name.into();
        self.queues.insert(Arc::clone(&name), DestinationQueue::new(is_program, now));
        name
    }

    /// Starts a transaction if it may, and otherwise gives it an entry or renews the one that it
    /// has.
    pub(super) fn request_slot(&mut self, request: &SlotRequest<'_>, now: Instant) -> SlotAnswer {
        let name = self.get_or_create_queue(request.queue, request.is_program, now);
        let entry = self.entries.get(&request.key);
        let state = match entry {
            Some(entry) if entry.queue == name => Some(entry.state),
            _ => None,
        };
        let enqueued_at = entry.map_or(now, |entry| entry.enqueued_at);
        let precedence = match state {
            Some(State::Waiting | State::Reserved(_)) => {
                return self.take_reservation_or_wait(name, request, now);
            }
            Some(State::Missed) => Precedence::HasHadTurn,
            None => Precedence::Newcomer,
        };

        // Any old entry has missed its slot, or is for another destination.
        self.remove_entry(request.key, now);
        if let Some(slot) = self.start_at_once(&name, request, precedence, now) {
            return SlotAnswer::Start(name, slot);
        }
        if !request.may_enqueue && precedence == Precedence::Newcomer {
            return SlotAnswer::NotQueued;
        }
        self.enqueue(&name, request, enqueued_at);
        self.serve_queue(&name, now);
        self.take_reservation_or_wait(name, request, now)
    }

    /// Answers a transaction that has an entry in the queue `name`.
    fn take_reservation_or_wait(
        &mut self,
        name: Arc<str>,
        request: &SlotRequest<'_>,
        now: Instant,
    ) -> SlotAnswer {
        let Some(entry) = self.entries.get_mut(&request.key) else { return SlotAnswer::NotQueued };
        let Some(queue) = self.queues.get_mut(&name) else { return SlotAnswer::NotQueued };
        queue.limiter.configure(request.limits, now);
        if request.following_transactions > 0 {
            queue.following_transactions.insert(request.key.0, request.following_transactions);
        } else if !queue.following_transactions.is_empty() {
            queue.following_transactions.remove(&request.key.0);
        }

        if let State::Reserved(slot) = entry.state {
            if entry.notify.is_some() {
                self.waiting_attempts -= 1;
            }
            self.entries.remove(&request.key);
            return SlotAnswer::Start(name, slot);
        }

        entry.is_requested = true;
        if entry.notify.is_none() {
            self.waiting_attempts += 1;
        }
        // An attempt that stays for its slot saves routing the message again, but counts against
        // the node's limit on attempts meanwhile. So it should stay only if few others wait, here
        // and on the whole node, and if the end of a running transaction is all that it needs. With
        // a full pool or a limit on the rate, the wait can be much longer.
        let is_short = queue.waiting <= SHORT_QUEUE
            && self.waiting_attempts <= SHORT_WAITS_MAX
            && !self.pools.is_exhausted
            && !queue.has_rate_limit(now);
        SlotAnswer::Wait { notify: Arc::clone(entry.notify.get_or_insert_default()), is_short }
    }

    /// Takes a slot if no limit forbids it.
    fn start_at_once(
        &mut self,
        name: &str,
        request: &SlotRequest<'_>,
        precedence: Precedence,
        now: Instant,
    ) -> Option<Slot> {
        let queue = self.queues.get_mut(name)?;
        queue.limiter.configure(request.limits, now);
        let load = queue.load(self.is_only_node, now);
        let may_overtake = precedence == Precedence::HasHadTurn;
        let may_start = (may_overtake || !queue.has_mail_queued_ahead(&request.mail))
            && queue.has_room(request.is_large)
            && queue.limiter.time_until_allowed(load).is_zero()
            && queue.blocking_throttle(&request.mail, request.is_retry, load).is_none();
        if !may_start {
            return None;
        }
        let class = SlotClass {
            is_own: request.mail.is_own,
            is_retry: request.is_retry,
            is_large: request.is_large,
        };
        let slot = self.pools.take(class, queue.is_answering)?;
        queue.start(&request.mail, slot, load);
        Some(slot)
    }

    fn enqueue(&mut self, name: &Arc<str>, request: &SlotRequest<'_>, enqueued_at: Instant) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        self.last_entry_number += 1;
        // Mail that matches a throttle waits in that throttle's queues. In the unthrottled ones,
        // `has_mail_queued_ahead` would count it, and unrelated mail could no longer start at once.
        let throttle =
            queue.throttles.throttles.iter().position(|it| it.pattern.matches(&request.mail));
        queue.fair_queues(throttle)[fair_queue_index(request.is_retry, request.is_large)]
            .push(request.sender_for_fairness, (request.key, self.last_entry_number));
        queue.waiting += 1;
        if !queue.is_backlogged {
            queue.is_backlogged = true;
            self.backlogged_queues.push(Arc::clone(name));
        }
        let entry = QueueEntry {
            number: self.last_entry_number,
            partition: request.partition,
            queue: Arc::clone(name),
            mail: PackedPattern::new(&request.mail),
            enqueued_at,
            state: State::Waiting,
            notify: Some(Arc::default()),
            is_requested: true,
        };
        self.waiting_attempts += 1;
        self.entries.insert(request.key, Box::new(entry));
    }

    /// Notes that no attempt waits for an entry any more.
    pub(super) fn stop_waiting(&mut self, key: TransactionKey) {
        if let Some(entry) = self.entries.get_mut(&key)
            && entry.notify.take().is_some()
        {
            self.waiting_attempts -= 1;
        }
    }

    /// Frees the slot of a transaction that has ended.
    pub(super) fn release_slot(&mut self, name: &str, slot: Slot, now: Instant) {
        self.pools.give_back(slot);
        let Some(queue) = self.queues.get_mut(name) else { return };
        queue.finish(slot);
        if self.pools.is_exhausted {
            // Other destinations may be waiting for the pool. Serving this queue now would let it
            // keep the slot, so a round offers it to the queue that has waited longest.
            self.schedule_round(ROUND_INTERVAL_MIN, now);
        } else if queue.waiting > 0 {
            self.serve_queue(name, now);
        }
    }

    /// Ends an attempt. With `keeps_requested`, the entries that it has asked for stay in their
    /// queues. Returns whether there are any.
    ///
    /// Other entries are always removed. They were left by an earlier attempt, and this one has had
    /// no use for them, for example because the route has changed.
    pub(super) fn end_attempt(
        &mut self,
        message: MessageId,
        keeps_requested: bool,
        now: Instant,
    ) -> bool {
        let mut obsolete_keys = Vec::new();
        let mut has_kept_entries = false;
        for (key, entry) in self.entries.range_mut(transaction_keys_of(message)) {
            if entry.notify.take().is_some() {
                self.waiting_attempts -= 1;
            }
            let was_requested = std::mem::take(&mut entry.is_requested);
            if !was_requested || !keeps_requested {
                obsolete_keys.push(*key);
                continue;
            }
            has_kept_entries = true;
            if !matches!(entry.state, State::Waiting) {
                // The entry's turn has come, but the attempt ends without having taken the slot. It
                // has left its fair queue and will not be served again, so ask for a new attempt.
                self.granted_messages.push((entry.partition, message));
            }
        }
        for key in obsolete_keys {
            self.remove_entry(key, now);
        }
        has_kept_entries
    }

    /// Removes the entries of all partitions but these.
    pub(super) fn keep_partitions(&mut self, partitions: &[PartitionId], now: Instant) {
        let mut obsolete_keys = Vec::new();
        for (key, entry) in &self.entries {
            if !partitions.contains(&entry.partition) {
                obsolete_keys.push(*key);
            }
        }
        for key in obsolete_keys {
            self.remove_entry(key, now);
        }
    }

    pub(super) fn entries_of(&self, message: MessageId) -> impl Iterator<Item = &QueueEntry> {
        self.entries.range(transaction_keys_of(message)).map(|(_, entry)| &**entry)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &QueueEntry> {
        self.entries.values().map(|entry| &**entry)
    }

    /// Removes an entry, and frees the slot that is reserved for it, if any.
    fn remove_entry(&mut self, key: TransactionKey, now: Instant) {
        let Some(entry) = self.entries.remove(&key) else { return };
        // Whoever waits for it must ask again.
        if let Some(notify) = &entry.notify {
            notify.notify_one();
            self.waiting_attempts -= 1;
        }
        let Some(queue) = self.queues.get_mut(&entry.queue) else { return };
        queue.following_transactions.remove(&key.0);
        match entry.state {
            State::Waiting => queue.waiting -= 1,
            State::Reserved(slot) => {
                self.pools.give_back(slot);
                queue.refund(&entry.mail.unpack(), slot, now);
                self.schedule_round(ROUND_INTERVAL_MIN, now);
            }
            State::Missed => {}
        }
    }

    /// Brings the next round forward, if it would otherwise come later than `delay` from now.
    fn schedule_round(&mut self, delay: Duration, now: Instant) {
        self.next_round = self.next_round.min(now + delay.max(ROUND_INTERVAL_MIN));
    }

    /// Whether a round would find nothing to do.
    pub(super) fn is_idle(&self) -> bool {
        self.backlogged_queues.is_empty()
            && self.reservations.is_empty()
            && !self.pools.is_exhausted
    }

    fn free_lapsed_reservations(&mut self, now: Instant) {
        while let Some(lapsed) = self.reservations.pop_front_if(|it| now >= it.lapses_at) {
            if let Some(entry) = self.entries.get_mut(&lapsed.key)
                && entry.number == lapsed.entry_number
            {
                let previous_state = std::mem::replace(&mut entry.state, State::Missed);
                if let State::Reserved(slot) = previous_state
                    && let Some(queue) = self.queues.get_mut(&entry.queue)
                {
                    self.pools.give_back(slot);
                    queue.refund(&entry.mail.unpack(), slot, now);
                }
            }
        }
    }

    /// Frees the reserved slots that have lapsed, and serves all queues in turn.
    pub(super) fn serve_all_queues(&mut self, now: Instant) {
        self.next_round = now + ROUND_INTERVAL_MAX;
        self.free_lapsed_reservations(now);

        // `Pools::take` sets this again if a pool is still too full for one of the queues.
        self.pools.is_exhausted = false;
        let mut served = Vec::new();
        for name in std::mem::take(&mut self.backlogged_queues) {
            let has_granted = self.serve_queue(&name, now);
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            queue.is_backlogged = queue.waiting > 0;
            if !queue.is_backlogged {
                drop_void_items(queue);
            } else if has_granted {
                served.push(name);
            } else {
                self.backlogged_queues.push(name);
            }
        }
        self.backlogged_queues.append(&mut served);
    }

    /// Reserves slots for as many transactions of a queue as may start. Returns whether there were
    /// any.
    fn serve_queue(&mut self, name: &str, now: Instant) -> bool {
        let mut has_granted = false;
        while self.grant_next_slot(name, now) {
            has_granted = true;
        }
        has_granted
    }

    /// Reserves a slot for the next transaction of a queue, and returns whether there was one.
    /// If a limit holds the mail back, a round is scheduled for when it may have passed.
    fn grant_next_slot(&mut self, name: &str, now: Instant) -> bool {
        let Some(queue) = self.queues.get_mut(name) else { return false };
        if queue.waiting == 0 {
            return false;
        }
        queue.throttles.remove_ended(now);
        let load = queue.load(self.is_only_node, now);
        // Small and large messages have separate windows, and here neither has room. No round needs
        // to be scheduled, because `release_slot` is called when a transaction ends.
        if !queue.has_room(false) && !queue.has_room(true) {
            return false;
        }
        let limiter_delay = queue.limiter.time_until_allowed(load);
        if !limiter_delay.is_zero() {
            self.schedule_round(limiter_delay, now);
            return false;
        }

        let mut delay = ROUND_INTERVAL_MAX;
        for lane in lanes_in_turn(queue) {
            if !queue.has_room(lane.is_large) {
                continue;
            }
            if let Some(wait) = throttle_delay(queue, lane, load) {
                delay = delay.min(wait);
                continue;
            }

            let Some(key) = first_unblocked(queue, &self.entries, lane, load) else { continue };
            let Some(entry) = self.entries.get_mut(&key) else { continue };
            let Lane { is_retry, is_large, throttle } = lane;
            let class = SlotClass { is_own: entry.mail.is_own, is_retry, is_large };
            let Some(slot) = self.pools.take(class, queue.is_answering) else { continue };

            // Reserve the slot, and wake the waiting attempt or ask for a new one.
            queue.fair_queues(throttle)[lane.fair_queue()].pop();
            queue.waiting -= 1;
            queue.total_slots_granted = queue.total_slots_granted.wrapping_add(1);
            queue.start(&entry.mail.unpack(), slot, load);
            entry.state = State::Reserved(slot);
            self.reservations.push_back(Reservation {
                lapses_at: now + RESERVATION_TIME,
                key,
                entry_number: entry.number,
            });
            match &entry.notify {
                Some(notify) => notify.notify_one(),
                None => self.granted_messages.push((entry.partition, key.0)),
            }
            return true;
        }
        self.schedule_round(delay, now);
        false
    }
}

/// Frees the memory of a queue in which nothing waits, so that all remaining items are void.
fn drop_void_items(queue: &mut DestinationQueue) {
    queue.unthrottled = FairQueues::default();
    queue.following_transactions = HashMap::new();
    for throttle in &mut queue.throttles.throttles {
        throttle.waiting = FairQueues::default();
    }
}

/// Identifies one of the fair queues of a destination.
#[derive(Clone, Copy)]
struct Lane {
    is_retry: bool,
    is_large: bool,
    /// The index of a throttle, or `None` for the unthrottled mail.
    throttle: Option<usize>,
}

impl Lane {
    /// Returns its index among the fair queues of its throttle, or of the unthrottled mail.
    fn fair_queue(self) -> usize {
        fair_queue_index(self.is_retry, self.is_large)
    }
}

/// Returns all lanes of a queue, in an order that rotates with each slot, so that none starves.
fn lanes_in_turn(queue: &DestinationQueue) -> impl Iterator<Item = Lane> + use<> {
    let turn = queue.total_slots_granted;
    let retries_first = is_turn_of_retries(queue);
    // Large messages get one turn in three, which is independent of the turns of retries.
    let large_first = turn.is_multiple_of(3);
    let kinds = [
        (retries_first, large_first),
        (retries_first, !large_first),
        (!retries_first, large_first),
        (!retries_first, !large_first),
    ];
    let group_count = queue.throttles.throttles.len() + 1;
    kinds.into_iter().flat_map(move |(is_retry, is_large)| {
        (0..group_count).map(move |step| {
            // The mail without a throttle takes turns with that of each throttle.
            // With two throttles, the cycle is `None`, `Some(0)`, `Some(1)`.
            let throttle = ((turn + step) % group_count).checked_sub(1);
            Lane { is_retry, is_large, throttle }
        })
    })
}

/// Returns how long a lane is held back by its throttle. Returns `None` if it has no throttle, no
/// mail, or no delay.
fn throttle_delay(queue: &DestinationQueue, lane: Lane, load: QueueLoad) -> Option<Duration> {
    let throttle = &queue.throttles.throttles[lane.throttle?];
    if throttle.waiting[lane.fair_queue()].is_empty() {
        return None;
    }
    let delay = throttle.delay(lane.is_retry, load);
    if delay.is_zero() { None } else { Some(delay) }
}

/// Whether retries come before fresh mail for the next slot. They get every second one while a
/// throttle is on trial, because their success decides that trial.
fn is_turn_of_retries(queue: &DestinationQueue) -> bool {
    let turn = queue.total_slots_granted;
    turn % SLOTS_PER_RETRY_TURN == SLOTS_PER_RETRY_TURN - 1
        || (queue.throttles.is_on_trial() && turn % 2 == 1)
}

/// Returns the first transaction in a fair queue that no throttle holds back, and leaves it there.
/// The items before it are dropped if they are void, or moved to the throttle that holds them back.
///
/// Mail can be in the wrong lane because a throttle began after it was queued, or because it
/// matches several. Moving it lets the mail behind it pass. Returns `None` if the lane is empty, or
/// if its own throttle holds the mail back, since that applies to the rest of the lane as well.
fn first_unblocked(
    queue: &mut DestinationQueue,
    entries: &BTreeMap<TransactionKey, Box<QueueEntry>>,
    lane: Lane,
    load: QueueLoad,
) -> Option<TransactionKey> {
    let Lane { throttle, is_retry, .. } = lane;
    let fair_queue = lane.fair_queue();
    loop {
        let (key, number) = *queue.fair_queues(throttle)[fair_queue].first()?;
        let Some(entry) = entries.get(&key).filter(|it| it.number == number) else {
            queue.fair_queues(throttle)[fair_queue].pop();
            continue;
        };
        let Some(blocking_throttle) = queue.blocking_throttle(&entry.mail.unpack(), is_retry, load)
        else {
            return Some(key);
        };
        if Some(blocking_throttle) == throttle {
            return None;
        }
        let sender = queue.fair_queues(throttle)[fair_queue].pop().unwrap_or_default();
        queue.fair_queues(Some(blocking_throttle))[fair_queue].push(&sender, (key, number));
    }
}
