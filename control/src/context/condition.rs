//! The knowledge that a node has about its own faults and those of its peers.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId, levels::HEALING_LEVEL};
use ppsw_proto::control::{self as pb, FaultKind};

use super::Context;
use crate::state::fitness::{Checkups, Fitness, falls_short};

/// How long a scanner is tested after it has failed on any node.
const SCANNER_WATCHED: Duration = Duration::from_secs(60);

/// A peer that has missed so many checkups in a row is not asked for help, because mail would wait for it.
const MISSES_MAX: u32 = 2;

/// Peers that are asked about one failure.
const SUBSTITUTES_MAX: usize = 2;

#[derive(Debug, Default)]
pub(crate) struct Condition {
    pub(crate) own: Vec<pb::SelfCheck>,
    pub(crate) peers: Checkups,
    pub(crate) fitness: Fitness,
    /// For each silent peer: the checkups that it has missed in a row.
    pub(crate) misses: BTreeMap<NodeId, u32>,
    /// The checks that this node's resolver is known to fail by its own fault.
    pub(crate) doubts: Vec<pb::SelfCheck>,
    /// The scanners that are tested, and until when.
    pub(crate) scanners: BTreeMap<String, Instant>,
}

impl Condition {
    pub(crate) fn watch_scanners(&mut self, names: Vec<String>, now: Instant) {
        self.scanners.retain(|_, until| now < *until);
        self.scanners.extend(names.into_iter().map(|name| (name, now + SCANNER_WATCHED)));
    }

    /// Takes the results of a round.
    pub(crate) fn record(&mut self, own: Vec<pb::SelfCheck>, peers: Checkups) {
        // A resolver does not get better when the peer that has exposed it falls silent.
        self.doubts.retain(|check| !self.misses.is_empty() && own.contains(check));
        for check in peers.values().flat_map(|peer| falls_short(&own, &peer.checks)) {
            if check.kind() == FaultKind::Resolver && !self.doubts.contains(check) {
                self.doubts.push(check.clone());
            }
        }
        self.own = own;
        self.peers = peers;
    }

    /// Whether this node has just failed a check that a peer has passed.
    pub(crate) fn falls_short_in(&self, kind: FaultKind) -> bool {
        let mut failed = self.peers.values().flat_map(|peer| falls_short(&self.own, &peer.checks));
        failed.any(|check| check.kind() == kind)
    }
}

impl Context {
    /// Whether this node or one of its peers stands aside.
    pub(crate) fn stands_aside(&self, node: NodeId) -> bool {
        let condition = self.condition.locked();
        if node == self.node {
            return condition.fitness.stands_aside;
        }
        condition.peers.get(&node).is_some_and(|peer| peer.stands_aside)
    }

    pub(crate) fn faults(&self) -> Vec<pb::NodeFault> {
        let mut faults = self.hooks.faults();
        faults.extend_from_slice(&self.condition.locked().fitness.faults);
        faults
    }

    /// Returns the other voters of the home partition. They can take it over, and their number does not grow with the cluster.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        let state = self.last_state();
        if state.require_level(HEALING_LEVEL).is_err() {
            return Vec::new();
        }
        let voters = state.partitions.get(&self.home()).into_iter().flatten();
        voters.copied().filter(|node| *node != self.node).collect()
    }

    /// Returns the peers that may try what has failed here, the fittest first.
    pub(crate) fn substitutes(&self) -> Vec<NodeId> {
        let state = self.last_state();
        let mut peers = self.peers();
        let condition = self.condition.locked();
        peers.retain(|node| {
            let answers = condition.misses.get(node).is_none_or(|misses| *misses < MISSES_MAX);
            answers && !state.is_witness(*node) && !state.drained(*node)
        });
        let failures = |peer: &pb::CheckupReply| peer.checks.iter().filter(|it| !it.passed).count();
        peers.sort_by_key(|node| condition.peers.get(node).map_or(usize::MAX, failures));
        peers.truncate(SUBSTITUTES_MAX);
        peers
    }

    pub(crate) fn checkup(&self, request: pb::CheckupRequest) -> pb::CheckupReply {
        let ready = !self.is_witness() && self.not_ready().is_empty();
        let mut condition = self.condition.locked();
        condition.watch_scanners(request.scanners, self.clock.instant());
        let stands_aside = condition.fitness.stands_aside;
        pb::CheckupReply { checks: condition.own.clone(), ready, stands_aside }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolver_stays_in_doubt_while_the_healthy_peer_is_silent() {
        let checks = |passed| {
            vec![pb::SelfCheck { kind: FaultKind::Resolver.into(), subject: ".".into(), passed }]
        };
        let mut condition = Condition::default();
        for (own, peer, is_doubted) in [
            (false, Some(true), true),
            (false, None, true),
            (true, None, false),
            (false, Some(true), true),
            (false, Some(false), false),
        ] {
            condition.misses = peer.is_none().then_some((2, 1)).into_iter().collect();
            let reply =
                peer.map(|it| (2, pb::CheckupReply { checks: checks(it), ..Default::default() }));
            condition.record(checks(own), reply.into_iter().collect());
            assert_eq!(!condition.doubts.is_empty(), is_doubted, "{own} {peer:?}");
        }
    }
}
