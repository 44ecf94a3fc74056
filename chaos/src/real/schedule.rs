//! Chooses the faults of a round. They depend only on the seed and the round, so that a round can
//! be repeated.

use std::{fmt, time::Duration};

use rand::{RngExt as _, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::network::Site;

/// Time with load before the first fault, so that mail is in flight.
pub(super) const LEAD_IN: Duration = Duration::from_secs(2);
/// Faults begin within this time, so that they overlap.
const SPREAD: Duration = Duration::from_secs(3);
/// When a trial begins: a second after the last fault.
const TRIAL: Duration = Duration::from_secs(6);
/// Rounds come in blocks of this many. Every second block has five nodes instead of three.
const BLOCK: u64 = 5;

/// A fault at one or all nodes.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    /// SIGKILL. The node is down for the length of the fault.
    Kill { node: u16 },
    /// SIGKILL of all nodes at once.
    KillAll,
    /// SIGSTOP, then SIGCONT.
    Stop { node: u16 },
    /// The node is cut off from all other nodes, in both directions.
    Isolate { node: u16 },
    /// Packets from the node to other nodes are lost.
    Mute { node: u16 },
    /// Packets from other nodes to this one are lost.
    Deaf { node: u16 },
    /// Two nodes do not reach each other, and all others reach both.
    Pair { nodes: (u16, u16) },
    /// The links to the other nodes lose packets in bursts.
    Lossy { node: u16 },
    /// The disk has no space left.
    FullDisk { node: u16 },
    /// Each sync takes this many milliseconds longer.
    SlowDisk { node: u16, delay_ms: u32 },
    /// The next sync, or write, fails.
    DiskError { node: u16, rule: &'static str },
    /// The wall clock is wrong by this many seconds.
    Clock { node: u16, seconds: i64 },
    /// SIGTERM and a new start, for one node after the other.
    Rolling,
    /// `ppswctl drain`, then `undrain`.
    Drain { node: u16 },
    /// The power fails everywhere. Then each log has wrong bits in other entries, and the log of one
    /// node is gone.
    BitFlips { lost: u16 },
    /// The node goes on with the log that it had at the beginning of the fault, as after a rollback
    /// of a virtual machine.
    OldCopy { node: u16 },
    /// A node that the cluster calls safe to stop is killed, while the other faults last.
    Trial,
    /// A node stays down until it counts as away. Then another one fails, and the first returns.
    Away { first: u16, second: u16 },
    /// All disks go back to snapshots that were taken one after the other. That of this node is the
    /// newest, and it starts last.
    Revert { newest: u16 },
    /// A copy of the running node is started at another address.
    Clone { node: u16 },
    /// The nodes of a site reach no other node. Their clients and the sinks still reach them.
    CutSite { site: Site },
    /// The site is cut off and its nodes are killed, so that not even their connections are reset.
    KillSite { site: Site },
    /// Two sites do not reach each other, and the third reaches both.
    CutLink { sites: (Site, Site) },
}

/// A fault with its time, counted from the beginning of the round's load.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Planned {
    pub(super) kind: Kind,
    pub(super) begin: Duration,
    pub(super) length: Duration,
}

/// The faults of a round.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Plan {
    pub(super) nodes: u16,
    pub(super) faults: Vec<Planned>,
}

/// Plans a round: one of the kinds, in a shuffled order so that each has its turn. Unless that is
/// an incident, up to two more faults follow, and often a trial of what the cluster claims.
pub(super) fn plan(seed: u64, round: u64, long: bool) -> Plan {
    let mut order: Vec<u32> = (0..KINDS).collect();
    let cycle = (round - 1) / u64::from(KINDS);
    order.shuffle(&mut StdRng::seed_from_u64(seed ^ (cycle << 40)));
    let turn = usize::try_from((round - 1) % u64::from(KINDS)).unwrap_or_default();

    let mut rng = StdRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(round));
    // Only in a cluster of three does the newest disk have all mail.
    let nodes = if (round - 1) / BLOCK % 2 == 1 && order[turn] != REVERT { 5 } else { 3 };
    let mut faults = vec![planned(order[turn], nodes, long, &mut rng)];
    if order[turn] >= COMBINED_KINDS {
        return Plan { nodes, faults };
    }
    for _ in 0..rng.random_range(0..=2) {
        let kind = rng.random_range(0..COMBINED_KINDS);
        let more = planned(kind, nodes, long, &mut rng);
        if faults.iter().all(|other| compatible(&other.kind, &more.kind)) {
            faults.push(more);
        }
    }
    faults.sort_by_key(|fault| fault.begin);
    // A rolling restart stops nodes without asking, after the cluster has made its claim.
    if rng.random_bool(0.7) && faults.iter().all(|fault| fault.kind != Kind::Rolling) {
        for fault in &mut faults {
            fault.length = fault.length.max(TRIAL + LEAD_IN / 2 - fault.begin);
        }
        // During most faults, no node may be stopped. The first claim after them is the boldest.
        let calm = faults.iter().map(|fault| fault.begin + fault.length).max().unwrap_or(TRIAL);
        for begin in [TRIAL, calm + LEAD_IN / 2] {
            faults.push(Planned { kind: Kind::Trial, begin, length: Duration::ZERO });
        }
    }
    Plan { nodes, faults }
}

/// Plans a round with only one kind of fault, which lasts this long unless it is an incident.
pub(super) fn single(seed: u64, round: u64, length: Duration) -> Plan {
    let kind = ((round - 1) % u64::from(KINDS)) as u32;
    let mut fault = planned(kind, 3, false, &mut StdRng::seed_from_u64(seed.wrapping_add(round)));
    if kind < COMBINED_KINDS {
        fault.length = length;
    }
    Plan { nodes: 3, faults: vec![fault] }
}

/// The kinds from `COMBINED_KINDS` on are incidents, which have a round to themselves.
const KINDS: u32 = 19;
const COMBINED_KINDS: u32 = 16;
const REVERT: u32 = 17;

fn planned(kind: u32, nodes: u16, long: bool, rng: &mut StdRng) -> Planned {
    let node = rng.random_range(1..=nodes);
    let other = (node + rng.random_range(1..nodes) - 1) % nodes + 1;
    let kind = match kind {
        0 => Kind::Kill { node },
        1 => Kind::KillAll,
        2 => Kind::Stop { node },
        3 => Kind::Isolate { node },
        4 => Kind::Mute { node },
        5 => Kind::Deaf { node },
        6 => Kind::Pair { nodes: (node, other) },
        7 => Kind::Lossy { node },
        8 => Kind::FullDisk { node },
        9 => Kind::SlowDisk { node, delay_ms: rng.random_range(50..=1_000) },
        10 => {
            let rules = ["syncs errno=EIO count=1", "pwrite,pwritev errno=EIO count=1"];
            Kind::DiskError { node, rule: rules[rng.random_range(0..rules.len())] }
        }
        11 => {
            // A message that is deferred while the clock is ahead waits that much longer. Small
            // steps keep the rounds short.
            let seconds = rng.random_range(3..=20);
            Kind::Clock { node, seconds: if rng.random_bool(0.5) { seconds } else { -seconds } }
        }
        12 => Kind::Rolling,
        13 => Kind::Drain { node },
        14 => Kind::BitFlips { lost: node },
        15 => Kind::OldCopy { node },
        16 => Kind::Away { first: node, second: other },
        REVERT => Kind::Revert { newest: node },
        _ => Kind::Clone { node },
    };
    let longest = if long && matches!(kind, Kind::Stop { .. }) { 60_000 } else { 7_000 };
    Planned {
        kind,
        begin: LEAD_IN + SPREAD.mul_f64(rng.random_range(0.0..1.0)),
        length: Duration::from_millis(rng.random_range(1_000..=longest)),
    }
}

/// Whether two faults may come in one round. After a permanent loss of a replica, or while a node
/// leaves, the others cannot bear another loss of that kind. Faults that pass can be combined with
/// all others.
fn compatible(a: &Kind, b: &Kind) -> bool {
    !a.rules_out(b) && !b.rules_out(a)
}

impl Kind {
    fn rules_out(&self, other: &Self) -> bool {
        if self.loses_data() {
            other.loses_data()
                || matches!(other, Self::FullDisk { .. } | Self::KillAll | Self::Rolling)
        } else {
            self.is_maintenance() && other.is_maintenance()
        }
    }

    fn is_maintenance(&self) -> bool {
        matches!(self, Self::Rolling | Self::Drain { .. })
    }

    fn loses_data(&self) -> bool {
        matches!(self, Self::BitFlips { .. } | Self::OldCopy { .. })
    }

    /// The nodes that have the fault. An empty list means all.
    pub(super) fn nodes(&self) -> Vec<u16> {
        match self {
            Self::KillAll
            | Self::Rolling
            | Self::BitFlips { .. }
            | Self::Trial
            | Self::Revert { .. } => vec![],
            Self::Away { first, second } => vec![*first, *second],
            Self::Pair { nodes: (a, b) } => vec![*a, *b],
            Self::CutSite { site }
            | Self::KillSite { site }
            | Self::CutLink { sites: (site, _) } => site.nodes.to_vec(),
            Self::Kill { node }
            | Self::Stop { node }
            | Self::Isolate { node }
            | Self::Mute { node }
            | Self::Deaf { node }
            | Self::Lossy { node }
            | Self::FullDisk { node }
            | Self::SlowDisk { node, .. }
            | Self::DiskError { node, .. }
            | Self::Clock { node, .. }
            | Self::Drain { node }
            | Self::Clone { node }
            | Self::OldCopy { node } => vec![*node],
        }
    }

    /// Whether messages in flight may be delivered again. This is false for planned actions of an
    /// operator.
    pub(super) fn excuses_duplicates(&self) -> bool {
        !matches!(self, Self::Rolling | Self::Drain { .. })
    }

    /// Whether the fault may end the process of a node.
    pub(super) fn may_end(&self, ended: u16) -> bool {
        match self {
            Self::FullDisk { node }
            | Self::SlowDisk { node, .. }
            | Self::DiskError { node, .. }
            | Self::OldCopy { node } => *node == ended,
            // A node ends if its replica of the control group has diverged.
            Self::Revert { .. } => true,
            _ => false,
        }
    }
}

impl Plan {
    /// Whether disks go back in time.
    pub(super) fn reverts(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault.kind, Kind::Revert { .. }))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill { node } => write!(f, "kill {node}"),
            Self::KillAll => write!(f, "kill all"),
            Self::Stop { node } => write!(f, "stop {node}"),
            Self::Isolate { node } => write!(f, "isolate {node}"),
            Self::Mute { node } => write!(f, "mute {node}"),
            Self::Deaf { node } => write!(f, "deaf {node}"),
            Self::Pair { nodes: (a, b) } => write!(f, "cut {a}-{b}"),
            Self::Lossy { node } => write!(f, "lossy {node}"),
            Self::FullDisk { node } => write!(f, "full disk {node}"),
            Self::SlowDisk { node, delay_ms } => write!(f, "slow disk {node} ({delay_ms} ms)"),
            Self::DiskError { node, rule } => {
                let what = if rule.starts_with("syncs") { "sync" } else { "write" };
                write!(f, "EIO {node} ({what})")
            }
            Self::Clock { node, seconds } => write!(f, "clock {node} ({seconds:+} s)"),
            Self::Rolling => write!(f, "rolling restart"),
            Self::Drain { node } => write!(f, "drain {node}"),
            Self::BitFlips { lost } => write!(f, "bit flips, and log {lost} lost"),
            Self::OldCopy { node } => write!(f, "old copy {node}"),
            Self::Trial => write!(f, "trial"),
            Self::Away { first, second } => write!(f, "away {first}, then kill {second}"),
            Self::Revert { newest } => write!(f, "revert all, {newest} newest"),
            Self::Clone { node } => write!(f, "clone {node}"),
            Self::CutSite { site } => write!(f, "cut off site {}", site.name),
            Self::KillSite { site } => write!(f, "kill site {}", site.name),
            Self::CutLink { sites: (a, b) } => write!(f, "cut sites {}-{}", a.name, b.name),
        }
    }
}

impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:.1} s", self.kind, self.length.as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn schedule_depends_on_the_seed_and_contains_every_kind() {
        let mut kinds = HashSet::new();
        for round in 1..=u64::from(KINDS) {
            let made = plan(7, round, false);
            assert_eq!(made, plan(7, round, false));
            assert!((1..=5).contains(&made.faults.len()), "{made:?}");
            for fault in &made.faults {
                assert!(fault.kind.nodes().iter().all(|node| (1..=made.nodes).contains(node)));
                kinds.insert(std::mem::discriminant(&fault.kind));
                if let Kind::Pair { nodes: (a, b) } = fault.kind {
                    assert_ne!(a, b);
                }
            }
        }
        assert_eq!(kinds.len(), KINDS as usize + 1, "all kinds, and the trial");
        assert_ne!(plan(7, 1, false), plan(8, 1, false));
    }
}
