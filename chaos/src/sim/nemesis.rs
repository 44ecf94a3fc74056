//! Injects faults into machines and network, on a schedule that follows from the seed.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::env::sim::DiskFault;
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use turmoil::Sim;

use super::{
    injector::Injector,
    invariants::Invariants,
    network::{LATENCY_MAX, host},
    world::{Command, Failure, World},
};
use crate::checker::Fault;

/// Milliseconds between two faults.
const BETWEEN: std::ops::Range<u64> = 300..3_500;

/// Milliseconds between two commands of an operator or the control plane.
const BETWEEN_COMMANDS: std::ops::Range<u64> = 200..1_500;

/// Milliseconds that a message needs on a long link.
const LONG_LINK: std::ops::Range<u64> = 75..151;

/// The way in which a process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// The page cache of the machine survives.
    Kill,
    /// Data that was not synced is lost or torn.
    PowerCut,
}

/// An action that ends a fault later.
#[derive(Clone, Copy, Debug)]
enum Undo {
    Start(NodeId),
    Repair(NodeId, NodeId),
    RepairOneWay(NodeId, NodeId),
    Latency(NodeId, NodeId),
    Disk(NodeId),
    Space(NodeId),
    Clock(NodeId),
}

/// The current faults of one machine.
#[derive(Clone, Copy, Debug, Default)]
struct Ills {
    down: bool,
    /// The log may fail, because an error, a stop or a full disk was scheduled.
    disk: bool,
    full: bool,
    /// A failure of the disk comes with a power cut.
    cut: bool,
}

/// The fault injector.
pub(crate) struct Nemesis {
    rng: StdRng,
    nodes: Vec<NodeId>,
    ills: BTreeMap<NodeId, Ills>,
    /// The one-way delay of the links that are long for the whole run.
    distances: BTreeMap<(NodeId, NodeId), Duration>,
    /// Links with a fault.
    links: BTreeMap<(NodeId, NodeId), ()>,
    undo: Vec<(Duration, Undo)>,
    next: Duration,
    next_command: Duration,
}

impl Nemesis {
    /// Creates the injector. The first fault comes at `begin`.
    pub(crate) fn new(rng: StdRng, nodes: Vec<NodeId>, begin: Duration) -> Self {
        let ills = nodes.iter().map(|node| (*node, Ills::default())).collect();
        let links = BTreeMap::new();
        let undo = Vec::new();
        let distances = BTreeMap::new();
        Self { rng, nodes, ills, distances, links, undo, next: begin, next_command: begin }
    }

    /// In a quarter of the runs, moves one node or all of them to other continents.
    pub(crate) fn spread(&mut self, sim: &Sim<'_>) {
        if !self.rng.random_ratio(1, 4) {
            return;
        }
        let far = if self.rng.random() { vec![self.node()] } else { self.nodes.clone() };
        for (a, b) in
            far.iter().flat_map(|a| self.nodes.iter().map(|b| (*a, *b))).collect::<Vec<_>>()
        {
            if a != b {
                let delay = self.span(LONG_LINK);
                self.distances.insert((a.min(b), a.max(b)), delay);
                sim.set_link_latency(host(a), host(b), delay);
                self.set_jitter(sim, a, b, LATENCY_MAX);
            }
        }
    }

    fn set_jitter(&self, sim: &Sim<'_>, a: NodeId, b: NodeId, jitter: Duration) {
        let distance = self.distances.get(&(a.min(b), a.max(b))).copied().unwrap_or_default();
        sim.set_link_max_message_latency(host(a), host(b), distance + jitter);
    }

    /// Ends all faults at once.
    pub(crate) fn heal(&mut self, at: Duration, sim: &mut Sim<'_>, world: &World) {
        for (_, undo) in std::mem::take(&mut self.undo) {
            self.undo(at, undo, sim, world);
        }
        for (node, ills) in &mut self.ills {
            let is_ending = world.machine(*node, |machine| {
                // A process may need a moment to end after its disk has failed.
                let is_ending = machine.failed.is_some() || machine.disk.has_failed();
                machine.disk.no_trouble();
                machine.disk.fill(false);
                is_ending
            });
            // From now on, a failure of any other process is unexpected.
            if !ills.down && is_ending != Some(true) {
                *ills = Ills::default();
            }
        }
    }

    fn span(&mut self, ms: std::ops::Range<u64>) -> Duration {
        Duration::from_millis(self.rng.random_range(ms))
    }

    fn node(&mut self) -> NodeId {
        self.nodes.choose(&mut self.rng).copied().unwrap_or(1)
    }

    /// Crashes the nodes whose process has failed, and schedules their restart.
    fn bury(
        &mut self,
        at: Duration,
        sim: &mut Sim<'_>,
        world: &World,
        invariants: &mut Invariants,
    ) {
        for node in self.nodes.clone() {
            let failed = world.machine(node, |machine| machine.failed.clone()).flatten();
            let Some(failure) = failed else { continue };
            let ills = self.ills.get(&node).copied().unwrap_or_default();
            let excused = match &failure {
                Failure::Opening(ppsw_spool::log::LogError::Disk(_)) | Failure::Running(_) => {
                    ills.disk
                }
                Failure::Opening(_) => false,
            };
            if excused {
                world.ledger.trace(at, &format!("node {node} ends: {failure}"));
            } else {
                world
                    .ledger
                    .violation(at, &format!("node {node} ended without a fault: {failure}"));
            }
            let end = if ills.cut { End::PowerCut } else { End::Kill };
            let name = if ills.full {
                "full-disk-end"
            } else if ills.cut {
                "torn-write"
            } else {
                "disk-error"
            };
            self.stop(at, node, end, name, sim, world, invariants);
        }
    }

    #[allow(clippy::too_many_arguments, reason = "what a fault is made of")]
    fn stop(
        &mut self,
        at: Duration,
        node: NodeId,
        end: End,
        name: &str,
        sim: &mut Sim<'_>,
        world: &World,
        invariants: &mut Invariants,
    ) {
        world.ledger.fault(at, fault(format!("{name} {node}"), at, Duration::ZERO));
        world.machine(node, |machine| machine.disk.stop());
        sim.crash(host(node));
        invariants.restarted(node);
        world.machine(node, |machine| {
            if end == End::PowerCut {
                machine.disk.power_cut();
            }
            machine.forget_process();
        });
        let full = self.ills.get(&node).is_some_and(|ills| ills.full);
        self.ills.insert(node, Ills { down: true, disk: full, full, cut: false });
        let down = if self.rng.random_ratio(1, 4) { 3_000..9_000 } else { 100..2_500 };
        let back = at + self.span(down);
        self.undo.push((back, Undo::Start(node)));
    }

    fn strike(
        &mut self,
        at: Duration,
        sim: &mut Sim<'_>,
        world: &World,
        invariants: &mut Invariants,
    ) {
        let node = self.node();
        let ills = self.ills.get(&node).copied().unwrap_or_default();
        match self.rng.random_range(0..100) {
            0..12 if !ills.down => self.stop(at, node, End::Kill, "kill", sim, world, invariants),
            12..24 if !ills.down => {
                self.stop(at, node, End::PowerCut, "power-cut", sim, world, invariants);
            }
            24..32 => {
                for node in self.nodes.clone() {
                    if self.ills.get(&node).is_some_and(|ills| !ills.down) {
                        self.stop(at, node, End::PowerCut, "power-cut", sim, world, invariants);
                    }
                }
            }
            32..42 if !ills.down => self.disk_fault(at, node, DiskFault::Stop, world),
            42..50 if !ills.down => self.disk_fault(at, node, DiskFault::Error, world),
            50..72 => self.separate(at, node, sim, world),
            72..80 => self.slow_link(at, node, sim, world),
            80..86 => self.slow_disk(at, node, world),
            86..92 => self.full_disk(at, node, world),
            92..100 => self.wrong_clock(at, node, world),
            _ => {}
        }
    }

    fn disk_fault(&mut self, at: Duration, node: NodeId, fault: DiskFault, world: &World) {
        let after = self.rng.random_range(1..120);
        let cut = matches!(fault, DiskFault::Stop) && self.rng.random_ratio(3, 4);
        world.machine(node, |machine| machine.disk.fault(after, fault));
        if let Some(ills) = self.ills.get_mut(&node) {
            (ills.disk, ills.cut) = (true, cut);
        }
        world.ledger.trace(at, &format!("{fault:?} is ordered for node {node} after {after}"));
    }

    /// Separates one node from all others or from one, in one or both directions. The messages are
    /// lost, or held back.
    fn separate(&mut self, at: Duration, node: NodeId, sim: &Sim<'_>, world: &World) {
        let mut others: Vec<NodeId> =
            self.nodes.iter().copied().filter(|other| *other != node).collect();
        if self.rng.random_ratio(1, 4) {
            others = others.choose(&mut self.rng).copied().into_iter().collect();
        }
        let kind = self.rng.random_range(0..10);
        let lasts = self.span(400..9_000);
        let name = match kind {
            0..5 => "partition",
            5..7 => "one-way-out",
            7..9 => "one-way-in",
            _ => "held-messages",
        };
        let mut any = false;
        for other in others {
            let pair = (node.min(other), node.max(other));
            if self.links.insert(pair, ()).is_some() {
                continue;
            }
            any = true;
            let undo = match kind {
                0..5 => {
                    sim.partition(host(node), host(other));
                    Undo::Repair(node, other)
                }
                5..7 => {
                    sim.partition_oneway(host(node), host(other));
                    Undo::RepairOneWay(node, other)
                }
                7..9 => {
                    sim.partition_oneway(host(other), host(node));
                    Undo::RepairOneWay(other, node)
                }
                _ => {
                    sim.hold(host(node), host(other));
                    Undo::Repair(node, other)
                }
            };
            self.undo.push((at + lasts, undo));
        }
        if any {
            world.ledger.fault(at, fault(format!("{name} {node}"), at, lasts));
        }
    }

    fn slow_link(&mut self, at: Duration, node: NodeId, sim: &Sim<'_>, world: &World) {
        let other = self.node();
        if other == node {
            return;
        }
        let delay = self.span(50..700);
        let lasts = self.span(1_000..8_000);
        self.set_jitter(sim, node, other, delay);
        self.undo.push((at + lasts, Undo::Latency(node, other)));
        world.ledger.fault(at, fault(format!("slow-link {node} {other}"), at, lasts));
    }

    fn slow_disk(&mut self, at: Duration, node: NodeId, world: &World) {
        let delay = self.rng.random_range(50..1_500);
        let lasts = self.span(1_000..8_000);
        world.machine(node, |machine| machine.disk_latency.store(delay, Ordering::Relaxed));
        self.undo.push((at + lasts, Undo::Disk(node)));
        world.ledger.fault(at, fault(format!("slow-disk {node}"), at, lasts));
    }

    fn full_disk(&mut self, at: Duration, node: NodeId, world: &World) {
        let lasts = self.span(1_000..6_000);
        world.machine(node, |machine| machine.disk.fill(true));
        if let Some(ills) = self.ills.get_mut(&node) {
            ills.disk = true;
            ills.full = true;
        }
        self.undo.push((at + lasts, Undo::Space(node)));
        world.ledger.fault(at, fault(format!("full-disk {node}"), at, lasts));
    }

    fn wrong_clock(&mut self, at: Duration, node: NodeId, world: &World) {
        let off = self.rng.random_range(-20_000..20_000);
        let lasts = self.span(1_000..12_000);
        world.machine(node, |machine| machine.clock_off.store(off, Ordering::Relaxed));
        self.undo.push((at + lasts, Undo::Clock(node)));
        world.ledger.fault(at, fault(format!("clock-jump {node}"), at, lasts));
    }

    fn undo(&mut self, at: Duration, undo: Undo, sim: &mut Sim<'_>, world: &World) {
        world.ledger.trace(at, &format!("{undo:?}"));
        match undo {
            Undo::Start(node) => {
                if let Some(ills) = self.ills.get_mut(&node) {
                    ills.down = false;
                }
                sim.bounce(host(node));
            }
            Undo::Repair(a, b) => {
                sim.release(host(a), host(b));
                sim.repair(host(a), host(b));
                self.links.remove(&(a.min(b), a.max(b)));
            }
            Undo::RepairOneWay(from, to) => {
                sim.repair_oneway(host(from), host(to));
                self.links.remove(&(from.min(to), from.max(to)));
            }
            Undo::Latency(a, b) => self.set_jitter(sim, a, b, LATENCY_MAX),
            Undo::Disk(node) => {
                world.machine(node, |machine| machine.disk_latency.store(0, Ordering::Relaxed));
            }
            Undo::Space(node) => {
                world.machine(node, |machine| machine.disk.fill(false));
                if let Some(ills) = self.ills.get_mut(&node) {
                    ills.full = false;
                }
            }
            Undo::Clock(node) => {
                world.machine(node, |machine| machine.clock_off.store(0, Ordering::Relaxed));
            }
        }
    }

    /// Sends the commands of operators and the control plane, which continue during the faults.
    fn command(&mut self, world: &World) {
        let node = self.node();
        let placement = world.placement();
        let carried: Vec<PartitionId> = placement
            .iter()
            .filter(|(_, voters)| voters.contains(&node))
            .map(|(partition, _)| *partition)
            .collect();
        let Some(partition) = carried.choose(&mut self.rng).copied() else { return };
        let voters = placement.get(&partition).cloned().unwrap_or_default();
        let to = voters.choose(&mut self.rng).copied().unwrap_or(node);
        let command = match self.rng.random_range(0..12) {
            0..2 => Command::HandOver {
                partition,
                to: if self.rng.random() { u64::from(partition) } else { to },
            },
            2..7 => Command::Checkpoint { partition },
            7..9 => Command::TakeOut { partition, voter: to },
            _ => Command::Carry { partition, message: None },
        };
        // Only the leader can remove a voter, and which node leads depends on the faults.
        let asked = if matches!(command, Command::TakeOut { .. }) { voters } else { vec![node] };
        for node in asked {
            world.order(node, command);
        }
    }
}

impl Injector for Nemesis {
    fn step(&mut self, sim: &mut Sim<'_>, world: &World, invariants: &mut Invariants, calm: bool) {
        let at = sim.elapsed();
        self.bury(at, sim, world, invariants);
        let (due, later) = self.undo.iter().copied().partition(|(when, _)| *when <= at);
        self.undo = later;
        let due: Vec<(Duration, Undo)> = due;
        for (_, undo) in due {
            self.undo(at, undo, sim, world);
        }
        if calm {
            return;
        }
        if self.next <= at {
            self.strike(at, sim, world, invariants);
            self.next = at + self.span(BETWEEN);
        }
        if self.next_command <= at {
            self.command(world);
            self.next_command = at + self.span(BETWEEN_COMMANDS);
        }
    }
}

fn fault(name: String, begin: Duration, lasts: Duration) -> Fault {
    Fault { name, begin, end: begin + lasts, excuses_duplicates: true }
}
