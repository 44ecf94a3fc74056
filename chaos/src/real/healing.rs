//! Self-healing: mail must leave one sick node by itself, and no node may stand aside for trouble
//! that all nodes have.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use clap::{Args, ValueEnum};
use ppsw_smtp_kit::patient;
use serde_json::Value;

use super::{
    HarnessError, READY_MAX, Run,
    ailments::Ailment,
    cluster::{Cluster, Node},
    load::{Load, Mix},
    measure, names,
    nemesis::FaultReport,
    network::{self, Network},
    scanner,
    sink::{self, Refusal, Shared},
    sites, summarise,
    verdicts::{self, Observer},
};
use crate::{
    checker::Fault,
    report::{Report, Row},
};

const SIZE: u16 = 3;
const NODES: [u16; SIZE as usize] = [1, 2, 3];
/// Messages that each node has queued when a fault begins, and must relay to show that mail flows.
const MESSAGES: usize = 3;
/// How long all nodes are sick, and how long they are watched afterwards, because they do not
/// recover at the same moment. A node that is sick alone stands aside in less.
const COMMON_TIME: Duration = Duration::from_secs(25);
const DEAD_SHARE: f64 = 0.05;
/// How often the mail for dead domains is returned. It is retried every few seconds, and would
/// soon be most of the work.
const EXPIRY: Duration = Duration::from_secs(60);
/// Less than the time for which a node would go on standing aside by itself.
const UNDRAIN_MAX: &str = "20s";
const POLL: Duration = Duration::from_secs(1);

/// Options of the runs that test self-healing.
#[derive(Clone, Debug, Args)]
pub(crate) struct HealingArgs {
    /// Instead of random faults, test self-healing under a light load. Needs nftables.
    #[arg(long, value_name = "NODES", conflicts_with_all = ["only", "round", "sites", "speed"])]
    pub(super) sick: Option<Sick>,
    /// Only these faults, for --sick one and --sick all.
    #[arg(long, value_name = "NAME", value_delimiter = ',', requires = "sick")]
    fault: Vec<Ailment>,
    /// Time in which mail must flow again, for --sick one. The node gets twice as long to return.
    #[arg(long, value_name = "SECONDS", default_value_t = 60, requires = "sick")]
    within: u32,
    /// Duration of --sick none.
    #[arg(long, default_value_t = 60, requires = "sick")]
    minutes: u32,
}

/// The nodes that get the faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Sick {
    /// One node has each fault in turn, and the others must do its work.
    One,
    /// All nodes have each fault in turn, and none may stand aside.
    All,
    /// The nodes are healthy, 5 % of the recipients are in dead domains, and none may stand aside.
    None,
}

pub(super) fn run(
    run: &mut Run<'_>,
    sick: Sick,
    args: &HealingArgs,
) -> Result<Report, HarnessError> {
    let mut report = Report::default();
    if sick == Sick::None {
        let name = "dead domains".to_owned();
        round(run, &mut report, sick, name, |trial| trial.dead_domains(args.minutes))?;
        return Ok(report);
    }
    let ailments = if args.fault.is_empty() { Ailment::value_variants() } else { &args.fault };
    let within = patient(Duration::from_secs(args.within.into()));
    // Node 1 also leads the control group, so it matters which one is sick.
    let first = usize::try_from(run.seed % u64::from(SIZE)).unwrap_or_default();
    for (&ailment, node) in ailments.iter().zip(NODES.into_iter().cycle().skip(first)) {
        if sick == Sick::One {
            let name = format!("{ailment} on node {node}");
            round(run, &mut report, sick, name, |trial| trial.one_sick(ailment, node, within))?;
        } else {
            let name = format!("{ailment} on all nodes");
            round(run, &mut report, sick, name, |trial| trial.all_sick(ailment))?;
        }
    }
    Ok(report)
}

/// Runs one trial. Each gets a new cluster, because nodes remember their earlier faults.
fn round(
    run: &mut Run<'_>,
    report: &mut Report,
    sick: Sick,
    faults: String,
    steps: impl FnOnce(&mut Trial<'_>) -> Result<(), HarnessError>,
) -> Result<(), HarnessError> {
    let round = report.rows.len() as u64 + 1;
    println!("round {round}: {faults}");
    let mut cluster = run.create_with(SIZE, &policy(), "")?;
    sites::wait_placed(&cluster, |survives| survives["nodes"] == 1)?;
    let dead_share = if sick == Sick::None { DEAD_SHARE } else { 0.0 };
    let mut trial = Trial {
        cluster: &cluster,
        network: run.network,
        shared: &run.shared,
        round,
        load: Load::start(&run.shared, round, run.seed, SIZE, Mix::Light { dead_share }),
        aside: None,
        fault_time_min: if run.compares_verdicts { verdicts::AILMENT_TIME } else { Duration::ZERO },
        times: Vec::new(),
        violations: Vec::new(),
    };
    let observer = run.observer(round, SIZE, verdicts::AILMENT_TIME);
    steps(&mut trial)?;
    trial.violations.extend(observer.into_iter().flat_map(Observer::finish));
    let Trial { load, aside, mut times, violations, .. } = trial;
    let rejected = load.rejected();
    let pauses = load.stop();
    if sick == Sick::None {
        // A message cannot be returned during an attempt. The drain reports what is left.
        wait(Instant::now() + 2 * EXPIRY, || {
            expire(&cluster, Duration::ZERO).is_ok() && matches!(cluster.queued(), Ok(Some(0)))
        });
    }
    let mut outcome = FaultReport { violations, ..FaultReport::default() };
    run.drain(round, &mut cluster, &mut outcome)?;
    run.carriers.read(&cluster.mail_logs(), &run.shared)?;

    let mut violations = outcome.violations;
    let bounced = run.shared.with(round, |history| history.bounced());
    times.push(format!("{bounced} bounced, {rejected} rejected"));
    // If all nodes agree that a name is missing or that they are blocked, mail has to fail.
    if sick != Sick::All && bounced + rejected > 0 {
        violations
            .push(format!("{bounced} good recipients bounced, and {rejected} messages got 5xx"));
    }
    violations.extend(NODES.into_iter().filter_map(|node| wrong_handovers(node, aside)));
    let mut verdict = run.shared.with(round, |history| history.check());
    verdict.violations.extend(violations.iter().map(|line| format!("nodes: {line}")));
    report.measured.push(format!("{faults}: {}", times.join(", ")));
    let pause_elsewhere = aside.and_then(|node| pauses.longest_elsewhere(&[node]));
    let row =
        Row { name: round.to_string(), faults, verdict, pause: pauses.longest(), pause_elsewhere };
    summarise(&row);
    report.rows.push(row);
    Ok(())
}

/// A cluster under load, and what has been seen of it.
struct Trial<'a> {
    cluster: &'a Cluster,
    network: Network,
    shared: &'a Shared,
    round: u64,
    load: Load,
    /// The node that has to stand aside.
    aside: Option<u16>,
    fault_time_min: Duration,
    times: Vec<String>,
    violations: Vec<String>,
}

impl Trial<'_> {
    fn one_sick(
        &mut self,
        ailment: Ailment,
        node: u16,
        within: Duration,
    ) -> Result<(), HarnessError> {
        self.aside = if ailment.disables() { Some(node) } else { None };
        let serving: Vec<u16> =
            NODES.into_iter().filter(|other| *other != node || ailment.lets_mail_in()).collect();
        self.during(ailment, &[node], |trial| {
            let begin = Instant::now();
            let until = begin + within;
            let is_named = wait(until, || {
                let texts = trial.reported(ailment, node).unwrap_or_default();
                for text in &texts {
                    println!("  status: node {node} {text}");
                }
                !texts.is_empty()
            });
            trial.note("named by status", is_named, begin);
            if ailment.disables() {
                let is_aside = wait(until, || {
                    !Node::is_ready(node)
                        && serving.iter().any(|other| measure::leads(*other, node))
                });
                trial.note("handed over", is_aside, begin);
            }
            let flows = trial.accepts(&serving, until) && trial.catches_up(until);
            trial.note("old and new mail delivered", flows, begin);
        })?;
        let cured = Instant::now();
        let until = cured + 2 * within;
        let is_back = wait(until, || {
            Node::is_ready(node)
                && measure::leads(node, node)
                && self.reported(ailment, node).is_some_and(|texts| texts.is_empty())
        });
        self.note("back after the repair", is_back && self.accepts(&NODES, until), cured);
        if ailment == Ailment::HangingDisk {
            self.fill_write_queue(node, within)?;
        }
        Ok(())
    }

    /// Sends large messages to a node with a hanging disk until it stands aside, and ends its wait with `undrain`.
    fn fill_write_queue(&mut self, node: u16, within: Duration) -> Result<(), HarnessError> {
        self.aside = Some(node);
        self.during(Ailment::HangingDisk, &[node], |trial| {
            let begin = Instant::now();
            trial.load.enlarge(Some(node));
            let is_aside = wait(begin + 2 * within, || handovers(node) == Some(1.0));
            trial.load.enlarge(None);
            trial.note("stood aside with a full write queue", is_aside, begin);
            let flows = trial.catches_up(Instant::now() + within);
            trial.note("its mail delivered", flows, begin);
        })?;
        let cured = Instant::now();
        let is_announced = wait(cured + within, || self.announces_return(node));
        self.note("time of the return named by status", is_announced, cured);
        self.cluster.ctl(&["undrain", &node.to_string(), "--timeout", UNDRAIN_MAX])?;
        self.note("back after undrain", self.accepts(&NODES, Instant::now() + within), cured);
        Ok(())
    }

    fn all_sick(&mut self, ailment: Ailment) -> Result<(), HarnessError> {
        self.during(ailment, &NODES, |_| sleep(COMMON_TIME))?;
        let cured = Instant::now();
        let until = cured + 2 * patient(READY_MAX);
        let flows = self.accepts(&NODES, until) && self.catches_up(until);
        self.note("mail delivered after the repair", flows, cured);
        sleep(COMMON_TIME.saturating_sub(cured.elapsed()));
        Ok(())
    }

    fn dead_domains(&mut self, minutes: u32) -> Result<(), HarnessError> {
        NODES.into_iter().try_for_each(|node| self.network.cut(node, names::DARK_HOST))?;
        for minute in 1..=minutes {
            sleep(Duration::from_secs(60));
            println!(
                "  minute {minute}: accepted {:?}",
                NODES.map(|node| self.load.accepted(node))
            );
            if let Err(error) = expire(self.cluster, EXPIRY) {
                println!("  {error}");
            }
        }
        let end = Instant::now();
        self.note(
            "all nodes accept mail at the end",
            self.accepts(&NODES, end + patient(READY_MAX)),
            end,
        );
        Ok(())
    }

    /// Fills the queues, and keeps some nodes sick until `watch` returns.
    fn during(
        &mut self,
        ailment: Ailment,
        sick: &[u16],
        watch: impl FnOnce(&mut Self),
    ) -> Result<(), HarnessError> {
        self.defer_all(true);
        if !self.accepts(&NODES, Instant::now() + patient(READY_MAX)) {
            self.violations.push("not all accepted mail before the fault".to_owned());
        }
        let begin = self.shared.now();
        ailment.confine_to(sick, self.cluster, self.network, self.shared)?;
        self.defer_all(false);
        watch(self);
        sleep((begin + self.fault_time_min).saturating_sub(self.shared.now()));
        ailment.confine_to(&[], self.cluster, self.network, self.shared)?;
        let fault = Fault {
            name: ailment.to_string(),
            begin,
            end: self.shared.now(),
            excuses_duplicates: ailment.excuses_duplicates(),
        };
        self.shared.with(self.round, |history| history.fault_at(fault, sick.to_vec()));
        Ok(())
    }

    fn defer_all(&self, defers: bool) {
        for node in NODES {
            self.shared.refuse(Refusal::Mailboxes, node, defers);
        }
    }

    /// Waits until each of these nodes has accepted some more messages.
    fn accepts(&self, nodes: &[u16], until: Instant) -> bool {
        let goals: Vec<_> = nodes.iter().map(|node| self.load.accepted(*node) + MESSAGES).collect();
        wait(until, || {
            nodes.iter().zip(&goals).all(|(node, goal)| self.load.accepted(*node) >= *goal)
        })
    }

    /// Waits for all mail that has been accepted so far.
    fn catches_up(&self, until: Instant) -> bool {
        let awaited = self.missing();
        wait(until, || !self.missing().iter().any(|item| awaited.contains(item)))
    }

    /// Returns the acknowledged items that have not arrived yet.
    fn missing(&self) -> Vec<crate::checker::Item> {
        self.shared.with(self.round, |history| history.missing().collect())
    }

    /// Returns a node's entry in the `status` of another node.
    fn status_of(&self, node: u16) -> Option<Value> {
        let status = self.cluster.status_at(node % SIZE + 1)?;
        let mut nodes = status["nodes"].as_array()?.iter();
        nodes.find(|it| self.cluster.machine_of(it) == Some(node)).cloned()
    }

    fn announces_return(&self, node: u16) -> bool {
        self.status_of(node).is_some_and(|own| own["returns_at"].is_string())
    }

    /// Returns the notes about this ailment of a node. `None` if `status` cannot tell.
    fn reported(&self, ailment: Ailment, node: u16) -> Option<Vec<String>> {
        let own = self.status_of(node)?;
        let faults = own["faults"].as_array()?.iter().filter(|it| it["cause"] == ailment.cause());
        faults.map(|fault| fault["text"].as_str().map(str::to_owned)).collect()
    }

    /// Records how long a step has taken, or that its time has run out.
    fn note(&mut self, what: &str, has_happened: bool, since: Instant) {
        let text = format!("{what} in {:.0} s", since.elapsed().as_secs_f64());
        if has_happened {
            println!("  {text}");
            self.times.push(text);
        } else {
            let waiting = self.shared.with(self.round, |history| history.missing().count());
            self.violations.push(format!("expected: {text}; {waiting} recipients were waiting"));
        }
    }
}

/// Returns whether a condition comes true in time.
fn wait(until: Instant, mut holds: impl FnMut() -> bool) -> bool {
    while !holds() {
        if Instant::now() > until {
            return false;
        }
        sleep(POLL);
    }
    true
}

fn handovers(node: u16) -> Option<f64> {
    Node::metric(node, "ppsw_automatic_handovers_total")
}

/// Complains unless the node has stood aside exactly as often as it had to.
fn wrong_handovers(node: u16, aside: Option<u16>) -> Option<String> {
    let mut count = None;
    // A single scrape can time out on a busy machine.
    wait(Instant::now() + patient(Duration::from_secs(15)), || {
        count = handovers(node);
        count.is_some()
    });
    let expected = f64::from(aside == Some(node));
    match count {
        _ if count == Some(expected) => None,
        Some(count) => Some(format!("node {node} stood aside {count} times instead of {expected}")),
        None => Some(format!("node {node} does not report its automatic handovers")),
    }
}

/// Returns the mail for dead domains that is older than `age` to its sender.
fn expire(cluster: &Cluster, age: Duration) -> Result<(), HarnessError> {
    let domain = format!("--domain=*.{}", names::DEAD);
    let age = format!("--age={}s", age.as_secs());
    cluster
        .ctl(&["queue", "bounce", &domain, &age, "--yes", "--reason=the domain is dead"])
        .map(drop)
}

/// Every message needs the resolver and the scanner. Bounces need neither, so that they are seen.
pub(super) fn policy() -> String {
    format!(
        r#"
qualify_domain "{live}"
check_spool_space "16M"
check_spool_inodes 100
filters {{ clamd "virus" server="{scanner}"; }}
acl "relay" {{
    rcpt {{
        accept domains="*.{dead}"
        require verify="recipient"
        accept
    }}
    data {{
        require passes="virus"
        accept
    }}
}}
acl "checking" {{ rcpt {{ deny; }} }}
routers {{
    manualroute "bounces" route="{{table:routes:{{domain}}}}" transport="smtp"
    dnslookup "internet" transport="smtp"
}}
transports {{ smtp "smtp" port={port}; }}
"#,
        live = names::LIVE,
        dead = names::DEAD,
        scanner = network::harness(scanner::PORT),
        port = sink::GOOD_PORT,
    )
}
