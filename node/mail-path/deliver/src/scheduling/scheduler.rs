//! Tracks the state of every message that the spool has lent to this node's deliverer, without I/O.
//!
//! A message is ready, running, or waiting for one [`Event`]. docs/internals/scheduler.md has the
//! diagram. Its [`Turn`] says whether this is its first attempt or a retry, and each turn has its
//! own queue of ready messages.
//!
//! A message that waits for a slot gets a *review* from time to time: it becomes ready, so that it
//! is routed again, because the DNS or the policy may have changed. Only short waits have timers.
//! The ends of the others are found by a *sweep*, which cycles through all messages, one batch at a
//! time. Once a second, a *search* ([`Scheduler::run_timers`]) checks the timers and sweeps the
//! next batch.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    ops::Bound,
    time::{Duration, Instant},
};

use ppsw_base::{MessageId, PartitionId};
use ppsw_client::down::MessageKey;
use ppsw_spool::queue::Turn;
use ppsw_sys::limits::MESSAGES_TAKEN_MAX;

use crate::attempt::waiting::REVIEW;

/// The most retries that may run at once. The other half of the node's attempts is kept for new
/// mail, so that it can start even while all retries hang on destinations that do not answer.
const RETRIES_RUNNING_MAX: usize = MESSAGES_TAKEN_MAX / 2;

/// With this many messages, no more are borrowed. They stay due in the spool, which needs less
/// memory.
const MESSAGES_MAX: usize = 1_000_000;

/// Time between two searches for waits that are over.
pub(crate) const TIMER_INTERVAL: Duration = Duration::from_secs(1);

/// The most waits that the timers, and likewise the sweep, may end in one search. When all waiting
/// mail must be routed again, this spreads the work out, so that fresh mail is not delayed.
const ENDED_WAITS_MAX: usize = 1_000;

/// Messages that one search looks at for their routine review, which is not urgent. A million take
/// 100 searches.
const SWEPT_MAX: usize = 10_000;

/// Only waits shorter than this get a timer, because timers for all would need too much memory.
/// The value is just below [`REVIEW`], which leaves routine reviews to the sweep.
const TIMED_WAIT_MAX: Duration = REVIEW.saturating_sub(Duration::from_secs(5));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    /// It starts as soon as the node has room for another attempt.
    Ready,
    /// An attempt, or the command of an operator, has it to itself.
    Running,
    Waiting(Event),
}

/// The event that ends the wait of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// A destination has a slot for it, and allows it by its rates. At `review`, it is routed again
    /// anyway.
    Slot { review: Instant },
    /// The pause after a local error is over.
    Backoff { until: Instant },
    /// The last command of an operator for it has ended.
    Operator,
    /// It is suspected of a crash, and may have to take turns with other suspects.
    Trial,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    state: State,
    turn: Turn,
    /// The value of `Scheduler::review_generation` when the message got this state. If they differ,
    /// the next sweep ends its wait.
    review_generation: u32,
}

/// A [`MessageKey`] in half the space, because there may be a million. It sorts alike.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PackedKey(u128);

impl PackedKey {
    fn new((partition, id): MessageKey) -> Self {
        Self(u128::from(partition) << MessageId::PACKED_BITS | id.pack())
    }

    const fn unpack(self) -> MessageKey {
        // The upper bits came from a `PartitionId`.
        let partition = (self.0 >> MessageId::PACKED_BITS) as PartitionId;
        (partition, MessageId::unpack(self.0))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// Unlike a hash table, a tree gives its memory back when a backlog has gone.
    messages: BTreeMap<PackedKey, Entry>,
    /// The ready messages in order, indexed by [`Turn`]. Keys of messages that are no longer ready
    /// stay in the queue, and are skipped when they are taken.
    ready: [VecDeque<MessageKey>; 2],
    /// The messages that wait for [`Event::Trial`]. This list may contain stale keys, too.
    crash_suspects: Vec<MessageKey>,
    /// The number of running messages in each partition.
    running_by_partition: BTreeMap<PartitionId, usize>,
    /// The number of running messages, in all partitions, that were tried before.
    running_retries: usize,
    /// The number of commands that operators are applying to a message.
    operator_command_counts: HashMap<MessageKey, usize>,
    /// The ends of short waits.
    timers: BTreeSet<(Instant, MessageKey)>,
    /// How often all waiting messages have had to be routed again.
    review_generation: u32,
    /// The last key that the sweep has visited. It resumes after this one, so that frequent reviews
    /// do not starve the newest messages.
    last_swept: Option<PackedKey>,
    next_timer_search: Option<Instant>,
}

impl Scheduler {
    pub(crate) fn state(&self, key: MessageKey) -> Option<State> {
        self.entry(key).map(|entry| entry.state)
    }

    fn entry(&self, key: MessageKey) -> Option<Entry> {
        self.messages.get(&PackedKey::new(key)).copied()
    }

    pub(crate) fn running_in(&self, partition: PartitionId) -> usize {
        self.running_by_partition.get(&partition).copied().unwrap_or(0)
    }

    pub(crate) fn has_suspects(&self) -> bool {
        !self.crash_suspects.is_empty()
    }

    pub(crate) fn has_command(&self, key: MessageKey) -> bool {
        self.operator_command_counts.contains_key(&key)
    }

    /// Returns how many more attempts of a turn may start.
    pub(crate) fn room(&self, turn: Turn) -> usize {
        let running: usize = self.running_by_partition.values().sum();
        let room = MESSAGES_TAKEN_MAX.saturating_sub(running);
        match turn {
            Turn::First => room,
            Turn::Again => room.min(RETRIES_RUNNING_MAX.saturating_sub(self.running_retries)),
        }
    }

    /// Whether more messages may be borrowed from the spool. Retries that a load limit keeps from
    /// starting do not count, because they would stop new mail.
    pub(crate) fn has_capacity(&self) -> bool {
        self.messages.len() < MESSAGES_MAX + self.ready[Turn::Again as usize].len()
    }

    /// Adds a due message. After a change of leader, the spool lends messages again, which keep
    /// their state.
    pub(crate) fn add(&mut self, key: MessageKey, turn: Turn) {
        if self.entry(key).is_none() {
            self.set_state(key, State::Ready, turn);
        }
    }

    /// Returns the next ready message of a turn. The caller must start it, make it wait, or remove
    /// it.
    pub(crate) fn next_ready(&mut self, turn: Turn) -> Option<MessageKey> {
        while let Some(key) = self.ready[turn as usize].pop_front() {
            let Some(entry) = self.entry(key) else { continue };
            if entry.state != State::Ready || entry.turn != turn {
                continue;
            }
            if !self.has_command(key) {
                return Some(key);
            }
            self.wait(key, turn, Event::Operator);
        }
        None
    }

    /// Returns the messages that wait for a trial. The caller must start each, make it wait, or
    /// remove it.
    pub(crate) fn take_suspects(&mut self) -> Vec<(MessageKey, Turn)> {
        let mut found = Vec::new();
        for key in std::mem::take(&mut self.crash_suspects) {
            let Some(entry @ Entry { state, turn, .. }) = self.entry(key) else {
                continue;
            };
            if state != State::Waiting(Event::Trial) {
                continue;
            }
            // A key may be listed twice. Changing the state now makes the loop skip the duplicate.
            self.messages.insert(PackedKey::new(key), Entry { state: State::Ready, ..entry });
            if self.has_command(key) {
                self.wait(key, turn, Event::Operator);
            } else {
                found.push((key, turn));
            }
        }
        found
    }

    /// Makes a message run. Returns false if it is already running.
    ///
    /// The scheduler need not know the message yet, because an operator's command can claim one
    /// that is not due, which the spool has therefore not lent.
    pub(crate) fn start(&mut self, key: MessageKey, turn: Turn) -> bool {
        if self.state(key) == Some(State::Running) {
            return false;
        }
        self.set_state(key, State::Running, turn);
        true
    }

    pub(crate) fn wait(&mut self, key: MessageKey, turn: Turn, event: Event) {
        self.set_state(key, State::Waiting(event), turn);
    }

    /// Forgets a message. The caller must give it back to the spool.
    pub(crate) fn remove(&mut self, key: MessageKey) {
        if let Some(old) = self.messages.remove(&PackedKey::new(key)) {
            self.leave_state(key, old);
        }
    }

    /// Notes that a destination has a slot for a message.
    pub(crate) fn slot_is_free(&mut self, key: MessageKey) {
        if let Some(State::Waiting(Event::Slot { .. } | Event::Backoff { .. })) = self.state(key) {
            self.make_ready(key);
        }
    }

    /// Has a message that waits for a slot routed again soon, because it has changed in the spool.
    pub(crate) fn review(&mut self, key: MessageKey, now: Instant) {
        if let Some(Entry { state: State::Waiting(Event::Slot { .. }), turn, .. }) = self.entry(key)
        {
            self.wait(key, turn, Event::Slot { review: now });
        }
    }

    /// Has all waiting messages routed again soon, because the routes or the partitions have
    /// changed.
    ///
    /// There may be a million of them, so none is touched here. The sweep ends each wait for a slot
    /// or a backoff when it finds that the wait began in an earlier generation.
    pub(crate) fn review_all(&mut self) {
        self.review_generation = self.review_generation.wrapping_add(1);
    }

    /// Makes the messages ready whose waits are over.
    pub(crate) fn run_timers(&mut self, now: Instant) {
        if self.next_timer_search.is_some_and(|next| now < next) {
            return;
        }
        self.next_timer_search = Some(now + TIMER_INTERVAL);
        for key in self.expired_timers(now) {
            self.make_ready(key);
        }
        for key in self.sweep(now) {
            self.make_ready(key);
        }
    }

    /// Returns the next batch of messages whose timers have expired, the earliest first.
    fn expired_timers(&self, now: Instant) -> Vec<MessageKey> {
        let expired = self.timers.iter().take_while(|(deadline, _)| *deadline <= now);
        expired.take(ENDED_WAITS_MAX).map(|(_, key)| *key).collect()
    }

    /// Looks at the next messages in turn, and returns those that must be routed again.
    fn sweep(&mut self, now: Instant) -> Vec<MessageKey> {
        let after = self.last_swept.map_or(Bound::Unbounded, Bound::Excluded);
        // Go on after the last visited key, and then from the beginning. Taking no more items than
        // the map has ensures that no message is visited twice.
        let wrapping_around = self.messages.range((after, Bound::Unbounded)).chain(&self.messages);
        let mut found = Vec::new();
        for (key, entry) in wrapping_around.take(SWEPT_MAX.min(self.messages.len())) {
            self.last_swept = Some(*key);
            if self.is_wait_over(entry, now) {
                found.push(key.unpack());
            }
            if found.len() == ENDED_WAITS_MAX {
                break;
            }
        }
        found
    }

    /// Whether a wait with a deadline has reached it, or was cut short by [`Self::review_all`].
    fn is_wait_over(&self, entry: &Entry, now: Instant) -> bool {
        let Some(deadline) = entry.state.deadline() else { return false };
        deadline <= now || entry.review_generation != self.review_generation
    }

    /// Keeps attempts from starting until [`Self::end_command`].
    ///
    /// The message keeps its state for now, and only waits for [`Event::Operator`] if its turn
    /// comes during the command. Commands may overlap, so they are counted.
    pub(crate) fn begin_command(&mut self, key: MessageKey) {
        *self.operator_command_counts.entry(key).or_default() += 1;
    }

    pub(crate) fn end_command(&mut self, key: MessageKey) {
        let Some(count) = self.operator_command_counts.get_mut(&key) else { return };
        *count -= 1;
        if *count > 0 {
            return;
        }
        self.operator_command_counts.remove(&key);
        if self.state(key) == Some(State::Waiting(Event::Operator)) {
            self.make_ready(key);
        }
    }

    fn make_ready(&mut self, key: MessageKey) {
        if let Some(Entry { turn, .. }) = self.entry(key) {
            self.set_state(key, State::Ready, turn);
        }
    }

    /// Gives a message its next state, and keeps the lists and counts in step.
    fn set_state(&mut self, key: MessageKey, state: State, turn: Turn) {
        let entry = Entry { state, turn, review_generation: self.review_generation };
        if let Some(old) = self.messages.insert(PackedKey::new(key), entry) {
            self.leave_state(key, old);
        }
        self.enter_state(key, state, turn);
    }

    /// Whether a wait ends too soon to be left to the sweep.
    fn needs_timer(&self, deadline: Instant) -> bool {
        // Before the first search, there is no time to compare the deadline with.
        let Some(next_search) = self.next_timer_search else { return true };
        deadline < next_search + TIMED_WAIT_MAX
    }

    /// Adds a message to the timers, lists and counts that belong to its new state.
    fn enter_state(&mut self, key: MessageKey, state: State, turn: Turn) {
        if let Some(deadline) = state.deadline()
            && self.needs_timer(deadline)
        {
            self.timers.insert((deadline, key));
        }
        match state {
            State::Ready => self.ready[turn as usize].push_back(key),
            State::Running => {
                *self.running_by_partition.entry(key.0).or_default() += 1;
                if turn == Turn::Again {
                    self.running_retries += 1;
                }
            }
            State::Waiting(Event::Trial) => self.crash_suspects.push(key),
            State::Waiting(_) => {}
        }
    }

    /// Removes the timer and the counts that belong to a message's old state.
    fn leave_state(&mut self, key: MessageKey, old: Entry) {
        if let Some(deadline) = old.state.deadline() {
            self.timers.remove(&(deadline, key));
        }
        if old.state != State::Running {
            return;
        }
        *self.running_by_partition.entry(key.0).or_default() -= 1;
        if old.turn == Turn::Again {
            self.running_retries -= 1;
        }
    }
}

impl State {
    /// Returns the time at which a wait ends at the latest.
    const fn deadline(self) -> Option<Instant> {
        match self {
            Self::Waiting(Event::Slot { review }) => Some(review),
            Self::Waiting(Event::Backoff { until }) => Some(until),
            Self::Waiting(Event::Operator | Event::Trial) | Self::Ready | Self::Running => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};
    use proptest::prelude::*;

    use super::*;

    const TURNS: [Turn; 2] = [Turn::First, Turn::Again];

    fn key(number: u8) -> MessageKey {
        let id = MessageId { second: 1, counter: number.into(), node: 1 };
        (PartitionId::from(number % 2), id)
    }

    /// Applies one event, as far as the deliverer could cause it in this state.
    fn apply(scheduler: &mut Scheduler, event: u8, number: u8, now: Instant) {
        let key = key(number);
        let turn = TURNS[usize::from(number / 2 % 2)];
        let later = now + Duration::from_secs(5);
        let is_running = scheduler.state(key) == Some(State::Running);
        match event {
            0 => scheduler.add(key, turn),
            1 => assert_eq!(scheduler.start(key, turn), !is_running),
            2 if is_running => scheduler.remove(key),
            3 if is_running => scheduler.wait(key, Turn::Again, Event::Slot { review: later }),
            4 if is_running => scheduler.wait(key, turn, Event::Backoff { until: later }),
            5 => scheduler.slot_is_free(key),
            6 => scheduler.review(key, now),
            7 => scheduler.review_all(),
            8 => scheduler.run_timers(now),
            9 => scheduler.begin_command(key),
            10 => scheduler.end_command(key),
            11 | 12 => {
                let Some(ready) = scheduler.next_ready(turn) else { return };
                assert!(!scheduler.has_command(ready));
                if event == 11 {
                    assert!(scheduler.start(ready, turn));
                } else {
                    scheduler.wait(ready, turn, Event::Trial);
                }
            }
            13 => {
                for (suspect, turn) in scheduler.take_suspects() {
                    scheduler.wait(suspect, turn, Event::Trial);
                }
            }
            _ => {}
        }
    }

    #[test]
    fn frequent_reviews_reach_the_newest_message_and_delay_no_timer() {
        let mut now = SystemClock.instant();
        let mut scheduler = Scheduler::default();
        scheduler.run_timers(now);
        let keys = Vec::from_iter(
            (0..6_000).map(|counter| (1, MessageId { second: 1, counter, node: 1 })),
        );
        for key in &keys {
            scheduler.wait(*key, Turn::Again, Event::Slot { review: now + REVIEW });
        }
        assert!(scheduler.timers.is_empty());
        scheduler.wait(keys[5_999], Turn::Again, Event::Slot { review: now + TIMER_INTERVAL });
        let mut reviewed = BTreeSet::new();
        for _ in 0..6 {
            now += TIMER_INTERVAL;
            scheduler.review_all();
            scheduler.run_timers(now);
            while let Some(key) = scheduler.next_ready(Turn::Again) {
                reviewed.insert(key);
                scheduler.wait(key, Turn::Again, Event::Slot { review: now + REVIEW });
            }
            assert!(reviewed.contains(&keys[5_999]));
        }
        assert_eq!(reviewed.len(), keys.len());
    }

    proptest! {
        #[test]
        fn every_message_starts_exactly_once_after_its_event(
            events in prop::collection::vec((0..14_u8, 0..6_u8), 0..200),
        ) {
            let mut now = SystemClock.instant();
            let mut scheduler = Scheduler::default();
            for (event, number) in events {
                now += Duration::from_millis(300);
                apply(&mut scheduler, event, number, now);
                let running = scheduler.messages.values().filter(|it| it.state == State::Running);
                let retries = running.clone().filter(|it| it.turn == Turn::Again).count();
                prop_assert_eq!(scheduler.room(Turn::First), MESSAGES_TAKEN_MAX - running.count());
                prop_assert_eq!(scheduler.room(Turn::Again), RETRIES_RUNNING_MAX - retries);
            }

            // All events happen now: the commands end, and the time passes.
            for key in (0..6).map(key) {
                while scheduler.has_command(key) {
                    scheduler.end_command(key);
                }
            }
            scheduler.run_timers(now + Duration::from_secs(60));
            for (suspect, turn) in scheduler.take_suspects() {
                prop_assert!(scheduler.start(suspect, turn));
            }
            for turn in TURNS {
                while let Some(ready) = scheduler.next_ready(turn) {
                    prop_assert!(scheduler.start(ready, turn));
                }
            }
            prop_assert!(scheduler.messages.values().all(|it| it.state == State::Running));
        }
    }
}
