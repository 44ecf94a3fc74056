//! Injects the faults of a round, and ends them.

use std::{
    collections::HashSet,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use ppsw_smtp_kit::patient;
use rand::{RngExt as _, SeedableRng, rngs::StdRng};
use rustix::process::Signal;

use super::{
    HarnessError,
    cluster::{Cluster, Ended},
    disk,
    incidents::Incidents,
    measure::Measure,
    network::Network,
    schedule::{Kind, Plan, Planned},
    sink::Shared,
};
use crate::checker::Fault;

/// Time between two checks of everything.
const TICK: Duration = Duration::from_millis(20);
/// If a tick is this late, the machine itself stood still, and the nodes with it.
const STALL: Duration = Duration::from_millis(500);
/// Time with load after the last fault.
const LEAD_OUT: Duration = Duration::from_secs(2);
/// The longest time in milliseconds until a lossy link changes between good and bad.
const LOSSY_FLIP_MS: u64 = 250;
/// How long the operator waits for a drain.
const DRAIN_MAX: &str = "20s";
/// Time between two attempts to end a drain.
const OPERATOR_PAUSE: Duration = Duration::from_millis(500);
/// How long a rolling restart waits for one node.
const ROLLING_STEP_MAX: Duration = Duration::from_secs(60);

/// The fault injector for one round.
pub(super) struct Nemesis<'a> {
    cluster: &'a mut Cluster,
    network: Network,
    shared: &'a Arc<Shared>,
    measure: &'a mut Measure,
    round: u64,
    rng: StdRng,
    /// Whether the round has only one fault.
    alone: bool,
    active: Vec<Active>,
    rolling: Option<Rolling>,
    /// Running commands `ppswctl drain` and `undrain`.
    operators: Vec<Operator>,
    outcome: FaultReport,
}

/// An operator who drains a node, or ends the drain.
struct Operator {
    /// The node whose drain ends; `None` for a drain.
    undrains: Option<u16>,
    child: Option<Child>,
    /// The time of the next attempt, if there is one.
    again: Option<Instant>,
}

/// The unplanned events of a round.
#[derive(Debug, Default)]
pub(super) struct FaultReport {
    /// Notes for the table, for example that a process ended because of its fault.
    pub(super) notes: Vec<String>,
    pub(super) violations: Vec<String>,
    /// Whether the cluster is damaged, so that the next round needs a new one.
    pub(super) spoilt: bool,
    /// Whether a trial has found a node that was called safe to stop.
    pub(super) has_tried_a_claim: bool,
}

struct Active {
    fault: Planned,
    /// Start of the fault, in the time of the histories.
    began: Duration,
    ends: Instant,
    /// For a lossy link: whether it is cut now, and until when.
    flips: Option<(bool, Instant)>,
}

/// A rolling restart: the next node, and the one that is restarting.
struct Rolling {
    next: u16,
    waiting: Option<(u16, Instant)>,
}

impl<'a> Nemesis<'a> {
    pub(super) fn new(
        cluster: &'a mut Cluster,
        network: Network,
        shared: &'a Arc<Shared>,
        measure: &'a mut Measure,
        round: u64,
        seed: u64,
    ) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ round.rotate_left(17));
        Self {
            cluster,
            network,
            shared,
            measure,
            round,
            rng,
            alone: false,
            active: vec![],
            rolling: None,
            operators: vec![],
            outcome: FaultReport::default(),
        }
    }

    /// Injects all faults of the plan. Returns when they are over and the nodes are ready again.
    pub(super) fn run(
        mut self,
        plan: &Plan,
        ready_max: Duration,
    ) -> Result<FaultReport, HarnessError> {
        self.alone = plan.faults.len() == 1;
        self.inject(plan, plan.faults.clone(), ready_max)?;
        let trial = plan.faults.iter().find(|fault| matches!(fault.kind, Kind::Trial));
        if let Some(trial) = trial.filter(|_| !self.outcome.has_tried_a_claim) {
            // During the faults, no node may have been safe to stop. Now one must be.
            self.inject(plan, vec![Planned { begin: Duration::ZERO, ..trial.clone() }], ready_max)?;
            if !self.outcome.has_tried_a_claim {
                self.outcome
                    .violations
                    .push("the trials prove nothing: no node is safe to stop".to_owned());
            }
        }
        Ok(std::mem::take(&mut self.outcome))
    }

    fn inject(
        &mut self,
        plan: &Plan,
        mut waiting: Vec<Planned>,
        ready_max: Duration,
    ) -> Result<(), HarnessError> {
        let begin = Instant::now();
        waiting.reverse();
        let mut last = Instant::now();
        while !(waiting.is_empty() && self.active.is_empty() && self.rolling.is_none()) {
            while let Some(fault) = waiting.pop_if(|fault| begin.elapsed() >= fault.begin) {
                self.begin(fault)?;
                // An incident takes its time, which is no stall.
                last = Instant::now();
            }
            self.tick(plan)?;
            let late = last.elapsed().saturating_sub(TICK);
            self.note_stall(late);
            last = Instant::now();
            std::thread::sleep(TICK);
        }
        self.recover(plan, ready_max)
    }

    fn recover(&mut self, plan: &Plan, ready_max: Duration) -> Result<(), HarnessError> {
        let until = Instant::now() + ready_max;
        loop {
            self.tick(plan)?;
            let missing: Vec<_> =
                self.cluster.nodes().iter().filter_map(|node| node.not_ready()).collect();
            if missing.is_empty() && self.operators.is_empty() {
                break;
            }
            if Instant::now() > until {
                self.outcome.spoilt = true;
                let text = format!("not ready {} s after the faults", ready_max.as_secs());
                self.outcome.violations.push(format!("{text}: {}", missing.join("; ")));
                break;
            }
            std::thread::sleep(TICK * 5);
        }
        let end = Instant::now() + LEAD_OUT;
        while Instant::now() < end {
            self.tick(plan)?;
            std::thread::sleep(TICK);
        }
        Ok(())
    }

    fn tick(&mut self, plan: &Plan) -> Result<(), HarnessError> {
        let ended = self.cluster.supervise()?;
        for process in ended {
            self.note_end(process, plan);
        }
        self.flip_links()?;
        self.step_rolling()?;
        self.look_at_operators()?;
        let now = Instant::now();
        let (over, active) =
            std::mem::take(&mut self.active).into_iter().partition(|active| active.ends <= now);
        self.active = active;
        over.into_iter().try_for_each(|active| self.end(active))
    }

    fn begin(&mut self, fault: Planned) -> Result<(), HarnessError> {
        let began = self.shared.now();
        println!("  {:7.2} {fault}", began.as_secs_f64());
        let network = self.network;
        let mut flips = None;
        match &fault.kind {
            Kind::Kill { node } => {
                self.measure.killed(*node, self.cluster.size(), began);
                self.cluster.kill(*node, fault.length);
            }
            Kind::KillAll => self.cluster.kill_all(fault.length),
            Kind::Stop { node } => self.cluster.node(*node).signal(Signal::STOP),
            Kind::Isolate { .. }
            | Kind::Mute { .. }
            | Kind::Deaf { .. }
            | Kind::Pair { .. }
            | Kind::CutSite { .. }
            | Kind::KillSite { .. }
            | Kind::CutLink { .. } => {
                for (from, to) in self.cuts(&fault.kind) {
                    network.cut(from, to)?;
                }
                if let Kind::KillSite { site } = &fault.kind {
                    site.nodes.iter().for_each(|node| self.cluster.kill(*node, fault.length));
                }
            }
            Kind::Lossy { .. } => flips = Some((false, Instant::now())),
            Kind::FullDisk { node } => self.cluster.node(*node).disk.fill()?,
            Kind::SlowDisk { node, delay_ms } => {
                let rule = disk::slow(Duration::from_millis(u64::from(*delay_ms)));
                self.cluster.node(*node).disk.rules(&[&rule])?;
            }
            Kind::DiskError { node, rule } => self.cluster.node(*node).disk.rules(&[rule])?,
            Kind::Clock { node, seconds } => self.cluster.node(*node).disk.set_clock(*seconds)?,
            Kind::Rolling => self.rolling = Some(Rolling { next: 1, waiting: None }),
            Kind::Drain { node } => {
                self.measure.drained(*node, self.cluster.size());
                let child =
                    Some(self.operate(&["drain", &node.to_string(), "--timeout", DRAIN_MAX])?);
                self.operators.push(Operator { undrains: None, child, again: None });
            }
            Kind::BitFlips { lost } => self.damage_logs(*lost, fault.length)?,
            Kind::OldCopy { node } => {
                self.cluster.kill(*node, Duration::ZERO);
                self.cluster.node(*node).disk.copy_log()?;
            }
            Kind::Trial => {
                let faulty: Vec<u16> =
                    self.active.iter().flat_map(|it| it.fault.kind.nodes()).collect();
                let turn = self.rng.random_range(0..usize::from(self.cluster.size()));
                self.incidents().trial(&faulty, turn);
            }
            Kind::Away { first, second } => self.incidents().away(*first, *second)?,
            Kind::Revert { newest } => self.incidents().revert(*newest)?,
            Kind::Clone { node } => self.incidents().start_clone(*node)?,
        }
        self.active.push(Active { began, ends: Instant::now() + fault.length, flips, fault });
        Ok(())
    }

    fn incidents(&mut self) -> Incidents<'_> {
        Incidents {
            cluster: self.cluster,
            shared: self.shared,
            round: self.round,
            outcome: &mut self.outcome,
        }
    }

    fn end(&mut self, active: Active) -> Result<(), HarnessError> {
        match &active.fault.kind {
            Kind::Stop { node } => self.cluster.node(*node).signal(Signal::CONT),
            Kind::Isolate { .. }
            | Kind::Mute { .. }
            | Kind::Deaf { .. }
            | Kind::Pair { .. }
            | Kind::CutSite { .. }
            | Kind::KillSite { .. }
            | Kind::CutLink { .. }
            | Kind::Lossy { .. } => self.heal(&active)?,
            Kind::FullDisk { node } => self.cluster.node(*node).disk.free()?,
            Kind::SlowDisk { node, .. } | Kind::DiskError { node, .. } => {
                self.cluster.node(*node).disk.rules(&[])?;
            }
            Kind::Clock { node, .. } => self.cluster.node(*node).disk.set_clock(0)?,
            Kind::Drain { node } => {
                let again = Some(Instant::now());
                self.operators.push(Operator { undrains: Some(*node), child: None, again });
            }
            Kind::OldCopy { node } => {
                self.cluster.kill(*node, Duration::ZERO);
                self.cluster.node(*node).disk.restore_log()?;
                self.outcome.spoilt = true;
            }
            Kind::Kill { .. }
            | Kind::KillAll
            | Kind::Rolling
            | Kind::BitFlips { .. }
            | Kind::Trial
            | Kind::Away { .. }
            | Kind::Revert { .. }
            | Kind::Clone { .. } => {}
        }
        let instant =
            matches!(active.fault.kind, Kind::Kill { .. } | Kind::KillAll | Kind::BitFlips { .. });
        let end = if instant { active.began } else { self.shared.now() };
        let kind = &active.fault.kind;
        let name = kind.to_string();
        let excuses_duplicates = kind.excuses_duplicates();
        self.record(Fault { name, begin: active.began, end, excuses_duplicates }, kind.nodes());
        Ok(())
    }

    /// Adds a fault of these nodes to the history. An empty list means all nodes.
    fn record(&self, fault: Fault, nodes: Vec<u16>) {
        self.shared.with(self.round, |history| {
            if self.alone && !nodes.is_empty() {
                history.fault_at(fault, nodes);
            } else {
                // Several faults together may take away the majority of a group whose leader has no
                // fault.
                history.fault(fault);
            }
        });
    }

    fn others(&self, node: u16) -> impl Iterator<Item = u16> {
        (1..=self.cluster.size()).filter(move |other| *other != node)
    }

    /// The directions that a fault cuts, as (from, to).
    fn cuts(&self, kind: &Kind) -> Vec<(u16, u16)> {
        match kind {
            Kind::Mute { node } => self.others(*node).map(|other| (*node, other)).collect(),
            Kind::Deaf { node } => self.others(*node).map(|other| (other, *node)).collect(),
            Kind::Isolate { node } | Kind::Lossy { node } => {
                self.others(*node).flat_map(|other| [(*node, other), (other, *node)]).collect()
            }
            Kind::Pair { nodes: (a, b) } => vec![(*a, *b), (*b, *a)],
            Kind::CutSite { site } | Kind::KillSite { site } => {
                let rest = (1..=self.cluster.size()).filter(|node| !site.nodes.contains(node));
                between(site.nodes, &rest.collect::<Vec<_>>())
            }
            Kind::CutLink { sites: (a, b) } => between(a.nodes, b.nodes),
            _ => vec![],
        }
    }

    /// Restores the directions that a fault has cut, unless another fault still cuts them.
    fn heal(&self, over: &Active) -> Result<(), HarnessError> {
        let others: Vec<_> =
            self.active.iter().flat_map(|active| self.cuts(&active.fault.kind)).collect();
        for (from, to) in self.cuts(&over.fault.kind) {
            if !others.contains(&(from, to)) {
                self.network.heal(from, to)?;
            }
        }
        Ok(())
    }

    fn flip_links(&mut self) -> Result<(), HarnessError> {
        let now = Instant::now();
        for index in 0..self.active.len() {
            let Some((cut, until)) = self.active[index].flips.filter(|(_, until)| *until <= now)
            else {
                continue;
            };
            let next = until + Duration::from_millis(self.rng.random_range(20..LOSSY_FLIP_MS));
            self.active[index].flips = Some((!cut, next));
            for (from, to) in self.cuts(&self.active[index].fault.kind) {
                if cut {
                    self.network.heal(from, to)?;
                } else {
                    self.network.cut(from, to)?;
                }
            }
        }
        Ok(())
    }

    fn step_rolling(&mut self) -> Result<(), HarnessError> {
        let Some(rolling) = &mut self.rolling else { return Ok(()) };
        if let Some((node, until)) = rolling.waiting {
            let late = Instant::now() > until;
            let node = self.cluster.node(node);
            // The old process also reports that it is ready while it stops, so only the new one
            // counts.
            if !late && (!node.restarted() || node.not_ready().is_some()) {
                return Ok(());
            }
            if late {
                self.outcome.notes.push(format!("node {} slow to restart", node.number));
            }
            rolling.waiting = None;
        }
        if rolling.next > self.cluster.size() {
            self.rolling = None;
            return Ok(());
        }
        let node = rolling.next;
        rolling.next += 1;
        rolling.waiting = Some((node, Instant::now() + patient(ROLLING_STEP_MAX)));
        self.cluster.terminate(node);
        Ok(())
    }

    /// Kills all nodes, damages their logs, and deletes that of one. The nodes must repair each
    /// other.
    fn damage_logs(&mut self, lost: u16, length: Duration) -> Result<(), HarnessError> {
        self.cluster.kill_all(length);
        let mut damaged = HashSet::new();
        for number in 1..=self.cluster.size() {
            let disk = &self.cluster.node(number).disk;
            if number == lost {
                disk.lose_log()?;
            } else {
                disk.flip_bits(&mut self.rng, &mut damaged)?;
            }
        }
        // The node with the lost log returns under another number.
        self.outcome.spoilt = true;
        self.outcome.notes.push(format!("{} entries damaged", damaged.len()));
        Ok(())
    }

    fn operate(&self, arguments: &[&str]) -> Result<Child, HarnessError> {
        let mut command: Command = self.cluster.remote().command();
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map_err(|error| HarnessError::Program {
            command: format!("{command:?}"),
            reason: error.to_string(),
        })
    }

    /// Checks the operators' commands. A failed drain is not repeated, because it is a fault that
    /// may coincide with others. A failed `undrain` is repeated: while all nodes are down, none
    /// accepts it.
    fn look_at_operators(&mut self) -> Result<(), HarnessError> {
        let now = Instant::now();
        for mut operator in std::mem::take(&mut self.operators) {
            if let Some(node) = operator.undrains
                && operator.again.is_some_and(|again| again <= now)
            {
                operator.child = Some(self.operate(&["undrain", &node.to_string()])?);
                operator.again = None;
            }
            match operator.child.as_mut().map(Child::try_wait) {
                None | Some(Ok(None)) => self.operators.push(operator),
                Some(Ok(Some(status))) if !status.success() && operator.undrains.is_some() => {
                    let again = Some(now + OPERATOR_PAUSE);
                    self.operators.push(Operator { child: None, again, ..operator });
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Handles a process that ended without being asked: because of a fault of its disk, or because
    /// of a bug.
    fn note_end(&mut self, ended: Ended, plan: &Plan) {
        let now = self.shared.now();
        let name = format!("end of {}", ended.node);
        self.record(
            Fault { name, begin: now, end: now, excuses_duplicates: true },
            vec![ended.node],
        );
        let mut kinds = plan.faults.iter().map(|fault| &fault.kind);
        if !kinds.any(|kind| kind.may_end(ended.node)) {
            let text = format!(
                "node {} ended by itself: {}\n    {}",
                ended.node, ended.status, ended.tail
            );
            self.outcome.violations.push(text);
            return;
        }
        println!(
            "  node {} ended: {}",
            ended.node,
            ended.tail.lines().last().unwrap_or_default().trim()
        );
        self.outcome.notes.push(format!("{} ended", ended.node));
    }

    fn note_stall(&self, late: Duration) {
        if late > STALL {
            let now = self.shared.now();
            println!("  {:7.2} this machine stood still for {late:.1?}", now.as_secs_f64());
            let name = "stall".to_owned();
            let begin = now.saturating_sub(late);
            self.record(Fault { name, begin, end: now, excuses_duplicates: true }, vec![]);
        }
    }
}

/// Both directions between each of some nodes and each of the others.
fn between(some: &[u16], others: &[u16]) -> Vec<(u16, u16)> {
    some.iter().flat_map(|a| others.iter().flat_map(move |b| [(*a, *b), (*b, *a)])).collect()
}

impl Drop for Nemesis<'_> {
    fn drop(&mut self) {
        for child in self.operators.iter_mut().filter_map(|operator| operator.child.as_mut()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
