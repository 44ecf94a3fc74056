//! Divides the limits of a destination among the nodes that have mail for it. This module does no
//! I/O.
//!
//! Each of these nodes announces its demand several times a second, and all compute the same
//! shares. A node *claims* its share of the connections, and uses it only after the others have
//! heard the claim, so two nodes never count on the same connection. It spaces its messages by its
//! share of the rate. Nodes also announce how much of the rate they have spent, which keeps the
//! average right when messages are so rare that the nodes seldom want to send at the same time.
//!
//! The rate is accounted for as time. At 10 messages a second, each message of any node costs 100
//! ms, by which it moves `rate_used_until` forward. No message starts while that instant is more
//! than [`LEAD_MAX`] in the future.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::slowdown::{Slowdown, SlowdownCause, ThrottlingReply};

/// Transactions at once with one destination on a node: enough to be fast, few enough to be polite.
pub(super) const CONNECTIONS_MAX: u32 = 20;

/// A node that has been silent for this long loses its share.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// Demand beyond this does not increase a node's share of the rate, so busy nodes have equal
/// shares.
const WEIGHT_MAX: u32 = 8;

/// How far the cluster may be ahead of its rate. It must cover the delay of announcements.
const LEAD_MAX: Duration = Duration::from_millis(500);

/// How much time a node may make up after it has started a transaction late.
const SLACK: Duration = Duration::from_millis(20);

/// How often mail that waits for a connection looks again, because other nodes change their claims.
const CLAIM_POLL: Duration = Duration::from_millis(50);

/// If there are fewer connections than nodes, the nodes take turns of this many seconds.
const TURN_SECONDS: u64 = 10;

/// Limits for the whole cluster. `None` means that there is no such limit.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Limits {
    pub(super) connections: Option<u32>,
    /// Messages a second.
    pub(super) rate: Option<f64>,
}

/// A node's current use of a destination.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    /// Transactions that run or wait.
    pub(super) wanted_connections: u32,
    /// Connections that are open or about to be.
    pub(super) open_connections: u32,
}

/// The state of a queue, as far as its limits depend on it.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueLoad {
    pub(super) demand: Demand,
    pub(super) running: u32,
    pub(super) is_only_node: bool,
    pub(super) now: Instant,
}

/// A node's announcement to the others about its use of a destination.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Announcement {
    pub(super) wanted_connections: u32,
    /// Connections that the node has or claims.
    pub(super) claimed_connections: u32,
    pub(super) open_connections: u32,
    /// The time that its messages since the last announcement take at the rate of the cluster.
    pub(super) rate_time_used: Duration,
    pub(super) delivered: u32,
    pub(super) slowdown: Option<Slowdown>,
}

/// The last announcement of another node.
#[derive(Debug)]
struct Peer {
    wanted_connections: u32,
    claimed_connections: u32,
    open_connections: u32,
    last_announcement: Instant,
}

/// The connections that this node claimed in its last two announcements.
#[derive(Clone, Copy, Debug, Default)]
struct Claims {
    previous: u32,
    latest: u32,
}

impl Claims {
    /// Returns the smaller claim, because the other nodes may have heard only the previous one.
    fn usable(self) -> u32 {
        self.previous.min(self.latest)
    }
}

/// A count in which each event weighs less by a factor of e every second. With a steady stream of
/// events, it approaches their number per second.
#[derive(Clone, Copy, Debug)]
struct DecayingCount {
    count: f64,
    computed_at: Instant,
}

/// This node's view of the limits for a destination, or for the mail under one of its throttles.
#[derive(Debug)]
pub(super) struct RateLimiter {
    /// The limits in the policy.
    configured: Limits,
    /// The limits that were learned from throttling replies.
    slowdown: Option<Slowdown>,
    /// The other nodes that use the destination, by node id.
    peers: BTreeMap<u64, Peer>,
    claims: Claims,
    /// The time by which the rate would have allowed all messages that the nodes have started.
    rate_used_until: Instant,
    /// When this node started its last message.
    last_start: Option<Instant>,
    /// Deliveries of all nodes.
    recent_deliveries: DecayingCount,
    /// This and `delivered` are collected for the next [`Announcement`].
    rate_time_used: Duration,
    delivered: u32,
    /// The next announcement must be sent even if this node has no demand.
    needs_announcement: bool,
}

impl RateLimiter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            configured: Limits::default(),
            slowdown: None,
            peers: BTreeMap::new(),
            claims: Claims::default(),
            rate_used_until: now,
            last_start: None,
            recent_deliveries: DecayingCount { count: 0.0, computed_at: now },
            rate_time_used: Duration::ZERO,
            delivered: 0,
            needs_announcement: false,
        }
    }

    /// Returns a limiter for a part of this mail. It inherits the measured rate of deliveries.
    pub(super) fn for_throttle(&self, now: Instant) -> Self {
        Self { recent_deliveries: self.recent_deliveries, ..Self::new(now) }
    }

    /// Takes the limits of the policy.
    ///
    /// If they have changed, a pause that the old rate has caused is cut to what the new one
    /// demands. Otherwise, after an operator has raised a rate of one message an hour, mail could
    /// still wait for the rest of that hour.
    pub(super) fn configure(&mut self, limits: Limits, now: Instant) {
        if self.configured == limits {
            return;
        }
        self.configured = limits;
        let Some(rate) = self.limits(now).and_then(|limits| limits.rate) else { return };
        // Each node may just have started a message.
        let nodes = self.active_peers(now).count() + 1;
        let longest_pause = LEAD_MAX + capped_duration(nodes as f64 / rate);
        self.rate_used_until = self.rate_used_until.min(now + longest_pause);
    }

    /// Returns how long the limits keep this node from starting a transaction.
    pub(super) fn time_until_allowed(&self, load: QueueLoad) -> Duration {
        let Some(limits) = self.limits(load.now) else { return Duration::ZERO };
        let delay = self.rate_delay(limits, load.demand, load.now);
        // A configured rate needs a claim too, even if connections are unlimited. Waiting for the
        // claim makes the node announce its demand first, or it would take the whole rate for
        // itself.
        let needs_claim = limits.connections.is_some() || self.configured.rate.is_some();
        if needs_claim && load.running >= self.connections(limits, load.is_only_node, load.now) {
            return delay.max(CLAIM_POLL);
        }
        delay
    }

    /// Counts a transaction that is about to start.
    pub(super) fn charge(&mut self, load: QueueLoad) {
        if let Some(limits) = self.limits(load.now) {
            self.start(limits, load.demand, load.now);
        }
    }

    /// Takes back [`Self::charge`] for a transaction that has not started.
    pub(super) fn refund(&mut self, now: Instant) {
        let Some(rate) = self.limits(now).and_then(|limits| limits.rate) else { return };
        let cost = capped_duration(1.0 / rate);
        self.rate_used_until = self.rate_used_until.checked_sub(cost).unwrap_or(now);
        self.rate_time_used = self.rate_time_used.saturating_sub(cost);
        self.last_start = None;
    }

    /// Records whether it is still unproven that the refusals behind the slowdown are about the
    /// rate.
    pub(super) fn set_tentative(&mut self, is_tentative: bool) {
        if let Some(slowdown) = &mut self.slowdown {
            slowdown.is_tentative = is_tentative;
            self.needs_announcement = true;
        }
    }

    pub(super) const fn needs_announcement(&self) -> bool {
        self.needs_announcement
    }

    pub(super) fn slowdown(&self, now: Instant) -> Option<&Slowdown> {
        self.slowdown.as_ref().filter(|slowdown| slowdown.is_active(now))
    }

    /// Returns the stricter of the configured and the learned limits, or `None` if there are none.
    pub(super) fn limits(&self, now: Instant) -> Option<Limits> {
        let Limits { connections, rate } = self.configured;
        let Some(slowdown) = self.slowdown(now) else {
            if self.configured == Limits::default() {
                return None;
            }
            return Some(self.configured);
        };
        let connections = match (connections, slowdown.connections()) {
            (Some(configured), Some(learned)) => Some(configured.min(learned)),
            (configured, learned) => configured.or(learned),
        };
        Some(Limits { connections, rate: Some(rate.unwrap_or(f64::MAX).min(slowdown.rate())) })
    }

    /// Returns the connections that this node may have now.
    pub(super) fn connections(&self, limits: Limits, is_only_node: bool, now: Instant) -> u32 {
        let claimed = if is_only_node { CONNECTIONS_MAX } else { self.claims.usable() };
        claimed.min(self.unclaimed_connections(limits, now))
    }

    /// Returns how long the rate keeps this node from starting a transaction.
    pub(super) fn rate_delay(&self, limits: Limits, demand: Demand, now: Instant) -> Duration {
        let Some(rate) = limits.rate else { return Duration::ZERO };
        let cluster_delay = self.rate_used_until.saturating_duration_since(now + LEAD_MAX);
        let Some(next) = self.next_start(rate, demand, now) else { return cluster_delay };
        cluster_delay.max(next.saturating_duration_since(now))
    }

    /// Charges one message to the rate of the cluster and to this node's share of it.
    pub(super) fn start(&mut self, limits: Limits, demand: Demand, now: Instant) {
        let Some(rate) = limits.rate else { return };
        // Count the next interval from when this message was due, not from now, so that a timer
        // that fires a little late does not lower the rate. At most `SLACK` is made up in this way,
        // so an idle node cannot save up for a burst.
        let earliest_start = now.checked_sub(SLACK).unwrap_or(now);
        self.last_start = match self.next_start(rate, demand, now) {
            Some(next) => Some(next.max(earliest_start)),
            None => Some(now),
        };
        let cost = capped_duration(1.0 / rate);
        self.rate_used_until = self.rate_used_until.max(now) + cost;
        self.rate_time_used += cost;
    }

    /// Counts a transaction that the destination has answered without throttling.
    pub(super) fn note_delivery(&mut self, now: Instant) {
        self.count_deliveries(1, now);
        if self.limits(now).is_some() {
            self.delivered = self.delivered.saturating_add(1);
        }
    }

    /// Slows down after a throttling reply. `own_connections` counts the connections of this node.
    /// Returns whether this begins a slowdown.
    pub(super) fn slow_down(
        &mut self,
        (text, cause): (&str, SlowdownCause),
        is_connection_refusal: bool,
        own_connections: u32,
        now: Instant,
    ) -> bool {
        let connections = own_connections
            + self.active_peers(now).map(|(_, peer)| peer.open_connections).sum::<u32>();
        let reply = ThrottlingReply {
            text,
            cause,
            is_connection_refusal,
            connections,
            rate: self.measured_rate(now),
        };
        let is_first = self.slowdown(now).is_none();
        if let Some(slowdown) = Slowdown::after(self.slowdown.as_ref(), &reply, now) {
            self.slowdown = Some(slowdown);
            self.delivered = 0;
            self.needs_announcement = true;
        }
        is_first
    }

    pub(super) fn lift_slowdown(&mut self, now: Instant) {
        if let Some(slowdown) = &mut self.slowdown
            && slowdown.is_active(now)
        {
            slowdown.lift(now);
            self.rate_used_until = now;
            self.needs_announcement = true;
        }
    }

    /// Returns the deliveries of all nodes in a second.
    pub(super) fn measured_rate(&self, now: Instant) -> f64 {
        let DecayingCount { count, computed_at } = self.recent_deliveries;
        count * (-now.saturating_duration_since(computed_at).as_secs_f64()).exp()
    }

    /// Renews the claim of `node`, which is this one. The caller must have delivered the last
    /// announcement. Returns `None` if there is nothing to say.
    pub(super) fn announce(
        &mut self,
        node: u64,
        demand: Demand,
        now: Instant,
        unix_seconds: u64,
    ) -> Option<Announcement> {
        self.peers.retain(|_, peer| now < peer.last_announcement + SILENCE_MAX);
        let has_demand = demand.wanted_connections > 0 || demand.open_connections > 0;
        let limits = if has_demand { self.limits(now) } else { None };
        let mut claim = 0;
        if let Some(limits) = limits {
            let share = self.own_share(limits, node, demand, unix_seconds / TURN_SECONDS);
            // Another node may still claim part of this share. That part is taken only after the
            // other node has announced a lower claim.
            claim = share.min(self.unclaimed_connections(limits, now));
        }
        self.claims = Claims { previous: self.claims.latest, latest: claim };

        // While this node has demand under a limit, the flag stays set for the next call. So one
        // more announcement follows when the demand ends, and its zeros give the share back without
        // the others having to wait for `SILENCE_MAX`.
        let was_announcement_due =
            std::mem::replace(&mut self.needs_announcement, limits.is_some());
        let rate_time_used = std::mem::take(&mut self.rate_time_used);
        let delivered = std::mem::take(&mut self.delivered);
        let Demand { wanted_connections, open_connections } =
            if limits.is_some() { demand } else { Demand::default() };
        if !was_announcement_due && !self.needs_announcement && rate_time_used.is_zero() {
            return None;
        }
        Some(Announcement {
            wanted_connections,
            // When a share shrinks, the connections beyond it do not close at once. They stay
            // claimed until they do, or the cluster could exceed the limit.
            claimed_connections: claim.max(open_connections),
            open_connections,
            rate_time_used,
            delivered,
            slowdown: self.slowdown.clone(),
        })
    }

    /// Returns the connections that are due to `node`, which is this one.
    fn own_share(&self, limits: Limits, node: u64, demand: Demand, turn: u64) -> u32 {
        let Some(limit) = limits.connections else { return CONNECTIONS_MAX };
        let mut wanted = BTreeMap::new();
        for (id, peer) in &self.peers {
            wanted.insert(*id, peer.wanted_connections);
        }
        wanted.insert(node, demand.wanted_connections);
        share_connections(limit, &wanted, node, turn)
    }

    pub(super) fn apply_announcement(
        &mut self,
        node: u64,
        announcement: Announcement,
        now: Instant,
    ) {
        let Announcement {
            wanted_connections,
            claimed_connections,
            open_connections,
            rate_time_used,
            delivered,
            slowdown,
        } = announcement;
        if wanted_connections > 0 || claimed_connections > 0 {
            self.peers.insert(
                node,
                Peer {
                    wanted_connections,
                    claimed_connections,
                    open_connections,
                    last_announcement: now,
                },
            );
        } else {
            self.peers.remove(&node);
        }
        self.rate_used_until = self.rate_used_until.max(now) + rate_time_used;
        self.count_deliveries(delivered, now);
        if let Some(slowdown) = slowdown {
            self.adopt(slowdown);
        }
    }

    /// Merges a slowdown that was learned elsewhere into this node's own.
    pub(super) fn adopt(&mut self, slowdown: Slowdown) {
        match &mut self.slowdown {
            Some(own) => own.merge(slowdown),
            None => self.slowdown = Some(slowdown),
        }
    }

    /// Whether forgetting this would let the cluster exceed a limit.
    pub(super) fn has_state_to_remember(&self, now: Instant) -> bool {
        self.slowdown(now).is_some()
            || self.rate_used_until > now
            || self.active_peers(now).next().is_some()
    }

    fn count_deliveries(&mut self, deliveries: u32, now: Instant) {
        let count = self.measured_rate(now) + f64::from(deliveries);
        self.recent_deliveries = DecayingCount { count, computed_at: now };
        if let Some(slowdown) = &mut self.slowdown {
            slowdown.deliveries_since_reduction += u64::from(deliveries);
        }
    }

    /// Returns the other nodes that have been heard from recently.
    fn active_peers(&self, now: Instant) -> impl Iterator<Item = (&u64, &Peer)> {
        self.peers.iter().filter(move |(_, peer)| now < peer.last_announcement + SILENCE_MAX)
    }

    /// Returns the connections that the other nodes leave, or `u32::MAX` if there is no limit.
    fn unclaimed_connections(&self, limits: Limits, now: Instant) -> u32 {
        let claimed = self.active_peers(now).map(|(_, peer)| peer.claimed_connections).sum();
        limits.connections.map_or(u32::MAX, |limit| limit.saturating_sub(claimed))
    }

    /// Returns when this node's share of the rate allows its next message, if it has started one.
    /// At 10 messages a second, a node with 2 of a total weight of 8 starts one every 0.4 s.
    fn next_start(&self, rate: f64, demand: Demand, now: Instant) -> Option<Instant> {
        let mut peer_weight = 0_u32;
        for (_, peer) in self.active_peers(now) {
            // A peer without a connection cannot send, so a share of the rate would be wasted on
            // it.
            if peer.claimed_connections > 0 {
                peer_weight += peer.wanted_connections.min(WEIGHT_MAX);
            }
        }
        let own_weight = demand.wanted_connections.clamp(1, WEIGHT_MAX);
        let interval = f64::from(own_weight + peer_weight) / f64::from(own_weight) / rate;
        Some(self.last_start? + capped_duration(interval))
    }
}

/// Deals `limit` connections to the nodes one by one, first as far as they want them, and then
/// evenly. Returns those of `node`. If two nodes want 1 and 5 of 4 connections, they get 1 and 3.
///
/// `wanted` maps node ids to the connections that they want. If there are too few for each to get
/// one, `turn` decides which node is served first.
fn share_connections(limit: u32, wanted: &BTreeMap<u64, u32>, node: u64, turn: u64) -> u32 {
    let order = dealing_order(limit, wanted, turn);
    let mut remaining = limit;
    let mut share = 0;
    for pass in [Pass::Wanted, Pass::Spare] {
        for round in 0..CONNECTIONS_MAX {
            for candidate in order.iter().filter(|it| it.is_served(pass, round)) {
                if remaining == 0 {
                    return share;
                }
                remaining -= 1;
                if candidate.node == node {
                    share += 1;
                }
            }
        }
    }
    share
}

/// Returns the nodes by their ids, rotated by `turn` if some of them will get no connection.
fn dealing_order(limit: u32, wanted: &BTreeMap<u64, u32>, turn: u64) -> Vec<Candidate> {
    let mut order: Vec<_> =
        wanted.iter().map(|(&node, &wants)| Candidate { node, wants }).collect();
    let nodes = order.len() as u64;
    if order.iter().filter(|it| it.wants > 0).count() > limit as usize {
        order.rotate_left((turn % nodes) as usize);
    }
    order
}

/// The connections that one pass of [`share_connections`] deals.
#[derive(Clone, Copy)]
enum Pass {
    Wanted,
    Spare,
}

/// A node, and the number of connections that it wants.
struct Candidate {
    node: u64,
    wants: u32,
}

impl Candidate {
    /// Whether it gets a connection in this round, which serves the nodes that have `round` so far.
    const fn is_served(&self, pass: Pass, round: u32) -> bool {
        match pass {
            Pass::Wanted => round < self.wants,
            Pass::Spare => round >= self.wants,
        }
    }
}

/// Converts seconds to a duration of at most a year, which is far longer than any rate in a policy
/// needs between two messages.
fn capped_duration(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.clamp(0.0, 365.0 * 86_400.0))
}

#[cfg(test)]
#[path = "limiter_tests.rs"]
mod tests;
