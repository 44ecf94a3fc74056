//! Counts what three nodes do together for each message of `relay-4k-50-many`.
//!
//! The nodes run under callgrind. Their clocks are slowed down about as much as they are, so that
//! they keep their leases and form batches of the usual size. Page faults are counted beforehand,
//! without callgrind.

mod profile;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, exit},
    time::UNIX_EPOCH,
};

use self::profile::{Counts, Stages};
use crate::{
    bench::{Bare, Content, CountingSink, DOMAIN, Load, STEP_MAX, Sender, Server, Syncs, within},
    callgrind::{self, PATIENCE},
    cluster::{Cluster, http_status},
    preload,
    process::{page_faults, program},
    wait_for, watch_for,
};

const NODES: usize = 3;
const SESSIONS: usize = 50;

/// The number of messages that are counted. Half as many come before them, and fill the caches.
const MESSAGES: usize = 1_200;

const LEGEND: &str = "\
Each message has one recipient, and comes from one of 50 clients. Instructions do not include the
kernel's. Allocations include reallocations. Bytes copied are those of memcpy and memmove, whether
they are mail or not. Page faults come from a run without callgrind.";

#[derive(clap::Args)]
pub struct Arguments {
    /// The build to count, instead of the one beside this program
    ppswd: Option<PathBuf>,
    /// The size of each message
    #[arg(long, default_value_t = 4_096, value_parser = clap::value_parser!(u32).range(1..=1 << 20))]
    bytes: u32,
    /// Opens a connection for each message
    #[arg(long)]
    reconnect: bool,
    /// Keeps the profiles in this folder, for callgrind_annotate
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
}

pub(super) fn main(arguments: &Arguments) {
    let ppswd = arguments.ppswd.clone().unwrap_or_else(|| program("ppswd"));
    for needed in [&ppswd, Path::new("valgrind")] {
        if let Err(error) = Command::new(needed).arg("--version").output() {
            eprintln!(
                "Cannot run {}: {error}. Counting needs valgrind and a ppswd.",
                needed.display()
            );
            exit(2);
        }
    }
    within(2 * STEP_MAX, "counting", || count_all(&ppswd, arguments));
}

fn count_all(ppswd: &Path, arguments: &Arguments) {
    let dir = tempfile::tempdir().unwrap();
    let profiles = arguments.profiles.as_deref().unwrap_or_else(|| dir.path());
    fs::create_dir_all(profiles).unwrap();
    let mut cluster = Cluster::start_program(ppswd, &[]);
    callgrind::lengthen_ttls(&cluster);
    cluster.kill_sink();
    let next_hop = cluster.file.sink.smtp;
    let (sink, _process) = CountingSink::start(next_hop, dir.path());
    let counter = Counter { dir: dir.path(), profiles, sink, arguments };
    let (stages, faults) = counter.count_cluster(cluster, ppswd);
    let (bare, bare_faults) = counter.count_bare_nodes(next_hop);

    println!(
        "| For each message | Instructions | Allocations | Bytes copied | System calls | Task wake-ups | Page faults |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    if stages.has_symbols() {
        for (name, counts) in stages.iter() {
            println!("| {name} | {} | |", cells(counts, true));
        }
    }
    println!(
        "| **All three nodes** | {} | {faults:.2} |",
        cells(stages.total(), stages.has_symbols())
    );
    println!("| Bare nodes | {} | {bare_faults:.2} |", cells(bare.total(), true));
    println!("\n{LEGEND}");
    if !stages.has_symbols() {
        println!(
            "\n{} has no symbols, so its stages, allocations and wake-ups are unknown.",
            ppswd.display()
        );
    }
}

fn cells(counts: Counts, has_symbols: bool) -> String {
    let instructions = per_message(counts.instructions);
    let copied = per_message(counts.copied_bytes);
    let calls = per_message(counts.system_calls);
    if !has_symbols {
        return format!("{instructions:.0} | - | {copied:.0} | {calls:.1} | -");
    }
    let allocations = per_message(counts.allocations);
    let wake_ups = per_message(counts.wake_ups);
    format!("{instructions:.0} | {allocations:.1} | {copied:.0} | {calls:.1} | {wake_ups:.1}")
}

fn per_message(count: u64) -> f64 {
    count as f64 / MESSAGES as f64
}

fn processes(cluster: &Cluster) -> Vec<u32> {
    cluster.file.nodes.iter().map(|node| node.pid).collect()
}

struct Counter<'a> {
    dir: &'a Path,
    profiles: &'a Path,
    sink: CountingSink,
    arguments: &'a Arguments,
}

impl Counter<'_> {
    /// Returns the counts, and the page faults for each message.
    fn count_cluster(&self, mut cluster: Cluster, ppswd: &Path) -> (Stages, f64) {
        let nodes = cluster.file.nodes.clone();
        let addresses: Vec<SocketAddr> = nodes.iter().map(|node| node.smart).collect();
        let faults = self.page_faults(&addresses, &processes(&cluster));
        wait_for("an empty queue", PATIENCE, || {
            cluster.ctl_json(&["queue", "list"]).as_array()?.is_empty().then_some(())
        });
        nodes.iter().for_each(|node| cluster.kill(node.id));
        let wrapper = self.wrapper();
        for node in &nodes {
            let mut command = Command::new("env");
            command.args(&wrapper).arg(ppswd);
            cluster.run_again(node.id, command);
        }
        wait_for("the nodes under callgrind", STEP_MAX, || {
            nodes.iter().all(|node| http_status(node.http, "/readyz") == Some(200)).then_some(())
        });
        let stages = self.profile("node", &addresses, &processes(&cluster));
        // With slow clocks, an orderly stop would take minutes.
        nodes.iter().for_each(|node| cluster.kill(node.id));
        (stages, faults)
    }

    fn count_bare_nodes(&self, next_hop: SocketAddr) -> (Stages, f64) {
        let syncs = Syncs::new(self.dir, 0);
        let mut bare =
            Bare::new(self.dir, Bare::default_addresses(NODES), &syncs).relaying_to(next_hop);
        bare.begin(false);
        let faults = self.page_faults(&bare.addresses(), &bare.processes());
        bare.end();
        bare.wrap(self.wrapper());
        bare.begin(false);
        (self.profile("bare", &bare.addresses(), &bare.processes()), faults)
    }

    /// Returns the arguments with which `env` runs a program under callgrind.
    fn wrapper(&self) -> Vec<String> {
        let mut libraries = Vec::new();
        for source in ["slow_time.c", "copies.c"] {
            let library = self.dir.join(format!("{source}{}", profile::SHIM_SUFFIX));
            preload::compile(source, &library);
            libraries.push(library.display().to_string());
        }
        let mut words = vec![
            format!("LD_PRELOAD={}", libraries.join(":")),
            format!("PPSW_TIME_SINCE={}", UNIX_EPOCH.elapsed().unwrap().as_secs()),
        ];
        words.extend(
            [
                "PPSW_TIME_SLOWER=20",
                // callgrind would count `rep movsb` as one instruction for each byte.
                "GLIBC_TUNABLES=glibc.cpu.x86_rep_movsb_threshold=0x7fffffff:glibc.cpu.x86_rep_stosb_threshold=0x7fffffff",
                "valgrind",
                "--tool=callgrind",
                "--instr-atstart=no",
                "--collect-systime=yes",
                "--separate-callers=24",
                "--fair-sched=yes",
            ]
            .map(String::from),
        );
        words.push(format!("--callgrind-out-file={}/%p", self.dir.display()));
        words
    }

    fn page_faults(&self, addresses: &[SocketAddr], processes: &[u32]) -> f64 {
        // The heap grows until the cache of the log is full.
        self.relay(addresses, 2 * MESSAGES);
        let before: u64 = processes.iter().copied().map(page_faults).sum();
        self.relay(addresses, MESSAGES);
        let after: u64 = processes.iter().copied().map(page_faults).sum();
        per_message(after - before)
    }

    fn profile(&self, name: &str, addresses: &[SocketAddr], processes: &[u32]) -> Stages {
        processes.iter().for_each(|pid| callgrind::control(*pid, "--instr=on"));
        self.relay(addresses, MESSAGES / 2);
        // `--zero` would keep the system calls.
        processes.iter().for_each(|pid| callgrind::control(*pid, "--dump"));
        self.relay(addresses, MESSAGES);
        processes.iter().for_each(|pid| callgrind::control(*pid, "--dump"));
        let mut stages = Stages::default();
        for (number, pid) in (1..).zip(processes) {
            let profile = fs::read_to_string(self.dir.join(format!("{pid}.2"))).unwrap();
            stages.add_profile(&profile);
            fs::write(self.profiles.join(format!("{name}-{number}")), profile).unwrap();
        }
        stages
    }

    /// Sends messages, and waits until the next hop has them.
    fn relay(&self, addresses: &[SocketAddr], messages: usize) {
        let expected = self.sink.messages() + messages;
        let bytes = self.arguments.bytes as usize;
        let content = Content { bytes, recipients: 1, domain: DOMAIN, file: None };
        let load = Load {
            sender: Sender::Source,
            sessions: SESSIONS,
            messages,
            many: !self.arguments.reconnect,
            content,
            beside: None,
        };
        load.run(addresses);
        watch_for("all messages", PATIENCE, || (self.sink.messages() >= expected).then_some(()));
    }
}
