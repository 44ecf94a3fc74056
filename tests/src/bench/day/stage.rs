//! The servers and options of the cases that add trouble to the day.

use std::{fs::Permissions, net::SocketAddr, os::unix::fs::PermissionsExt, time::Duration};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::Day;
use crate::bench::{Nodes, Postfix, Relay, Server, Syncs};

/// A case that gets fresh servers, and prints its own results.
pub struct Scenario {
    pub name: &'static str,
    /// The default duration of its load.
    pub seconds: f64,
    pub(super) run: fn(&mut Stage),
}

/// Postfix's TUNING_README advises more processes for a busy server. Its first retry comes as late
/// as that of ppswitch.
const TUNING: &str = "default_process_limit = 500\nminimal_backoff_time = 900s\n";

/// Sessions that measure the capacity of Postfix, as in the case `day`.
const SESSIONS: usize = 50;

#[derive(Clone, Copy)]
pub struct Options {
    /// The factor for the numbers of messages, domains and sessions.
    pub scale: f64,
    /// The duration of the load.
    pub time: Duration,
    /// Messages of the day per second. The default is half of Postfix's capacity.
    pub rate: Option<f64>,
}

pub(super) struct Stage {
    pub(super) day: Day,
    pub(super) clusters: Vec<Nodes>,
    pub(super) postfix: Option<Postfix>,
    pub(super) syncs: Syncs,
    pub(super) options: Options,
}

impl Scenario {
    /// Runs the case on the clusters that `start` returns, and on Postfix if it gets an address.
    pub fn run(
        &self,
        options: Options,
        postfix: Option<SocketAddr>,
        start: impl FnOnce(&Syncs) -> Vec<Nodes>,
    ) {
        let files = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
        let temporary = tempfile::Builder::new().prefix("ppswitch-bench-").tempdir().unwrap();
        let dir = temporary.path();
        // Postfix runs as another user.
        std::fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
        let syncs = Syncs::new(dir, 0);
        let mut clusters = start(&syncs);
        let day = Day::new(dir, &mut clusters);
        let postfix = postfix.map(|address| {
            let mut postfix = Postfix::new(dir, address, clusters[0].sink(), &syncs);
            postfix.tune(TUNING);
            day.equip(postfix, dir, &clusters[0])
        });
        let mut stage = Stage { day, clusters, postfix, syncs, options };
        println!("\n## {}\n", self.name);
        (self.run)(&mut stage);
        if let Some(postfix) = &stage.postfix {
            println!("\nSettings of Postfix:\n\n```\n{}```", postfix.describe());
        }
    }
}

impl Stage {
    /// Applies `--scale` to a number.
    pub(super) fn scaled(&self, full: usize) -> usize {
        ((full as f64 * self.options.scale).round() as usize).max(1)
    }

    /// Returns the rate of the day. Call it before the case changes the settings of Postfix.
    pub(super) fn rate(&mut self) -> f64 {
        *self.options.rate.get_or_insert_with(|| {
            let postfix = self.postfix.as_mut().expect("without Postfix, this case needs --rate");
            // The first run fills the caches.
            self.day.run(postfix, SESSIONS, 1, &self.syncs);
            let capacity = self.day.run(postfix, SESSIONS, 2, &self.syncs).relayed;
            println!("Postfix relays at most {capacity:.0} messages of the day per second.");
            capacity / 2.0
        })
    }

    /// Measures the servers in turn. Returns their names and results, with Postfix at the end.
    pub(super) fn each<T>(
        &mut self,
        mut measure: impl FnMut(&Day, &mut dyn Server) -> T,
    ) -> Vec<(String, T)> {
        let clusters = self.clusters.iter_mut().map(|nodes| nodes as &mut dyn Server);
        let postfix = self.postfix.iter_mut().map(|postfix| postfix as &mut dyn Server);
        let mut results = Vec::new();
        for server in clusters.chain(postfix) {
            server.begin(false);
            results.push((server.name(), measure(&self.day, server)));
            server.end();
        }
        results
    }

    /// Like [`Self::each`], but ends each cluster after its turn, so that its queue cannot disturb
    /// the next server.
    pub(super) fn each_once<T>(
        &mut self,
        measure: impl Fn(&Day, &dyn Relay) -> T,
    ) -> Vec<(String, T)> {
        let turn = |relay: &mut dyn Relay| {
            eprintln!("measuring {}", relay.name());
            relay.begin(false);
            (relay.name(), measure(&self.day, relay))
        };
        // Postfix goes first, because it needs the name server of a cluster.
        let postfix = self.postfix.as_mut().map(|postfix| {
            let result = turn(postfix);
            postfix.end();
            result
        });
        self.clusters.drain(..).map(|mut nodes| turn(&mut nodes)).chain(postfix).collect()
    }
}
