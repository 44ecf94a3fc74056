//! Decides whether a node stands aside, by comparing its checks of itself with those of its peers. Pure.
//!
//! A node gives way only to a peer that is ready and strictly fitter. So no two nodes give way to each other, nobody does
//! if all have the same trouble, and the last ready node stays.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;
use ppsw_proto::control::{CheckupReply, FaultKind, NodeFault, SelfCheck};

/// How long a difference must last. The nodes notice common trouble up to one round of checks apart.
const PATIENCE: Duration = Duration::from_secs(10);

/// Rounds in a row that must agree, because a single answer may be lost or out of date.
const ROUNDS_MIN: u32 = 3;

/// How long the checks must pass before a node returns. The time doubles with each relapse.
const RECOVERY: Duration = Duration::from_secs(30);
const RELAPSES_MAX: u32 = 5;

/// A fault within this time of a return is a relapse.
const RELAPSE_TIME: Duration = Duration::from_secs(3_600);

/// The last answers of a node's peers.
pub(crate) type Checkups = BTreeMap<NodeId, CheckupReply>;

/// Measures for how long a condition has held.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    since: Option<Instant>,
    rounds: u32,
}

impl Streak {
    /// Adds a round, and returns whether the condition has held for `time`.
    fn lasts(&mut self, holds: bool, time: Duration, now: Instant) -> bool {
        if !holds {
            *self = Self::default();
            return false;
        }
        self.rounds = self.rounds.saturating_add(1);
        let since = *self.since.get_or_insert(now);
        self.rounds >= ROUNDS_MIN && now >= since + time
    }
}

/// The conclusions that a node draws from its rounds of checks.
#[derive(Debug, Default)]
pub(crate) struct Fitness {
    pub(crate) stands_aside: bool,
    pub(crate) faults: Vec<NodeFault>,
    differing: Streak,
    outdone: Streak,
    recovered: Streak,
    needed: Streak,
    relapses: u32,
    returned: Option<Instant>,
}

impl Fitness {
    /// Adds a round. Without `may_act`, faults are only reported.
    pub(crate) fn update(
        &mut self,
        own: &[SelfCheck],
        peers: &Checkups,
        may_act: bool,
        now: Instant,
    ) {
        let differs = peers.values().any(|peer| falls_short(own, &peer.checks).next().is_some());
        let is_as_fit =
            |peer: &&CheckupReply| peer.ready && falls_short(&peer.checks, own).next().is_none();
        let mut substitutes = peers.values().filter(is_as_fit).peekable();
        let has_substitute = substitutes.peek().is_some();
        let has_better = substitutes.any(|peer| falls_short(own, &peer.checks).next().is_some());
        let is_replaceable = if differs { has_better } else { has_substitute };

        let is_lasting = self.differing.lasts(differs, PATIENCE, now);
        let is_outdone = self.outdone.lasts(has_better, PATIENCE, now);
        let has_recovered = self.recovered.lasts(!differs, RECOVERY * (1 << self.relapses), now);
        let is_needed = self.needed.lasts(!is_replaceable, Duration::ZERO, now);
        if self.stands_aside && (has_recovered || is_needed) {
            self.stands_aside = false;
            self.returned = Some(now);
        } else if !self.stands_aside && is_outdone && may_act {
            let is_relapse = self.returned.is_some_and(|at| now < at + RELAPSE_TIME);
            self.relapses = if is_relapse { RELAPSES_MAX.min(self.relapses + 1) } else { 0 };
            self.stands_aside = true;
        }

        let failed = own.iter().filter(|check| !check.passed);
        let faults = failed.filter_map(|check| {
            let passing = peers.iter().filter(|(_, peer)| passes(&peer.checks, check));
            let passing: BTreeSet<NodeId> = passing.map(|(node, _)| *node).collect();
            let is_own_fault = (is_lasting || self.stands_aside) && !passing.is_empty();
            (is_own_fault || check.kind() == FaultKind::Disk).then(|| describe(check, &passing))
        });
        self.faults = faults.collect();
        self.faults.dedup_by_key(|fault| fault.kind);
    }
}

/// Returns the checks that one node fails and another passes.
pub(crate) fn falls_short<'a>(
    one: &'a [SelfCheck],
    other: &'a [SelfCheck],
) -> impl Iterator<Item = &'a SelfCheck> {
    one.iter().filter(|check| !check.passed && passes(other, check))
}

fn passes(checks: &[SelfCheck], wanted: &SelfCheck) -> bool {
    checks.iter().any(|it| it.passed && it.kind == wanted.kind && it.subject == wanted.subject)
}

fn describe(check: &SelfCheck, passing: &BTreeSet<NodeId>) -> NodeFault {
    let others = nodes(passing);
    let text = match (check.kind(), check.subject.as_str()) {
        (FaultKind::Disk, _) => "has a disk that hangs".to_owned(),
        (FaultKind::Links, _) => {
            format!("cannot exchange large packets with its peers; {others} can")
        }
        (FaultKind::Scanner, name) => format!("cannot use the scanner {name}; {others} can"),
        (_, ".") => format!("has a resolver that cannot find the root zone; {others} can"),
        (_, name) => format!("has a resolver that cannot find {name}; {others} can"),
    };
    NodeFault { kind: check.kind, text }
}

/// Names some nodes, as in "nodes 1, 2 and 4".
#[must_use]
pub fn nodes(nodes: &BTreeSet<NodeId>) -> String {
    let numbers: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    match numbers.as_slice() {
        [] => "no node".to_owned(),
        [only] => format!("node {only}"),
        [first @ .., last] => format!("nodes {} and {last}", first.join(", ")),
    }
}

/// Returns the name of a kind of fault in metrics and JSON.
#[must_use]
pub fn label(kind: FaultKind) -> String {
    kind.as_str_name().trim_start_matches("FAULT_KIND_").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use ppsw_base::{Clock as _, SystemClock};

    use super::*;

    const KINDS: [FaultKind; 3] = [FaultKind::Resolver, FaultKind::Scanner, FaultKind::Disk];

    /// Three nodes that all decide at the same moment, from the answers of the previous round.
    struct Trio {
        nodes: [Fitness; 3],
        now: Instant,
        is_drained: [bool; 3],
        may_act: bool,
    }

    impl Trio {
        fn new() -> Self {
            Self {
                nodes: Default::default(),
                now: SystemClock.instant(),
                is_drained: [false; 3],
                may_act: true,
            }
        }

        /// Each node's `failing` has one bit for each of [`KINDS`]. Returns who stands aside in the end.
        fn run(&mut self, failing: [u8; 3], seconds: u32) -> [bool; 3] {
            for _ in 0..seconds / 2 {
                self.now += Duration::from_secs(2);
                let checkup = |node: usize| {
                    let checks = KINDS.iter().zip(0..).map(|(kind, bit)| SelfCheck {
                        kind: (*kind).into(),
                        subject: "x".to_owned(),
                        passed: failing[node] >> bit & 1 == 0,
                    });
                    let stands_aside = self.nodes[node].stands_aside;
                    let ready = !stands_aside && !self.is_drained[node];
                    CheckupReply { checks: checks.collect(), ready, stands_aside }
                };
                let all: Checkups = (1..).zip((0..3).map(checkup)).collect();
                for (id, node) in (1..).zip(&mut self.nodes) {
                    let mut peers = all.clone();
                    let own = peers.remove(&id).unwrap();
                    node.update(&own.checks, &peers, self.may_act, self.now);
                }
                assert!(!self.nodes.iter().all(|node| node.stands_aside), "{failing:?}");
            }
            self.nodes.each_ref().map(|node| node.stands_aside)
        }
    }

    #[test]
    fn sick_node_stands_aside_and_returns_later_after_a_relapse() {
        let mut trio = Trio::new();
        for recovery in [30, 60, 120] {
            assert_eq!(trio.run([0, 0, 2], 8), [false; 3]);
            assert_eq!(trio.run([0, 0, 2], 4), [false, false, true]);
            assert_eq!(trio.nodes[2].faults[0].text, "cannot use the scanner x; nodes 1 and 2 can");
            assert_eq!(trio.run([0; 3], recovery), [false, false, true]);
            assert_eq!(trio.run([0; 3], 2), [false; 3]);
        }
    }

    #[test]
    fn some_node_stays_whatever_faults_follow_each_other() {
        let faults = |bits: u8| [bits & 3, bits >> 2 & 3, bits >> 4];
        for (first, second) in (0..64).flat_map(|first| (0..64).map(move |it| (first, it))) {
            let mut trio = Trio::new();
            for failing in [faults(first), faults(second)] {
                let aside = trio.run(failing, 40);
                if failing == [failing[0]; 3] {
                    assert_eq!(aside, [false; 3], "{first} {second}");
                }
            }
        }
    }

    #[test]
    fn sick_node_returns_when_no_other_is_ready() {
        let mut trio = Trio::new();
        assert_eq!(trio.run([0, 1, 1], 20), [false, true, true]);
        trio.is_drained[0] = true;
        assert_eq!(trio.run([0, 1, 1], 6), [false; 3]);
        assert_eq!(trio.run([0, 1, 1], 100), [false; 3]);
    }

    #[test]
    fn faults_are_reported_without_automatic_steps() {
        let mut trio = Trio { may_act: false, ..Trio::new() };
        assert_eq!(trio.run([4, 4, 5], 60), [false; 3]);
        assert_eq!(trio.nodes.each_ref().map(|node| node.faults.len()), [1, 1, 2]);
    }
}
