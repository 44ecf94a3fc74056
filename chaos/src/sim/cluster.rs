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
    SeedResult,
    injector::Injector,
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
pub(crate) fn simulate(seed: u64, faults: bool) -> SeedResult {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes: Vec<NodeId> = (1..=if rng.random_ratio(1, 5) && faults { 5 } else { 3 }).collect();
    let random = Duration::from_secs(rng.random_range(15..40));
    let load_for = if faults { random } else { CALM_FOR };
    let mut world = world(&mut rng, &nodes);
    world.sinks_accept = !faults;
    world.has_cases = faults;
    let mut sim = start(&mut rng, &world, &nodes);
    let nemesis = Nemesis::new(StdRng::seed_from_u64(rng.random()), nodes, QUIET);
    let mut run = Run::new(world, nemesis, faults);
    if faults {
        run.injector.spread(&sim);
    }
    let result = play(&mut run, &mut sim, QUIET + load_for);
    run.outcome(seed, &sim, result)
}

fn play(run: &mut Run<Nemesis>, sim: &mut Sim<'_>, calm_from: Duration) -> turmoil::Result {
    while sim.elapsed() < calm_from {
        run.step(sim, !run.faults)?;
    }
    run.world.calm.store(true, Ordering::Relaxed);
    run.injector.heal(sim.elapsed(), sim, &run.world);
    run.drain(sim)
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
        add_host(&mut sim, world, *node);
    }
    sim
}

/// Starts a node whose machine exists.
pub(super) fn add_host(sim: &mut Sim<'_>, world: &World, node: NodeId) {
    let world = world.clone();
    sim.host(host(node), move || node::run(world.clone(), node));
}

/// The machines of a new cluster, with empty disks.
pub(super) fn world(rng: &mut StdRng, nodes: &[NodeId]) -> World {
    let mut placement: BTreeMap<PartitionId, Vec<NodeId>> = BTreeMap::new();
    for (at, node) in nodes.iter().enumerate() {
        // The home node and the next two in the order of node numbers.
        let voters = nodes.iter().cycle().skip(at).take(3).copied().collect();
        placement.insert(u32::try_from(*node).unwrap_or_default(), voters);
    }
    let machines = nodes.iter().map(|node| (*node, machine(rng, *node)));
    World::new(Ledger::default(), placement, machines.collect())
}

pub(super) fn machine(rng: &mut StdRng, node: NodeId) -> Machine {
    Machine {
        node,
        disk: SimDisk::new(rng.random(), Lies::default()),
        clock_off: Arc::default(),
        disk_latency: Arc::default(),
        cache_bytes: if rng.random() { 64 * 1024 } else { 16 * 1024 * 1024 },
        commands: Default::default(),
        life: None,
        failed: None,
    }
}

pub(super) struct Run<I> {
    pub(super) injector: I,
    pub(super) world: World,
    invariants: Invariants,
    faults: bool,
    steps: u64,
}

impl<I: Injector> Run<I> {
    pub(super) fn new(world: World, injector: I, faults: bool) -> Self {
        let invariants = Invariants::new(world.has_damage);
        Self { injector, world, invariants, faults, steps: 0 }
    }

    /// Sums up a run that has ended with this result.
    pub(super) fn outcome(&self, seed: u64, sim: &Sim<'_>, result: turmoil::Result) -> SeedResult {
        let ledger = &self.world.ledger;
        if let Err(error) = result {
            ledger.violation(sim.elapsed(), &format!("the simulation failed: {error}"));
        }
        let (elections, forwarded) = ledger.figures();
        SeedResult {
            seed,
            faults: ledger.faults(),
            verdict: ledger.verdict(),
            pause_ms: u64::try_from(ledger.pause().as_millis()).unwrap_or(u64::MAX),
            trace: format!("{:016x}", ledger.trace_hash()),
            simulated_ms: u64::try_from(sim.elapsed().as_millis()).unwrap_or(u64::MAX),
            elections,
            forwarded,
            committed: self.invariants.committed(),
        }
    }

    /// Runs until all mail has arrived and the cluster has settled, or reports what is left.
    pub(super) fn drain(&mut self, sim: &mut Sim<'_>) -> turmoil::Result {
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
        for node in self.world.members() {
            let Some(life) = self.world.life(node) else {
                lines.push(format!("not drained: node {node} does not run"));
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
                    node,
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

    pub(super) fn step(&mut self, sim: &mut Sim<'_>, calm: bool) -> turmoil::Result {
        sim.step()?;
        self.steps += 1;
        let at = sim.elapsed();
        if self.faults && self.steps.is_multiple_of(LOOK_STEPS) {
            self.look(at);
        }
        self.injector.step(sim, &self.world, &mut self.invariants, calm);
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

    /// Partitions that do not have their intended voters, and damage that is not repaired.
    fn unsettled(&self) -> Vec<String> {
        let placement = self.world.placement();
        let machines = self.world.machines();
        let lives = machines.values().filter_map(|machine| machine.life.as_ref());
        let mut unsettled = Vec::new();
        for damage in lives.clone().flat_map(|life| life.groups.damage()) {
            unsettled.push(format!("a node {damage}"));
        }
        for (id, wanted) in &placement {
            let replicas = lives.clone().filter_map(|life| life.spool.get(*id));
            let groups = replicas.map(|partition| partition.group());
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
        let mut left = 0;
        for node in self.world.members() {
            let life = self.world.life(node)?;
            left += life.spool.partitions().iter().map(|p| p.len() as u64).sum::<u64>();
        }
        Some(left)
    }
}
