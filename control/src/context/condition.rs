//! Tracks a node's own faults and those of its peers.
//!
//! A node's peers help it by answering DNS queries, and by *lending* their IP addresses for
//! deliveries. A node that cannot work at all stands aside, and leaves its partitions to them.
//!
//! In each round of *checkups*, a node tests its own disk, resolver and scanners, and asks its
//! peers for their results. It *falls short* if it fails a check that a peer passes, which shows
//! that the fault is local.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, NodeId, PartitionId, UnixMs, levels::HEALING_LEVEL};
use ppsw_healing::fitness::{Checkups, Fitness, falls_short, stops_all_mail};
use ppsw_interface::Lenders;
use ppsw_mail::message::date::rfc3339;
use ppsw_proto::control::{self as pb, FaultKind};

use super::Context;

/// How long a scanner is tested after it has failed on any node.
const SCANNER_WATCH_DURATION: Duration = Duration::from_secs(60);

/// A peer that has missed this many checkups in a row is not asked for help, as mail would wait.
const MISSES_MAX: u32 = 2;

/// How many peers are asked for help with one failure.
const SUBSTITUTES_MAX: usize = 2;

/// The results of the latest checkups of this node and its peers.
#[derive(Debug, Default)]
pub(crate) struct Condition {
    pub(crate) own: Vec<pb::SelfCheck>,
    pub(crate) peers: Checkups,
    pub(crate) fitness: Fitness,
    /// For each silent peer: the checkups that it has missed in a row.
    pub(crate) misses: BTreeMap<NodeId, u32>,
    /// The peers that have said that they do not lend their addresses, even if they are silent now.
    withholding: BTreeSet<NodeId>,
    /// The checks that this node's resolver is known to fail by its own fault.
    pub(crate) doubts: Vec<pb::SelfCheck>,
    /// The scanners that are tested, and until when.
    pub(crate) scanners: BTreeMap<String, Instant>,
    /// While this node leads: the end of the grace period for which all nodes' deferrals together
    /// raise the alarm.
    pub(crate) grace_alarm_until_ms: Option<u64>,
    /// Whether this node was ready when it last looked, and since when.
    pub(super) readiness: Option<(bool, Instant)>,
}

impl Condition {
    /// Starts or extends the testing of these scanners, and forgets those whose time is over.
    pub(crate) fn watch_scanners(&mut self, names: Vec<String>, now: Instant) {
        self.scanners.retain(|_, until| now < *until);
        self.scanners.extend(names.into_iter().map(|name| (name, now + SCANNER_WATCH_DURATION)));
    }

    /// Counts another miss for each peer that has not answered, and resets all other counts.
    pub(crate) fn count_misses(&mut self, peers: &[NodeId], answers: &Checkups) {
        let previous_misses = std::mem::take(&mut self.misses);
        for peer in peers.iter().filter(|peer| !answers.contains_key(peer)) {
            let misses = previous_misses.get(peer).copied().unwrap_or(0);
            self.misses.insert(*peer, misses.saturating_add(1));
        }
    }

    /// Stores the results of a round.
    pub(crate) fn record(&mut self, own: Vec<pb::SelfCheck>, peers: Checkups) {
        self.update_resolver_doubts(&own, &peers);
        self.update_withholding(&peers);
        self.own = own;
        self.peers = peers;
    }

    /// Records as `doubts` the resolver checks that this node fails and a peer passes. An earlier
    /// doubt is carried over only if this node's result is unchanged and a peer is silent, because
    /// that may be the peer that passed the check.
    fn update_resolver_doubts(&mut self, own: &[pb::SelfCheck], peers: &Checkups) {
        let has_silent_peer = !self.misses.is_empty();
        self.doubts.retain(|check| has_silent_peer && own.contains(check));
        for check in peers.values().flat_map(|peer| falls_short(own, &peer.checks)) {
            if check.kind() == FaultKind::Resolver && !self.doubts.contains(check) {
                self.doubts.push(check.clone());
            }
        }
    }

    /// Notes which peers refuse to lend their addresses. For a silent one, its last answer counts.
    fn update_withholding(&mut self, peers: &Checkups) {
        self.withholding.retain(|node| !peers.contains_key(node));
        let withholding = peers.iter().filter(|(_, answer)| answer.withholds_address);
        self.withholding.extend(withholding.map(|(node, _)| *node));
    }

    fn lends_address(&self, peer: NodeId) -> bool {
        !self.withholding.contains(&peer)
    }

    fn is_responsive(&self, peer: NodeId) -> bool {
        self.misses.get(&peer).is_none_or(|misses| *misses < MISSES_MAX)
    }

    /// Counts the checks that a peer has failed. One without results counts as the worst.
    fn failed_check_count(&self, peer: NodeId) -> usize {
        let Some(checkup) = self.peers.get(&peer) else { return usize::MAX };
        checkup.checks.iter().filter(|check| !check.passed).count()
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
            return condition.fitness.aside.is_some();
        }
        condition.peers.get(&node).is_some_and(|peer| peer.stands_aside)
    }

    /// Whether this node has to stand in for the home node of a partition, because that node stands
    /// aside or is about to.
    pub(crate) fn stands_in_for(&self, partition: PartitionId) -> bool {
        let condition = self.condition.locked();
        let home = condition.peers.get(&NodeId::from(partition));
        home.is_some_and(|home| home.stands_aside || home.checks.iter().any(stops_all_mail))
    }

    /// Returns when this node will stop standing aside, if its checks pass.
    pub(crate) fn returns_at(&self) -> Option<UnixMs> {
        let at = self.condition.locked().fitness.aside.as_ref()?.returns_at?;
        Some(self.now().plus(at.saturating_duration_since(self.clock.instant())))
    }

    /// Explains why this node stands aside, and until when.
    pub(crate) fn why_aside(&self) -> Option<String> {
        let aside = self.condition.locked().fitness.aside.clone()?;
        let cause = &aside.cause;
        let node = self.node;
        Some(match self.returns_at() {
            None => format!(
                "this node stands aside because it {cause}, until its checks have passed for {} s",
                aside.wait.as_secs()
            ),
            Some(at) => format!(
                "this node stands aside after the fault \"{cause}\"; its checks pass again, so it returns at {}, or at \
                 once after `ppswctl undrain {node}`",
                rfc3339(at)
            ),
        })
    }

    /// Stops standing aside at once, without waiting for the checks to pass for long enough.
    pub(crate) fn return_to_service(&self) {
        let mut condition = self.condition.locked();
        if condition.fitness.aside.is_none() {
            return;
        }
        condition.fitness.end_wait();
        drop(condition);
        self.resume_after_standing_aside();
    }

    /// Lets this node's replicas seek leadership again, and restarts the measuring of outages.
    pub(crate) fn resume_after_standing_aside(&self) {
        self.groups.abstain(false);
        self.spool.reset_outage();
        self.refresh.notify_one();
        tracing::info!("this node no longer stands aside");
    }

    pub(crate) fn faults(&self) -> Vec<pb::NodeFault> {
        let mut faults = self.hooks.faults();
        faults.extend_from_slice(&self.condition.locked().fitness.faults);
        faults
    }

    /// Returns the other voters of the home partition. They are chosen as peers because they can
    /// take it over, and because their number does not grow with the cluster.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        let state = self.last_state();
        if state.require_level(HEALING_LEVEL).is_err() {
            return Vec::new();
        }
        let voters = state.partitions.get(&self.home()).into_iter().flatten();
        voters.copied().filter(|node| *node != self.node).collect()
    }

    /// Returns the peers whose resolvers may be asked, the fittest first.
    pub(crate) fn substitutes(&self) -> Vec<NodeId> {
        let mut peers = self.available_peers();
        peers.truncate(SUBSTITUTES_MAX);
        peers
    }

    /// Returns the peers from whose IP addresses this node may deliver.
    pub(crate) fn lenders(&self) -> Lenders {
        let state = self.last_state();
        let mut willing = self.peers();
        let mut present = self.available_peers();
        let condition = self.condition.locked();
        willing.retain(|node| !state.is_witness(*node) && condition.lends_address(*node));
        present.retain(|node| willing.contains(node));
        let is_one_away = present.len() < willing.len();
        present.truncate(SUBSTITUTES_MAX);
        Lenders { present, is_one_away }
    }

    /// Returns the peers that can help now, those with the fewest failed checks first.
    fn available_peers(&self) -> Vec<NodeId> {
        let state = self.last_state();
        let mut peers = self.peers();
        let condition = self.condition.locked();
        peers.retain(|node| {
            condition.is_responsive(*node) && !state.is_witness(*node) && !state.drained(*node)
        });
        peers.sort_by_key(|node| condition.failed_check_count(*node));
        peers
    }

    /// Answers a peer that asks for the results of this node's checks.
    pub(crate) fn checkup(&self, request: pb::CheckupRequest) -> pb::CheckupReply {
        let ready = !self.is_witness() && self.not_ready().is_empty();
        let mut condition = self.condition.locked();
        condition.watch_scanners(request.scanners, self.clock.instant());
        pb::CheckupReply {
            checks: condition.own.clone(),
            ready,
            stands_aside: condition.fitness.aside.is_some(),
            withholds_address: !self.options.lend_address,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_withholds_its_address_even_while_it_is_silent() {
        let mut condition = Condition::default();
        let answer =
            |withholds_address| pb::CheckupReply { withholds_address, ..Default::default() };
        condition.record(Vec::new(), [(2, answer(true)), (3, answer(false))].into());
        assert!(!condition.lends_address(2) && condition.lends_address(3));
        condition.misses.insert(2, 1);
        condition.record(Vec::new(), [(3, answer(false))].into());
        assert!(!condition.lends_address(2));
    }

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
