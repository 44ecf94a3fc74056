//! The work of postmasters and their cron jobs, day by day.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    dkim, process, wait_for, web,
};
use rustix::process::Signal;

use crate::university::{self, DOMAIN};

/// The node that runs from the upgrade to the end.
pub(crate) const UNDISTURBED: u64 = 1;
const NODES: [u64; 3] = [1, 2, 3];
const UPGRADE_DAY: u32 = 4;
/// A small log reaches its full size early in the run.
const SMALL_LOG: &str = "log_floor = 33554432\nsegment_bytes = 8388608";
/// The number of rotated mail logs, which is the same as in `deploy/debian`.
const MAIL_LOGS_KEPT: u32 = 14;

/// Owns the cluster, and performs its routine maintenance.
pub(crate) struct Operator {
    cluster: Cluster,
}

impl Operator {
    /// Starts and configures a cluster, with the `ppswd` in the folder `older` if one is given.
    pub(crate) fn start(older: Option<&Path>) -> Self {
        let cluster = older.map_or_else(Cluster::start, Cluster::start_released);
        university::set_up(&cluster);
        fs::write(cluster.dir().join("passphrase"), "a passphrase for the soak run\n").unwrap();
        Self { cluster }
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Does the daily chores, and any occasional one that is due on `day`.
    pub(crate) fn work(&mut self, day: u32) {
        university::write_users(&self.cluster, day);
        self.cluster.apply_config();
        self.ctl(&["token", "create"]);
        self.rotate_mail_logs(day);
        match day {
            1 => self.new_dkim_key("add"),
            UPGRADE_DAY => self.upgrade(),
            _ if day.is_multiple_of(14) => self.new_dkim_key("rotate"),
            _ if day % 30 == 10 => self.renew_certificate(),
            _ if day % 7 == 5 => self.restart(2, Cluster::terminate),
            _ if day % 7 == 6 => self.restart(3, Cluster::kill),
            _ => {}
        }
    }

    /// Waits until only held and deferred mail is left, so that the clock does not leap in the
    /// middle of a delivery, which real time would never do.
    pub(crate) fn wait_until_idle(&self) {
        wait_for("the queue to settle", PATIENCE, || {
            let queue = self.cluster.ctl_json(&["queue", "list"]);
            let mut open = queue.as_array().unwrap().iter().filter(|item| item["state"] != "held");
            let has_new_mail =
                open.any(|item| item["recipients"].to_string().contains(r#""state":"new""#));
            if has_new_mail { None } else { Some(()) }
        });
    }

    /// Waits for the end of the elections that follow a leap of the clock.
    pub(crate) fn wait_until_ready(&self) {
        for node in NODES {
            self.cluster.wait_ready(node);
        }
    }

    /// Writes a backup every fifth day. Released versions cannot do that.
    pub(crate) fn backup(&self, day: u32) -> Option<PathBuf> {
        if day <= UPGRADE_DAY || !day.is_multiple_of(5) {
            return None;
        }

        let file = self.cluster.dir().join("backup").display().to_string();
        let passphrase = self.cluster.dir().join("passphrase").display().to_string();
        self.ctl(&["backup", &file, "--passphrase-file", &passphrase]);
        Some(file.into())
    }

    /// Repeats a command until it succeeds.
    fn ctl(&self, arguments: &[&str]) {
        wait_for(&format!("ppswctl {arguments:?}"), PATIENCE, || {
            let (code, text) = self.cluster.ctl(arguments);
            if code != 0 {
                eprintln!("{}", text.trim());
                return None;
            }
            Some(())
        });
    }

    fn upgrade(&mut self) {
        for node in NODES {
            self.cluster.configure(node, SMALL_LOG);
            self.restart(node, Cluster::terminate);
        }
    }

    fn restart(&mut self, node: u64, stop: fn(&mut Cluster, u64)) {
        stop(&mut self.cluster, node);
        self.cluster.restart(node);
        self.wait_until_ready();
    }

    /// Creates a key with `ppswctl dkim VERB`, publishes it in the DNS, and waits until it signs.
    fn new_dkim_key(&self, verb: &str) {
        self.ctl(&["dkim", verb, DOMAIN]);
        let (selector, value) = wait_for("the new DKIM key", PATIENCE, || self.waiting_dkim_key());

        let zone = self.cluster.dir().join(format!("dns/{DOMAIN}.zone"));
        let mut zone = fs::File::options().append(true).open(zone).unwrap();
        writeln!(zone, "{selector}._domainkey TXT {}", dkim::txt(&value)).unwrap();
        wait_for("the new DKIM key to sign", PATIENCE, || {
            self.waiting_dkim_key().is_none().then_some(())
        });
    }

    /// Returns the selector and the TXT value of the key that is waiting for its DNS record.
    fn waiting_dkim_key(&self) -> Option<(String, String)> {
        let keys = self.cluster.ctl_json(&["dkim", "list"]);
        let key = keys.as_array().unwrap().iter().find(|key| key["state"] == "waiting")?;
        let selector = key["selector"].as_str().unwrap();
        let value = key["value"].as_str().unwrap();
        Some((selector.to_owned(), value.to_owned()))
    }

    /// Opens a TLS session with the submission service of a node.
    fn connect_with_tls(&self, node: u64) -> Client {
        let mut client = Client::connect(self.cluster.node(node).submission).unwrap();
        client.ehlo().unwrap();
        client.start_tls().unwrap();
        client
    }

    /// Replaces the submission certificate, and waits until every node presents the new one.
    fn renew_certificate(&self) {
        let old = self.connect_with_tls(UNDISTURBED).server_certificate();
        let name = format!("smtp.hermes.{DOMAIN}");
        web::self_signed(&self.cluster.dir().join("certs"), &name, &name);
        for node in NODES {
            process::signal(self.cluster.node(node).pid, Signal::HUP);
            wait_for("the new certificate", PATIENCE, || {
                let presented = self.connect_with_tls(node).server_certificate();
                if presented == old { None } else { Some(()) }
            });
        }
    }

    fn rotate_mail_logs(&self, day: u32) {
        for node in NODES {
            for name in ["mainlog", "events.jsonl"] {
                let log = self.cluster.node_dir(node).join("log").join(name);
                // Neither file exists on the first days.
                let _ =
                    fs::rename(&log, log.with_added_extension((day % MAIL_LOGS_KEPT).to_string()));
            }
        }
    }
}
