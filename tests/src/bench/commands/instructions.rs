//! Compares the instructions that a message costs this build and a release.
//!
//! The release creates all clusters, so they have the same policy and settings. Its programs have
//! no symbols, so the whole node is counted, minus what it executes in the same time without mail.

use std::{
    path::{Path, PathBuf},
    process::{Command, exit},
    time::{Duration, Instant},
};

use crate::{
    callgrind::{Cost, RECIPIENT, SENDER, Watched, content, send, wait_arrived},
    client::Client,
    cluster::Cluster,
    hops,
    process::program,
};

const MESSAGES: usize = 100;

/// The median counts, so the first round can fill the caches.
const ROUNDS: usize = 3;

/// The time for which the idle node is counted.
const IDLE: Duration = Duration::from_secs(10);

/// A higher ratio is more than the noise of the measurement.
const RATIO_MAX: f64 = 1.03;

#[derive(clap::Args)]
pub struct Arguments {
    /// The folder with the optimised ppswd of the release
    release: PathBuf,
    /// The folder with the ppswd to judge, instead of the one beside this program
    #[arg(long, value_name = "DIR")]
    build: Option<PathBuf>,
    /// Keeps a profile of each workload in this folder, for callgrind_annotate
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
}

pub(super) fn main(arguments: &Arguments) {
    let release = arguments.release.join("ppswd");
    let build = arguments.build.as_ref().map_or_else(|| program("ppswd"), |dir| dir.join("ppswd"));
    for needed in [&release, &build, Path::new("valgrind")] {
        if let Err(error) = Command::new(needed).arg("--version").output() {
            eprintln!("Cannot run {}: {error}.", needed.display());
            eprintln!("The comparison needs valgrind, and a ppswd in each folder.");
            exit(2);
        }
    }
    let before = measure(&release, &release, None);
    let after = measure(&release, &build, arguments.profiles.as_deref());
    println!("| Instructions per message | Release | This build | Ratio |");
    println!("| --- | --- | --- | --- |");
    let mut is_slower = false;
    for ((name, before), (_, after)) in before.into_iter().zip(after) {
        let ratio = after / before;
        println!("| {name} | {before:.0} | {after:.0} | {ratio:.2} |");
        is_slower |= ratio > RATIO_MAX;
    }
    if is_slower {
        eprintln!("A ratio is above {RATIO_MAX}. Use --profiles to find the cause.");
        exit(1);
    }
}

/// Returns the name of each workload, and the instructions that `ppswd` needs for one message.
fn measure(release: &Path, ppswd: &Path, profiles: Option<&Path>) -> [(&'static str, f64); 3] {
    let start = |changes: &[(&str, &str)]| {
        let cluster = Cluster::start_program(release, &["--nodes", "1"]);
        // Under callgrind, the node is too slow for the deadlines of a push.
        hops::change_policy(&cluster, changes);
        Counter::new(Watched::start(cluster, ppswd, &[]), profiles)
    };
    let mut sent = 0;
    let relayed = start(&[]).per_message("relay-one", |cluster| {
        send(cluster, MESSAGES);
        sent += MESSAGES;
        wait_arrived(cluster, sent);
    });
    let mut counter = start(&[("queue_only_load 10000", "queue_only_load 0")]);
    let one = counter.per_message("accept-one", |cluster| send(cluster, MESSAGES));
    let many = counter.per_message("accept-many", send_in_one_session);
    let delivered = counter.node.cluster.maildir().messages().count();
    assert_eq!(delivered, 0, "the node has delivered messages that it should only accept");
    [many, one, relayed]
}

fn send_in_one_session(cluster: &Cluster) {
    let content = content();
    let mut client = Client::connect(cluster.node(1).smart).unwrap();
    client.ehlo().unwrap();
    for _ in 0..MESSAGES {
        client.send(SENDER, &[RECIPIENT], &content).unwrap().want(250).unwrap();
    }
    client.quit();
}

struct Counter<'a> {
    node: Watched,
    idle_per_second: f64,
    profiles: Option<&'a Path>,
}

impl<'a> Counter<'a> {
    fn new(node: Watched, profiles: Option<&'a Path>) -> Self {
        node.control("--instr=on");
        let mut counter = Self { node, idle_per_second: 0.0, profiles };
        // A node that has become ready still has work from its start.
        std::thread::sleep(IDLE);
        let (instructions, seconds) = counter.round("idle", |_| std::thread::sleep(IDLE));
        counter.idle_per_second = instructions / seconds;
        counter
    }

    fn per_message(
        &mut self,
        name: &'static str,
        mut work: impl FnMut(&Cluster),
    ) -> (&'static str, f64) {
        let mut rounds = [(); ROUNDS].map(|()| {
            let (instructions, seconds) = self.round(name, &mut work);
            instructions - seconds * self.idle_per_second
        });
        rounds.sort_by(f64::total_cmp);
        assert!(rounds[0] > 0.0, "{name}: the node was not idle before the first message");
        (name, rounds[ROUNDS / 2] / MESSAGES as f64)
    }

    /// Returns the instructions and the seconds of `work`.
    fn round(&mut self, name: &str, work: impl FnOnce(&Cluster)) -> (f64, f64) {
        self.node.control("--zero");
        let begun = Instant::now();
        work(&self.node.cluster);
        let profile = self.node.dump();
        let seconds = begun.elapsed().as_secs_f64();
        if let Some(dir) = self.profiles {
            std::fs::create_dir_all(dir).unwrap();
            std::fs::copy(&profile, dir.join(name)).unwrap();
        }
        (Cost::read(&profile).instructions, seconds)
    }
}
