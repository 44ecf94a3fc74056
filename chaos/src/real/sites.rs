//! The loss of a site: each of three is cut off, and then killed, while mail flows.

use std::{
    thread,
    time::{Duration, Instant},
};

use clap::ValueEnum;
use ppsw_smtp_kit::patient;
use serde_json::Value;

use super::{
    HarnessError, POLL, READY_MAX, RealArgs, Run,
    cluster::Cluster,
    measure,
    network::{NODES_MAX, Network, Site},
    schedule::{Kind, LEAD_IN, Plan, Planned},
    sink,
    wan::Wan,
};
use crate::report::{Report, Row};

/// The other sites must accept mail again, and lead the partitions of the lost one, within this time
/// and [`RECOVERY_ROUND_TRIPS`].
const RECOVERY_MAX: Duration = Duration::from_secs(5);
/// A pre-vote, a vote and the first entries, and the same again if a witness hands over.
const RECOVERY_ROUND_TRIPS: u32 = 10;
/// How long a site is lost. Its return must not be what ends a pause.
const OUTAGE: Duration = Duration::from_secs(10);
/// For so long before its loss, a site stores its mail only on the witness.
const APART: Duration = Duration::from_secs(2);
const ROUND_TRIP_MS: u64 = 20;
/// Time between two checks of who leads.
const WATCH: Duration = Duration::from_millis(100);

const A: Site = Site { name: "a", nodes: &[1, 2], is_witness: false };
const B: Site = Site { name: "b", nodes: &[3, 4], is_witness: false };
const C: Site = Site { name: "c", nodes: &[5], is_witness: false };
const WITNESS: Site = Site { is_witness: true, ..C };

/// The sites of five nodes.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Layout {
    /// Two sites of two nodes, and a third of one.
    Three,
    /// Two sites of two nodes, and a witness.
    Witness,
}

impl Layout {
    const fn sites(self) -> &'static [Site] {
        match self {
            Self::Three => &[A, B, C],
            Self::Witness => &[A, B, WITNESS],
        }
    }

    /// Returns each round's plan, with the site that it loses.
    fn plans(self) -> Vec<(Site, Plan)> {
        let mut rounds = Vec::new();
        for &site in self.sites() {
            rounds.push((site, vec![outage(Kind::CutSite { site }, LEAD_IN)]));
            rounds.push((site, vec![outage(Kind::KillSite { site }, LEAD_IN)]));
        }
        if matches!(self, Self::Witness) {
            // Among the survivors only the witness has the newest entries, so it must be elected.
            let apart = outage(Kind::CutLink { sites: (A, B) }, LEAD_IN);
            rounds.push((A, vec![apart, outage(Kind::KillSite { site: A }, LEAD_IN + APART)]));
        }
        rounds.into_iter().map(|(site, faults)| (site, Plan { nodes: NODES_MAX, faults })).collect()
    }
}

fn outage(kind: Kind, begin: Duration) -> Planned {
    Planned { kind, begin, length: OUTAGE }
}

/// Runs all rounds for each round-trip time.
pub(super) fn run(
    run: &mut Run<'_>,
    layout: Layout,
    args: &RealArgs,
) -> Result<Report, HarnessError> {
    let round_trips = match args.round_trip.as_slice() {
        [] => &[ROUND_TRIP_MS][..],
        given => given,
    };
    run.network = run.network.with_sites(layout.sites())?;
    let mut wan = Wan::create(run.dir, args.impairments)?;

    let mut report = Report::default();
    let mut round = 0;
    for &ms in round_trips {
        wan.set(Duration::from_millis(ms))?;
        let limit = RECOVERY_MAX + RECOVERY_ROUND_TRIPS * Duration::from_millis(ms);
        let mut takeovers = Vec::new();
        for (site, plan) in layout.plans() {
            round += 1;
            if args.round.is_none_or(|only| only == round) {
                let (row, takeover) = lose(run, round, site, &plan, limit)?;
                report.rows.push(row);
                takeovers.extend(takeover);
            }
        }
        let what = format!("{ms} ms: loss of a site until other sites lead all its partitions");
        report.measured.push(measure::line(&what, &takeovers));
    }
    Ok(report)
}

/// Runs one round. Also returns how long the partitions of the site had no leader, if it has any.
fn lose(
    run: &mut Run<'_>,
    round: u64,
    site: Site,
    plan: &Plan,
    limit: Duration,
) -> Result<(Row, Option<Duration>), HarnessError> {
    let cluster = match run.cluster.take() {
        Some(cluster) => cluster,
        None => run.create(plan.nodes)?,
    };
    wait_placed(&cluster, |survives| survives["any_site"] == true)?;
    let network = run.network;
    let logs = cluster.mail_logs();
    run.cluster = Some(cluster);

    let lost_at = Instant::now() + plan.faults.last().map_or(LEAD_IN, |fault| fault.begin);
    let (row, takeover) = thread::scope(|scope| {
        let watcher = scope.spawn(|| takeover(network, site, lost_at));
        (run.round(round, plan), watcher.join().ok().flatten())
    });
    let mut row = row?;

    let mut problems = Vec::new();
    if let Some(pause) = row.pause_elsewhere.filter(|pause| *pause > limit) {
        problems.push(format!("a node of another site accepted nothing for {pause:.1?}"));
    }
    if takeover.is_none_or(|time| time > limit) {
        problems.push(format!("other sites did not lead all partitions within {limit:?}"));
    }
    for (node, log) in (1..).zip(logs).filter(|(node, _)| network.is_witness(*node)) {
        let text = std::fs::read_to_string(&log).map_err(HarnessError::in_file(&log))?;
        if text.contains(sink::TAKEN) {
            problems.push(format!("the witness, node {node}, has delivered mail"));
        }
    }

    for problem in &problems {
        println!("  FAILED nevertheless: {problem}");
    }
    row.verdict.violations.extend(problems.iter().map(|problem| format!("nodes: {problem}")));
    Ok((row, takeover.filter(|_| !site.is_witness)))
}

/// Waits until the cluster says that it survives enough, and no voters are changing.
pub(super) fn wait_placed(
    cluster: &Cluster,
    is_enough: fn(&Value) -> bool,
) -> Result<(), HarnessError> {
    let begin = Instant::now();
    loop {
        let reasons = match cluster.ctl(&["status"]) {
            Ok(status) => {
                let mut partitions = status["partitions"].as_array().into_iter().flatten();
                if is_enough(&status["survives"]) && partitions.all(is_settled) {
                    return Ok(());
                }
                format!("it {}: {}", status["survives"]["text"], status["partitions"])
            }
            Err(error) => error.to_string(),
        };
        if begin.elapsed() > patient(READY_MAX) {
            return Err(HarnessError::NotReady { seconds: patient(READY_MAX).as_secs(), reasons });
        }
        thread::sleep(POLL);
    }
}

/// Whether a partition has its intended number of voters, and is led by its home node.
fn is_settled(group: &Value) -> bool {
    let wanted = group["wanted"].as_array().map(Vec::len);
    group["voters"].as_array().map(Vec::len) == wanted && group["leader"] == group["id"]
}

/// Measures the time until nodes of other sites lead the partitions of a lost one. A witness does
/// not count. Returns `None` if that does not happen before the site returns.
fn takeover(network: Network, site: Site, lost_at: Instant) -> Option<Duration> {
    thread::sleep(lost_at.saturating_duration_since(Instant::now()));

    let survivors: Vec<u16> = (1..=NODES_MAX)
        .filter(|node| !site.nodes.contains(node) && !network.is_witness(*node))
        .collect();
    let mut leaderless = site.nodes.to_vec();
    leaderless.retain(|node| !network.is_witness(*node));
    while lost_at.elapsed() < OUTAGE {
        leaderless
            .retain(|partition| !survivors.iter().any(|node| measure::leads(*node, *partition)));
        if leaderless.is_empty() {
            return Some(lost_at.elapsed());
        }
        thread::sleep(WATCH);
    }
    None
}
