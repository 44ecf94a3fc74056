//! Decides whether a node stands aside and hands its partitions over to its peers.
//!
//! It does so only while its own mail is stuck, and a check of its disk or its links explains why.
//! It gives way only to a peer that is ready and passes these checks. So no node stands aside if
//! all have the same trouble, and the last ready node stays. Other failed checks are only reported,
//! because they hinder only some of the mail.
//!
//! The caller reports each *round* of checks to [`Fitness::update`], with the results of the peers.
//! A node that stands aside returns when its checks have passed for [`RECOVERY`] or longer, or as
//! soon as several rounds have shown that no peer can take its place.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use ppsw_base::NodeId;
use ppsw_proto::control::{CheckupReply, FaultKind, NodeFault, SelfCheck};

/// How long a fault must last. The nodes notice common trouble up to one round of checks apart.
const FAULT_DURATION_MIN: Duration = Duration::from_secs(10);

/// Rounds in a row that must agree, because a single answer may be lost or out of date.
const ROUNDS_MIN: u32 = 3;

/// How long the checks must pass before a node returns. The time doubles with each relapse.
const RECOVERY: Duration = Duration::from_secs(30);
/// After this many relapses, the time stops doubling.
const RELAPSES_MAX: u32 = 5;

/// A fault within this time of a return is a relapse.
const RELAPSE_TIME: Duration = Duration::from_secs(3_600);

/// The subject of the check that a resolver does not invent addresses. This name cannot exist (RFC
/// 6761 §6.5).
pub const MISSING_NAME: &str = "resolver-check.ppswitch.example";

/// The subject of the check that a resolver finds the root of the DNS.
const ROOT_ZONE: &str = ".";

/// The last answers of a node's peers.
pub type Checkups = BTreeMap<NodeId, CheckupReply>;

/// Measures for how long a condition has held.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    since: Option<Instant>,
    rounds: u32,
}

impl Streak {
    /// Adds a round. Returns whether the condition has held for `time` and [`ROUNDS_MIN`] rounds.
    fn add_round(&mut self, holds: bool, time: Duration, now: Instant) -> bool {
        if !holds {
            *self = Self::default();
            return false;
        }
        self.rounds = self.rounds.saturating_add(1);
        let since = *self.since.get_or_insert(now);
        self.rounds >= ROUNDS_MIN && now >= since + time
    }
}

/// The observations of a node in one round.
#[derive(Clone, Copy, Debug)]
pub struct Round<'a> {
    /// The results of this node's own checks.
    pub own: &'a [SelfCheck],
    pub peers: &'a Checkups,
    /// Entries of a partition that the node leads are waiting, and none has been committed since
    /// the last round. Or the log has no room for more.
    pub is_mail_stuck: bool,
    /// Whether the node may stand aside. Otherwise its faults are only reported.
    pub may_act: bool,
}

/// Why a node stands aside, and until when.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Aside {
    /// The cause in words that continue "This node", such as "has a disk that hangs".
    pub cause: String,
    /// How long its checks must pass.
    pub wait: Duration,
    /// When the node returns, or `None` while its checks still fail.
    pub returns_at: Option<Instant>,
}

/// The conclusions that a node draws from its rounds of checks.
#[derive(Debug, Default)]
pub struct Fitness {
    pub aside: Option<Aside>,
    pub faults: Vec<NodeFault>,
    /// How long peers have confirmed each failed check, by the kind and subject of the check.
    failure_streaks: BTreeMap<(FaultKind, String), Streak>,
    /// How long the node's mail has been stuck.
    stuck: Streak,
    /// How long the node has been unfit while a peer could take its place.
    replaceable: Streak,
    /// How long no peer has been able to take its place.
    needed: Streak,
    /// How often in a row the node had to stand aside again soon after its return.
    relapses: u32,
    /// When the node last came back.
    returned_at: Option<Instant>,
}

impl Fitness {
    /// Adds a round of checks, after which the node may stand aside or return.
    pub fn update(&mut self, round: Round<'_>, now: Instant) {
        let Round { own, peers, is_mail_stuck, may_act } = round;
        let has_substitute = peers.values().any(|peer| peer.ready && is_fit(&peer.checks));
        let is_stuck = self.stuck.add_round(is_mail_stuck, FAULT_DURATION_MIN, now);
        let is_replaceable =
            self.replaceable.add_round(has_substitute && !is_fit(own), Duration::ZERO, now);
        let is_needed = self.needed.add_round(!has_substitute, Duration::ZERO, now);
        let failed = own.iter().find(|check| stops_all_mail(check));

        if let Some(aside) = &mut self.aside {
            if is_needed {
                self.come_back(now);
            } else if failed.is_some() {
                aside.returns_at = None;
            } else {
                // The wait begins with the first round in which the checks pass.
                let returns_at = *aside.returns_at.get_or_insert(now + aside.wait);
                if now >= returns_at {
                    self.come_back(now);
                }
            }
        } else if let Some(check) = failed
            && is_stuck
            && is_replaceable
            && may_act
        {
            self.stand_aside(check, now);
        }

        self.find_faults(own, peers, now);
    }

    fn stand_aside(&mut self, failed: &SelfCheck, now: Instant) {
        let is_relapse = self.returned_at.is_some_and(|at| now < at + RELAPSE_TIME);
        self.relapses = if is_relapse { RELAPSES_MAX.min(self.relapses + 1) } else { 0 };
        // 30 s at first, 1 min after one relapse, and so on up to 16 min.
        let wait = RECOVERY * (1 << self.relapses);
        self.aside = Some(Aside { cause: describe_problem(failed), wait, returns_at: None });
    }

    /// Ends the wait at an operator's request. If mail is stuck again, the node stands aside again.
    pub fn end_wait(&mut self) {
        if self.aside.is_some() {
            *self = Self { faults: std::mem::take(&mut self.faults), ..Self::default() };
        }
    }

    fn come_back(&mut self, now: Instant) {
        self.aside = None;
        self.stuck = Streak::default();
        self.returned_at = Some(now);
    }

    /// Lists the failed checks that are this node's own fault: those of its disk, and those that
    /// its peers keep passing.
    fn find_faults(&mut self, own: &[SelfCheck], peers: &Checkups, now: Instant) {
        let mut previous_streaks = std::mem::take(&mut self.failure_streaks);
        self.faults.clear();
        for check in own.iter().filter(|check| !check.passed) {
            let passing = peers.iter().filter(|(_, peer)| passes(&peer.checks, check));
            let passing: BTreeSet<NodeId> = passing.map(|(node, _)| *node).collect();
            // Two peers outvote this node. A single one might be the node that is wrong.
            let is_confirmed = passing.len() >= 2 || (!passing.is_empty() && is_conclusive(check));

            let key = (check.kind(), check.subject.clone());
            let mut streak = previous_streaks.remove(&key).unwrap_or_default();
            let is_lasting = streak.add_round(is_confirmed, FAULT_DURATION_MIN, now);
            self.failure_streaks.insert(key, streak);

            let explains_absence = is_confirmed
                && self.aside.as_ref().is_some_and(|it| it.cause == describe_problem(check));
            if is_lasting || explains_absence || check.kind() == FaultKind::Disk {
                self.faults.push(fault_report(check, &passing));
            }
        }
        self.faults.dedup_by_key(|fault| fault.kind);
    }
}

fn is_fit(checks: &[SelfCheck]) -> bool {
    !checks.iter().any(stops_all_mail)
}

/// Whether this is a failed check of something that every message needs, and that no peer can do
/// for the node.
#[must_use]
pub fn stops_all_mail(check: &SelfCheck) -> bool {
    !check.passed && matches!(check.kind(), FaultKind::Disk | FaultKind::Links)
}

/// Whether a failure of this check shows a fault without a majority. Our own domain may rightly be
/// missing from the DNS.
fn is_conclusive(check: &SelfCheck) -> bool {
    check.kind() != FaultKind::Resolver
        || matches!(check.subject.as_str(), ROOT_ZONE | MISSING_NAME)
}

/// Returns the conclusive checks that one node fails although the other passes them.
pub fn falls_short<'a>(
    one: &'a [SelfCheck],
    other: &'a [SelfCheck],
) -> impl Iterator<Item = &'a SelfCheck> {
    one.iter().filter(|check| !check.passed && is_conclusive(check) && passes(other, check))
}

/// Whether a node with these results has passed the same check as `wanted`.
fn passes(checks: &[SelfCheck], wanted: &SelfCheck) -> bool {
    // A resolver that invents addresses finds every name.
    let invents = checks.iter().any(|it| !it.passed && it.subject == MISSING_NAME);
    if invents && wanted.kind() == FaultKind::Resolver {
        return false;
    }
    checks.iter().any(|it| it.passed && it.kind == wanted.kind && it.subject == wanted.subject)
}

/// Describes a failed check in words that continue "This node".
fn describe_problem(check: &SelfCheck) -> String {
    let name = check.subject.as_str();
    match check.kind() {
        FaultKind::Disk => "has a disk that hangs".to_owned(),
        FaultKind::Links => "cannot exchange large packets with its peers".to_owned(),
        FaultKind::Scanner => format!("cannot use the scanner {name}"),
        _ if name == MISSING_NAME => {
            "has a resolver that invents addresses for missing names".to_owned()
        }
        _ if name == ROOT_ZONE => "has a resolver that cannot find the root zone".to_owned(),
        _ => format!("has a resolver that cannot find {name}"),
    }
}

/// Reports a failed check, and names the peers that pass it where that is informative.
fn fault_report(check: &SelfCheck, passing: &BTreeSet<NodeId>) -> NodeFault {
    let text = match check.kind() {
        FaultKind::Disk => describe_problem(check),
        _ if check.subject == MISSING_NAME => describe_problem(check),
        _ => format!("{}; {} can", describe_problem(check), nodes(passing)),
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

    const KINDS: [FaultKind; 3] = [FaultKind::Links, FaultKind::Disk, FaultKind::Scanner];

    /// Three nodes that all decide at the same moment, from the answers of the previous round.
    struct Trio {
        nodes: [Fitness; 3],
        now: Instant,
        is_drained: [bool; 3],
        is_mail_stuck: bool,
        may_act: bool,
    }

    impl Trio {
        fn new() -> Self {
            Self {
                nodes: Default::default(),
                now: SystemClock.instant(),
                is_drained: [false; 3],
                is_mail_stuck: true,
                may_act: true,
            }
        }

        /// Each node's `failing` has one bit for each of [`KINDS`]. Returns who stands aside in the
        /// end.
        fn run(&mut self, failing: [u8; 3], seconds: u32) -> [bool; 3] {
            for _ in 0..seconds / 2 {
                self.now += Duration::from_secs(2);
                let checkup = |node: usize| {
                    let checks = KINDS.iter().zip(0..).map(|(kind, bit)| SelfCheck {
                        kind: (*kind).into(),
                        subject: "x".to_owned(),
                        passed: failing[node] >> bit & 1 == 0,
                    });
                    let stands_aside = self.nodes[node].aside.is_some();
                    let ready = !stands_aside && !self.is_drained[node];
                    CheckupReply { checks: checks.collect(), ready, stands_aside, ..<_>::default() }
                };
                let all: Checkups = (1..).zip((0..3).map(checkup)).collect();
                for (id, node) in (1..).zip(&mut self.nodes) {
                    let mut peers = all.clone();
                    let own = peers.remove(&id).unwrap();
                    let round = Round {
                        own: &own.checks,
                        peers: &peers,
                        is_mail_stuck: self.is_mail_stuck && failing != [0; 3],
                        may_act: self.may_act,
                    };
                    node.update(round, self.now);
                }
                assert!(!self.nodes.iter().all(|node| node.aside.is_some()), "{failing:?}");
            }
            self.nodes.each_ref().map(|node| node.aside.is_some())
        }
    }

    #[test]
    fn sick_node_stands_aside_and_returns_later_after_a_relapse() {
        let mut trio = Trio::new();
        for recovery in [30, 60, 120] {
            assert_eq!(trio.run([0, 0, 2], 8), [false; 3]);
            assert_eq!(trio.run([0, 0, 2], 4), [false, false, true]);
            assert_eq!(trio.nodes[2].faults[0].text, "has a disk that hangs");
            assert_eq!(trio.run([0; 3], recovery), [false, false, true]);
            let returns_at = trio.nodes[2].aside.as_ref().unwrap().returns_at;
            assert_eq!(returns_at, Some(trio.now + Duration::from_secs(2)));
            assert_eq!(trio.run([0; 3], 2), [false; 3]);
        }
    }

    #[test]
    fn failed_check_is_only_reported_while_mail_flows() {
        let mut trio = Trio { is_mail_stuck: false, ..Trio::new() };
        assert_eq!(trio.run([0, 1, 2], 60), [false; 3]);
        assert_eq!(trio.nodes.each_ref().map(|node| node.faults.len()), [0, 1, 1]);
    }

    #[test]
    fn failed_scanner_is_only_reported() {
        let mut trio = Trio::new();
        assert_eq!(trio.run([0, 4, 4], 60), [false; 3]);
        assert_eq!(trio.nodes[2].faults[0].text, "cannot use the scanner x; node 1 can");
    }

    #[test]
    fn lasting_fault_does_not_confirm_a_brief_one() {
        let mut trio = Trio { is_mail_stuck: false, ..Trio::new() };
        trio.run([0, 0, 4], 20);
        trio.run([0, 0, 5], 4);
        assert_eq!(trio.nodes[2].faults.len(), 1);
    }

    #[test]
    fn one_peer_that_finds_more_names_shows_no_fault() {
        let checks = |root, ours, missing| {
            let check = |(subject, passed): (&str, bool)| SelfCheck {
                kind: FaultKind::Resolver.into(),
                subject: subject.to_owned(),
                passed,
            };
            [(".", root), ("ours.example", ours), (MISSING_NAME, missing)].map(check)
        };
        let count = |own: &[SelfCheck], peer: &[SelfCheck]| falls_short(own, peer).count();
        assert_eq!(count(&checks(true, false, true), &checks(true, true, true)), 0);
        assert_eq!(count(&checks(false, false, true), &checks(true, true, false)), 0);
        assert_eq!(count(&checks(false, false, true), &checks(true, true, true)), 1);
    }

    #[test]
    fn operator_ends_the_wait() {
        let mut trio = Trio::new();
        assert_eq!(trio.run([0, 0, 2], 20), [false, false, true]);
        trio.nodes[2].end_wait();
        assert_eq!(trio.run([0; 3], 2), [false; 3]);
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
        assert_eq!(trio.run([2, 2, 3], 60), [false; 3]);
        assert_eq!(trio.nodes.each_ref().map(|node| node.faults.len()), [1, 1, 2]);
    }
}
