//! Postfix under load, configured as in Debian, except for limits that a load from one client would
//! reach.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use super::{Relay, Server, Syncs, day::Milters, no_files};
use crate::{
    hops::make_certificate,
    postfix::{self, Master, Setup},
};

/// Messages above this size are deleted after each run.
const KEPT_BYTES_MAX: u64 = 16 << 20;

/// A Postfix that relays everything to one host, unless it has milters. Each run has a new queue.
pub struct Postfix {
    dir: PathBuf,
    address: SocketAddr,
    sink: SocketAddr,
    syncs: Syncs,
    milters: Option<Milters>,
    /// Further lines of `main.cf`.
    tuning: Vec<String>,
    /// Lines of `master.cf`.
    listeners: String,
    master: Option<Master>,
    runs: usize,
}

impl Postfix {
    /// Creates a directory below `dir`, which other users must be able to enter.
    pub fn new(dir: &Path, address: SocketAddr, sink: SocketAddr, syncs: &Syncs) -> Self {
        let dir = dir.join("postfix");
        fs::create_dir(&dir).unwrap();
        Self {
            dir,
            address,
            sink,
            syncs: syncs.clone(),
            milters: None,
            tuning: Vec::new(),
            listeners: format!("{address} inet n - n - - smtpd\n"),
            master: None,
            runs: 0,
        }
    }

    /// Lets it do the work of the case `day`.
    pub(super) fn with_milters(mut self, milters: Milters) -> Self {
        self.milters = Some(milters);
        self
    }

    /// Returns the lines of `main.cf` that send all mail to the sink, or that hold it.
    fn relay_settings(&self, hold: bool) -> String {
        let hold = if hold { "check_client_access static:hold, " } else { "" };
        format!(
            "mynetworks = 127.0.0.0/8\n\
             smtpd_relay_restrictions = permit_mynetworks, reject\n\
             smtpd_recipient_restrictions = {hold}permit_mynetworks, reject\n\
             smtpd_peername_lookup = no\n\
             smtp_tls_security_level = none\n\
             disable_dns_lookups = yes\n\
             relayhost = [{}]:{}\n",
            self.sink.ip(),
            self.sink.port(),
        )
    }

    fn queue(&self) -> PathBuf {
        self.dir.join(format!("queue-{}", self.runs))
    }

    /// Adds lines to `main.cf` for the next runs. They replace earlier ones of the same name.
    pub(super) fn tune(&mut self, lines: &str) {
        self.tuning.extend(lines.lines().map(str::to_owned));
    }

    /// Replaces the line of `master.cf` that accepts connections, for the next runs.
    pub(super) fn listen_with(&mut self, services: &str) {
        services.clone_into(&mut self.listeners);
    }

    /// Returns its settings and its listeners.
    pub(super) fn describe(&self) -> String {
        format!("# main.cf\n{}# master.cf\n{}", self.settings(false), self.listeners)
    }

    /// Returns the lines of `main.cf`.
    fn settings(&self, hold: bool) -> String {
        let work = self.milters.as_ref();
        let work = work.map_or_else(|| self.relay_settings(hold), Milters::postfix_settings);
        let here = self.dir.display();
        let configuration = format!(
            "{work}\
             myhostname = peer.example.org\n\
             mydestination = localhost\n\
             smtpd_client_connection_count_limit = 0\n\
             smtpd_tls_security_level = may\n\
             smtpd_tls_cert_file = {here}/etc/certificate\n\
             smtpd_tls_key_file = {here}/etc/key\n\
             message_size_limit = 104857600\n\
             mailbox_size_limit = 0\n\
             alias_maps =\n\
             alias_database =\n\
             local_recipient_maps =\n\
             in_flow_delay = 0\n"
        );
        // Each process would log a warning about a name that occurs twice.
        let lines = configuration.lines().chain(self.tuning.iter().map(String::as_str));
        let by_name: BTreeMap<_, _> =
            lines.map(|line| (line.split([' ', '=']).next(), line)).collect();
        by_name.into_values().flat_map(|line| [line, "\n"]).collect()
    }

    fn start(&self, hold: bool) -> Master {
        let etc = self.dir.join("etc");
        fs::create_dir_all(&etc).unwrap();
        make_certificate(&etc);
        let environment: Vec<String> = self
            .syncs
            .environment()
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let queue = self.queue();
        let setup = Setup {
            settings: &self.settings(hold),
            services: &self.listeners,
            queue: Some(&queue),
            environment: &environment.join(" "),
            ..Setup::default()
        };
        setup.start_in(&self.dir, |program| {
            let mut command = match &self.milters {
                Some(milters) => milters.command(program),
                None => Command::new(program),
            };
            command.envs(self.syncs.environment());
            command
        })
    }
}

impl Server for Postfix {
    fn name(&self) -> String {
        let version = postfix::command("postconf").args(["-dh", "mail_version"]).output();
        let milters = if self.milters.is_some() { " with OpenDKIM and OpenDMARC" } else { "" };
        format!("Postfix {}{milters}", String::from_utf8_lossy(&version.unwrap().stdout).trim())
    }

    fn begin(&mut self, hold: bool) {
        // Use a new queue. The old one is deleted only at the end, because that takes longer than a
        // run.
        self.runs += 1;
        self.master = Some(self.start(hold));
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        vec![self.address]
    }

    fn is_empty(&self) -> bool {
        no_files(
            &["incoming", "active", "deferred", "maildrop"].map(|name| self.queue().join(name)),
        )
    }

    fn logs(&self) -> Vec<PathBuf> {
        vec![self.dir.join("mail.log")]
    }

    fn processes(&self) -> Vec<u32> {
        let own = self.master.iter().flat_map(Master::processes);
        own.chain(self.milters.iter().flat_map(Milters::processes)).collect()
    }

    fn end(&mut self) {
        if self.master.take().is_some() {
            // A few runs with long messages would fill the disk.
            let queues = ["hold", "incoming"].map(|name| fs::read_dir(self.queue().join(name)));
            for file in queues.into_iter().flatten().flatten().flatten() {
                if file.metadata().is_ok_and(|file| file.len() > KEPT_BYTES_MAX) {
                    let _ = fs::remove_file(file.path());
                }
            }
        }
    }
}

impl Relay for Postfix {
    fn queued(&self) -> usize {
        let queues = ["incoming", "active", "deferred"];
        queues.iter().map(|name| count_files(&self.queue().join(name))).sum()
    }

    fn deferred(&self) -> usize {
        count_files(&self.queue().join("deferred"))
    }

    fn announce_return(&self) {
        let mut command = postfix::command("postqueue");
        let output = command.env("MAIL_CONFIG", self.dir.join("etc")).arg("-f").output().unwrap();
        assert!(output.status.success(), "postqueue -f: {output:?}");
    }
}

/// Counts the files in a directory and below it.
fn count_files(dir: &Path) -> usize {
    let count = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count_files(&entry.path()),
        _ => 1,
    };
    fs::read_dir(dir).unwrap().flatten().map(count).sum()
}

impl Drop for Postfix {
    fn drop(&mut self) {
        self.end();
    }
}
