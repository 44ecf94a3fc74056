//! ppswitch under load.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::Signal;

use super::{Content, DOMAIN, Load, Relay, Sender, Server, Syncs};
use crate::{
    client::Client,
    cluster::{Cluster, Node, PATIENCE},
    dkim, hops,
    process::{self, family},
    wait_for,
};

/// Domain of the messages that fill the queue.
const FULL: &str = "full.example.org";
/// Bytes that a node has written when its log, which has 1 GiB of files (`log_floor`), has used all
/// of them.
const AGED_BYTES: f64 = 1.5 * (1 << 30) as f64;
/// Messages of 64 KiB to send between two checks: a quarter of those files.
const AGED_AT_ONCE: usize = 4_000;
/// Maximum time until a million messages have been tried once.
const FILLED: Duration = Duration::from_secs(900);
/// If the nodes are almost idle for this long, all messages wait.
const SETTLED: Duration = Duration::from_secs(5);

/// A cluster, which runs until this is dropped. Idle nodes cost the other servers only a hundredth
/// of a core.
pub struct Nodes {
    cluster: Cluster,
    name: String,
    count: usize,
    addresses: Vec<SocketAddr>,
    delivers: bool,
    /// Delivered recipients and accepted messages when the run began.
    before: (f64, f64),
}

impl Nodes {
    /// Starts a cluster, and ends its sink, so that another one can use its address.
    pub fn start(count: usize, syncs: &Syncs) -> Self {
        let environment = syncs.environment();
        let nodes = count.to_string();
        let cluster = Cluster::start_under(&["--nodes", &nodes], &environment);
        let name = match count {
            1 => "ppswitch, one node alone".to_owned(),
            count => format!("ppswitch, {count} nodes"),
        };
        Self::new(cluster, name)
    }

    /// Starts as many nodes of another build, on the ports after those of this cluster.
    pub fn start_beside(&self, ppswd: &Path, syncs: &Syncs) -> Self {
        let environment = syncs.environment();
        let arguments = ["--nodes", &self.count.to_string()];
        let cluster = self.cluster.start_program_beside(ppswd, &arguments, &environment);
        Self::new(cluster, ppswd.display().to_string())
    }

    fn new(mut cluster: Cluster, name: String) -> Self {
        cluster.kill_sink();
        offer_tls(&cluster);
        let count = cluster.file.nodes.len();
        let addresses = cluster.file.nodes.iter().map(|node| node.smart).collect();
        Self { cluster, name, count, addresses, delivers: true, before: (0.0, 0.0) }
    }

    pub(super) const fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Sends all further load to listeners that expect the PROXY protocol.
    pub(super) fn use_proxy_listeners(&mut self) {
        self.addresses = self.cluster.file.nodes.iter().map(|node| node.proxy.mx).collect();
    }

    /// Puts `messages` of `bytes` each into the queue, for a suspended destination.
    pub fn fill(&mut self, messages: usize, bytes: usize) {
        hops::add_to_zone(&self.cluster, "full MX 10 sink.example.org.\n", "full");
        let domain = FULL;
        wait_for("the destination to be suspended", PATIENCE, || {
            let arguments = ["suspend", domain, "--for", "1d", "--reason", "measured"];
            (self.cluster.ctl(&arguments).0 == 0).then_some(())
        });
        // What idle nodes use depends on the build, the machine and their number.
        let idle = self.cpu_time_at_rest();
        let content = Content { bytes, recipients: 1, domain, file: None };
        let (sender, beside) = (Sender::Source, None);
        Load { sender, sessions: 60, messages, many: true, content, beside }.run(&self.addresses());
        // Each message is tried once, and then waits.
        wait_for("the messages to wait", FILLED, || {
            (self.cpu_time_at_rest() < idle + SETTLED / 5).then_some(())
        });
    }

    /// Returns the CPU time that the nodes use during [`SETTLED`] without load.
    fn cpu_time_at_rest(&self) -> Duration {
        let used = || -> Duration { self.processes().into_iter().map(process::cpu_time).sum() };
        let before = used();
        std::thread::sleep(SETTLED);
        used().saturating_sub(before)
    }

    fn drop_all(&self, domain: &str) {
        wait_for("an empty queue", PATIENCE, || {
            let all = ["--domain", domain];
            self.cluster.ctl(&[&["queue", "drop", "--reason", "measured"], &all[..]].concat());
            let left = self.cluster.ctl_json(&[&["queue", "list"], &all[..]].concat());
            left.as_array()?.is_empty().then_some(())
        });
    }

    /// Loads the nodes until each has written to all files that its log keeps, as after a day of
    /// work. Syncs cost more in files that have not been written before.
    pub fn age(&mut self) {
        self.begin(true);
        let content = Content { bytes: 64 << 10, recipients: 1, domain: DOMAIN, file: None };
        let (sender, beside, messages) = (Sender::Source, None, AGED_AT_ONCE);
        let written = |nodes: &Self, id| nodes.cluster.figure(id, "ppsw_log_bytes_total", "");
        let least = |nodes: &Self| {
            let all = (1..=nodes.count as u64).map(|id| written(nodes, id).unwrap());
            all.fold(f64::INFINITY, f64::min)
        };
        while least(self) < AGED_BYTES {
            let before = least(self);
            let load = Load { sender, sessions: 50, messages, many: true, content, beside };
            load.run(&self.addresses());
            // Empty the queue, because live messages would make the log longer.
            self.end();
            assert!(least(self) > before, "{}: the log of a node does not grow", self.name);
        }
    }

    /// Publishes the key of the author and one of the nodes, and lets the policy check senders.
    fn sign_and_verify(&self, author_record: &str) {
        let ours = self.cluster.ctl_json(&["dkim", "add", DOMAIN, "--selector", "bench"]);
        let zone = [
            "protected MX 10 sink\n@ TXT \"v=spf1 ip4:127.0.0.0/8 -all\"\n_dmarc TXT \"v=DMARC1; p=reject\"\n",
            author_record,
            &format!("bench._domainkey TXT {}\n", dkim::txt(ours[0]["value"].as_str().unwrap())),
        ]
        .concat();
        hops::add_to_zone(&self.cluster, &zone, "protected");
        wait_for("the key to sign", PATIENCE, || {
            (self.cluster.ctl_json(&["dkim", "list"])[0]["state"] == "signing").then_some(())
        });
        let place = "// The machines of our people can be infected, too.";
        let verify = "warn control=\"authentication-results\"\n        deny dmarc=\"reject\"";
        hops::change_policy(&self.cluster, &[(place, verify)]);
    }

    /// Lets clusters sign what they send, and verify what they accept. Returns a file with a message that
    /// its author has signed.
    pub fn protect(clusters: &[Self], dir: &Path, bytes: usize) -> &'static str {
        let record = dkim::new_key(dir);
        clusters.iter().for_each(|nodes| nodes.sign_and_verify(&record));
        let line = format!("{}\r\n", "x".repeat(76));
        let header = "From: from@example.org\r\nTo: to@example.org\r\nSubject: t\r\n\r\n";
        let message = [header, &line.repeat(bytes / line.len())].concat();
        let signed = dkim::sign(dir, DOMAIN, &message);
        let path = dir.join("signed");
        // `smtp-source` adds the CR of each line.
        std::fs::write(&path, signed.replace('\r', "")).unwrap();
        path.display().to_string().leak()
    }

    /// Returns the address to which the nodes deliver.
    pub fn sink(&self) -> SocketAddr {
        self.cluster.file.sink.smtp
    }

    fn sum(&self, name: &str, label: &str) -> f64 {
        (1..=self.count as u64).map(|id| self.cluster.figure(id, name, label).unwrap()).sum()
    }

    /// Returns the numbers of delivered recipients and accepted messages.
    fn figures(&self) -> (f64, f64) {
        let delivered = self.sum("ppsw_delivery_attempts_total", "result=\"delivered\"");
        (delivered, self.sum("ppsw_messages_accepted_total", ""))
    }

    fn let_go(&mut self, goes: bool) {
        if self.delivers == goes {
            return;
        }
        let path = self.cluster.dir().join("config/policy.kdl");
        let policy = std::fs::read_to_string(&path).unwrap();
        let (open, shut) = ("queue_only_load 10000", "queue_only_load 0");
        let (old, new) = if goes { (shut, open) } else { (open, shut) };
        assert_eq!(policy.matches(old).count(), 1, "{old} in the policy");
        std::fs::write(&path, policy.replace(old, new)).unwrap();
        self.cluster.apply_config();
        self.delivers = goes;
    }
}

/// Enables TLS. The relay of a development cluster has no certificate, so it gets that of
/// submission.
fn offer_tls(cluster: &Cluster) {
    let certificates = cluster.dir().join("certs");
    for end in ["pem", "key"] {
        let of = |name: &str| certificates.join(format!("{name}.{end}"));
        std::fs::copy(of("smtp.hermes.cam.ac.uk"), of("ppsw.cam.ac.uk")).unwrap();
    }
    for node in &cluster.file.nodes {
        process::signal(node.pid, Signal::HUP);
        wait_for("TLS", PATIENCE, || {
            let mut client = Client::connect(node.smart).ok()?;
            client.ehlo().ok()?;
            client.start_tls().ok()
        });
    }
}

impl Relay for Nodes {
    fn queued(&self) -> usize {
        self.sum("ppsw_queue_messages", "state=\"queued\"") as usize
    }

    fn deferred(&self) -> usize {
        self.sum("ppsw_delivery_attempts_total", "result=\"deferred\"") as usize
    }
}

impl Server for Nodes {
    fn name(&self) -> String {
        self.name.clone()
    }

    fn begin(&mut self, hold: bool) {
        self.let_go(!hold);
        self.before = self.figures();
    }

    fn addresses(&self) -> Vec<SocketAddr> {
        self.addresses.clone()
    }

    fn is_empty(&self) -> bool {
        let (delivered, taken) = self.figures();
        delivered - self.before.0 >= taken - self.before.1
    }

    fn logs(&self) -> Vec<PathBuf> {
        let of = |node: &Node| self.cluster.dir().join(format!("node-{}/log", node.id));
        let logs = self.cluster.file.nodes.iter().map(of);
        logs.flat_map(|log| [log.join("mainlog"), log.join("events.jsonl")]).collect()
    }

    fn processes(&self) -> Vec<u32> {
        self.cluster.file.nodes.iter().flat_map(|node| family(node.pid)).collect()
    }

    fn end(&mut self) {
        // Keep the messages that fill the queue.
        self.drop_all(DOMAIN);
    }
}
