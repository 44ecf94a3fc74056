//! The harness with real processes: each node has its own network namespace and a small disk.
//!
//! It consists of two processes. The supervisor creates the namespaces, starts the actual harness
//! in one of them, and removes everything when that has ended for whatever reason. Mounts are
//! private to the harness and disappear with it.

mod ailments;
mod carriers;
mod cluster;
mod comparison;
mod damage;
mod disk;
mod healing;
mod incidents;
mod load;
mod measure;
mod names;
mod nemesis;
mod network;
mod process;
mod scanner;
mod schedule;
mod sink;
mod sites;
mod speed;
mod staff;
mod supervisor;
mod verdicts;
mod wan;

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use clap::Args;
use ppsw_smtp_kit::patient;

use crate::report::{Report, Row};
use carriers::Carriers;
use cluster::{Cluster, Programs};
use disk::Shims;
use load::{Load, Mix, Pauses};
use measure::Measure;
use nemesis::{FaultReport, Nemesis};
use network::Network;
use schedule::Plan;
use sink::Shared;
use staff::Staff;
use verdicts::Observer;

/// How long after the faults everything that was acknowledged must have arrived, and the queue must
/// be empty.
const DRAIN_MAX: Duration = Duration::from_secs(120);
/// If the queue is empty for this long, what is still missing will not come.
const EMPTY_MAX: Duration = Duration::from_secs(10);
/// How long after the faults all nodes must be ready.
const READY_MAX: Duration = Duration::from_secs(60);
/// Time between two checks of the queue.
const POLL: Duration = Duration::from_millis(250);

/// Options of a run with real processes.
#[derive(Clone, Debug, Args)]
pub(crate) struct RealArgs {
    /// How many rounds, each with faults of its own.
    #[arg(long, default_value_t = 10)]
    pub(crate) rounds: u64,
    /// Decides all faults; the same seed has the same schedule.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Only this round of the schedule, counted from 1.
    #[arg(long)]
    pub(crate) round: Option<u64>,
    /// Only faults whose name begins so, one in each round: `kill`, `stop`, `drain`, `slow disk`, …
    #[arg(long, value_name = "NAME")]
    pub(crate) only: Option<String>,
    /// Instead of random faults, cut off and kill each site of five nodes in turn.
    #[arg(long, value_name = "LAYOUT", conflicts_with = "only")]
    pub(crate) sites: Option<sites::Layout>,
    /// Instead of injecting faults, measure latency and throughput of three nodes in three sites.
    #[arg(long, conflicts_with_all = ["only", "round", "sites"])]
    pub(crate) speed: bool,
    /// Round-trip times between sites, for --sites [default: 20] and --speed [default: 2,20,80].
    #[arg(long, value_name = "MS", value_delimiter = ',')]
    pub(crate) round_trip: Vec<u64>,
    #[command(flatten)]
    pub(crate) impairments: wan::Impairments,
    /// Instead of random faults, compare self-healing with doing nothing for so many schedules, from --seed on. Needs nftables.
    #[arg(long, value_name = "SCHEDULES", conflicts_with_all = ["only", "round", "sites", "speed", "sick"])]
    pub(crate) compare: Option<u64>,
    #[command(flatten)]
    pub(crate) healing: healing::HealingArgs,
    /// Compare the status page with what happens to a light load. Without --sick or --sites, round N has only the Nth kind of fault.
    #[arg(long, conflicts_with_all = ["only", "speed", "compare"])]
    pub(crate) verdicts: bool,
    /// Instead of random faults, damage one disk after the others have trimmed their logs, while a node dies, is removed or joins.
    #[arg(long, conflicts_with_all = ["only", "sites", "speed", "compare", "sick", "verdicts"])]
    pub(crate) damage: bool,
    /// Where the programs of a released version are. One node runs it in every fifth round of --damage.
    #[arg(long, value_name = "DIR", requires = "damage")]
    pub(crate) released: Option<PathBuf>,
    /// Stop processes for up to a minute.
    #[arg(long)]
    pub(crate) long: bool,
    /// Where ppswd and ppswctl are; by default beside this program.
    #[arg(long, value_name = "DIR")]
    pub(crate) program: Option<PathBuf>,
    /// Leave configuration and logs, also if all went well.
    #[arg(long)]
    pub(crate) keep: bool,
    /// Set by the supervisor for the harness proper: its own process id.
    #[arg(long, hide = true)]
    pub(crate) supervisor: Option<u32>,
    /// Set by the supervisor: a directory for everything.
    #[arg(long, hide = true)]
    pub(crate) dir: Option<PathBuf>,
}

/// The reasons why the harness could not do its work. None of them is a violation by the program
/// under test.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HarnessError {
    #[error("{path}: {error}")]
    File { path: PathBuf, error: io::Error },
    #[error("network namespaces need root and iproute2: ip {command}: {reason}")]
    Network { command: String, reason: String },
    #[error("{command}: {reason}")]
    Program { command: String, reason: String },
    #[error("cannot listen on {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
    #[error("the cluster is not ready after {seconds} s: {reasons}")]
    NotReady { seconds: u64, reasons: String },
    #[error("no fault's name begins with {0:?}; names are those of the table that a run prints")]
    NoSuchFault(String),
    #[error("a client of node {node} has failed: {error}")]
    Client { node: u16, error: io::Error },
}

impl HarnessError {
    /// Returns a function for `map_err` that adds the path to an I/O error.
    fn in_file(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::File { path: path.to_owned(), error }
    }
}

/// Acts as the supervisor, or as the harness if a supervisor has started this process.
pub(crate) fn run(args: &RealArgs) -> Result<Report, Box<dyn std::error::Error>> {
    match (args.supervisor, &args.dir) {
        (Some(pid), Some(dir)) => Ok(harness(args, Network::named(pid), dir)?),
        // This ends the process with the exit code of the harness, which has printed its report
        // already.
        _ => Ok(supervisor::supervise(args)?),
    }
}

fn harness(args: &RealArgs, network: Network, dir: &Path) -> Result<Report, HarnessError> {
    let programs = programs(args)?;
    let shims = Shims::build(dir)?;
    let shared = Shared::new(args.seed);
    let mut run = Run {
        network,
        programs,
        shims,
        dir,
        seed: args.seed,
        shared,
        measure: Measure::default(),
        carriers: Carriers::default(),
        cluster: None,
        made: 0,
        compares_verdicts: args.verdicts,
    };
    if let Some(count) = args.compare {
        return comparison::run(&mut run, count);
    }

    names::start(&run.shared)?;
    let servers = sink::start(&run.shared)?;
    scanner::start(&servers, &run.shared)?;
    let mut report = match args.sites {
        Some(layout) => sites::run(&mut run, layout, args)?,
        None if args.damage => damage::run(&mut run, args)?,
        None if args.speed => speed::run(&mut run, args)?,
        None => match args.healing.sick {
            Some(sick) => healing::run(&mut run, sick, &args.healing)?,
            None => random_rounds(&mut run, args)?,
        },
    };
    run.cluster = None;

    // Check again, because deliveries after the end of their round count too.
    for row in &mut report.rows {
        let Ok(round) = row.name.parse() else { continue };
        let own: Vec<_> =
            row.verdict.violations.drain(..).filter(|line| line.starts_with("nodes:")).collect();
        row.verdict = run.shared.with(round, |history| history.check());
        row.verdict.violations.extend(own);
    }
    Ok(report)
}

fn random_rounds(run: &mut Run<'_>, args: &RealArgs) -> Result<Report, HarnessError> {
    let rounds: Vec<u64> = match args.round {
        Some(round) => vec![round.max(1)],
        None => (1..=args.rounds).collect(),
    };
    let mut rows = Vec::new();
    for round in rounds {
        rows.push(run.round(round, &planned(args, round)?)?);
    }
    Ok(Report { rows, measured: run.measure.lines() })
}

/// Finds `ppswd` and `ppswctl`, by default beside this program.
fn programs(args: &RealArgs) -> Result<Programs, HarnessError> {
    if let Some(dir) = &args.program {
        return Programs::find(dir);
    }
    let own = std::env::current_exe();
    let own = own.map_err(|error| HarnessError::File { path: "--program".into(), error })?;
    Programs::find(own.parent().unwrap_or_else(|| Path::new(".")))
}

/// Plans a round. With `--only`, it has the next fault of that name in the schedule.
fn planned(args: &RealArgs, round: u64) -> Result<Plan, HarnessError> {
    if args.verdicts {
        return Ok(schedule::single(args.seed, round, verdicts::FAULT_TIME));
    }
    let Some(only) = &args.only else { return Ok(schedule::plan(args.seed, round, args.long)) };

    let skip = usize::try_from(round - 1).unwrap_or(usize::MAX);
    (1..10_000)
        .map(|round| schedule::plan(args.seed, round, args.long))
        .filter_map(|plan| keep_only_fault(plan, only))
        .filter(|plan| plan.nodes == 3)
        .nth(skip)
        .ok_or_else(|| HarnessError::NoSuchFault(only.clone()))
}

/// Reduces a plan to its first fault whose name begins with `prefix`, if it has one.
fn keep_only_fault(plan: Plan, prefix: &str) -> Option<Plan> {
    let fault = plan.faults.iter().find(|fault| {
        let name = fault.kind.to_string();
        // `kill` must not match `kill all`.
        name.strip_prefix(prefix).is_some_and(|rest| !rest.starts_with(" all"))
    })?;
    Some(Plan { faults: vec![fault.clone()], ..plan })
}

/// The state that is kept from round to round.
struct Run<'a> {
    network: Network,
    programs: Programs,
    shims: Shims,
    dir: &'a Path,
    seed: u64,
    shared: Arc<Shared>,
    measure: Measure,
    carriers: Carriers,
    cluster: Option<Cluster>,
    /// Number of clusters created so far.
    made: u32,
    /// Whether the status pages are compared with what happens to the mail (`--verdicts`).
    compares_verdicts: bool,
}

impl Run<'_> {
    /// Injects the faults of a plan under load, and checks the result. The next round reuses the
    /// cluster, unless this one has failed or damaged it.
    fn round(&mut self, round: u64, plan: &Plan) -> Result<Row, HarnessError> {
        let names: Vec<String> = plan.faults.iter().map(ToString::to_string).collect();
        println!("round {round}: {} nodes: {}", plan.nodes, names.join(", "));
        let mut cluster = match self.cluster.take() {
            Some(cluster) if cluster.size() == plan.nodes => cluster,
            // Drop the old cluster first, because both use the same addresses.
            old => {
                drop(old);
                self.create(plan.nodes)?
            }
        };

        self.shared.set_calm(false);
        // Witnesses have the highest numbers.
        let serving = (1..=plan.nodes).rfind(|node| !self.network.is_witness(*node)).unwrap_or(0);
        let observer = self.observer(round, plan.nodes, verdicts::FAULT_TIME);
        let mix = if self.compares_verdicts {
            Mix::Light { dead_share: 0.0 }
        } else if plan.reverts() {
            Mix::Ordinary
        } else {
            Mix::WithCases
        };
        let load = Load::start(&self.shared, round, self.seed, serving, mix);
        let staff = Staff::start(&self.shared, cluster.remote(), serving);

        let nemesis = Nemesis::new(
            &mut cluster,
            self.network,
            &self.shared,
            &mut self.measure,
            round,
            self.seed,
        );
        let mut outcome = nemesis.run(plan, READY_MAX)?;
        outcome.violations.extend(observer.into_iter().flat_map(Observer::finish));
        let pauses = self.calm_down(round, &mut cluster, load, &mut outcome)?;
        drop(staff);

        let faulty: Vec<u16> = plan.faults.iter().flat_map(|fault| fault.kind.nodes()).collect();
        let all_faulty = plan.faults.iter().any(|fault| fault.kind.nodes().is_empty());
        let pause_elsewhere = if all_faulty { None } else { pauses.longest_elsewhere(&faulty) };
        self.measure.round(&self.shared, plan.faults.len() == 1, pause_elsewhere);

        let is_spoilt = outcome.spoilt;
        let row = Row { pause_elsewhere, ..self.judge(round, &cluster, names, &pauses, outcome)? };
        if !is_spoilt && row.passed() {
            self.cluster = Some(cluster);
        }
        Ok(row)
    }

    /// Stops the load, and waits for its mail.
    fn calm_down(
        &self,
        round: u64,
        cluster: &mut Cluster,
        load: Load,
        outcome: &mut FaultReport,
    ) -> Result<Pauses, HarnessError> {
        self.shared.set_calm(true);
        let pauses = load.stop();
        self.drain(round, cluster, outcome)?;
        Ok(pauses)
    }

    /// Checks a round that has ended, and prints the result.
    fn judge(
        &mut self,
        round: u64,
        cluster: &Cluster,
        names: Vec<String>,
        pauses: &Pauses,
        mut outcome: FaultReport,
    ) -> Result<Row, HarnessError> {
        let logged = self.carriers.read(&cluster.mail_logs(), &self.shared)?;
        let mut verdict = self.shared.with(round, |history| history.check());
        if logged == 0 && verdict.delivered > 0 {
            let text = "their mail logs name no delivery, so second copies cannot be found";
            outcome.violations.push(text.to_owned());
        }
        verdict.violations.extend(outcome.violations.iter().map(|line| format!("nodes: {line}")));
        let faults = names.into_iter().chain(outcome.notes).collect::<Vec<_>>().join("\n");
        let row = Row {
            name: round.to_string(),
            faults,
            pause: pauses.longest(),
            pause_elsewhere: None,
            verdict,
        };
        summarise(&row);
        Ok(row)
    }

    fn create(&mut self, nodes: u16) -> Result<Cluster, HarnessError> {
        let policy = if self.compares_verdicts { healing::policy() } else { cluster::policy() };
        self.create_with(nodes, &policy, "")
    }

    fn observer(&self, round: u64, nodes: u16, fault_time: Duration) -> Option<Observer> {
        if !self.compares_verdicts {
            return None;
        }
        Some(Observer::start(&self.shared, round, nodes, fault_time))
    }

    /// Creates a cluster with this policy. `settings` are lines for each `ppswd.toml`.
    fn create_with(
        &mut self,
        nodes: u16,
        policy: &str,
        settings: &str,
    ) -> Result<Cluster, HarnessError> {
        self.made += 1;
        let dir = self.dir.join(format!("cluster-{}", self.made));
        Cluster::create(self.network, &self.programs, &self.shims, &dir, nodes, (policy, settings))
    }

    /// Waits until everything has arrived and the queue is empty. Notes the rest if this takes too
    /// long.
    fn drain(
        &self,
        round: u64,
        cluster: &mut Cluster,
        outcome: &mut FaultReport,
    ) -> Result<(), HarnessError> {
        let begin = Instant::now();
        let mut last_mail = begin;
        loop {
            for ended in cluster.supervise()? {
                let text = format!("node {} ended while draining: {}", ended.node, ended.status);
                outcome.violations.push(format!("{text}\n    {}", ended.tail));
            }
            let missing = self.shared.with(round, |history| history.missing().count());
            // A node that does not answer now may answer the next time.
            let left = cluster.queued().unwrap_or(None);
            if left != Some(0) {
                last_mail = Instant::now();
            }
            let is_over =
                left == Some(0) && (missing == 0 || last_mail.elapsed() > patient(EMPTY_MAX));
            if is_over || begin.elapsed() > patient(DRAIN_MAX) {
                println!(
                    "  {:7.2} drained in {:.1?}",
                    self.shared.now().as_secs_f64(),
                    begin.elapsed()
                );
                if left != Some(0) {
                    println!("  left: {}", cluster.queue_list());
                }
                self.shared.with(round, |history| history.left(left));
                return Ok(());
            }
            std::thread::sleep(POLL);
        }
    }
}

fn summarise(row: &Row) {
    let verdict = &row.verdict;
    println!(
        "  {} acknowledged, {} delivered, {} lost, {} duplicated, {} in flight, longest pause {:.1?}: {}",
        verdict.acknowledged,
        verdict.delivered,
        verdict.lost,
        verdict.duplicated,
        verdict.in_flight,
        row.pause.unwrap_or_default(),
        if row.passed() { "passed" } else { "FAILED" }
    );
    for violation in &verdict.violations {
        println!("  VIOLATION: {violation}");
    }
}
