//! Decides which transaction starts next, for all destinations of a node. It does no I/O.
//!
//! A transaction that cannot start gets a *ticket* in a line of its queue. When its turn comes, a slot is kept for it, and
//! it is *called*: its attempt goes on if it is still there, or else the message is attempted anew.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, PartitionId};
use tokio::sync::Notify;

use super::{
    line::{Key, Lines, line_of},
    pace::Limits,
    pattern::Pattern,
    pools::{Class, Pools, Slot},
    queue::Queue,
};
use crate::client::down::MessageKey;

/// Destinations with a queue. Beyond this number, those without a transaction are forgotten, and
/// those with limits last.
const DESTINATIONS_MAX: usize = 4_000;

/// How long a slot is kept for a message that was called.
const CALL_TIME: Duration = Duration::from_secs(2);

/// One turn in so many goes to mail that was tried before, even while fresh mail waits.
const RETRY_TURN: usize = 8;

/// The longest time between two looks at all queues, whose limits other nodes change, and the shortest.
const ROUND_INTERVAL_MAX: Duration = Duration::from_millis(100);
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(2);

/// A wait is short if no more transactions wait than this: for the destination, and on the node.
const SHORT_LINE: usize = 100;
const SHORT_WAITS_MAX: usize = 400;

/// A transaction that wants to start.
pub(super) struct Wish<'a> {
    pub(super) key: Key,
    pub(super) partition: PartitionId,
    pub(super) queue: &'a str,
    pub(super) is_program: bool,
    pub(super) limits: Limits,
    pub(super) mail: Pattern<&'a str>,
    /// Whose turn it needs.
    pub(super) sender: &'a str,
    pub(super) is_retry: bool,
    pub(super) is_large: bool,
    /// Transactions of the message that follow it to this destination.
    pub(super) behind: usize,
    /// If false, it gets no ticket, because earlier transactions of the message have one.
    pub(super) may_join: bool,
}

pub(super) enum Answer {
    Start(Arc<str>, Slot),
    /// The bell rings when the transaction is called.
    Wait {
        bell: Arc<Notify>,
        is_short: bool,
    },
    NoTicket,
}

#[derive(Debug)]
pub(super) struct Ticket {
    number: u64,
    partition: PartitionId,
    pub(super) queue: Arc<str>,
    pub(super) mail: Pattern,
    pub(super) since: Instant,
    state: State,
    /// Set while an attempt waits for the call.
    bell: Option<Arc<Notify>>,
    /// The attempt in progress has asked for it.
    is_wanted: bool,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Waiting,
    Called(Slot),
    /// It did not come in time. It has had its turn, so it need not wait for others again.
    Missed,
}

#[derive(Debug)]
pub(super) struct Board {
    pub(super) queues: HashMap<Arc<str>, Queue>,
    /// No other node has to agree before this one connects.
    pub(super) is_alone: bool,
    /// Messages that must be attempted now.
    pub(super) calls: Vec<MessageKey>,
    /// Deferred messages that deserve an attempt before their time.
    pub(super) woken: Vec<MessageKey>,
    /// When [`Self::round`] is due.
    pub(super) next_round: Instant,
    tickets: BTreeMap<Key, Ticket>,
    issued: u64,
    /// Tickets with a bell.
    listening: usize,
    /// Calls, with the times at which they lapse.
    called: VecDeque<(Instant, Key, u64)>,
    /// The queues with waiting mail. Those that were served last are at the end.
    listed: Vec<Arc<str>>,
    pools: Pools,
}

fn keys_of(message: MessageId) -> RangeInclusive<Key> {
    (message, 0)..=(message, u64::MAX)
}

impl Board {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            queues: HashMap::new(),
            is_alone: true,
            calls: Vec::new(),
            woken: Vec::new(),
            next_round: now,
            tickets: BTreeMap::new(),
            issued: 0,
            listening: 0,
            called: VecDeque::new(),
            listed: Vec::new(),
            pools: Pools::default(),
        }
    }

    /// Returns the name of a queue, which exists afterwards.
    pub(super) fn open(&mut self, name: &str, is_program: bool, now: Instant) -> Arc<str> {
        if let Some((name, _)) = self.queues.get_key_value(name) {
            return Arc::clone(name);
        }
        if self.queues.len() >= DESTINATIONS_MAX && self.queues.len().is_multiple_of(100) {
            self.queues.retain(|_, queue| queue.is_busy() || queue.is_paced(now));
            if self.queues.len() >= DESTINATIONS_MAX {
                self.queues.retain(|_, queue| queue.is_busy());
            }
        }
        let name: Arc<str> = name.into();
        self.queues.insert(Arc::clone(&name), Queue::new(is_program, now));
        name
    }

    /// Starts a transaction if it may, and otherwise gives it a ticket or renews the one that it has.
    pub(super) fn ask(&mut self, wish: &Wish<'_>, now: Instant) -> Answer {
        let name = self.open(wish.queue, wish.is_program, now);
        let ticket = self.tickets.get(&wish.key);
        let state = ticket.filter(|it| it.queue == name).map(|it| it.state);
        let since = ticket.map_or(now, |ticket| ticket.since);
        if !matches!(state, Some(State::Waiting | State::Called(_))) {
            self.remove(wish.key, now);
            if let Some(slot) = self.start_at_once(&name, wish, state.is_some(), now) {
                return Answer::Start(name, slot);
            }
            if !wish.may_join && state.is_none() {
                return Answer::NoTicket;
            }
            self.join(&name, wish, since);
            self.serve(&name, now);
        }
        let (Some(ticket), Some(queue)) =
            (self.tickets.get_mut(&wish.key), self.queues.get_mut(&name))
        else {
            return Answer::NoTicket;
        };
        queue.pace.configured = wish.limits;
        if wish.behind > 0 {
            queue.behind.insert(wish.key.0, wish.behind);
        } else if !queue.behind.is_empty() {
            queue.behind.remove(&wish.key.0);
        }
        if let State::Called(slot) = ticket.state {
            self.listening -= usize::from(ticket.bell.is_some());
            self.tickets.remove(&wish.key);
            return Answer::Start(name, slot);
        }
        ticket.is_wanted = true;
        self.listening += usize::from(ticket.bell.is_none());
        let is_short = queue.waiting <= SHORT_LINE
            && self.listening <= SHORT_WAITS_MAX
            && !self.pools.is_short
            && !queue.is_slow(now);
        Answer::Wait { bell: Arc::clone(ticket.bell.get_or_insert_default()), is_short }
    }

    fn start_at_once(
        &mut self,
        name: &str,
        wish: &Wish<'_>,
        has_had_turn: bool,
        now: Instant,
    ) -> Option<Slot> {
        let queue = self.queues.get_mut(name)?;
        queue.pace.configured = wish.limits;
        let load = queue.load(self.is_alone, now);
        let may_start = (has_had_turn || !queue.has_mail_before(&wish.mail))
            && queue.has_room(wish.is_large)
            && queue.pace.wait(load).is_zero()
            && queue.obstacle(&wish.mail, wish.is_retry, load).is_none();
        if !may_start {
            return None;
        }
        let class =
            Class { is_own: wish.mail.is_own, is_retry: wish.is_retry, is_large: wish.is_large };
        let slot = self.pools.take(class, queue.is_answering)?;
        queue.start(&wish.mail, slot, load);
        Some(slot)
    }

    fn join(&mut self, name: &Arc<str>, wish: &Wish<'_>, since: Instant) {
        let Some(queue) = self.queues.get_mut(name) else { return };
        self.issued += 1;
        // In the other line, mail in trouble would seem to be ahead of mail that may start at once.
        let trouble = queue.troubles.list.iter().position(|it| it.pattern.matches(&wish.mail));
        queue.lines(trouble)[line_of(wish.is_retry, wish.is_large)]
            .join(wish.sender, (wish.key, self.issued));
        queue.waiting += 1;
        if !std::mem::replace(&mut queue.is_listed, true) {
            self.listed.push(Arc::clone(name));
        }
        let ticket = Ticket {
            number: self.issued,
            partition: wish.partition,
            queue: Arc::clone(name),
            mail: wish.mail.owned(),
            since,
            state: State::Waiting,
            bell: Some(Arc::default()),
            is_wanted: true,
        };
        self.listening += 1;
        self.tickets.insert(wish.key, ticket);
    }

    /// Notes that no attempt waits for a ticket any more.
    pub(super) fn stop_listening(&mut self, key: Key) {
        let bell = self.tickets.get_mut(&key).and_then(|ticket| ticket.bell.take());
        self.listening -= usize::from(bell.is_some());
    }

    /// Frees the slot of a transaction that has ended.
    pub(super) fn finish(&mut self, name: &str, slot: Slot, now: Instant) {
        self.pools.give_back(slot);
        let Some(queue) = self.queues.get_mut(name) else { return };
        queue.finish(slot);
        if self.pools.is_short {
            // The slot belongs to the queue that has waited longest.
            self.round_within(ROUND_INTERVAL_MIN, now);
        } else if queue.waiting > 0 {
            self.serve(name, now);
        }
    }

    /// Ends an attempt. With `keeps`, the tickets stay that it has asked for. Returns whether there are any.
    pub(super) fn end_attempt(&mut self, message: MessageId, keeps: bool, now: Instant) -> bool {
        let mut void = Vec::new();
        let mut waits = false;
        for (key, ticket) in self.tickets.range_mut(keys_of(message)) {
            self.listening -= usize::from(ticket.bell.take().is_some());
            if !(std::mem::take(&mut ticket.is_wanted) && keeps) {
                void.push(*key);
                continue;
            }
            waits = true;
            if !matches!(ticket.state, State::Waiting) {
                self.calls.push((ticket.partition, message));
            }
        }
        void.into_iter().for_each(|key| self.remove(key, now));
        waits
    }

    /// Removes the tickets of all partitions but these.
    pub(super) fn keep_partitions(&mut self, kept: &[PartitionId], now: Instant) {
        let void = self.tickets.iter().filter(|(_, ticket)| !kept.contains(&ticket.partition));
        let void: Vec<Key> = void.map(|(key, _)| *key).collect();
        void.into_iter().for_each(|key| self.remove(key, now));
    }

    pub(super) fn tickets_of(&self, message: MessageId) -> impl Iterator<Item = &Ticket> {
        self.tickets.range(keys_of(message)).map(|(_, ticket)| ticket)
    }

    pub(super) fn tickets(&self) -> impl Iterator<Item = &Ticket> {
        self.tickets.values()
    }

    fn remove(&mut self, key: Key, now: Instant) {
        let Some(ticket) = self.tickets.remove(&key) else { return };
        // Whoever waits for it must ask again.
        ticket.bell.iter().for_each(|bell| bell.notify_one());
        self.listening -= usize::from(ticket.bell.is_some());
        let Some(queue) = self.queues.get_mut(&ticket.queue) else { return };
        queue.behind.remove(&key.0);
        match ticket.state {
            State::Waiting => queue.waiting -= 1,
            State::Called(slot) => {
                self.pools.give_back(slot);
                queue.refund(&ticket.mail, slot, now);
                self.round_within(ROUND_INTERVAL_MIN, now);
            }
            State::Missed => {}
        }
    }

    fn round_within(&mut self, time: Duration, now: Instant) {
        self.next_round = self.next_round.min(now + time.max(ROUND_INTERVAL_MIN));
    }

    /// Whether a round would find nothing to do.
    pub(super) fn is_idle(&self) -> bool {
        self.listed.is_empty() && self.called.is_empty() && !self.pools.is_short
    }

    /// Frees the slots of calls that have lapsed, and serves all queues in turn.
    pub(super) fn round(&mut self, now: Instant) {
        self.next_round = now + ROUND_INTERVAL_MAX;
        while let Some((_, key, number)) = self.called.pop_front_if(|(lapses, ..)| now >= *lapses) {
            if let Some(ticket) = self.tickets.get_mut(&key).filter(|it| it.number == number)
                && let State::Called(slot) = std::mem::replace(&mut ticket.state, State::Missed)
                && let Some(queue) = self.queues.get_mut(&ticket.queue)
            {
                self.pools.give_back(slot);
                queue.refund(&ticket.mail, slot, now);
            }
        }
        self.pools.is_short = false;
        let mut served = Vec::new();
        for name in std::mem::take(&mut self.listed) {
            let has_moved = self.serve(&name, now);
            let Some(queue) = self.queues.get_mut(&name) else { continue };
            queue.is_listed = queue.waiting > 0;
            if !queue.is_listed {
                // Only void entries are left.
                (queue.lines, queue.behind) = Default::default();
                queue.troubles.list.iter_mut().for_each(|it| it.lines = Lines::default());
            } else if has_moved {
                served.push(name);
            } else {
                self.listed.push(name);
            }
        }
        self.listed.append(&mut served);
    }

    /// Calls as many transactions of a queue as may start. Returns whether there were any.
    fn serve(&mut self, name: &str, now: Instant) -> bool {
        let mut has_moved = false;
        while self.call_next(name, now) {
            has_moved = true;
        }
        has_moved
    }

    fn call_next(&mut self, name: &str, now: Instant) -> bool {
        let Some(queue) = self.queues.get_mut(name).filter(|queue| queue.waiting > 0) else {
            return false;
        };
        queue.troubles.tidy(now);
        let load = queue.load(self.is_alone, now);
        // Large messages get one turn in three, which is independent of the turns of retries.
        let sizes = if queue.turns % 3 == 0 { [true, false] } else { [false, true] };
        let sizes = sizes.map(|is_large| queue.has_room(is_large).then_some(is_large));
        if sizes == [None, None] {
            return false;
        }
        let mut delay = queue.pace.wait(load);
        if !delay.is_zero() {
            self.round_within(delay, now);
            return false;
        }
        delay = ROUND_INTERVAL_MAX;
        let retries_first = queue.turns % RETRY_TURN == RETRY_TURN - 1
            || queue.troubles.is_on_trial() && queue.turns % 2 == 1;
        let count = queue.troubles.list.len() + 1;
        let turns = queue.turns;
        let troubles = (0..count).map(|number| ((turns + number) % count).checked_sub(1));
        let order = [retries_first, !retries_first].into_iter();
        let order = order.flat_map(|is_retry| {
            sizes.into_iter().flatten().map(move |is_large| (is_retry, is_large))
        });
        for ((is_retry, is_large), trouble) in
            order.flat_map(|line| troubles.clone().map(move |it| (line, it)))
        {
            let line = line_of(is_retry, is_large);
            if let Some(trouble) = trouble.map(|number| &queue.troubles.list[number])
                && !trouble.lines[line].is_empty()
                && let wait = trouble.delay(is_retry, load)
                && !wait.is_zero()
            {
                delay = delay.min(wait);
                continue;
            }
            while let Some((key, number)) = queue.lines(trouble)[line].first().copied() {
                let Some(ticket) = self.tickets.get_mut(&key).filter(|it| it.number == number)
                else {
                    queue.lines(trouble)[line].advance();
                    continue;
                };
                if let Some(obstacle) = queue.obstacle(&ticket.mail, is_retry, load) {
                    if Some(obstacle) == trouble {
                        break;
                    }
                    let sender = queue.lines(trouble)[line].advance().unwrap_or_default();
                    queue.lines(Some(obstacle))[line].join(&sender, (key, number));
                    continue;
                }
                let class = Class { is_own: ticket.mail.is_own, is_retry, is_large };
                let Some(slot) = self.pools.take(class, queue.is_answering) else { break };
                queue.lines(trouble)[line].advance();
                (queue.waiting, queue.turns) = (queue.waiting - 1, turns.wrapping_add(1));
                queue.start(&ticket.mail, slot, load);
                ticket.state = State::Called(slot);
                self.called.push_back((now + CALL_TIME, key, number));
                match &ticket.bell {
                    Some(bell) => bell.notify_one(),
                    None => self.calls.push((ticket.partition, key.0)),
                }
                return true;
            }
        }
        self.round_within(delay, now);
        false
    }
}
