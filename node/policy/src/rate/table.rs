//! All counters of a node, and its requests to other nodes. Pure: the caller says what time it is.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;

use super::{
    CounterId, Rate,
    counter::{Counter, Part},
};
use crate::sweep::sweep_before_growth;

/// Maximum number of counters, about 40 MB. While there are so many, new keys are not limited.
pub(super) const COUNTERS_MAX: usize = 200_000;

/// Pause between two searches for counters that can go, each of which takes some milliseconds.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// Counters in one request to each node, which takes less than a millisecond to answer.
const REQUEST_MAX: usize = 1_000;

/// A counter about which a node asks another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    pub rate: Rate,
    pub id: CounterId,
    /// Tokens that were lent before, and are given back.
    pub back: u32,
    /// Whether tokens are wanted.
    pub wants: bool,
}

/// Requests by node.
pub type Requests = BTreeMap<NodeId, Vec<Share>>;

#[derive(Debug, Default)]
pub(super) struct Table {
    counters: HashMap<CounterId, Counter>,
    /// All nodes that share the limits, in order. Empty: this one is alone.
    nodes: Vec<NodeId>,
    /// Index of this node.
    place: usize,
    /// Counters that need tokens of others.
    asking: VecDeque<CounterId>,
    /// When borrowed tokens go back.
    loans: VecDeque<(Instant, CounterId)>,
    swept: Option<Instant>,
}

impl Table {
    pub(super) fn share_among(&mut self, nodes: &[NodeId], own: NodeId) {
        let place = nodes.iter().position(|node| *node == own);
        // A node that does not belong to the others yet counts alone.
        let nodes = if place.is_some() { nodes } else { &[] };
        if self.nodes != nodes {
            nodes.clone_into(&mut self.nodes);
        }
        self.place = place.unwrap_or(0);
    }

    /// Returns `None` if other nodes must answer first: then ask again a little later.
    pub(super) fn is_over(&mut self, rate: Rate, id: CounterId, now: Instant) -> Option<bool> {
        let (part, shared) = (self.part(rate, id, self.place), self.nodes.len() > 1);
        if part.is_empty() {
            self.expect(rate, id, now);
        }
        let Some(counter) = self.counter(rate, id, now) else {
            metrics::counter!("ppsw_rates_not_counted_total").increment(1);
            return Some(false);
        };
        if part.is_empty() && counter.awaits_answer(now) {
            return None;
        }
        let over = counter.is_over(part, now);
        if shared && counter.asks(part, now) {
            self.asking.push_back(id);
        }
        Some(over)
    }

    pub(super) fn refund(&mut self, rate: Rate, id: CounterId, now: Instant) {
        let part = self.part(rate, id, self.place);
        if let Some(counter) = self.counters.get_mut(&id) {
            counter.refund(part, now);
        }
    }

    pub(super) fn expect(&mut self, rate: Rate, id: CounterId, now: Instant) {
        let part = self.part(rate, id, self.place);
        if self.nodes.len() > 1
            && self.counter(rate, id, now).is_some_and(|counter| counter.asks(part, now))
        {
            self.asking.push_back(id);
        }
    }

    /// Whether [`Self::requests`] would ask for something.
    pub(super) fn asks(&self) -> bool {
        !self.asking.is_empty()
    }

    pub(super) fn requests(&mut self, now: Instant) -> Requests {
        let mut requests = Requests::new();
        let place = self.place;
        let asking = self.asking.len().min(REQUEST_MAX);
        for id in self.asking.drain(..asking) {
            let Some(counter) = self.counters.get(&id) else { continue };
            let share = Share { rate: counter.rate(), id, back: 0, wants: true };
            let others = self.nodes.iter().enumerate().filter(|(at, _)| *at != place);
            others.for_each(|(_, node)| requests.entry(*node).or_default().push(share));
        }
        for _ in 0..REQUEST_MAX {
            let Some((_, id)) = self.loans.pop_front_if(|(until, _)| *until <= now) else { break };
            let Some(counter) = self.counters.get_mut(&id) else { continue };
            for (node, back) in counter.give_back(now) {
                let share = Share { rate: counter.rate(), id, back, wants: false };
                requests.entry(node).or_default().push(share);
            }
        }
        requests
    }

    pub(super) fn lend(&mut self, share: &Share, now: Instant) -> u32 {
        let part = self.part(share.rate, share.id, self.place);
        let counter = self.counter(share.rate, share.id, now);
        counter.map_or(0, |counter| counter.lend(part, share.back, share.wants, now))
    }

    pub(super) fn borrow(&mut self, from: NodeId, share: &Share, lent: u32, now: Instant) {
        let Some(place) = self.nodes.iter().position(|node| *node == from) else { return };
        let part = self.part(share.rate, share.id, place);
        let counter = self.counters.get_mut(&share.id).filter(|_| share.wants);
        if let Some(until) = counter.and_then(|counter| counter.borrow(from, part, lent, now)) {
            self.loans.push_back((until, share.id));
        }
    }

    /// Returns what the node at `place` owns.
    fn part(&self, rate: Rate, id: CounterId, place: usize) -> Part {
        part_of(rate, id, &self.nodes, place)
    }

    /// Returns a counter, which is created if there is none. `None`: there are too many.
    fn counter(&mut self, rate: Rate, id: CounterId, now: Instant) -> Option<&mut Counter> {
        if self.counters.len() >= COUNTERS_MAX && !self.counters.contains_key(&id) {
            self.sweep(now);
            if self.counters.len() >= COUNTERS_MAX {
                return None;
            }
        }
        sweep_before_growth(&mut self.counters, |id, counter| {
            !counter.is_obsolete(part_of(counter.rate(), *id, &self.nodes, self.place), now)
        });
        let part = self.part(rate, id, self.place);
        Some(self.counters.entry(id).or_insert_with(|| Counter::new(rate, part, now)))
    }

    /// Removes the counters that nobody would miss.
    fn sweep(&mut self, now: Instant) {
        if self.swept.is_some_and(|swept| now < swept + SWEEP_PAUSE) {
            return;
        }
        self.swept = Some(now);
        self.counters.retain(|id, counter| {
            !counter.is_blank(part_of(counter.rate(), *id, &self.nodes, self.place), now)
        });
    }
}

fn part_of(rate: Rate, id: CounterId, nodes: &[NodeId], place: usize) -> Part {
    let [a, b, c, d, ..] = id;
    let seed = u32::from_be_bytes([a, b, c, d]);
    Part::new(rate, nodes.len() as u64, place as u64, seed.into())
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
        assert_eq!(table.is_over(long, long.id("a"), now), Some(false));
        for key in 0..5_000 {
            now += Duration::from_secs(1);
            assert_eq!(table.is_over(short, short.id(&key.to_string()), now), Some(false));
        }
        assert!(table.counters.len() < 500, "{}", table.counters.len());
        assert_eq!(table.is_over(long, long.id("a"), now), Some(true));
    }
}
