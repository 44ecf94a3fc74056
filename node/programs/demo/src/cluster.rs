//! Creates or resumes a `dev` cluster, starts it, watches it, and stops it.
//!
//! Everything lives in one directory, DIR. `dev.json` there stores the [`Plan`], from which all
//! addresses follow. The DNS server, the balancer and the mail sink start first, and then the
//! nodes. A new cluster also gets its policy pushed. Once all nodes are ready, `cluster.json` is
//! written for other programs, and it is removed again when the cluster stops.
//!
//! The *sink* is an SMTP and LMTP server that stands in for all destinations, and stores their mail
//! in `DIR/sink`. It and the nodes are child processes, while the DNS server and the balancer run
//! in this process.

use std::{io, path::Path, time::Duration};

use futures::future::join_all;
use ppsw_sys::{limits::DEV_START_MAX, probe};

use super::{
    DevArgs, DevError, accounts, application, balancer,
    children::{Child, Program, Role},
    files,
    nameserver::NameServer,
    operator::{ClusterStatus, Operator, OperatorError},
    plan::{BASE_PORT_RANGE, CA_FILE, NodeEntry, Plan},
    screen, sink,
    site::Policy,
    traffic,
    zones::OtherNames,
};
use crate::configuration::dev_configuration;

/// Interval between two checks of a starting cluster.
const START_POLL_PERIOD: Duration = Duration::from_millis(200);
/// Interval between two checks of a running cluster.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// Version of `dev.json`.
const PLAN_VERSION: u32 = 1;
/// Maximum size of `dev.json` and of a process log that is read.
const FILE_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Number of lines to show from the log of a process that ended too early.
const TAIL_LINES: usize = 20;

/// A cluster, and its running processes.
pub(super) struct Cluster {
    plan: Plan,
    program: Program,
    /// Whether the cluster is new, so that its nodes have no identities yet.
    is_new: bool,
    nodes: Vec<Child>,
    sink: Option<Child>,
    name_server: Option<NameServer>,
    /// Environment variables of the sink.
    sink_environment: Vec<(&'static str, &'static str)>,
}

impl Cluster {
    /// Reads the cluster in DIR, or creates its files. Starts nothing.
    pub(super) async fn prepare(args: &DevArgs) -> Result<Self, DevError> {
        let dir = std::path::absolute(&args.dir).map_err(DevError::file("--dir"))?;
        let plan = if args.resume { resume(&dir)? } else { create(&dir, args).await? };
        if args.resume {
            check_traffic(&plan, args)?;
            if args.policy.is_some() {
                screen::line(
                    "--policy is ignored: a resumed cluster keeps the policy that it had.",
                );
            }
        }

        files::remove(&plan.path("cluster.json")).map_err(DevError::file("cluster.json"))?;
        let program = Program::current().map_err(DevError::file("this program's own file"))?;
        let sink_environment =
            if args.no_smtputf8 { vec![(sink::NO_SMTPUTF8, "1")] } else { vec![] };
        Ok(Self {
            plan,
            program,
            is_new: !args.resume,
            nodes: Vec::new(),
            sink: None,
            name_server: None,
            sink_environment,
        })
    }

    /// Starts everything, and watches it. Returns only with an error.
    pub(super) async fn run(&mut self, args: &DevArgs) -> Result<(), DevError> {
        self.start_name_server().await?;
        // The balancer listens until this guard is dropped.
        let _balancer = balancer::start(&self.plan).await.map_err(DevError::file("balancer"))?;
        self.start_sink()?;

        if self.is_new {
            self.create_cluster().await?;
        } else {
            for node in 1..=self.plan.nodes {
                self.start_node(node)?;
            }
        }
        self.wait_until_ready().await?;

        if self.is_new {
            // From now on, the nodes run what was pushed, and DIR/config is the copy that users
            // edit.
            self.push_config_with_retry().await?;
            self.wait_until_ready().await?;
        }

        // The webhook listens until this set is dropped.
        let mut webhook = tokio::task::JoinSet::new();
        let mut application = String::new();
        if args.traffic {
            let started = application::start(&self.plan, &mut webhook).await;
            application = started
                .unwrap_or_else(|why| format!("The example application does not run: {why}\n\n"));
        }

        self.write_cluster_file()?;
        screen::ready(&self.plan, &self.node_entries(), args.traffic, &application);
        let traffic = traffic::run(self.plan.clone());
        tokio::select! {
            result = self.watch(args.restart) => result,
            result = traffic, if args.traffic => result.map_err(DevError::file("--traffic")),
        }
    }

    async fn start_name_server(&mut self) -> Result<(), DevError> {
        let zone_dir = self.plan.path("dns");
        // With `--policy`, the DNS server invents answers for names outside its zone files.
        let other_names =
            if self.plan.site.is_some() { OtherNames::Invented } else { OtherNames::Missing };
        let name_server = NameServer::start(self.plan.dns(), &zone_dir, other_names)
            .await
            .map_err(DevError::file("DNS server"))?;
        self.name_server = Some(name_server);
        Ok(())
    }

    /// Tries the push twice. On a busy machine, a node that compiles the policy can miss a
    /// keep-alive, which closes the connection. Pushing the same files again is harmless.
    async fn push_config_with_retry(&self) -> Result<(), DevError> {
        if self.push_config().await.is_ok() {
            return Ok(());
        }
        self.push_config().await.map_err(|error| control_error("push DIR/config", error))
    }

    async fn push_config(&self) -> Result<(), OperatorError> {
        let operator = Operator::connect(self.plan.control(1), &self.plan.path("admin")).await?;
        operator.push(&self.plan.path("config")).await
    }

    /// Stops all processes. The nodes go first, so that their last deliveries still reach the sink.
    pub(super) async fn stop(&mut self) {
        // The file says that the cluster is ready, and its process IDs may soon belong to other
        // processes.
        let _ = files::remove(&self.plan.path("cluster.json"));
        for node in &self.nodes {
            node.terminate();
        }
        join_all(self.nodes.iter_mut().map(Child::wait_or_kill)).await;
        if let Some(sink) = &mut self.sink {
            sink.terminate();
            sink.wait_or_kill().await;
        }
        self.name_server = None;
    }

    /// Sets up a new cluster: node 1 creates it, and the others join it.
    async fn create_cluster(&mut self) -> Result<(), DevError> {
        let admin = self.plan.path("admin");
        let viewer = self.plan.path("viewer");
        ppsw_control::init(&self.data_dir(1), self.plan.control(1), &admin, &viewer)
            .await
            .map_err(|error| control_error("make a cluster", error))?;
        self.start_node(1)?;
        if self.plan.nodes == 1 {
            return Ok(());
        }

        let token = self.create_token(&admin).await?;
        let peer = self.plan.control(1).to_string();
        for node in 2..=self.plan.nodes {
            let data = self.data_dir(node);
            let id = ppsw_control::join(&data, self.plan.control(node), &token, Some(&peer), None)
                .await
                .map_err(|error| control_error("let a node join", error))?;
            // The cluster assigns the numbers, but the plan has already derived each node's
            // addresses and directory from the number that it expects. The two must agree.
            if id != u64::from(node) {
                let reason = format!("node {node} was numbered {id}");
                return Err(control_error("let a node join", reason));
            }
            self.start_node(node)?;
        }
        Ok(())
    }

    /// Creates a join token, as soon as node 1 is able to.
    async fn create_token(&mut self, admin: &Path) -> Result<String, DevError> {
        let mut last_error = String::new();
        for _ in 0..start_polls_max() {
            self.check_children()?;
            match self.request_token(admin).await {
                Ok(token) => return Ok(token),
                Err(error) => last_error = error.to_string(),
            }
            tokio::time::sleep(START_POLL_PERIOD).await;
        }
        Err(DevError::Control { what: "make a join token", reason: last_error })
    }

    async fn request_token(&self, admin: &Path) -> Result<String, OperatorError> {
        let operator = Operator::connect(self.plan.control(1), admin).await?;
        operator.create_token().await
    }

    async fn wait_until_ready(&mut self) -> Result<(), DevError> {
        let mut reasons = Vec::new();
        for _ in 0..start_polls_max() {
            self.check_children()?;
            reasons = self.reasons_not_ready().await;
            if reasons.is_empty() {
                return Ok(());
            }
            tokio::time::sleep(START_POLL_PERIOD).await;
        }
        Err(DevError::NotReady { seconds: DEV_START_MAX.as_secs(), reasons: reasons.join("\n") })
    }

    /// Returns the reasons why the cluster is not ready, or an empty list if it is.
    ///
    /// It is not enough that each node reports itself ready. The cluster must also have settled:
    /// each partition has all its voters and is led by its own node, and all features are enabled.
    async fn reasons_not_ready(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        for node in 1..=self.plan.nodes {
            let node_reasons = probe::not_ready(self.plan.http(node)).await;
            reasons.extend(node_reasons.into_iter().map(|reason| format!("node {node}: {reason}")));
        }
        if !reasons.is_empty() {
            return reasons;
        }
        match self.status().await {
            Ok(status) => status.reasons_not_ready(self.plan.nodes),
            Err(reason) => vec![format!("status: {reason}")],
        }
    }

    /// Returns the status from the first running node that answers, or else the last error.
    async fn status(&self) -> Result<ClusterStatus, OperatorError> {
        let mut last_error = OperatorError::NoNode;
        for node in self.nodes.iter().filter(|node| node.alive()) {
            let Role::Node(number) = node.role else { continue };
            match self.request_status(number).await {
                Ok(status) => return Ok(status),
                Err(reason) => last_error = reason,
            }
        }
        Err(last_error)
    }

    async fn request_status(&self, node: u16) -> Result<ClusterStatus, OperatorError> {
        let operator =
            Operator::connect(self.plan.control(node), &self.plan.path("viewer")).await?;
        operator.status().await
    }

    /// Reports processes that end, and starts nodes again if `restart` is set. Returns only with an
    /// error.
    async fn watch(&mut self, restart: bool) -> Result<(), DevError> {
        loop {
            tokio::time::sleep(WATCH_PERIOD).await;
            for role in self.report_ended_children() {
                if restart && let Role::Node(node) = role {
                    self.start_node(node)?;
                    self.write_cluster_file()?;
                    screen::line(&format!("node {node} started again"));
                }
            }
        }
    }

    /// Reports the processes that have ended since the last call, and returns their roles.
    fn report_ended_children(&mut self) -> Vec<Role> {
        let mut ended = Vec::new();
        for child in self.nodes.iter_mut().chain(&mut self.sink) {
            if let Ok(Some(status)) = child.newly_ended() {
                screen::line(&format!(
                    "{} (process {}) ended: {status}",
                    process_name(child.role),
                    child.pid
                ));
                ended.push(child.role);
            }
        }
        ended
    }

    /// Fails if a process has ended, which none may do during the start.
    fn check_children(&mut self) -> Result<(), DevError> {
        let plan = &self.plan;
        for child in self.nodes.iter_mut().chain(&mut self.sink) {
            let status = child.newly_ended().map_err(DevError::file("state of a process"))?;
            if let Some(status) = status {
                let log = log_path(plan, child.role);
                let tail = log_tail(&log);
                return Err(DevError::ChildEnded {
                    what: process_name(child.role),
                    status: status.to_string(),
                    log,
                    tail,
                });
            }
        }
        Ok(())
    }

    fn start_node(&mut self, node: u16) -> Result<(), DevError> {
        let role = Role::Node(node);
        let config = self.plan.node_dir(node).join("ppswd.toml");
        let arguments = ["run".as_ref(), "--config".as_ref(), config.as_os_str()];
        let child = self
            .program
            .start(role, arguments, &[], &log_path(&self.plan, role))
            .map_err(DevError::file(format!("start of node {node}")))?;
        self.nodes.retain(|other| other.role != role);
        self.nodes.push(child);
        Ok(())
    }

    fn start_sink(&mut self) -> Result<(), DevError> {
        let smtp = self.plan.sink_smtp().to_string();
        let lmtp = self.plan.sink_lmtp().to_string();
        let maildir = self.plan.path("sink");
        let arguments = [
            "sink".as_ref(),
            "--smtp".as_ref(),
            smtp.as_ref(),
            "--lmtp".as_ref(),
            lmtp.as_ref(),
            "--maildir".as_ref(),
            maildir.as_os_str(),
        ];
        let child = self
            .program
            .start(Role::Sink, arguments, &self.sink_environment, &log_path(&self.plan, Role::Sink))
            .map_err(DevError::file("start of the sink"))?;
        self.sink = Some(child);
        Ok(())
    }

    /// Writes `cluster.json`, which tells other programs that the cluster is ready.
    fn write_cluster_file(&self) -> Result<(), DevError> {
        let sink_pid = self.sink.as_ref().map_or(0, |sink| sink.pid);
        let json = self.plan.cluster_file(&self.node_entries(), sink_pid).map_err(|error| {
            DevError::File { what: "cluster.json".to_owned(), source: error.into() }
        })?;
        files::write_atomically(&self.plan.path("cluster.json"), &json)
            .map_err(DevError::file("cluster.json"))
    }

    fn node_entries(&self) -> Vec<NodeEntry> {
        let mut node_entries: Vec<NodeEntry> = self
            .nodes
            .iter()
            .filter_map(|child| match child.role {
                Role::Node(node) => Some(self.plan.entry(node, child.pid)),
                Role::Sink => None,
            })
            .collect();
        node_entries.sort_by_key(|entry| entry.id);
        node_entries
    }

    fn data_dir(&self, node: u16) -> std::path::PathBuf {
        self.plan.node_dir(node).join("data")
    }
}

fn control_error(what: &'static str, reason: impl ToString) -> DevError {
    DevError::Control { what, reason: reason.to_string() }
}

/// Returns how often a starting cluster is checked before the start counts as failed.
fn start_polls_max() -> u128 {
    DEV_START_MAX.as_millis() / START_POLL_PERIOD.as_millis()
}

fn process_name(role: Role) -> String {
    match role {
        Role::Node(node) => format!("node {node}"),
        Role::Sink => "sink".to_owned(),
    }
}

fn log_path(plan: &Plan, role: Role) -> std::path::PathBuf {
    match role {
        Role::Node(node) => plan.node_dir(node).join("log/process.log"),
        Role::Sink => plan.path("sink.log"),
    }
}

/// Returns the last lines of a log, or nothing if it cannot be read.
fn log_tail(log: &Path) -> String {
    let text = files::read_text(log, FILE_BYTES_MAX).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

fn resume(dir: &Path) -> Result<Plan, DevError> {
    read_plan(dir).map_err(|source| DevError::NothingToResume { dir: dir.to_owned(), source })
}

fn read_plan(dir: &Path) -> io::Result<Plan> {
    let text = files::read_text(&dir.join("dev.json"), FILE_BYTES_MAX)?;
    let plan: Plan = serde_json::from_str(&text)?;
    if plan.version != PLAN_VERSION {
        return Err(io::Error::other(format!(
            "dev.json has version {}, not {PLAN_VERSION}",
            plan.version
        )));
    }
    Ok(Plan { dir: dir.to_owned(), ..plan })
}

/// Refuses `--traffic` if no example of mail is known that the policy accepts.
fn check_traffic(plan: &Plan, args: &DevArgs) -> Result<(), DevError> {
    if args.traffic && plan.examples().is_empty() { Err(DevError::NoTraffic) } else { Ok(()) }
}

/// Plans a new cluster, and writes its files into `dir`, which must be empty.
async fn create(dir: &Path, args: &DevArgs) -> Result<Plan, DevError> {
    if !BASE_PORT_RANGE.contains(&args.base_port) {
        return Err(DevError::BasePort(args.base_port));
    }
    let policy = args.policy.as_deref().map(Policy::read).transpose()?;
    files::create_dir(dir).map_err(DevError::file(dir.display().to_string()))?;
    if !files::is_empty(dir).map_err(DevError::file(dir.display().to_string()))? {
        return Err(DevError::Occupied { dir: dir.to_owned() });
    }

    let site = match &policy {
        Some(policy) => Some(policy.site().await),
        None => None,
    };
    let users = policy.as_ref().map_or_else(accounts::built_in_users, Policy::example_users);
    let plan = Plan {
        version: PLAN_VERSION,
        nodes: args.nodes,
        base_port: args.base_port,
        accounts: accounts::create(users),
        site,
        dir: dir.to_owned(),
    };
    check_traffic(&plan, args)?;
    write_files(&plan, policy.as_ref(), &args.filters())
        .map_err(DevError::file(format!("files below {}", dir.display())))?;
    Ok(plan)
}

/// Writes all files that a new cluster needs before its first process starts. `dev.json` comes
/// last, because it makes DIR resumable.
fn write_files(plan: &Plan, policy: Option<&Policy>, filters: &[(&str, &str)]) -> io::Result<()> {
    for folder in ["dns", "certs", "sink"] {
        files::create_dir(&plan.path(folder))?;
    }
    let hashes = accounts::hashes(&plan.accounts)?;
    if let Some(policy) = policy {
        // The tables of a real site contain the hashes of passwords.
        files::create_private_dir(&plan.path("config"))?;
        policy.copy_to(&plan.path("config"), &hashes)?;
    } else {
        let smtp = plan.sink_smtp();
        dev_configuration(&plan.dir, smtp, plan.sink_lmtp(), plan.nodes, &hashes, filters)?;
    }
    for (zone, text) in plan.zone_files() {
        files::write_atomically(&plan.path("dns").join(format!("{zone}.zone")), text.as_bytes())?;
    }
    write_certificates(&plan.path("certs"), policy)?;

    for node in 1..=plan.nodes {
        let dir = plan.node_dir(node);
        files::create_dir(&dir.join("data"))?;
        files::create_dir(&dir.join("log"))?;
        let text = plan.node_file(node).map_err(io::Error::other)?;
        files::write_atomically(&dir.join("ppswd.toml"), text.as_bytes())?;
    }
    files::write_secret(&plan.path("dev.json"), &serde_json::to_vec_pretty(plan)?)
}

/// Creates a CA, and a certificate for each host name of the policy.
///
/// `policy` is the one given with `--policy`, and `None` stands for the built-in example. There,
/// the submission service has a self-signed certificate, and the CA signs only those of the relays.
fn write_certificates(certificates: &Path, policy: Option<&Policy>) -> io::Result<()> {
    let names = if let Some(policy) = policy {
        policy.host_names()
    } else {
        let (certificate, key) = accounts::submission_certificate().map_err(io::Error::other)?;
        write_certificate(certificates, accounts::SUBMISSION_NAME, &certificate, &key)?;
        accounts::RELAY_NAMES.map(str::to_owned).into()
    };

    let authority = accounts::create_authority().map_err(io::Error::other)?;
    files::write_atomically(&certificates.join(CA_FILE), authority.pem().as_bytes())?;
    let key = authority.key().serialize_pem();
    files::write_secret(&certificates.join("ca-key.pem"), key.as_bytes())?;
    for name in &names {
        let (certificate, key) =
            accounts::signed_certificate(name, &authority).map_err(io::Error::other)?;
        write_certificate(certificates, name, &certificate, &key)?;
    }
    Ok(())
}

fn write_certificate(dir: &Path, name: &str, certificate: &str, key: &str) -> io::Result<()> {
    files::write_atomically(&dir.join(format!("{name}.pem")), certificate.as_bytes())?;
    files::write_secret(&dir.join(format!("{name}.key")), key.as_bytes())
}
