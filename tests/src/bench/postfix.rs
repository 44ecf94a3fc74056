//! Postfix under load, configured as in Debian, except for limits that a load from one client would
//! reach.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use super::{Server, Syncs, day::Milters, no_files};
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
    master: Option<Master>,
    runs: usize,
}

impl Postfix {
    /// Creates a directory below `dir`, which other users must be able to enter.
    pub fn new(dir: &Path, address: SocketAddr, sink: SocketAddr, syncs: &Syncs) -> Self {
        let dir = dir.join("postfix");
        fs::create_dir(&dir).unwrap();
        Self { dir, address, sink, syncs: syncs.clone(), milters: None, master: None, runs: 0 }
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
        let queue = self.queue();
        let setup = Setup {
            settings: &configuration,
            services: &format!("{} inet n - n - - smtpd\n", self.address),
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

impl Drop for Postfix {
    fn drop(&mut self) {
        self.end();
    }
}
