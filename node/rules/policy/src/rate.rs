//! Enforces the rate limits of the policy (`rate-over`) across the cluster.
//!
//! An *event* is whatever a rule limits, such as a message or a recipient. Events are counted by
//! *key*, such as a client, sender or user, and each needs a *token*. Every node owns a part of the
//! tokens of each key, which it may use without asking. When it runs low, it borrows tokens from
//! the others in advance. An event waits for other nodes only if it would otherwise be refused.
//!
//! [`table`] holds the counters, [`counter`] does the arithmetic, and [`search`] looks for tokens
//! on other nodes. The caller carries the requests between the nodes, and saves the counters.

mod counter;
mod search;
mod table;

use std::{
    num::NonZeroU32,
    sync::Mutex,
    time::{Duration, Instant},
};

use ppsw_base::{Clock as _, MutexExt as _, NodeId, SystemClock};
use sha2::{Digest, Sha256};
use tokio::sync::Notify;

pub use counter::Balance;
use table::Table;
pub use table::{Request, Requests, Saved, Share};

/// At most `times` events in `time`. A burst of `times` is allowed, and then one event in each
/// `time / times`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Rate {
    pub times: NonZeroU32,
    /// At least one nanosecond for each event.
    pub time: Duration,
}

/// Identifies a rate and a key on all nodes.
pub type CounterId = [u8; 16];

/// Names the counter to which an event is charged, so that the event can be refunded later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Charge {
    rate: Rate,
    id: CounterId,
}

/// A node's reply to a request about one counter.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Answer {
    /// The number of tokens that the node lends. Each token permits one event.
    pub lent: u32,
    /// The number of events at that node, decaying exponentially over the period of the rate.
    pub recent: f64,
}

/// Whether an event keeps to its rate. Only an event within the rate is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RateOutcome {
    Within,
    Over,
    /// The rest of the limit may be on a node that does not answer, or was lost in a restart.
    Unknown,
}

/// How long an event waits at most, even if other sessions keep taking the tokens that arrive.
const WAIT_MAX: Duration = search::ANSWER_TIME_MAX.saturating_mul(2);

/// Pause before a node looks again whether others have answered.
const ANSWER_PAUSE: Duration = Duration::from_millis(2);

/// Counts events by rate and key. Each node has one.
#[derive(Debug, Default)]
pub struct Rates {
    table: Mutex<Table>,
    /// Wakes [`Self::wanted`].
    wanted: Notify,
}

impl Rate {
    /// Parses a rate such as `100/1h`. `parse_period` parses the part after the slash.
    pub fn parse(text: &str, parse_period: impl Fn(&str) -> Option<Duration>) -> Option<Self> {
        let (times, period) = text.split_once('/')?;
        Self::new(times.parse().ok()?, parse_period(period)?)
    }

    /// Returns `None` if `times` is 0, or leaves less than a nanosecond for each event.
    pub fn new(times: u32, time: Duration) -> Option<Self> {
        let rate = Self { times: NonZeroU32::new(times)?, time };
        if rate.event_interval().is_zero() { None } else { Some(rate) }
    }

    /// Returns the interval between two events at the sustained rate.
    fn event_interval(&self) -> Duration {
        self.time / self.times.get()
    }

    /// Returns the id of the counter for `key` at this rate. It is a hash, so the length of the key
    /// does not matter, and other nodes learn no addresses.
    fn id(&self, key: &str) -> CounterId {
        let mut hash = Sha256::new();
        hash.update(self.times.get().to_be_bytes());
        hash.update(self.time.as_nanos().to_be_bytes());
        hash.update(key);
        let mut id = CounterId::default();
        id.copy_from_slice(&hash.finalize()[..size_of::<CounterId>()]);
        id
    }
}

impl Charge {
    pub(crate) fn new(rate: Rate, key: &str) -> Self {
        Self { rate, id: rate.id(key) }
    }
}

impl Rates {
    /// Counts one event of `key` and returns true if it exceeds the rate, or may do so. Events
    /// beyond the rate do not count.
    pub async fn is_over(&self, rate: Rate, key: &str) -> bool {
        self.charge(Charge::new(rate, key)).await != RateOutcome::Within
    }

    /// Takes back an event, because its mail was not accepted.
    pub fn refund(&self, Charge { rate, id }: Charge) {
        self.with_table(|table, now| table.refund(rate, id, now));
    }

    /// Counts an event if it is within the rate. While the outcome depends on answers from other
    /// nodes, this polls the table, for at most [`WAIT_MAX`].
    pub(crate) async fn charge(&self, Charge { rate, id }: Charge) -> RateOutcome {
        let deadline = SystemClock.instant() + WAIT_MAX;
        loop {
            if let Some(outcome) = self.with_table(|table, now| table.charge(rate, id, now)) {
                return outcome;
            }
            if SystemClock.instant() >= deadline {
                return RateOutcome::Unknown;
            }
            tokio::time::sleep(ANSWER_PAUSE).await;
        }
    }

    /// Counts an event that happens although its outcome is [`RateOutcome::Unknown`], so that this node
    /// at least keeps to the rate by itself.
    pub(crate) fn overdraw(&self, Charge { id, .. }: Charge) {
        self.with_table(|table, _| table.overdraw(id));
    }

    /// Starts to borrow tokens for `key` if this node has few, so that expected events need not
    /// wait for them. No event is counted.
    pub fn expect(&self, rate: Rate, key: &str) {
        let id = rate.id(key);
        self.with_table(|table, now| table.expect(rate, id, now));
    }

    /// Divides all limits among `nodes`, which every node must list in the same order. `own` is the
    /// id of this node.
    pub fn share_among(&self, nodes: &[NodeId], own: NodeId) {
        self.with_table(|table, _| table.share_among(nodes, own));
    }

    /// Waits until [`Self::requests`] may have something to send to other nodes.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    /// Takes the pending requests, which ask other nodes for tokens or return unused ones.
    pub fn requests(&self) -> Requests {
        self.with_table(Table::requests)
    }

    /// Lends tokens to another node. Each [`Share`] of its request names one counter, and gets one
    /// answer.
    pub fn lend(&self, shares: &[Share]) -> Vec<Answer> {
        self.with_table(|table, now| shares.iter().map(|share| table.lend(share, now)).collect())
    }

    /// Credits the counters with the tokens that the node `from` has lent in answer to `request`.
    pub fn borrow(&self, from: NodeId, request: &Request, answers: &[Answer]) {
        self.with_table(|table, now| table.borrow(from, request, answers, now));
    }

    /// Returns the counters that should outlast a restart, or only those that have changed since
    /// the last call.
    pub fn save(&self, only_changed: bool) -> Vec<Saved> {
        self.with_table(|table, now| table.save(only_changed, now))
    }

    /// Takes over the counters of an earlier process. Of several with one id, the last one counts.
    pub fn restore(&self, saved: impl IntoIterator<Item = Saved>) {
        self.with_table(|table, now| saved.into_iter().for_each(|saved| table.restore(saved, now)));
    }

    /// Runs `act` under the lock, and wakes [`Self::wanted`] if that has left requests to send.
    fn with_table<T>(&self, act: impl FnOnce(&mut Table, Instant) -> T) -> T {
        let mut table = self.table.locked();
        let now = SystemClock.instant();
        let result = act(&mut table, now);
        if table.has_requests(now) {
            self.wanted.notify_one();
        }
        result
    }
}

#[cfg(test)]
mod tests;
