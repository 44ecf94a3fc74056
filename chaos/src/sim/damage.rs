//! One disk is damaged after the replicas have trimmed their logs at different times, while another node dies, is removed or
//! joins. This also plays the control plane and the operator, who does what the nodes advise.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use ppsw_base::{NodeId, PartitionId};
use ppsw_spool::{
    env::sim::SimDisk,
    group::{Damage, Stage},
    log::LogError,
};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use turmoil::Sim;

use super::{
    SeedResult,
    cluster::{self, Run},
    injector::Injector,
    invariants::Invariants,
    network::host,
    world::{Command, Failure, Life, World},
};
use crate::{
    checker::Fault,
    harm::{self, Company, EntryId, Harm, Segments},
};

const FOUNDERS: [NodeId; 3] = [1, 2, 3];

/// The node that joins, and the number under which the damaged one rejoins.
const NEWCOMER: NodeId = 4;
const REJOINED: NodeId = 5;

/// The steps of a run, with the milliseconds from one to the next.
const SCRIPT: [(u64, Step); 6] = [
    (2_500, Step::Rewrite),
    (1_200, Step::Trim),
    (400, Step::Harm),
    (500, Step::Restart),
    (2_500, Step::Calm),
    (1_500, Step::Decide),
];

/// Time between two rounds of the control plane.
const LOOK: Duration = Duration::from_millis(500);

/// The damaged node must lead its partition again within this time, unless it rejoins.
const RETURN_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The leaders let go of their old entries.
    Rewrite,
    /// The other nodes take checkpoints.
    Trim,
    Harm,
    Restart,
    /// The clients stop.
    Calm,
    /// The operator starts or removes the dead node.
    Decide,
}

struct Incident {
    rng: StdRng,
    harm: Harm,
    company: Company,
    victim: NodeId,
    /// The node that may die.
    other: NodeId,
    is_other_down: bool,
    has_rejoined: bool,
    has_led: bool,
    /// The number of steps taken, and the time of the last.
    steps: usize,
    stepped: Duration,
    looked: Duration,
}

/// Runs one seed.
pub(crate) fn simulate(seed: u64) -> SeedResult {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = cluster::world(&mut rng, &FOUNDERS);
    for spare in [NEWCOMER, REJOINED] {
        world.machines().insert(spare, cluster::machine(&mut rng, spare));
    }
    world.has_cases = true;
    world.has_damage = true;
    let mut sim = cluster::start(&mut rng, &world, &FOUNDERS);
    let mut nodes = FOUNDERS;
    nodes.shuffle(&mut rng);
    let (harm, company) = harm::combination(seed);
    let incident = Incident {
        rng,
        harm,
        company,
        victim: nodes[0],
        other: nodes[1],
        is_other_down: false,
        has_rejoined: false,
        has_led: false,
        steps: 0,
        stepped: Duration::ZERO,
        looked: Duration::ZERO,
    };
    let mut run = Run::new(world, incident, true);
    let result = play(&mut run, &mut sim);
    run.outcome(seed, &sim, result)
}

fn play(run: &mut Run<Incident>, sim: &mut Sim<'_>) -> turmoil::Result {
    while !run.injector.is_over() && sim.elapsed() < RETURN_MAX {
        run.step(sim, false)?;
    }
    if !run.injector.is_over() {
        run.world
            .ledger
            .violation(sim.elapsed(), "the damaged node has not led its partition again");
    }
    run.drain(sim)
}

impl Injector for Incident {
    fn step(&mut self, sim: &mut Sim<'_>, world: &World, invariants: &mut Invariants, _: bool) {
        let at = sim.elapsed();
        if let Some(&(pause, step)) = SCRIPT.get(self.steps)
            && at >= self.stepped + Duration::from_millis(pause)
            && self.take(step, sim, world, invariants)
        {
            world.ledger.trace(at, &format!("{step:?}"));
            self.steps += 1;
            self.stepped = at;
        }
        if at >= self.looked + LOOK {
            self.looked = at;
            self.follow_advice(sim, world);
        }
    }
}

impl Incident {
    fn is_over(&self) -> bool {
        self.steps == SCRIPT.len() && (self.has_led || self.has_rejoined)
    }

    /// Takes a step of the script. Returns false if it is too early for that.
    fn take(
        &mut self,
        step: Step,
        sim: &mut Sim<'_>,
        world: &World,
        invariants: &mut Invariants,
    ) -> bool {
        match step {
            Step::Rewrite => return self.rewrite(world),
            Step::Trim => self.trim(world),
            Step::Harm => return self.damage(sim, world, invariants),
            Step::Restart => self.restart(sim, world),
            Step::Calm => world.calm.store(true, Ordering::Relaxed),
            Step::Decide if self.is_other_down && self.company == Company::Removed => {
                self.is_other_down = false;
                world.lose(self.other);
                admit(NEWCOMER, sim, world);
            }
            Step::Decide => self.start_other(sim),
        }
        true
    }

    fn home(&self) -> PartitionId {
        PartitionId::try_from(self.victim).unwrap_or_default()
    }

    /// Whether a node delivers from the victim's partition, and that has seen some traffic.
    fn has_mail(&self, life: &Life) -> bool {
        let Some(partition) = life.spool.get(self.home()) else { return false };
        partition.may_deliver() && partition.group().last().is_some_and(|last| last.index > 30)
    }

    fn rewrite(&self, world: &World) -> bool {
        let partition = self.home();
        let leader = FOUNDERS
            .into_iter()
            .find(|node| world.life(*node).is_some_and(|life| self.has_mail(&life)));
        let Some(leader) = leader else { return false };
        world.order(leader, Command::Outgrow { partition });
        true
    }

    /// Usually both other nodes trim their logs, but sometimes one keeps the entries.
    fn trim(&mut self, world: &World) {
        let mut others: Vec<NodeId> =
            FOUNDERS.into_iter().filter(|it| *it != self.victim).collect();
        others.shuffle(&mut self.rng);
        others.truncate(if self.rng.random_ratio(1, 4) { 1 } else { 2 });
        for node in others {
            world.order(node, Command::Checkpoint { partition: self.home() });
        }
    }

    fn damage(&mut self, sim: &mut Sim<'_>, world: &World, invariants: &mut Invariants) -> bool {
        let lives =
            FOUNDERS.into_iter().filter(|it| *it != self.victim).filter_map(|it| world.life(it));
        let purged = lives.filter_map(|life| life.log.state(self.home()).purged).max();
        let home = self.home();
        let Some(disk) = world.machine(self.victim, |machine| machine.disk.clone()) else {
            return false;
        };
        let (mut segments, mut files): (Segments, BTreeMap<_, _>) = disk
            .files()
            .into_iter()
            .partition(|(path, _)| path.extension().is_some_and(|it| it == "seg"));

        let is_damaged = self.harm.inflict(
            &mut segments,
            |id: EntryId| id.group == home && purged.is_some_and(|last| id.index <= last.index),
            &mut self.rng,
        );
        if !is_damaged {
            // A message still keeps the old entries in the logs.
            self.steps = 0;
            return false;
        }
        // Without its index file, a segment is read when the log is opened.
        files.retain(|path, _| path.extension().is_none_or(|it| it != "idx") || self.rng.random());
        files.append(&mut segments);
        kill(self.victim, &self.harm.to_string(), sim, world, invariants);
        world.machine(self.victim, |machine| machine.disk = SimDisk::with(files));
        if matches!(self.company, Company::Dead | Company::Removed) {
            kill(self.other, &self.company.to_string(), sim, world, invariants);
            self.is_other_down = true;
        }
        true
    }

    fn restart(&self, sim: &mut Sim<'_>, world: &World) {
        sim.bounce(host(self.victim));
        if self.company == Company::Joining {
            admit(NEWCOMER, sim, world);
        }
    }

    fn start_other(&mut self, sim: &mut Sim<'_>) {
        if std::mem::take(&mut self.is_other_down) {
            sim.bounce(host(self.other));
        }
    }

    /// Starts the dead node if another one waits for it, lets a node rejoin whose log is unusable, and brings the partition
    /// of the damaged node home.
    fn follow_advice(&mut self, sim: &mut Sim<'_>, world: &World) {
        let at = sim.elapsed();
        let damage = world.members().into_iter().filter_map(|node| world.life(node));
        let damage: Vec<Damage> = damage.flat_map(|life| life.groups.damage()).collect();
        if let Some(skipped) = damage.iter().find(|damage| damage.stage == Stage::Skipped) {
            world.ledger.violation(at, &format!("only one disk is damaged, but a node {skipped}"));
        }
        if damage.iter().filter_map(Damage::last_hope).any(|nodes| nodes.contains(&self.other)) {
            self.start_other(sim);
        }
        for node in world.members() {
            match world.machine(node, |machine| machine.failed.clone()).flatten() {
                Some(Failure::Opening(LogError::Damaged { .. })) if node == self.victim => {
                    self.rejoin(sim, world);
                }
                Some(failure) => {
                    world.ledger.violation(at, &format!("node {node} ended: {failure}"))
                }
                None => {}
            }
        }
        if self.steps == SCRIPT.len() && !self.is_over() {
            let partition = self.home();
            let home = world.life(self.victim).and_then(|life| life.spool.get(partition));
            self.has_led = home.is_some_and(|it| it.may_deliver());
            for node in world.members() {
                world.order(node, Command::HandOver { partition, to: self.victim });
            }
        }
    }

    /// The cluster gives a node a new number only while it has a majority without the node.
    fn rejoin(&mut self, sim: &mut Sim<'_>, world: &World) {
        if self.is_other_down {
            return self.start_other(sim);
        }
        sim.crash(host(self.victim));
        world.lose(self.victim);
        admit(REJOINED, sim, world);
        self.has_rejoined = true;
    }
}

fn kill(node: NodeId, name: &str, sim: &mut Sim<'_>, world: &World, invariants: &mut Invariants) {
    let at = sim.elapsed();
    let name = format!("{name} {node}");
    // Without a majority, results wait for their commit until the node is back.
    let end = at + Duration::from_millis(SCRIPT.iter().map(|(pause, _)| pause).sum());
    world.ledger.fault(at, Fault { name, begin: at, end, excuses_duplicates: true });
    world.machine(node, |machine| machine.disk.stop());
    sim.crash(host(node));
    invariants.restarted(node);
    world.machine(node, |machine| machine.forget_process());
}

fn admit(node: NodeId, sim: &mut Sim<'_>, world: &World) {
    world.admit(node);
    cluster::add_host(sim, world, node);
}
