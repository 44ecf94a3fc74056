//! The simulated harness: several nodes in one process, with turmoil's network and clock and a disk
//! in memory. They run the real log, groups and queue of `spool`. The seed determines everything
//! that happens. See docs/internals/testing.md.

mod applications;
mod client;
mod cluster;
mod damage;
mod deliverer;
mod injector;
mod invariants;
mod ledger;
mod lists;
mod nemesis;
mod network;
mod node;
mod process;
mod salvage;
mod staff;
mod voters;
mod world;

use std::time::Duration;

use clap::Args;
use serde::{Deserialize, Serialize};

use self::process::{Running, Shim};
use crate::{
    checker::Findings,
    report::{Report, Row},
};

/// Number of seeds unless the command line says otherwise: a short run.
const SEEDS_DEFAULT: u64 = 20;

/// Options of a simulation.
#[derive(Clone, Debug, Args)]
pub(crate) struct SimArgs {
    /// How many seeds to run, each a simulation of its own [default: 20, or 1 with --seed]
    #[arg(long)]
    pub(crate) seeds: Option<u64>,
    /// The (first) seed. The same seed has the same faults at the same instants
    #[arg(long)]
    pub(crate) seed: Option<u64>,
    /// Builds a bug in, to see that it is found: ack-before-commit, skip-sync, one-voter-majority,
    /// deliver-without-lease, drop-outcome, truncate-early, ignore-refusal or skip-purged. Only in a debug build
    #[arg(long, value_name = "NAME")]
    pub(crate) fault: Option<String>,
    /// Loses all disks but one, with some flipped bits for odd seeds, and adds what is left to a new
    /// cluster
    #[arg(long)]
    pub(crate) salvage: bool,
    /// Damages one disk after the replicas have trimmed their logs at different times, while another node dies, is
    /// removed or joins
    #[arg(long, conflicts_with_all = ["salvage", "calm"])]
    pub(crate) damage: bool,
    /// Injects no faults, so that the cost of a message can be counted
    #[arg(long, conflicts_with = "salvage")]
    pub(crate) calm: bool,
    /// Ends at the first seed that fails
    #[arg(long)]
    pub(crate) until_failure: bool,
    /// Runs one seed in this process: what the harness starts for each
    #[arg(long, hide = true)]
    alone: bool,
}

impl SimArgs {
    /// The flags that choose the kind of simulation.
    fn modes(&self) -> impl Iterator<Item = &'static str> {
        let all = [(self.salvage, "--salvage"), (self.damage, "--damage"), (self.calm, "--calm")];
        all.into_iter().filter(|(is_given, _)| *is_given).map(|(_, flag)| flag)
    }
}

/// The reasons why a simulation could not run.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SimError {
    #[error("the C compiler cc is needed for the library that makes a seed repeatable: {0}")]
    Compiler(String),
    #[error("a temporary file: {0}")]
    Files(#[from] std::io::Error),
    #[error("--fault {0}: no such fault; see --help")]
    UnknownFault(String),
    #[error(
        "--fault works only in a debug build, which has deliberate bugs; build without --release"
    )]
    NoFaults,
}

/// The deliberate bugs that `--fault` accepts.
const FAULTS: [&str; 8] = [
    "ack-before-commit",
    "skip-sync",
    "one-voter-majority",
    "deliver-without-lease",
    "drop-outcome",
    "truncate-early",
    "ignore-refusal",
    "skip-purged",
];

/// The result of one seed, as its process reports it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct SeedResult {
    seed: u64,
    faults: String,
    verdict: Findings,
    /// The longest time without an acknowledgement for a client.
    pause_ms: u64,
    /// Hash of all events. It is the same for each run of a seed.
    trace: String,
    simulated_ms: u64,
    elections: u64,
    forwarded: u64,
    committed: u64,
}

impl SeedResult {
    fn has_failed(&self) -> bool {
        !self.verdict.violations.is_empty()
    }

    /// The result of a simulation that reported none.
    fn broken(seed: u64, why: &str) -> Self {
        let verdict = Findings { violations: vec![why.to_owned()], ..Findings::default() };
        Self { seed, verdict, ..Self::default() }
    }
}

/// Runs the seeds that the command line asks for, and reports on them.
pub(crate) fn run(args: &SimArgs) -> Result<Report, Box<dyn std::error::Error>> {
    if args.alone {
        return alone(args);
    }
    if let Some(fault) = &args.fault {
        if !FAULTS.contains(&fault.as_str()) {
            return Err(SimError::UnknownFault(fault.clone()).into());
        }
        if !cfg!(debug_assertions) {
            return Err(SimError::NoFaults.into());
        }
    }

    let first = args.seed.unwrap_or(1);
    let default = if args.seed.is_some() { 1 } else { SEEDS_DEFAULT };
    let count = args.seeds.unwrap_or(default);
    let outcomes = run_all(args, first, count)?;
    Ok(report(args, &outcomes))
}

/// Runs one seed in this process, and prints the result as one line.
fn alone(args: &SimArgs) -> Result<Report, Box<dyn std::error::Error>> {
    tracing_subscriber::fmt()
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_default_env()
                .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("off")),
        )
        .with_writer(std::io::stderr)
        .without_time()
        .init();

    let default = std::panic::take_hook();
    // Abort at any panic. Otherwise the task would only disappear, and each panic here is a
    // finding.
    std::panic::set_hook(Box::new(move |info| {
        default(info);
        std::process::abort();
    }));

    let seed = args.seed.unwrap_or(1);
    let outcome = if args.salvage {
        salvage::simulate(seed)
    } else if args.damage {
        damage::simulate(seed)
    } else {
        cluster::simulate(seed, !args.calm)
    };
    println!("{}", serde_json::to_string(&outcome)?);
    // Exit without shutting down the simulated hosts, because nothing depends on it.
    std::process::exit(0)
}

/// Runs `count` seeds from `first` on, one process per core. The results are sorted by seed.
fn run_all(args: &SimArgs, first: u64, count: u64) -> Result<Vec<SeedResult>, SimError> {
    let shim = Shim::build()?;
    let at_once = std::thread::available_parallelism().map_or(1, usize::from);
    let mut seeds = first..first.saturating_add(count);
    let mut running = Vec::new();
    let mut outcomes = Vec::new();
    loop {
        while running.len() < at_once
            && let Some(seed) = seeds.next()
        {
            running.push(Running::start(&shim, seed, args)?);
        }
        if running.is_empty() {
            break;
        }

        let mut unfinished = Vec::new();
        for mut process in running {
            match process.poll()? {
                Some(outcome) => outcomes.push(outcome),
                None => unfinished.push(process),
            }
        }
        running = unfinished;

        if args.until_failure && outcomes.iter().any(SeedResult::has_failed) {
            break;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    outcomes.sort_by_key(|outcome| outcome.seed);
    Ok(outcomes)
}

/// Builds the report, which includes a command to repeat each seed that has failed.
fn report(args: &SimArgs, outcomes: &[SeedResult]) -> Report {
    let mut report = Report::default();
    let mut again =
        args.fault.as_ref().map(|fault| format!(" --fault {fault}")).unwrap_or_default();
    for flag in args.modes() {
        again += &format!(" {flag}");
    }
    for outcome in outcomes {
        let row = Row {
            name: outcome.seed.to_string(),
            faults: outcome.faults.clone(),
            verdict: outcome.verdict.clone(),
            pause: Some(Duration::from_millis(outcome.pause_ms)),
            pause_elsewhere: None,
        };
        if !row.passed() {
            report.measured.push(format!(
                "again: cargo run --release --features tools --bin ppsw-chaos -- sim --seed {}{again}",
                outcome.seed
            ));
        }
        if outcomes.len() == 1 {
            report.measured.push(format!("trace {}", outcome.trace));
        }
        report.rows.push(row);
    }

    if args.calm {
        let accepted = sum(outcomes, |outcome| outcome.verdict.acknowledged);
        report.measured.push(format!("{accepted} recipients accepted"));
        return report;
    }
    report.measured.push(format!(
        "simulated {} s, {} entries committed, {} leaders elected, {} outcomes forwarded",
        sum(outcomes, |outcome| outcome.simulated_ms) / 1000,
        sum(outcomes, |outcome| outcome.committed),
        sum(outcomes, |outcome| outcome.elections),
        sum(outcomes, |outcome| outcome.forwarded),
    ));
    report
}

fn sum(outcomes: &[SeedResult], figure: fn(&SeedResult) -> u64) -> u64 {
    outcomes.iter().map(figure).sum()
}
