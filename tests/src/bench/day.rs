//! The case `day`: the work of a site's mail relay, the same for every server.
//!
//! Mail from the Internet is checked with SPF, DKIM and DMARC, and goes to the site's mail store.
//! Mail from the site's own machines is signed, and goes to the MX hosts of its recipients. All
//! connections use TLS. A run counts only if the sink has seen proof of this work in every message.

mod backlog;
mod bad_day;
mod bulk;
mod check;
mod clients;
mod crowd;
mod dkim;
mod junk;
mod mail;
mod milters;
mod nodes;
mod paced;
mod scenarios;
mod sink;
mod stage;
mod strangers;
mod tls;
mod wire;
mod world;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

pub(super) use self::milters::Milters;
use self::{dkim::Key, mail::Mail, sink::Sink};
pub use self::{
    scenarios::SCENARIOS,
    stage::{Options, Scenario},
};
use super::{Latencies, Nodes, Postfix, Run, Sent, Server, Syncs, measure};

/// Programs that the case needs, each with its Debian package.
const NEEDED: [(&str, &str); 2] =
    [("/usr/bin/dknewkey", "python3-dkim"), ("/usr/bin/openssl", "openssl")];

/// The mail of a day, and the sink that receives it.
pub struct Day {
    key: Key,
    mail: Arc<Mail>,
    sink: Sink,
}

impl Day {
    /// Number of messages in a day. A run consists of whole days, so that servers of any speed get
    /// the same mix.
    pub const MESSAGES: usize = mail::MESSAGES;

    /// Returns the Debian packages that have to be installed first.
    pub fn missing_packages(with_postfix: bool) -> Vec<&'static str> {
        let needed = NEEDED.iter().chain(milters::NEEDED.iter().filter(|_| with_postfix));
        needed.filter(|(file, _)| !Path::new(file).exists()).map(|(_, package)| *package).collect()
    }

    /// Creates the mail, with its key in `dir`, and sets the clusters up for it.
    pub fn new(dir: &Path, clusters: &mut [Nodes]) -> Self {
        let key = Key::new(dir);
        for nodes in clusters {
            nodes::configure(nodes, &key);
        }
        let mail = Arc::new(Mail::new(&key));
        Self { key, mail, sink: Sink::start() }
    }

    /// Gives Postfix its milters, and a resolver that asks the name server of `nodes`.
    pub fn equip(&self, postfix: Postfix, dir: &Path, nodes: &Nodes) -> Postfix {
        postfix.with_milters(Milters::start(dir, &self.key, nodes.cluster().file.dns))
    }

    /// Describes the mail in a sentence.
    pub fn describe(&self) -> String {
        self.mail.describe()
    }

    /// Returns the size of a day's mail in bytes.
    pub fn bytes(&self) -> usize {
        self.mail.bytes()
    }

    /// Fails unless the server refuses a forgery. A server that reports `pass` without looking
    /// would get through all other checks.
    pub fn try_forgery(&self, server: &mut dyn Server) {
        server.begin(false);
        let answer = clients::send_one(server.addresses()[0], &mail::forgery(&self.key));
        let answer = answer.err().map_or_else(|| "250".to_owned(), |error| error.to_string());
        assert!(
            answer.contains("got 5") && answer.contains("DMARC"),
            "{} must refuse a forgery because of DMARC: {answer}",
            server.name()
        );
        server.end();
    }

    /// Sends the mail of `days` to a server. Fails unless the server has done all its work.
    pub fn run(&self, server: &mut dyn Server, sessions: usize, days: usize, syncs: &Syncs) -> Run {
        let send = |addresses: &[SocketAddr]| {
            let latencies = Latencies::of(clients::send(addresses, sessions, &self.mail, days));
            let bytes = (days * self.bytes()) as u64;
            Sent { messages: latencies.count(), bytes, latencies: Some(latencies) }
        };
        let arrive = || self.sink.wait_for(days * self.mail.recipients());
        // The sink is a thread of this process, so its CPU time is left out with that of the load.
        let run = measure(server, syncs, Some(&[]), Duration::ZERO, send, arrive);
        if let Err(fault) = check::all(&self.sink.take(), &self.mail, days, &self.key) {
            panic!("{} has not done the work of the day: {fault}", server.name());
        }
        run
    }
}
