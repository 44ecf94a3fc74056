//! Compares ppswitch with other mail servers in one run. After `cargo build --release`:
//! `cargo run --release --features tools --bin bench -- [CASE...]`. Its results are in docs/benchmarks.md.
//!
//! Each case loads ppswitch and its peers in turn, for the given number of runs, after one run of
//! each that does not count. Ratios compare runs that are close in time, because the speed of
//! machines drifts.

#![allow(clippy::disallowed_methods, reason = "a measurement uses the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a measurement fails by panicking"
)]

mod cases;
mod report;

use std::{
    net::{SocketAddr, TcpStream},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Parser, ValueEnum};
use ppsw_tests::{
    bench::{
        Bare, Command, Content, CountingSink, DOMAIN, Day, Exim, External, Load, Nodes, OpenSmtpd,
        Options, Postfix, Run, SCENARIOS, STEP_MAX, Scenario, Sender, Server, Syncs, run,
        smtp_sink, time_for, within,
    },
    process::{Guard, program},
};

use crate::{
    cases::{CASES, Case, Client, KIB},
    report::{middle, report},
};

/// Number of messages in the first run, which shows how many make a run of the wanted length.
const FIRST: usize = 300;
/// Maximum duration of the first run, for loads that last for a given time.
const FIRST_SECONDS_MAX: f64 = 10.0;
/// Maximum number of messages in a run, which limits the disk space that they need.
const MESSAGES_MAX: usize = 400_000;
const BYTES_MAX: usize = 4 << 30;
/// Factor by which runs may take longer than planned, with ten seconds between two of them.
const SLACK: f64 = 10.0;

const DAY_HELP: &str = "\
The case `day` is the work of a site's relay. A day has 1,000 messages, always the same: their
median size is 20 KB, their mean 100 KB, and three have 10 MB. They have 1 to 50 recipients, mostly
one, and most have a connection of their own. Two thirds come from the Internet and are checked with
SPF, DKIM and DMARC; the others go out and are signed. All connections use TLS. Postfix does the
same with OpenDKIM, OpenDMARC and Unbound; the other peers are left out. A run consists of whole
days. It fails unless every recipient gets its message over TLS, with passed checks or a valid
signature.

The cases `bad-day`, `backlog`, `junk` and `crowd` add trouble to that site. They take minutes, so
they run only if they are named, and only once. Postfix is their only peer, and its settings are
printed. See docs/benchmarks.md.

A server in --servers must accept mail for example.org from this machine. For `relay`, `steady`,
`scale` and `light`, let it send all mail to 127.12.2.1:2525. For `accept`, `alone`, `latency`,
`beside` and `tls`, which needs STARTTLS, let it hold all mail, and empty its queue afterwards.
The other cases leave it out.

CPU time and written bytes are those of the whole machine, so nothing else should run on it.";

#[derive(Parser)]
#[command(about = "Compares ppswitch with other mail servers in one run", after_help = DAY_HELP)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Cases, by the beginning of their names; all short ones if there is none
    cases: Vec<String>,
    /// Says which cases there are, and does nothing
    #[arg(long)]
    list: bool,
    /// Runs that count, of each server
    #[arg(long, default_value_t = 5)]
    runs: usize,
    /// How long a run is, about [default: 3; bad-day: 120; junk and crowd: 30]
    #[arg(long)]
    seconds: Option<f64>,
    /// Factor for the size of bad-day, backlog, junk and crowd, such as 0.1
    #[arg(long, default_value_t = 1.0, value_parser = positive)]
    scale: f64,
    /// Good messages per second in bad-day, junk and crowd [default: half of Postfix's capacity]
    #[arg(long, value_parser = positive)]
    rate: Option<f64>,
    /// Other servers
    #[arg(long, value_delimiter = ',', default_value = "postfix")]
    peers: Vec<Peer>,
    /// Servers that are already running on this machine, such as 127.0.0.1:2525
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', value_parser = running_server, conflicts_with = "full")]
    servers: Vec<SocketAddr>,
    /// Other builds of ppswd to compare with, such as that of the last release
    #[arg(long, value_name = "PPSWD", value_delimiter = ',', conflicts_with = "full")]
    against: Vec<PathBuf>,
    /// Nodes of the cluster, instead of what the case has
    #[arg(long)]
    nodes: Option<usize>,
    /// Lets the nodes' logs use each of their files once before the first case, as after a day
    #[arg(long, conflicts_with = "full")]
    aged: bool,
    /// Measures ppswitch alone, with an empty queue and with so many messages of 1 KiB in it
    #[arg(long)]
    full: Option<usize>,
}

impl Arguments {
    fn seconds(&self) -> f64 {
        self.seconds.unwrap_or(3.0)
    }

    fn names(&self, case: &str) -> bool {
        self.cases.iter().any(|name| case.starts_with(name.as_str()))
    }
}

fn positive(text: &str) -> Result<f64, &'static str> {
    let number = text.parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
    number.ok_or("expected a number above 0")
}

fn running_server(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse().ok().filter(|address: &SocketAddr| address.ip().is_loopback());
    let address =
        address.ok_or("expected a loopback IP address with a port, such as 127.0.0.1:2525")?;
    match TcpStream::connect(address) {
        Ok(_) => Ok(address),
        Err(error) => {
            Err(format!("expected a server there, but found none: {error}; start it first"))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Peer {
    None,
    Postfix,
    Exim,
    Opensmtpd,
    /// No mail server: what the machine allows
    Bare,
}

fn main() {
    let arguments = Arguments::parse();
    if let Some(command) = arguments.command {
        return command.run();
    }
    let wanted = |case: &&Case| arguments.names(case.name) || arguments.cases.is_empty();
    let lists_all = arguments.list && arguments.cases.is_empty();
    let scenarios: Vec<&Scenario> = SCENARIOS
        .iter()
        .filter(|it| (arguments.names(it.name) || lists_all) && arguments.full.is_none())
        .collect();
    let cases: Vec<Case> = CASES
        .iter()
        .filter(wanted)
        // The day has a policy of its own, under which the queue cannot be filled.
        .filter(|case| case.client != Client::Day || arguments.full.is_none())
        .map(|case| Case { nodes: arguments.nodes.unwrap_or(case.nodes), ..*case })
        .collect();
    assert!(
        !cases.is_empty() || !scenarios.is_empty(),
        "no such case: --list says which there are, and --full excludes day"
    );
    if arguments.list {
        cases.iter().for_each(|case| println!("{}", case.name));
        scenarios.iter().for_each(|scenario| println!("{}", scenario.name));
        return;
    }
    let missing = Day::missing_packages(arguments.peers.contains(&Peer::Postfix)).join(" ");
    let has_day = !scenarios.is_empty() || cases.iter().any(|case| case.client == Client::Day);
    if has_day && !missing.is_empty() {
        eprintln!("The case `day` needs more packages. `tests/install all` installs them, or:");
        eprintln!("    apt-get install --no-install-recommends {missing}");
        std::process::exit(1);
    }
    let all_suit = scenarios.is_empty() && cases.iter().all(Case::suits_any_server);
    if !all_suit && !arguments.servers.is_empty() {
        eprintln!("Some of these cases leave out --servers; --help names those that do not.");
    }
    if cases.iter().any(Case::suits_any_server) {
        let needs_tls = cases.iter().any(|case| case.client == Client::Tls);
        if let Err(why) =
            arguments.servers.iter().try_for_each(|it| External::check(*it, needs_tls))
        {
            eprintln!("{why}\n--help says how to set up a server for --servers.");
            std::process::exit(1);
        }
    }
    // Cases with the same nodes, sync delay and policy share a cluster.
    let kind =
        |case: &Case| (case.nodes, case.slower_us, case.protects, case.client == Client::Day);
    for cases in cases.chunk_by(|one, other| kind(one) == kind(other)) {
        // Each run has a limit of its own. This one is for starts, stops and preparations.
        let servers = 1 + arguments.against.len() + arguments.peers.len() + arguments.servers.len();
        let runs = cases.len() * servers * (arguments.runs + 1);
        let limit = time_for(arguments.full.unwrap_or(0))
            + STEP_MAX * servers as u32
            + Duration::from_secs_f64(SLACK * runs as f64 * (arguments.seconds() + 10.0));
        within(limit, cases[0].name, || match arguments.full {
            Some(messages) => full(cases, messages, &arguments),
            None => group(cases, &arguments),
        });
    }
    scenarios.iter().for_each(|scenario| trouble(scenario, &arguments));
}

/// Runs cases on a cluster with a full queue and on one with an empty queue. They take turns,
/// because the speed of the machine changes during the minutes that filling takes.
fn full(cases: &[Case], messages: usize, arguments: &Arguments) {
    let dir = tempfile::Builder::new().prefix("ppswitch-bench-").tempdir().unwrap();
    let syncs = Syncs::new(dir.path(), cases[0].slower_us);
    let mut filled = Nodes::start(cases[0].nodes, &syncs);
    let mut empty = filled.start_beside(&program("ppswd"), &syncs);
    let sinks = [&filled, &empty].map(|nodes| smtp_sink(nodes.sink(), dir.path()));
    let begun = std::time::Instant::now();
    filled.fill(messages, KIB);
    println!("{messages} messages in {:.0} s", begun.elapsed().as_secs_f64());
    let names = [format!("{messages} messages in the queue"), "an empty queue".to_owned()];
    for case in cases {
        let runs = alternate(&mut [&mut filled, &mut empty], case, arguments, &syncs, &sinks);
        report(case, &names, &runs);
        let ratios =
            runs[0].iter().zip(&runs[1]).map(|(with, without)| with.relayed / without.relayed);
        println!("with {messages} messages: {:.2} of the rate without", middle(ratios.collect()));
    }
}

/// Starts a cluster of this build, and one of each build to compare with.
fn start(nodes: usize, arguments: &Arguments, syncs: &Syncs) -> Vec<Nodes> {
    let mut clusters = vec![Nodes::start(nodes, syncs)];
    for ppswd in &arguments.against {
        clusters.push(clusters.last().unwrap().start_beside(ppswd, syncs));
    }
    if arguments.aged {
        clusters.iter_mut().for_each(Nodes::age);
    }
    clusters
}

/// Runs a case that adds trouble to the day.
fn trouble(scenario: &Scenario, arguments: &Arguments) {
    let time = Duration::from_secs_f64(arguments.seconds.unwrap_or(scenario.seconds));
    let options = Options { scale: arguments.scale, time, rate: arguments.rate };
    let postfix = arguments.peers.contains(&Peer::Postfix).then(|| address(1));
    let servers = 2 + arguments.against.len() as u32;
    let limit = time_for((MESSAGES_MAX as f64 * arguments.scale) as usize) + time.mul_f64(SLACK);
    within(limit * servers, scenario.name, || {
        let nodes = arguments.nodes.unwrap_or(3);
        scenario.run(options, postfix, |syncs| start(nodes, arguments, syncs));
    });
}

/// Runs cases that share a cluster.
fn group(cases: &[Case], arguments: &Arguments) {
    let dir = tempfile::Builder::new().prefix("ppswitch-bench-").tempdir().unwrap();
    // Peers run as other users.
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let syncs = Syncs::new(dir.path(), cases[0].slower_us);
    let clusters = start(cases[0].nodes, arguments, &syncs);
    if cases[0].client == Client::Day {
        return day(&cases[0], clusters, arguments, dir.path(), &syncs);
    }
    let signed = cases[0].protects.then(|| Nodes::protect(&clusters, dir.path(), cases[0].bytes));
    let mut sinks: Vec<Guard> =
        clusters.iter().map(|nodes| smtp_sink(nodes.sink(), dir.path())).collect();
    let sink_address = clusters[0].sink();
    let mut servers: Vec<Box<dyn Server>> =
        clusters.into_iter().map(|nodes| Box::new(nodes) as _).collect();
    for peer in &arguments.peers {
        servers.push(match peer {
            Peer::None => continue,
            Peer::Postfix => Box::new(Postfix::new(dir.path(), address(1), sink_address, &syncs)),
            Peer::Exim => Box::new(Exim::new(dir.path(), address(2), sink_address, &syncs)),
            Peer::Opensmtpd => {
                Box::new(OpenSmtpd::new(dir.path(), address(3), sink_address, &syncs))
            }
            Peer::Bare => {
                let addresses = Bare::default_addresses(cases[0].nodes);
                Box::new(Bare::new(dir.path(), addresses, &syncs).relaying_to(sink_address))
            }
        });
    }
    if !arguments.servers.is_empty() && cases[0].suits_any_server() {
        let (sink, process) = CountingSink::start(External::NEXT_HOP, dir.path());
        sinks.push(process);
        for address in &arguments.servers {
            servers.push(Box::new(External::new(*address, sink.clone())));
        }
    }
    for case in cases {
        let case = &Case { signed, ..*case };
        let simple = case.client != Client::Tls && case.beside.is_none();
        let mut all: Vec<&mut dyn Server> = Vec::new();
        for server in servers.iter_mut().filter(|server| simple || !server.is_bare()) {
            all.push(&mut **server);
        }
        let names: Vec<String> = all.iter().map(|server| server.name()).collect();
        let runs = alternate(&mut all, case, arguments, &syncs, &sinks);
        report(case, &names, &runs);
    }
}

/// Runs the case `day`.
fn day(case: &Case, mut clusters: Vec<Nodes>, arguments: &Arguments, dir: &Path, syncs: &Syncs) {
    let day = Day::new(dir, &mut clusters);
    let mut postfix = arguments.peers.contains(&Peer::Postfix).then(|| {
        day.equip(Postfix::new(dir, address(1), clusters[0].sink(), syncs), dir, &clusters[0])
    });
    if arguments.peers.iter().any(|peer| ![Peer::None, Peer::Postfix].contains(peer)) {
        eprintln!("Among the peers, only Postfix is set up for the case `day`.");
    }
    let mut servers: Vec<&mut dyn Server> = clusters.iter_mut().map(|nodes| nodes as _).collect();
    servers.extend(postfix.iter_mut().map(|postfix| postfix as &mut dyn Server));
    servers.iter_mut().for_each(|server| day.try_forgery(*server));
    let runs = take_turns(&mut servers, arguments, |server, rate| {
        let days = rate.map_or(1.0, |rate| rate * arguments.seconds() / Day::MESSAGES as f64);
        let days = (days.round() as usize).clamp(1, BYTES_MAX / day.bytes());
        day.run(server, case.sessions, days, syncs)
    });
    let names: Vec<String> = servers.iter().map(|server| server.name()).collect();
    report(case, &names, &runs);
    println!("{}", day.describe());
    println!("Each server refused a forgery, and all its deliveries passed the checks.");
}

/// Returns the address of a peer.
fn address(number: u8) -> SocketAddr {
    SocketAddr::from(([127, 12, 0, number], 2_525))
}

/// Runs a case on all servers in turn. Returns the runs of each that count.
fn alternate(
    servers: &mut [&mut dyn Server],
    case: &Case,
    arguments: &Arguments,
    syncs: &Syncs,
    sinks: &[Guard],
) -> Vec<Vec<Run>> {
    take_turns(servers, arguments, |server, rate| {
        let mut load = first(case, arguments);
        if let Some(rate) = rate {
            load.messages = enough(case, rate * arguments.seconds());
            load.sender = sender(case, arguments.seconds());
        }
        run(server, &load, syncs, case.delivers.then_some(sinks))
    })
}

/// Lets the servers take turns, and returns the runs of each that count. The first run only
/// determines their length: `run` gets the rate that the server had in it.
fn take_turns(
    servers: &mut [&mut dyn Server],
    arguments: &Arguments,
    run: impl Fn(&mut dyn Server, Option<f64>) -> Run,
) -> Vec<Vec<Run>> {
    let mut runs: Vec<Vec<Run>> = vec![Vec::new(); servers.len()];
    for _ in 0..=arguments.runs {
        for (server, runs) in servers.iter_mut().zip(&mut runs) {
            let what = format!("a run of {}", server.name());
            let rate = runs.first().map(|first| first.relayed);
            runs.push(within(run_max(arguments), &what, || run(*server, rate)));
        }
    }
    runs.into_iter().map(|mut runs| runs.split_off(1)).collect()
}

/// Returns the time limit for a run.
fn run_max(arguments: &Arguments) -> Duration {
    STEP_MAX + Duration::from_secs_f64(2.0 * arguments.seconds())
}

/// Returns the load of the first run, which does not count.
fn first(case: &Case, arguments: &Arguments) -> Load {
    let sender = sender(case, arguments.seconds().min(FIRST_SECONDS_MAX));
    let sessions = match case.client {
        Client::OpenEach(_) => case.sessions * case.nodes,
        _ => case.sessions,
    };
    let content = Content {
        bytes: case.bytes,
        recipients: case.recipients,
        domain: DOMAIN,
        file: case.signed,
    };
    let messages = FIRST.min(BYTES_MAX / 8 / case.bytes);
    let Case { many, beside, .. } = *case;
    Load { sender, sessions, messages, many, content, beside }
}

fn sender(case: &Case, seconds: f64) -> Sender {
    let time = Duration::from_secs_f64(seconds);
    match case.client {
        Client::Source => Sender::Source,
        Client::Day => unreachable!("the day has its own clients"),
        Client::Closed => Sender::Closed { time, tls: false },
        Client::Tls => Sender::Closed { time, tls: true },
        Client::Open(per_second) => Sender::Open { time, per_second },
        Client::OpenEach(rate) => Sender::Open { time, per_second: rate * case.nodes as u32 },
    }
}

fn enough(case: &Case, messages: f64) -> usize {
    (messages as usize).clamp(case.sessions, MESSAGES_MAX.min(BYTES_MAX / case.bytes))
}
