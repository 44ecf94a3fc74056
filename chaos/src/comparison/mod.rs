//! Runs each schedule with self-healing and without, and checks that healing never does worse than
//! doing nothing.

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
pub(crate) enum MessageState {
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
    pub(crate) fates: Vec<MessageState>,
    /// The nodes that have reported a fault, with its cause, or with [`STANDS_ASIDE`].
    pub(crate) blamed: BTreeSet<(u16, String)>,
}

pub(crate) const STANDS_ASIDE: &str = "standing aside";

/// Runs the comparison on a simulated clock.
pub(crate) fn simulate(args: &CompareArgs) -> Report {
    let Ok(report) = compare::<Infallible>(args.seed, args.schedules, |schedule, without| {
        Ok(simulated::run(schedule, without.is_some()))
    });
    report
}

/// Compares `count` schedules, from the seed `first` on. `run` is called twice for each: first with
/// `None`, to run without healing, and then with the result of that, to run with healing.
pub(crate) fn compare<E>(
    first: u64,
    count: u64,
    mut run: impl FnMut(&Schedule, Option<&Ledger>) -> Result<Ledger, E>,
) -> Result<Report, E> {
    let mut report = Report::default();
    let mut arrived_without = 0;
    let mut arrived_with = 0;
    for seed in (first..).take(usize::try_from(count).unwrap_or(usize::MAX)) {
        let schedule = Schedule::new(seed);
        let without = run(&schedule, None)?;
        let with = run(&schedule, Some(&without))?;

        let mut row =
            Row { name: seed.to_string(), faults: schedule.to_string(), ..Row::default() };
        row.verdict.acknowledged = with.fates.len() as u64;
        row.verdict.delivered = with.arrived();
        row.verdict.left =
            Some(with.fates.iter().filter(|it| **it == MessageState::Waiting).count() as u64);
        row.verdict.violations = violations(&schedule, &without, &with);
        report.rows.push(row);
        arrived_without += without.arrived();
        arrived_with += with.arrived();
    }

    report.measured.push(format!(
        "{arrived_with} messages arrived with healing, and {arrived_without} without"
    ));
    Ok(report)
}

impl Ledger {
    /// Counts the messages that have reached their real destination.
    fn arrived(&self) -> u64 {
        self.fates.iter().filter(|fate| fate.is_success()).count() as u64
    }
}

impl MessageState {
    pub(crate) fn is_success(self) -> bool {
        matches!(self, Self::Arrived(server) if server != Server::Wrong)
    }
}

/// Describes each message that fared worse with healing, and each node that was wrongly blamed.
fn violations(schedule: &Schedule, without: &Ledger, with: &Ledger) -> Vec<String> {
    let mut found = Vec::new();
    if without.arrived() == 0 {
        found.push("nothing has arrived without healing, so nothing was compared".to_owned());
    }
    let fates = without.fates.iter().zip(&with.fates);
    for (number, (message, (without, with))) in schedule.messages.iter().zip(fates).enumerate() {
        let is_misled = *with == MessageState::Arrived(Server::Wrong)
            && !schedule.has_cause(message.node, "names");
        if without != with && (without.is_success() || is_misled) {
            found.push(format!(
                "message {number} for {:?} at node {}: {with:?} with healing, but {without:?} without",
                message.domain, message.node
            ));
        }
    }

    for (node, cause) in &with.blamed {
        if !schedule.has_cause(*node, cause) {
            found.push(format!("node {node} was wrongly blamed: {cause}"));
        }
    }
    found
}
