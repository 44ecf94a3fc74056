//! The queue of one destination: decides when each transaction may start.
//!
//! The concurrency window follows the destination's answers. It starts small, grows by one with each
//! transaction that is answered, and halves after one that nobody answered. So a dead host occupies
//! only one of the node's permits. Limits of the cluster ([`Pace`]) come on top of that.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, atomic::Ordering},
    time::{Duration, Instant},
};

use metrics::counter;
use ppsw_control::sync::MutexExt as _;
use ppsw_proto::control as pb;
use ppsw_spool::queue::MessageId;
use tokio::{sync::Notify, time::timeout};

use super::{
    Shared, TurnedAway,
    line::Line,
    pace::{Announcement, CONNECTIONS_MAX, Demand, Limits, Pace},
    slowdown::Slowdown,
};
use crate::{client::connections::Connections, sys::limits::MESSAGES_TAKEN_MAX};

/// Messages that wait for one destination. More stay in the spool, so that a slow destination
/// cannot fill [`MESSAGES_TAKEN_MAX`].
pub(super) const WAITING_MAX: usize = 100;

const _: () = assert!(WAITING_MAX < MESSAGES_TAKEN_MAX);

/// With a rate, no more messages wait than the cluster sends in this many seconds, or else
/// [`WAITING_MIN`]. Many destinations can then be slow at once.
const WAITING_SECONDS: f64 = 5.0;
const WAITING_MIN: usize = 8;

/// The first transaction in the line looks at the limits this often, because other nodes change them.
const POLL: Duration = Duration::from_millis(50);

/// Nothing waits longer than this for the next trial of a stalled destination.
const STALLED_WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) struct Queue {
    name: Arc<str>,
    shared: Arc<Shared>,
    connections: Connections,
    state: Mutex<State>,
}

struct State {
    /// From 1 to `window_max`.
    window: usize,
    window_max: usize,
    running: usize,
    line: Line<Arc<Notify>>,
    /// Messages that were turned away, oldest first.
    parked: BTreeSet<MessageId>,
    pace: Pace,
}

enum Gate {
    Open,
    /// Only the end of a transaction opens it.
    Closed,
    Paced(Duration),
    /// With the destination's last reply.
    Stalled(String),
}

/// Permit for one transaction with a destination. Dropping it releases it.
pub(crate) struct DestinationPermit(Arc<Queue>);

/// A place in the line. Dropping it leaves the line.
struct Ticket<'a> {
    queue: &'a Queue,
    message: MessageId,
    bell: Arc<Notify>,
}

impl Queue {
    pub(super) fn new(name: Arc<str>, shared: Arc<Shared>, window: usize, most: usize) -> Self {
        let state = State {
            window,
            window_max: most,
            running: 0,
            line: Line::new(),
            parked: BTreeSet::new(),
            pace: Pace::new(shared.clock.instant()),
        };
        Self { name, shared, connections: Connections::default(), state: Mutex::new(state) }
    }

    /// Waits for a permit. `behind` counts the transactions of the message that will follow.
    pub(super) async fn enter(
        self: Arc<Self>,
        configured: Limits,
        message: MessageId,
        behind: usize,
    ) -> Result<DestinationPermit, TurnedAway> {
        let ticket = {
            let mut state = self.state.locked();
            state.pace.configured = configured;
            state.parked.remove(&message);
            if state.line.first().is_none() && matches!(self.pass(&mut state), Gate::Open) {
                drop(state);
                return Ok(DestinationPermit(self));
            }
            let (bell, room) = (Arc::new(Notify::new()), self.waiting_max(&state));
            if !state.line.join(message, Arc::clone(&bell), behind, room) {
                state.parked.insert(message);
                return Err(TurnedAway::Full);
            }
            Ticket { queue: &self, message, bell }
        };
        loop {
            match ticket.gate() {
                Gate::Open => return Ok(DestinationPermit(Arc::clone(&self))),
                Gate::Stalled(reply) => return Err(TurnedAway::Stalled(reply)),
                Gate::Closed => ticket.bell.notified().await,
                Gate::Paced(delay) => drop(timeout(delay.min(POLL), ticket.bell.notified()).await),
            }
        }
    }

    /// Counts a transaction as running if it may start.
    fn pass(&self, state: &mut State) -> Gate {
        if state.running >= state.window {
            return Gate::Closed;
        }
        let now = self.shared.clock.instant();
        let allowed = self.allow_connections(state, now);
        if let Some(limits) = state.pace.limits(now) {
            let demand = self.demand(state);
            let delay = state.pace.delay(limits, demand, now);
            if let Some(slowdown) = state.pace.slowdown(now)
                && now >= slowdown.stalls
                && delay > STALLED_WAIT_MAX
            {
                return Gate::Stalled(slowdown.reason.clone());
            }
            if state.running >= allowed {
                return Gate::Paced(POLL);
            }
            if !delay.is_zero() {
                return Gate::Paced(delay);
            }
            state.pace.start(limits, demand, now);
        }
        state.running += 1;
        Gate::Open
    }

    /// Tells the connection pool how many connections this node may have, and returns that number.
    fn allow_connections(&self, state: &State, now: Instant) -> usize {
        let is_alone = self.shared.is_alone.load(Ordering::Relaxed);
        let allowed = state.pace.limits(now).map(|it| state.pace.connections(it, is_alone, now));
        let allowed = allowed.map_or(usize::MAX, |allowed| allowed as usize);
        self.connections.allow(allowed);
        allowed
    }

    fn demand(&self, state: &State) -> Demand {
        let count = |count: usize| count.min(CONNECTIONS_MAX as usize * 2) as u32;
        Demand {
            wanted: count(state.running + state.line.transactions()),
            open: count(self.connections.count().max(state.running)),
        }
    }

    fn waiting_max(&self, state: &State) -> usize {
        let rate = state.pace.limits(self.shared.clock.instant()).and_then(|limits| limits.rate);
        rate.map_or(WAITING_MAX, |rate| {
            ((rate * WAITING_SECONDS) as usize).clamp(WAITING_MIN, WAITING_MAX)
        })
    }

    /// Wakes the next transaction, and calls back messages for which the line has room.
    fn advance(&self, state: &mut State) {
        if let Some(bell) = state.line.first().filter(|_| state.running < state.window) {
            bell.notify_one();
        }
        if !state.parked.is_empty() {
            let room = self.waiting_max(state).saturating_sub(state.line.messages());
            self.shared.released.locked().extend((0..room).map_while(|_| state.parked.pop_first()));
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        let state = self.state.locked();
        state.running > 0 || state.line.first().is_some()
    }

    /// Whether the queue knows something about limits that must not be forgotten.
    pub(super) fn is_paced(&self, now: Instant) -> bool {
        let pace = &self.state.locked().pace;
        pace.matters(now) || pace.limits(now).is_some() && self.connections.count() > 0
    }

    pub(super) fn announce(
        &self,
        node: u64,
        now: Instant,
        unix_seconds: u64,
    ) -> Option<Announcement> {
        let mut state = self.state.locked();
        let demand = self.demand(&state);
        let news = state.pace.announce(node, demand, now, unix_seconds);
        self.allow_connections(&state, now);
        news
    }

    pub(super) fn change_pace(&self, change: impl FnOnce(&mut Pace)) {
        change(&mut self.state.locked().pace);
    }

    pub(super) fn slowdown(&self, now: Instant) -> Option<Slowdown> {
        self.state.locked().pace.slowdown(now).cloned()
    }

    /// Explains why a message waits here, if the destination has throttled us.
    pub(super) fn why_waiting(&self, message: MessageId, now: Instant) -> Option<String> {
        let state = self.state.locked();
        let reply = &state.pace.slowdown(now)?.reason;
        (state.parked.contains(&message) || state.line.has(message)).then(|| {
            format!("not tried yet: the message waits for its turn, because {} is slowed down; last: {reply}", self.name)
        })
    }

    /// Describes the destination if it has throttled us, or if mail is waiting for its limits.
    pub(super) fn report(&self, now: Instant) -> Option<pb::SlowedDestination> {
        let state = self.state.locked();
        let (limits, slowdown) = (state.pace.limits(now)?, state.pace.slowdown(now));
        let waiting = state.line.backlog() + state.parked.len();
        let per_hour = |rate: f64| (rate * 3_600.0).round() as u64;
        let is_long =
            waiting >= WAITING_MIN || limits.rate.is_some_and(|rate| waiting as f64 > rate);
        (slowdown.is_some() || is_long).then(|| pb::SlowedDestination {
            name: self.name.to_string(),
            reply: slowdown.map(|slowdown| slowdown.reason.clone()).unwrap_or_default(),
            connections: limits.connections.unwrap_or(0),
            allowed_per_hour: limits.rate.map_or(0, |rate| per_hour(rate).max(1)),
            delivered_per_hour: per_hour(state.pace.measured(now)),
            waiting: waiting as u64,
        })
    }
}

impl Ticket<'_> {
    fn gate(&self) -> Gate {
        let mut state = self.queue.state.locked();
        let is_first = state.line.first().is_some_and(|first| Arc::ptr_eq(first, &self.bell));
        if is_first { self.queue.pass(&mut state) } else { Gate::Closed }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.locked();
        state.line.leave(self.message, |bell| Arc::ptr_eq(bell, &self.bell));
        self.queue.advance(&mut state);
    }
}

impl DestinationPermit {
    pub(super) fn connections(&self) -> &Connections {
        &self.0.connections
    }

    /// Widens the window by one, because the destination has answered.
    pub(crate) fn answered(&self) {
        let mut state = self.0.state.locked();
        state.window = state.window_max.min(state.window + 1);
        state.pace.delivered(self.0.shared.clock.instant());
    }

    /// Halves the window, because nobody answered for the destination.
    pub(crate) fn unanswered(&self) {
        let mut state = self.0.state.locked();
        state.window = (state.window / 2).max(1);
    }

    /// Slows the destination down on all nodes. `is_of_connection`: the reply came before `MAIL`.
    pub(crate) fn throttled(&self, reply: &str, is_of_connection: bool) {
        self.unanswered();
        counter!("ppsw_delivery_throttled_total").increment(1);
        let Queue { name, shared, connections, state } = &*self.0;
        let open = u32::try_from(connections.count()).unwrap_or(0);
        if state.locked().pace.throttled(reply, is_of_connection, open, shared.clock.instant()) {
            tracing::info!(destination = %name, reply, "slowing down, because the destination throttles us");
        }
    }
}

impl Drop for DestinationPermit {
    fn drop(&mut self) {
        let mut state = self.0.state.locked();
        state.running -= 1;
        self.0.advance(&mut state);
    }
}
