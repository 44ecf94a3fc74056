//! Rounds in which one disk is damaged after the other nodes have trimmed their logs, while another node dies, is removed or
//! joins. The operator does what `status` and the refusals of commands advise, and nothing else.

use std::{collections::BTreeSet, time::Duration};

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::Value;

use super::{
    HarnessError, READY_MAX, RealArgs, Run,
    cluster::{self, Cluster, Programs},
    incidents::{UNTIL_STARTED, until},
    load::{Load, Mix},
    nemesis::FaultReport,
    sink::Shared,
    staff::Staff,
};
use crate::{
    checker::Fault,
    harm::{self, Company, EntryId, Harm},
    report::{Report, Row},
};

/// With this `log_floor`, a node trims its log all the time.
const SMALL_LOG: u64 = 32 << 20;
/// With this one, it trims nothing during a round.
const LARGE_LOG: u64 = 512 << 20;

/// The other nodes must have purged this many entries of the damaged node's partition.
const PURGED_MIN: usize = 100;
/// The time in which they must do that. They keep the last 1,024 entries.
const TRIM_MAX: Duration = Duration::from_secs(180);
/// How long the operator watches the cluster before deciding about a dead node.
const WATCH: Duration = Duration::from_secs(8);
/// The time in which the cluster must then be whole again.
const HEALING_MAX: Duration = Duration::from_secs(90);

/// The exit code after which a service manager starts a node again.
const FAILURE: i32 = 1;

/// Runs the rounds. With `--released`, every fifth one has a node of that version, which so meets each
/// combination of faults in turn.
pub(super) fn run(run: &mut Run<'_>, args: &RealArgs) -> Result<Report, HarnessError> {
    let released = args.released.as_deref().map(Programs::find).transpose()?;
    let mut report = Report::default();
    for round in args.round.map_or(1..=args.rounds, |only| only..=only) {
        let released = released.as_ref().filter(|_| round % 5 == 0);
        report.rows.push(one_round(run, round, released)?);
    }
    Ok(report)
}

fn one_round(
    run: &mut Run<'_>,
    round: u64,
    released: Option<&Programs>,
) -> Result<Row, HarnessError> {
    let mut rng = StdRng::seed_from_u64(run.seed ^ round.rotate_left(17));
    let (harm, company) = harm::combination(run.seed + round);
    let mut nodes = [1, 2, 3];
    nodes.shuffle(&mut rng);
    let [victim, other, third] = nodes;
    let mut name = format!("{harm} on {victim}, {company}");
    if released.is_some() {
        name += &format!(", released version on {third}");
    }
    println!("round {round}: {name}");
    let mut cluster = create(run, nodes, released)?;
    run.shared.set_calm(false);
    let load = Load::start(&run.shared, round, run.seed, 3, Mix::WithCases);
    let staff = Staff::start(&run.shared, cluster.remote(), 3);
    let mut incident = Incident {
        cluster: &mut cluster,
        shared: &run.shared,
        round,
        victim,
        other,
        outcome: FaultReport::default(),
    };
    incident.play(harm, company, &mut rng)?;
    let mut outcome = incident.outcome;
    let pauses = run.calm_down(round, &mut cluster, load, &mut outcome)?;
    drop(staff);
    run.judge(round, &cluster, vec![name], &pauses, outcome)
}

/// Creates a cluster in which the first of the nodes keeps its entries, and the last may run a released version.
fn create(
    run: &mut Run<'_>,
    nodes: [u16; 3],
    released: Option<&Programs>,
) -> Result<Cluster, HarnessError> {
    // A cluster that has reached the feature level of the current version admits no older node.
    let current = run.programs.clone();
    run.programs.ppswd = released.unwrap_or(&current).ppswd.clone();
    let cluster = run.create_with(3, &cluster::policy(), "");
    run.programs = current;
    let mut cluster = cluster?;
    for (node, floor) in nodes.into_iter().zip([LARGE_LOG, SMALL_LOG, SMALL_LOG]) {
        cluster.kill(node, Duration::ZERO);
        cluster.node(node).set_log_floor(floor)?;
        if node != nodes[2] {
            cluster.node(node).ppswd = run.programs.ppswd.clone();
        }
    }
    cluster.wait_ready(READY_MAX)?;
    Ok(cluster)
}

struct Incident<'a> {
    cluster: &'a mut Cluster,
    shared: &'a Shared,
    round: u64,
    victim: u16,
    /// The node that may die.
    other: u16,
    outcome: FaultReport,
}

impl Incident<'_> {
    fn play(&mut self, harm: Harm, company: Company, rng: &mut StdRng) -> Result<(), HarnessError> {
        let mut purged = BTreeSet::new();
        let has_trimmed = until(TRIM_MAX, || {
            std::thread::sleep(Duration::from_secs(2));
            purged = self.purged().unwrap_or_default();
            purged.iter().filter(|id| id.group == u32::from(self.victim)).count() >= PURGED_MIN
        });
        let begin = self.shared.now();
        self.cluster.kill(self.victim, UNTIL_STARTED);
        let disk = self.cluster.node(self.victim).disk.clone();
        let mut segments = disk.segments()?;
        if !(has_trimmed && harm.inflict(&mut segments, |id| purged.contains(&id), rng)) {
            self.violation("the round proves nothing: the other nodes have not trimmed their logs");
        }
        disk.replace_segments(&segments)?;
        if rng.random_ratio(3, 4) {
            disk.lose_local_checkpoints()?;
            self.outcome.notes.push("no local checkpoints".to_owned());
        } else if harm == Harm::Sector {
            // With both checkpoints and index files, only the weekly scrub reads an old sector.
            disk.lose_indexes()?;
            self.outcome.notes.push("no index files".to_owned());
        }
        if matches!(company, Company::Dead | Company::Removed) {
            self.cluster.kill(self.other, UNTIL_STARTED);
        }
        self.cluster.start(self.victim)?;
        self.accompany(company)?;
        self.expect_healing();
        let fault = Fault {
            name: harm.to_string(),
            begin,
            end: self.shared.now(),
            excuses_duplicates: true,
        };
        self.shared.with(self.round, |history| history.fault(fault));
        let journal = self.cluster.node(self.victim).journal();
        // Rejoining would hide this, and is not possible while another node is down.
        if let Some(line) = journal.lines().find(|line| line.contains("no node has")) {
            self.violation(&format!("only one disk is damaged, but an entry was given up: {line}"));
        }
        if !journal.contains("damaged") {
            self.violation("the round proves nothing: the node has not noticed the damage");
        }
        Ok(())
    }

    /// The entries that only the node with the large log still has.
    fn purged(&mut self) -> Result<BTreeSet<EntryId>, HarnessError> {
        let mut own = self.entries(self.victim)?;
        for node in 1..=3 {
            if node != self.victim {
                own = &own - &self.entries(node)?;
            }
        }
        Ok(own)
    }

    fn entries(&mut self, node: u16) -> Result<BTreeSet<EntryId>, HarnessError> {
        let segments = self.cluster.node(node).disk.segments()?;
        Ok(harm::entries(&segments).into_iter().map(|place| place.id).collect())
    }

    fn accompany(&mut self, company: Company) -> Result<(), HarnessError> {
        if company == Company::Joining {
            return self.cluster.add_machine(self.other);
        }
        if company == Company::Nothing {
            return Ok(());
        }
        let is_asked_for = until(WATCH, || self.is_other_asked_for());
        if company == Company::Removed && !is_asked_for && self.remove_other() {
            self.outcome.notes.push(format!("{} removed", self.other));
            self.cluster.node(self.other).is_removed = true;
            return Ok(());
        }
        self.outcome.notes.push(format!(
            "{} started{}",
            self.other,
            if is_asked_for { " on advice" } else { "" }
        ));
        self.cluster.start(self.other)
    }

    /// Whether the damaged node says that it waits for another one.
    fn is_other_asked_for(&mut self) -> bool {
        self.supervise();
        let Some(status) = self.cluster.status_at(self.victim) else { return false };
        nodes(&status).any(|node| {
            let mut damaged = node["damaged"].as_array().into_iter().flatten();
            node["obstacle"].is_string()
                || damaged
                    .any(|entry| entry["depends_on"].as_array().is_some_and(|it| !it.is_empty()))
        })
    }

    /// Returns false if the cluster refuses, which always comes with the advice to start the node.
    fn remove_other(&self) -> bool {
        let other = self.other.to_string();
        let removal = ["node", "remove", &other, "--force", "--reason", "dead", "--timeout", "5s"];
        if self.cluster.ctl(&removal).is_ok() {
            return true;
        }

        let mut statuses = (1..=3).filter_map(|node| self.cluster.status_at(node));
        statuses.any(|status| {
            nodes(&status).any(|node| node["id"] == self.other && node["removing"].is_object())
        })
    }

    /// Expects every machine to lead its partition, with no damage left and without further help.
    fn expect_healing(&mut self) {
        let mut troubles = Vec::new();
        let is_whole = until(HEALING_MAX, || {
            self.supervise();
            troubles = self.cluster.nodes().iter().filter_map(cluster::Node::not_ready).collect();
            match self.cluster.status_at(self.victim) {
                Some(status) => troubles.extend(nodes(&status).filter_map(trouble)),
                None => troubles.push("the damaged node does not answer".to_owned()),
            }
            troubles.is_empty() || !self.outcome.violations.is_empty()
        });
        if !is_whole {
            self.violation(&format!("the cluster has not healed: {}", troubles.join("; ")));
        }
    }

    /// Does the work of systemd. Only the damaged node may end, in order to rejoin.
    fn supervise(&mut self) {
        match self.cluster.supervise() {
            Ok(ended) => {
                for ended in ended {
                    if ended.node != self.victim || ended.status.code() != Some(FAILURE) {
                        self.violation(&format!(
                            "node {} ended: {}\n    {}",
                            ended.node, ended.status, ended.tail
                        ));
                    }
                }
            }
            Err(error) => self.violation(&error.to_string()),
        }
    }

    fn violation(&mut self, text: &str) {
        self.outcome.violations.push(text.to_owned());
    }
}

fn nodes(status: &Value) -> impl Iterator<Item = &Value> {
    status["nodes"].as_array().into_iter().flatten()
}

/// Describes a node in a status, unless all is well with it.
fn trouble(node: &Value) -> Option<String> {
    let is_well = node["state"] == "up" && is_empty(&node["defects"]) && is_empty(&node["damaged"]);
    if is_well {
        return None;
    }
    Some(format!(
        "node {} is {}: {} {}",
        node["id"], node["state"], node["defects"], node["damaged"]
    ))
}

fn is_empty(list: &Value) -> bool {
    list.as_array().is_none_or(Vec::is_empty)
}
