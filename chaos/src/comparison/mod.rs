//! Runs each schedule with self-healing and without, and checks that healing never does worse than doing nothing.

pub(crate) mod schedule;
mod simulated;

use std::{collections::BTreeSet, convert::Infallible};

use clap::Args;

use crate::report::{Report, Row};
use schedule::{Schedule, Server};

/// Options of the comparison on a simulated clock.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompareArgs {
    /// How many schedules to run.
    #[arg(long, default_value_t = 500)]
    schedules: u64,
    /// The seed of the first schedule.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

/// The state of a message at the end of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It is still queued, or its client is still trying.
    #[default]
    Waiting,
    Arrived(Server),
    /// It has bounced, or its client has got a permanent refusal.
    Failed,
}

/// The result of one run of a schedule.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// One for each message of the schedule.
    pub(crate) fates: Vec<Fate>,
    /// The nodes that have reported a fault, with its cause, or with [`STANDS_ASIDE`].
    pub(crate) blamed: BTreeSet<(u16, String)>,
}

pub(crate) const STANDS_ASIDE: &str = "standing aside";

pub(crate) fn simulate(args: &CompareArgs) -> Report {
    let run = |schedule: &Schedule, without: Option<&Ledger>| {
        Ok::<_, Infallible>(simulated::run(schedule, without.is_some()))
    };
    let Ok(report) = compare(args.seed, args.schedules, run);
    report
}

/// Compares `count` schedules. `run` heals if it is given the result without healing.
pub(crate) fn compare<E>(
    first: u64,
    count: u64,
    mut run: impl FnMut(&Schedule, Option<&Ledger>) -> Result<Ledger, E>,
) -> Result<Report, E> {
    let mut report = Report::default();
    let mut arrived = [0; 2];
    for seed in (first..).take(usize::try_from(count).unwrap_or(usize::MAX)) {
        let schedule = Schedule::new(seed);
        let without = run(&schedule, None)?;
        let with = run(&schedule, Some(&without))?;
        let mut row =
            Row { name: seed.to_string(), faults: schedule.to_string(), ..Row::default() };
        row.verdict.acknowledged = with.fates.len() as u64;
        row.verdict.delivered = with.arrived();
        row.verdict.left =
            Some(with.fates.iter().filter(|it| **it == Fate::Waiting).count() as u64);
        row.verdict.violations = violations(&schedule, &without, &with);
        report.rows.push(row);
        arrived[0] += without.arrived();
        arrived[1] += with.arrived();
    }
    let [without, with] = arrived;
    report.measured.push(format!("{with} messages arrived with healing, and {without} without"));
    Ok(report)
}

impl Ledger {
    /// Counts the messages that have reached their real destination.
    fn arrived(&self) -> u64 {
        self.fates.iter().filter(|fate| fate.is_success()).count() as u64
    }
}

impl Fate {
    pub(crate) fn is_success(self) -> bool {
        matches!(self, Self::Arrived(server) if server != Server::Wrong)
    }
}

fn violations(schedule: &Schedule, without: &Ledger, with: &Ledger) -> Vec<String> {
    let mut found = Vec::new();
    if without.arrived() == 0 {
        found.push("nothing has arrived without healing, so nothing was compared".to_owned());
    }
    let fates = without.fates.iter().zip(&with.fates);
    for (number, (message, (without, with))) in schedule.messages.iter().zip(fates).enumerate() {
        let is_misled =
            *with == Fate::Arrived(Server::Wrong) && !schedule.has_cause(message.node, "names");
        if without != with && (without.is_success() || is_misled) {
            found.push(format!(
                "message {number} for {:?} at node {}: {with:?} with healing, but {without:?} without",
                message.domain, message.node
            ));
        }
    }
    let is_innocent = |(node, cause): &&(u16, String)| !schedule.has_cause(*node, cause);
    let innocent = with.blamed.iter().filter(is_innocent);
    found.extend(innocent.map(|(node, cause)| format!("node {node} was wrongly blamed: {cause}")));
    found
}
