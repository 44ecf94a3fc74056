//! Finds out whether a key has exceeded its rate when this node has no token left. The caller
//! supplies the time. A token permits one event, and the nodes lend tokens to each other.
//!
//! The tokens may be on other nodes, on loan, or on their way between two nodes. So the search asks
//! all other nodes in rounds, until they all keep answering with nothing. Even then, the tokens may
//! have been lost in a restart, so the rate is exceeded only if the nodes' events add up to it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use ppsw_base::NodeId;

use super::RateOutcome;

/// The first round makes the other nodes return their loans, and the second or third finds these
/// tokens with their owners. The rest allow for a busy node.
const ROUNDS: u8 = 5;

/// A node that leaves a request unanswered for this long is silent, and nobody waits for it.
pub(super) const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);

/// The other nodes, each with the time since which it has owed an answer, if it owes one.
#[derive(Debug, Default)]
pub(super) struct Peers(BTreeMap<NodeId, Option<Instant>>);

impl Peers {
    pub(super) fn new(nodes: impl Iterator<Item = NodeId>) -> Self {
        Self(nodes.map(|node| (node, None)).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// Notes that a node owes an answer. If it owes one already, the earlier time is kept.
    pub(super) fn record_request(&mut self, node: NodeId, now: Instant) {
        self.0.entry(node).and_modify(|since| *since = since.or(Some(now)));
    }

    pub(super) fn record_answer(&mut self, node: NodeId) {
        self.0.entry(node).and_modify(|since| *since = None);
    }

    /// Whether an answer of this node can be expected.
    pub(super) fn is_responsive(&self, node: NodeId, now: Instant) -> bool {
        let Some(waiting_since) = self.0.get(&node) else { return false };
        waiting_since.is_none_or(|since| now < since + ANSWER_TIME_MAX)
    }
}

/// A search for the tokens of one counter.
#[derive(Debug)]
pub(super) struct Search {
    /// The number of rounds begun so far.
    rounds: u8,
    /// When the current round began.
    round_started_at: Instant,
    /// Nodes that have not answered in the current round.
    pending: Vec<NodeId>,
    /// The recent events that the other nodes have reported in the current round.
    recent_events: f64,
    /// A node has missed a round, and may have tokens.
    is_incomplete: bool,
    /// How long the answers of a round remain valid.
    lifetime: Duration,
    /// When a new search has to begin.
    expires_at: Instant,
}

/// The next step of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The other nodes must be asked, and the event waits for them.
    Ask,
    /// Answers of the current round are still outstanding.
    Wait,
    Ended(RateOutcome),
}

impl Search {
    pub(super) fn new(lifetime: Duration, now: Instant) -> Self {
        let pending = Vec::new();
        Self {
            rounds: 0,
            round_started_at: now,
            pending,
            recent_events: 0.0,
            is_incomplete: false,
            lifetime,
            expires_at: now,
        }
    }

    pub(super) fn has_expired(&self, now: Instant) -> bool {
        self.expires_at < now
    }

    /// Starts the next round once all answers are in, or ends the search after the last one.
    /// The rate is exceeded if the other nodes have had more than `events_allowed` recent events.
    pub(super) fn step(&mut self, peers: &Peers, events_allowed: f64, now: Instant) -> Progress {
        self.skip_silent(peers, now);
        if !self.pending.is_empty() {
            return Progress::Wait;
        }
        if self.rounds == ROUNDS {
            let is_over = !self.is_incomplete && self.recent_events > events_allowed;
            return Progress::Ended(if is_over { RateOutcome::Over } else { RateOutcome::Unknown });
        }

        self.rounds += 1;
        self.round_started_at = now;
        self.recent_events = 0.0;
        self.pending = peers.nodes().collect();
        // A request can get lost although its node answers later ones.
        self.expires_at = now + 2 * ANSWER_TIME_MAX;
        self.skip_silent(peers, now);
        Progress::Ask
    }

    /// Notes that a node had nothing to lend in answer to a request made at `requested_at`. Late
    /// answers to earlier rounds are ignored.
    pub(super) fn record_empty_answer(
        &mut self,
        node: NodeId,
        recent_events: f64,
        requested_at: Instant,
        now: Instant,
    ) {
        if requested_at < self.round_started_at {
            return;
        }
        let was_pending = self.remove_pending(|pending| pending == node, now);
        if was_pending {
            self.recent_events += recent_events;
        }
    }

    /// Stops waiting for unresponsive nodes. If there are any, the search becomes incomplete.
    fn skip_silent(&mut self, peers: &Peers, now: Instant) {
        let has_skipped = self.remove_pending(|node| !peers.is_responsive(node, now), now);
        self.is_incomplete |= has_skipped;
    }

    /// Stops waiting for the selected nodes, and returns whether there were any. If this completes
    /// the round, its answers remain valid for `lifetime` from now.
    fn remove_pending(&mut self, should_remove: impl Fn(NodeId) -> bool, now: Instant) -> bool {
        let has_removed = self.pending.extract_if(.., |node| should_remove(*node)).count() > 0;
        if has_removed && self.pending.is_empty() {
            self.expires_at = now + self.lifetime;
        }
        has_removed
    }
}
