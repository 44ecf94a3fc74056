//! All counters of a node, and its requests to other nodes. The caller supplies the time.
//!
//! Nodes share a limit by lending each other tokens (see [`super::counter`]). The table does no I/O,
//! so its caller carries each exchange:
//!
//! 1. [`Table::charge`] and [`Table::expect`] queue the counters that run low.
//! 2. [`Table::requests`] turns that queue, and the loans that have ended, into a request per node.
//! 3. The other node answers each [`Share`] of the request with [`Table::lend`].
//! 4. [`Table::borrow`] gives the lent tokens to the counters here.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;

use super::{
    Answer, CounterId, Rate, RateOutcome,
    counter::{Balance, Counter, Quota},
    search::{Peers, Progress},
};
use crate::sweep::sweep_before_growth;

/// Maximum number of counters, about 40 MB. While there are so many, new keys are not limited.
pub(super) const COUNTERS_MAX: usize = 200_000;

/// Pause between two searches for counters that can go, each of which takes some milliseconds.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// Counters in one request to each node, which takes less than a millisecond to answer.
const COUNTERS_PER_REQUEST_MAX: usize = 1_000;

/// Counters of shorter rates are not saved, because they would have expired after a restart.
const SAVED_TIME_MIN: Duration = Duration::from_secs(60);

/// A counter as it is kept over a restart.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Saved {
    pub rate: Rate,
    pub id: CounterId,
    pub balance: Balance,
}

/// One item of a [`Request`]. It asks for tokens of one counter, or returns some.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    pub rate: Rate,
    pub id: CounterId,
    /// Tokens that were lent before, and are given back.
    pub back: u32,
    /// Whether tokens are wanted.
    pub wants: bool,
}

/// A request to another node, which borrows tokens or gives them back.
#[derive(Debug)]
pub struct Request {
    pub shares: Vec<Share>,
    created_at: Instant,
}

/// Requests by node.
pub type Requests = BTreeMap<NodeId, Request>;

/// The time at which a counter must return the unused tokens of a loan.
#[derive(Debug)]
struct LoanEnd {
    at: Instant,
    id: CounterId,
}

/// The event counters of a node, one for each rate and key. Each event needs one token.
#[derive(Debug, Default)]
pub(super) struct Table {
    counters: HashMap<CounterId, Counter>,
    /// All nodes that share the limits, in order. It is empty if this one counts alone.
    nodes: Vec<NodeId>,
    /// The index of this node in `nodes`, or 0 if it counts alone.
    own_index: usize,
    peers: Peers,
    /// Counters that need tokens of others.
    needing_tokens: VecDeque<CounterId>,
    loan_ends: VecDeque<LoanEnd>,
    /// When [`Self::sweep`] last ran.
    swept_at: Option<Instant>,
}

impl Table {
    /// Sets the nodes that share all limits. `own` is this one.
    pub(super) fn share_among(&mut self, nodes: &[NodeId], own: NodeId) {
        let node_index = nodes.iter().position(|node| *node == own);
        // A node that does not belong to the others yet counts alone.
        let nodes = if node_index.is_some() { nodes } else { &[] };
        if self.nodes != nodes {
            nodes.clone_into(&mut self.nodes);
            self.peers = Peers::new(nodes.iter().copied().filter(|node| *node != own));
        }
        self.own_index = node_index.unwrap_or(0);
    }

    /// Counts an event if it is within the rate. Returns `None` if other nodes must answer first, in
    /// which case the caller tries again a little later.
    pub(super) fn charge(
        &mut self,
        rate: Rate,
        id: CounterId,
        now: Instant,
    ) -> Option<RateOutcome> {
        let quota = self.quota(rate, id, self.own_index);
        let Some((counter, peers)) = self.get_or_create(rate, id, now) else {
            // The table is full, so this key cannot be counted. Its events go unlimited rather than
            // being refused for a rate that they may never have reached.
            metrics::counter!("ppsw_rates_not_counted_total").increment(1);
            return Some(RateOutcome::Within);
        };
        let progress = counter.charge(quota, peers, now);
        // There are two reasons to ask the other nodes. The counter may borrow ahead of need, in
        // which case this event does not wait. Or the event has found no token, and its search
        // begins another round (`Progress::Ask`).
        let is_request_due = !peers.is_empty() && counter.begin_request_if_due(quota, now);
        if is_request_due || progress == Progress::Ask {
            self.needing_tokens.push_back(id);
        }
        match progress {
            Progress::Ended(outcome) => Some(outcome),
            Progress::Ask | Progress::Wait => None,
        }
    }

    /// Counts an event that happens without a token.
    ///
    /// A `warn` rule cannot defer an event whose outcome is unknown, so the event goes ahead.
    /// Counting it lets this node at least notice when its own events exceed the rate.
    pub(super) fn overdraw(&mut self, id: CounterId) {
        self.counters.entry(id).and_modify(Counter::count_event);
    }

    /// Takes back an event that was counted.
    pub(super) fn refund(&mut self, rate: Rate, id: CounterId, now: Instant) {
        let quota = self.quota(rate, id, self.own_index);
        if let Some(counter) = self.counters.get_mut(&id) {
            counter.refund(quota, now);
        }
    }

    /// Borrows tokens ahead of an event, so that it need not wait for them.
    pub(super) fn expect(&mut self, rate: Rate, id: CounterId, now: Instant) {
        let quota = self.quota(rate, id, self.own_index);
        if self.peers.is_empty() {
            return;
        }
        let Some((counter, _)) = self.get_or_create(rate, id, now) else { return };
        if counter.begin_request_if_due(quota, now) {
            self.needing_tokens.push_back(id);
        }
    }

    /// Whether [`Self::requests`] would ask for something, or give something back.
    pub(super) fn has_requests(&self, now: Instant) -> bool {
        !self.needing_tokens.is_empty() || self.loan_ends.front().is_some_and(|end| end.at <= now)
    }

    /// Takes the pending requests for tokens, and the returns of loans that have ended.
    pub(super) fn requests(&mut self, now: Instant) -> Requests {
        let mut requests = Requests::new();
        self.add_token_requests(&mut requests, now);
        self.add_loan_returns(&mut requests, now);
        requests.keys().for_each(|node| self.peers.record_request(*node, now));
        requests
    }

    /// Asks every peer about the counters that need tokens.
    fn add_token_requests(&mut self, requests: &mut Requests, now: Instant) {
        let count = self.needing_tokens.len().min(COUNTERS_PER_REQUEST_MAX);
        for id in self.needing_tokens.drain(..count) {
            let Some(counter) = self.counters.get(&id) else { continue };
            for node in self.peers.nodes() {
                // A node that hangs could lend tokens long after the request has been given up, and
                // they would be lost. It therefore gets a share that neither wants nor returns
                // anything. An answer to that is enough to mark the node as responsive again.
                let wants = self.peers.is_responsive(node, now);
                let share = Share { rate: counter.rate(), id, back: 0, wants };
                add_share(requests, node, share, now);
            }
        }
    }

    /// Gives the unused tokens of the loans that have ended back to their lenders.
    fn add_loan_returns(&mut self, requests: &mut Requests, now: Instant) {
        for _ in 0..COUNTERS_PER_REQUEST_MAX {
            let Some(LoanEnd { id, .. }) = self.loan_ends.pop_front_if(|end| end.at <= now) else {
                break;
            };
            let Some(counter) = self.counters.get_mut(&id) else { continue };
            for (node, back) in counter.give_back(now) {
                let share = Share { rate: counter.rate(), id, back, wants: false };
                add_share(requests, node, share, now);
            }
        }
    }

    /// Answers another node about one counter. If it wants tokens, this node also ends its own
    /// loans, so that their owners can lend them again.
    pub(super) fn lend(&mut self, share: &Share, now: Instant) -> Answer {
        let quota = self.quota(share.rate, share.id, self.own_index);
        let Some((counter, _)) = self.get_or_create(share.rate, share.id, now) else {
            return Answer::default();
        };
        let answer = counter.lend(quota, share.back, share.wants, now);
        if !share.wants {
            return answer;
        }
        let has_tokens_to_return = counter.recall_loans(now);
        if has_tokens_to_return {
            // Only the front of the queue is checked for loans that have ended. The other node
            // needs these tokens now, so they must not wait behind loans that are still running.
            self.loan_ends.push_front(LoanEnd { at: now, id: share.id });
        }
        answer
    }

    /// Takes the answers of the node `from`, one for each share of the request.
    pub(super) fn borrow(
        &mut self,
        from: NodeId,
        request: &Request,
        answers: &[Answer],
        now: Instant,
    ) {
        let Some(node_index) = self.nodes.iter().position(|node| *node == from) else { return };
        // A node that is still starting has no answers.
        if answers.len() != request.shares.len() {
            return;
        }
        self.peers.record_answer(from);
        for (share, answer) in request.shares.iter().zip(answers).filter(|(share, _)| share.wants) {
            let quota = self.quota(share.rate, share.id, node_index);
            let Some(counter) = self.counters.get_mut(&share.id) else { continue };
            if let Some(until) = counter.borrow(from, quota, *answer, request.created_at, now) {
                self.loan_ends.push_back(LoanEnd { at: until, id: share.id });
            }
        }
    }

    /// Returns the counters to keep over a restart, or only those changed since the last call.
    pub(super) fn save(&mut self, only_changed: bool, now: Instant) -> Vec<Saved> {
        let mut saved = Vec::new();
        for (id, counter) in &mut self.counters {
            let rate = counter.rate();
            if rate.time < SAVED_TIME_MIN {
                continue;
            }
            let quota = compute_quota(rate, *id, &self.nodes, self.own_index);
            if let Some(balance) = counter.save(quota, only_changed, now) {
                saved.push(Saved { rate, id: *id, balance });
            }
        }
        saved
    }

    /// Replaces a counter by its saved state. One that has expired is dropped.
    pub(super) fn restore(&mut self, Saved { rate, id, balance }: Saved, now: Instant) {
        self.counters.remove(&id);
        let quota = self.quota(rate, id, self.own_index);
        if self.counters.len() < COUNTERS_MAX
            && let Some(counter) = Counter::restored(rate, quota, balance, now)
        {
            self.counters.insert(id, counter);
        }
    }

    /// Returns the part of a counter's tokens that the node at `node_index` owns.
    fn quota(&self, rate: Rate, id: CounterId, node_index: usize) -> Quota {
        compute_quota(rate, id, &self.nodes, node_index)
    }

    /// Returns a counter, which is created if there is none, and the nodes that it can ask. Returns
    /// `None` if there are too many counters.
    fn get_or_create(
        &mut self,
        rate: Rate,
        id: CounterId,
        now: Instant,
    ) -> Option<(&mut Counter, &Peers)> {
        if self.counters.len() >= COUNTERS_MAX && !self.counters.contains_key(&id) {
            self.sweep(now);
            if self.counters.len() >= COUNTERS_MAX {
                return None;
            }
        }
        self.remove_obsolete_before_growth(now);
        let quota = self.quota(rate, id, self.own_index);
        let counter = self.counters.entry(id).or_insert_with(|| Counter::new(rate, quota, now));
        Some((counter, &self.peers))
    }

    /// Removes counters that have long been idle, if the map would otherwise have to grow.
    fn remove_obsolete_before_growth(&mut self, now: Instant) {
        sweep_before_growth(&mut self.counters, |id, counter| {
            let quota = compute_quota(counter.rate(), *id, &self.nodes, self.own_index);
            !counter.is_obsolete(quota, now)
        });
    }

    /// Removes the counters that behave like new ones, at most once in [`SWEEP_PAUSE`].
    ///
    /// This is the last resort for a full table. Unlike [`Self::remove_obsolete_before_growth`], it
    /// does not require a counter to have been idle for a whole period. The pause keeps a flood of
    /// new keys from causing a scan of the whole table for each of them.
    fn sweep(&mut self, now: Instant) {
        if self.swept_at.is_some_and(|swept_at| now < swept_at + SWEEP_PAUSE) {
            return;
        }
        self.swept_at = Some(now);
        self.counters.retain(|id, counter| {
            !counter.is_blank(compute_quota(counter.rate(), *id, &self.nodes, self.own_index), now)
        });
    }
}

fn add_share(requests: &mut Requests, node: NodeId, share: Share, now: Instant) {
    let request =
        requests.entry(node).or_insert_with(|| Request { shares: Vec::new(), created_at: now });
    request.shares.push(share);
}

/// Computes the quota of a node without borrowing the whole table. The id of the counter decides
/// which nodes get the tokens that cannot be divided evenly.
fn compute_quota(rate: Rate, id: CounterId, nodes: &[NodeId], node_index: usize) -> Quota {
    let [a, b, c, d, ..] = id;
    let seed = u32::from_be_bytes([a, b, c, d]);
    Quota::new(rate, nodes.len() as u64, node_index as u64, seed.into())
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    #[test]
    fn only_obsolete_counters_go_before_the_table_is_full() {
        let short = Rate::new(1, Duration::from_secs(60)).unwrap();
        let long = Rate::new(1, Duration::from_secs(86_400)).unwrap();
        let mut table = Table::default();
        let mut now = SystemClock.instant();
        assert_eq!(table.charge(long, long.id("a"), now), Some(RateOutcome::Within));
        for key in 0..5_000 {
            now += Duration::from_secs(1);
            assert_eq!(
                table.charge(short, short.id(&key.to_string()), now),
                Some(RateOutcome::Within)
            );
        }
        assert!(table.counters.len() < 500, "{}", table.counters.len());
        assert_eq!(table.charge(long, long.id("a"), now), Some(RateOutcome::Over));
    }
}
