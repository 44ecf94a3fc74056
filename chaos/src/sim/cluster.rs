//! One simulation: the nodes, their network, the faults of a seed, and the checks during the run
//! and at its end.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::{Duration, UNIX_EPOCH},
};

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::{
    env::sim::{Lies, SimDisk},
    group::{Group, GroupStatus},
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use turmoil::{Builder, Sim};

use super::{
    Outcome,
    invariants::Invariants,
    ledger::Ledger,
    nemesis::Nemesis,
    network::{LATENCY_MAX, host},
    node,
    world::{EPOCH_MS, Life, Machine, World},
};

/// Simulated time advances in steps of this length.
const TICK: Duration = Duration::from_millis(2);

/// Time before the first fault, in which leaders are elected.
const QUIET: Duration = Duration::from_secs(3);

/// Everything must be delivered within this time after the last fault. It covers twice the grace
/// after a takeover, and the longest delay of the next attempt.
const DRAIN_MAX: Duration = Duration::from_secs(120);

/// Steps between two checks of the leaders, and between two comparisons of the logs.
const LOOK_STEPS: u64 = 2;
const COMPARE_STEPS: u64 = 20;

/// Duration of the load of a run without faults.
const CALM_FOR: Duration = Duration::from_secs(2);

/// Runs one seed. Without `faults`, it has three nodes and checks only the result, so that most of its
/// work is that of the nodes.
pub(crate) fn simulate(seed: u64, faults: bool) -> Outcome {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes: Vec<NodeId> = (1..=if rng.random_ratio(1, 5) && faults { 5 } else { 3 }).collect();
    let random = Duration::from_secs(rng.random_range(15..40));
    let load_for = if faults { random } else { CALM_FOR };
    let mut world = world(&mut rng, &nodes);
    world.sinks_accept = !faults;
    world.has_cases = faults;
    let mut sim = start(&mut rng, &world, &nodes);
    let mut run = Run {
        nemesis: Nemesis::new(StdRng::seed_from_u64(rng.random()), nodes.clone(), QUIET),
        invariants: Invariants::default(),
        world,
        nodes,
        faults,
        steps: 0,
    };
    if faults {
        run.nemesis.spread(&sim);
    }
    let failed = run.run(&mut sim, load_for).err();
    let ledger = run.world.ledger.clone();
    if let Some(error) = failed {
        ledger.violation(sim.elapsed(), &format!("the simulation failed: {error}"));
    }
    let (elections, forwarded) = ledger.figures();
    Outcome {
        seed,
        faults: ledger.faults(),
        verdict: ledger.verdict(),
        pause_ms: u64::try_from(ledger.pause().as_millis()).unwrap_or(u64::MAX),
        trace: format!("{:016x}", ledger.trace_hash()),
        simulated_ms: u64::try_from(sim.elapsed().as_millis()).unwrap_or(u64::MAX),
        elections,
        forwarded,
        committed: run.invariants.committed(),
    }
}

/// Starts the nodes on a simulated network.
pub(super) fn start(rng: &mut StdRng, world: &World, nodes: &[NodeId]) -> Sim<'static> {
    let mut sim = Builder::new()
        .epoch(UNIX_EPOCH + Duration::from_millis(EPOCH_MS))
        .simulation_duration(Duration::from_secs(3600))
        .tick_duration(TICK)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(LATENCY_MAX)
        .tcp_capacity(4096)
        .enable_random_order()
        .rng_seed(rng.random())
        .build();
    for node in nodes {
        let (world, node) = (world.clone(), *node);
        sim.host(host(node), move || node::run(world.clone(), node));
    }
    sim
}

/// The machines of a new cluster, with empty disks.
pub(super) fn world(rng: &mut StdRng, nodes: &[NodeId]) -> World {
    let mut placement: BTreeMap<PartitionId, Vec<NodeId>> = BTreeMap::new();
    for (at, node) in nodes.iter().enumerate() {
        // The home node and the next two in the order of node numbers.
        let voters = nodes.iter().cycle().skip(at).take(3).copied().collect();
        placement.insert(u32::try_from(*node).unwrap_or_default(), voters);
    }
    let machines = nodes.iter().map(|node| {
        let machine = Machine {
            node: *node,
            disk: SimDisk::new(rng.random(), Lies::default()),
            clock_off: Arc::default(),
            disk_latency: Arc::default(),
            cache_bytes: if rng.random() { 64 * 1024 } else { 16 * 1024 * 1024 },
            commands: Default::default(),
            life: None,
            failed: None,
        };
        (*node, machine)
    });
    World::new(Ledger::default(), placement, machines.collect())
}

struct Run {
    nemesis: Nemesis,
    invariants: Invariants,
    world: World,
    nodes: Vec<NodeId>,
    faults: bool,
    steps: u64,
}

impl Run {
    fn run(&mut self, sim: &mut Sim<'_>, load_for: Duration) -> turmoil::Result {
        let calm_from = QUIET + load_for;
        while sim.elapsed() < calm_from {
            self.step(sim, !self.faults)?;
        }
        self.world.calm.store(true, Ordering::Relaxed);
        self.nemesis.heal(sim.elapsed(), sim, &self.world);
        let end = sim.elapsed() + DRAIN_MAX;
        let mut left = None;
        while sim.elapsed() < end {
            self.step(sim, true)?;
            if self.steps.is_multiple_of(250) {
                left = self.left();
                // Wait for the followers too, whose state must become that of the leader.
                if left == Some(0)
                    && self.world.ledger.missing() == 0
                    && self.unsettled().is_empty()
                {
                    break;
                }
            }
        }
        for what in self.unsettled() {
            self.world.ledger.violation(sim.elapsed(), &what);
        }
        self.world.ledger.left(left);
        if left != Some(0) {
            self.describe(sim.elapsed());
        }
        Ok(())
    }

    /// Reports the state of a queue that does not become empty.
    fn describe(&self, at: Duration) {
        let mut lines = Vec::new();
        for machine in self.world.machines().values() {
            let Some(life) = &machine.life else {
                lines.push(format!("not drained: node {} does not run", machine.node));
                continue;
            };
            for partition in life.spool.partitions() {
                if partition.is_empty() {
                    continue;
                }
                let status = partition.group().status();
                lines.push(format!(
                    "not drained: node {} has {} messages of partition {}; term {}, leader {:?}, last {:?}, \
                     applied {:?}, purged {:?}, matched {:?}; oldest {:?}",
                    machine.node,
                    partition.len(),
                    partition.id(),
                    status.term,
                    status.leader,
                    status.last_index,
                    status.applied_index,
                    status.purged_index,
                    status.matched,
                    partition.list().first().map(|message| (message.id, message.not_before, message.recipients.clone())),
                ));
            }
        }
        for line in lines {
            self.world.ledger.violation(at, &line);
        }
    }

    fn step(&mut self, sim: &mut Sim<'_>, calm: bool) -> turmoil::Result {
        sim.step()?;
        self.steps += 1;
        let at = sim.elapsed();
        if self.faults && self.steps.is_multiple_of(LOOK_STEPS) {
            self.look(at);
        }
        self.nemesis.step(at, sim, &self.world, &mut self.invariants, calm);
        Ok(())
    }

    /// Checks the invariants.
    fn look(&mut self, at: Duration) {
        let lives: Vec<(NodeId, Life)> = self
            .world
            .machines()
            .values()
            .filter(|machine| machine.failed.is_none())
            .filter_map(|machine| Some((machine.node, machine.life.clone()?)))
            .collect();
        let compares = self.steps.is_multiple_of(COMPARE_STEPS);
        for (node, life) in &lives {
            self.invariants.look(at, *node, life, &self.world.ledger);
            if compares {
                self.invariants.compare(at, *node, life, &self.world.ledger);
            }
        }
    }

    /// Partitions that do not have their intended voters.
    fn unsettled(&self) -> Vec<String> {
        let machines = self.world.machines();
        let lives = || machines.values().filter_map(|machine| machine.life.as_ref());
        let mut unsettled = Vec::new();
        for (id, wanted) in self.world.placement.iter() {
            let groups = lives().filter_map(|life| life.spool.get(*id)).map(|p| p.group());
            let Some(leader) = groups.filter(Group::leads).max_by_key(|group| group.status().term)
            else {
                unsettled.push(format!("nobody leads partition {id}"));
                continue;
            };
            let GroupStatus { voters, joint, .. } = leader.status();
            let mut wanted = wanted.clone();
            wanted.sort_unstable();
            if !joint.is_empty() || voters != wanted {
                unsettled.push(format!(
                    "partition {id} has the voters {voters:?}, joint {joint:?}, and should have {wanted:?}"
                ));
            }
        }
        unsettled
    }

    /// Messages in all replicas of all partitions. `None` while a node is down.
    fn left(&self) -> Option<u64> {
        let machines = self.world.machines();
        let mut left = 0;
        for node in &self.nodes {
            let life = machines.get(node)?.life.as_ref()?;
            left += life.spool.partitions().iter().map(|p| p.len() as u64).sum::<u64>();
        }
        Some(left)
    }
}
