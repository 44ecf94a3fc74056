//! The nodes: their files, their processes, and the state that they report.

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};

use ppsw_smtp_kit::patient;
use rustix::process::Signal;
use serde_json::Value;

use super::{
    HarnessError,
    disk::{Disk, Shims, write},
    names,
    network::{self, Network, Site},
    process::{self, Process},
    scanner, sink,
};
use crate::traffic::lists;

/// The policy holds messages with this header field.
pub(super) const HOLD_FIELD: &str = "X-Chaos-Hold";

const LOG_FLOOR: &str = "log_floor = 134217728";
const SMTP: u16 = 2525;
const CONTROL: u16 = 2590;
const HTTP: u16 = 2580;
/// The longest duration of a start, on a busy machine.
const START_MAX: Duration = Duration::from_secs(120);
/// Time between two checks.
const POLL: Duration = Duration::from_millis(100);
/// How long a supervisor like systemd waits before it restarts a process.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// Number of lines of a process log that a report quotes.
const TAIL_LINES: usize = 6;

/// The programs under test.
#[derive(Clone, Debug)]
pub(super) struct Programs {
    pub(super) ppswd: PathBuf,
    pub(super) ppswctl: PathBuf,
}

impl Programs {
    /// Finds the programs in a directory.
    pub(super) fn find(dir: &Path) -> Result<Self, HarnessError> {
        Ok(Self { ppswd: find_program(dir, "ppswd")?, ppswctl: find_program(dir, "ppswctl")? })
    }
}

fn find_program(dir: &Path, name: &str) -> Result<PathBuf, HarnessError> {
    let path = dir.join(name);
    path.metadata().and_then(|_| std::path::absolute(&path)).map_err(|error| {
        HarnessError::Program {
            command: path.display().to_string(),
            reason: format!(
                "{error}; build it with `cargo build --release`, or give --program DIR"
            ),
        }
    })
}

/// A cluster in the network of the harness.
pub(super) struct Cluster {
    network: Network,
    programs: Programs,
    shims: Shims,
    dir: PathBuf,
    nodes: Vec<Node>,
}

/// One node, up or down.
pub(super) struct Node {
    pub(super) number: u16,
    pub(super) disk: Disk,
    /// The program with which it starts.
    pub(super) ppswd: PathBuf,
    /// It is no longer a member, and stays down.
    pub(super) is_removed: bool,
    dir: PathBuf,
    process: Option<Process>,
    /// When to start the process again, if it is down.
    restart: Option<Instant>,
    /// Whether the process was asked to end.
    ending: bool,
}

/// A process that ended without being asked.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) node: u16,
    pub(super) status: ExitStatus,
    /// The last lines of its log.
    pub(super) tail: String,
}

impl Cluster {
    /// Creates a cluster in `dir` and waits until all nodes are ready.
    pub(super) fn create(
        network: Network,
        programs: &Programs,
        shims: &Shims,
        dir: &Path,
        size: u16,
        (policy, settings): (&str, &str),
    ) -> Result<Self, HarnessError> {
        create_dir(&dir.join("config/tables"))?;
        create_dir(&dir.join("certs"))?;
        write(&dir.join("config/policy.kdl"), policy.as_bytes())?;
        for list in lists::ALL {
            let own = dir.join("config/lists").join(list.name);
            create_dir(&own)?;
            for (name, text) in list.tables() {
                write(&own.join(name), text.as_bytes())?;
            }
        }
        write(&dir.join("config/tables/routes"), sink::routes().as_bytes())?;
        let nodes = (1..=size).map(|number| Node::create(network, programs, dir, number, settings));
        let nodes = nodes.collect::<Result<_, _>>()?;
        let mut addresses = String::new();
        for number in 1..=network::NODES_MAX {
            for (address, acl) in [(smtp(number), "relay"), (checking(number), "checking")] {
                addresses += &format!("{} name=node-{number} acl={acl}\n", address.ip());
            }
        }
        write(&dir.join("config/tables/addrparams"), addresses.as_bytes())?;
        let control: Vec<Value> = (1..=size)
            .map(|number| serde_json::json!({ "control": network::node(number, CONTROL) }))
            .collect();
        let file = serde_json::json!({
            "nodes": control, "credentials": dir.join("admin"), "viewer": dir.join("viewer"),
        });
        write(&dir.join("cluster.json"), file.to_string().as_bytes())?;
        let mut cluster = Self {
            network,
            programs: programs.clone(),
            shims: shims.clone(),
            dir: dir.to_owned(),
            nodes,
        };
        cluster.found()?;
        Ok(cluster)
    }

    /// Creates the cluster on node 1, and lets the other nodes join.
    fn found(&mut self) -> Result<(), HarnessError> {
        let admin = self.dir.join("admin");
        let viewer = self.dir.join("viewer");
        process::run(
            Command::new(&self.programs.ppswd)
                .args(["init", "--config"])
                .arg(self.dir.join("node-1/ppswd.toml"))
                .arg("--admin")
                .arg(admin)
                .arg("--viewer")
                .arg(viewer),
        )?;
        self.start(1)?;
        for number in 2..=self.size() {
            self.join(number, 1)?;
        }
        self.wait_ready(START_MAX)
    }

    /// Lets a further machine join.
    pub(super) fn add_machine(&mut self, peer: u16) -> Result<(), HarnessError> {
        let number = self.size() + 1;
        let mut node = Node::create(self.network, &self.programs, &self.dir, number, "")?;
        node.ppswd = self.node(peer).ppswd.clone();
        self.nodes.push(node);
        self.join(number, peer)
    }

    fn join(&mut self, number: u16, peer: u16) -> Result<(), HarnessError> {
        let until = Instant::now() + patient(START_MAX);
        let token = loop {
            match self.ctl(&["token", "create"]) {
                Ok(answer) => break answer["token"].as_str().unwrap_or_default().to_owned(),
                Err(error) if Instant::now() > until => return Err(error),
                Err(_) => std::thread::sleep(POLL),
            }
        };
        process::run(
            self.network
                .in_node(number)
                .arg(&self.node(number).ppswd)
                .args(["join", "--config"])
                .arg(self.dir.join(format!("node-{number}/ppswd.toml")))
                .args(["--token", &token, "--peer"])
                .arg(network::node(peer, CONTROL).to_string()),
        )?;
        self.start(number)
    }

    pub(super) fn size(&self) -> u16 {
        u16::try_from(self.nodes.len()).unwrap_or(u16::MAX)
    }

    pub(super) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns a node by its number. The schedule takes numbers from 1 to the cluster's size.
    pub(super) fn node(&mut self, number: u16) -> &mut Node {
        let index = usize::from(number.saturating_sub(1)).min(self.nodes.len() - 1);
        &mut self.nodes[index]
    }

    /// Sends SIGKILL. The node starts again after `down`.
    pub(super) fn kill(&mut self, number: u16, down: Duration) {
        let node = self.node(number);
        if let Some(mut process) = node.process.take() {
            process.kill();
        }
        node.restart = Some(Instant::now() + down);
    }

    /// Kills all nodes at almost the same instant.
    pub(super) fn kill_all(&mut self, down: Duration) {
        for node in &self.nodes {
            node.signal(Signal::KILL);
        }
        for number in 1..=self.size() {
            self.kill(number, down);
        }
    }

    /// Sends SIGTERM. The node starts again when it has ended.
    pub(super) fn terminate(&mut self, number: u16) {
        let node = self.node(number);
        node.ending = true;
        node.signal(Signal::TERM);
    }

    /// Starts the processes that should run and do not. Returns those that ended without being
    /// asked.
    pub(super) fn supervise(&mut self) -> Result<Vec<Ended>, HarnessError> {
        let mut ended = Vec::new();
        for number in 1..=self.size() {
            let node = self.node(number);
            if let Some(status) = node.process.as_mut().and_then(Process::ended) {
                node.process = None;
                node.restart = Some(Instant::now() + RESTART_PAUSE);
                if !std::mem::take(&mut node.ending) {
                    ended.push(Ended { node: number, status, tail: node.tail() });
                }
            }
            let due = node.restart.is_some_and(|at| at <= Instant::now());
            if node.process.is_none() && due {
                self.start(number)?;
            }
        }
        Ok(ended)
    }

    pub(super) fn start(&mut self, number: u16) -> Result<(), HarnessError> {
        let shims = self.shims.clone();
        let environment = self.node(number).disk.environment(&shims);
        let mut command = self.network.in_node(number);
        let node = self.node(number);
        command.arg("env").args(environment).arg(&node.ppswd).args(["run", "--config"]);
        command.arg(node.dir.join("ppswd.toml")).arg("--die-with-parent");
        node.process = Some(Process::start(&mut command, &node.dir.join("log/process.log"))?);
        node.restart = None;
        node.ending = false;
        Ok(())
    }

    /// Copies the data of a node, and writes a configuration with other addresses for the copy.
    /// Returns the path of that file.
    pub(super) fn copy_machine(&mut self, number: u16) -> Result<PathBuf, HarnessError> {
        let own = configuration(number, &self.dir);
        let node = self.node(number);
        let dir = node.dir.join("clone");
        // An earlier round may have left one.
        let _ = fs::remove_dir_all(&dir);
        let path = dir.join("log");
        fs::create_dir_all(&path).map_err(|error| HarnessError::File { path, error })?;
        process::run(Command::new("cp").arg("-a").arg(&node.disk.data).arg(&dir))?;
        let moved = [SMTP, CONTROL, HTTP].iter().fold(own, |text, port| {
            text.replace(&format!(":{port}\""), &format!(":{}\"", port + 1))
        });
        let config = dir.join("ppswd.toml");
        write(&config, moved.as_bytes())?;
        Ok(config)
    }

    /// Starts the result of [`Self::copy_machine`].
    pub(super) fn start_copy(&self, number: u16, config: &Path) -> Result<Process, HarnessError> {
        let mut command = self.network.in_node(number);
        command.arg(&self.programs.ppswd).args(["run", "--die-with-parent", "--config"]);
        Process::start(command.arg(config), &config.with_file_name("log/process.log"))
    }

    /// Returns `ppswctl --json status` as one node sees it. `None` if that node does not answer.
    pub(super) fn status_at(&self, number: u16) -> Option<Value> {
        let mut command = Command::new(&self.programs.ppswctl);
        command.args(["--json", "--address", &network::node(number, CONTROL).to_string()]);
        let output =
            command.arg("--credentials").arg(self.dir.join("admin")).arg("status").output();
        let status: Value = serde_json::from_slice(&output.ok()?.stdout).ok()?;
        status["nodes"].is_array().then_some(status)
    }

    /// The machine of a node in a status. A node that has rejoined has another number.
    pub(super) fn machine_of(&self, node: &Value) -> Option<u16> {
        (1..=self.size()).find(|it| node["control"] == network::node(*it, CONTROL).to_string())
    }

    /// Waits until every node is ready, and restarts those that end.
    pub(super) fn wait_ready(&mut self, max_wait: Duration) -> Result<(), HarnessError> {
        let max_wait = patient(max_wait);
        let until = Instant::now() + max_wait;
        loop {
            self.supervise()?;
            let missing: Vec<String> =
                self.nodes.iter().filter_map(|node| node.not_ready()).collect();
            if missing.is_empty() {
                return Ok(());
            }
            if Instant::now() > until {
                return Err(HarnessError::NotReady {
                    seconds: max_wait.as_secs(),
                    reasons: missing.join("; "),
                });
            }
            std::thread::sleep(POLL);
        }
    }

    /// Messages in all queues. `None` if a node did not answer.
    pub(super) fn queued(&self) -> Result<Option<u64>, HarnessError> {
        let summary = self.ctl(&["queue", "summary"])?;
        let silent = summary["silent"].as_array().is_some_and(|silent| !silent.is_empty());
        Ok(summary["messages"].as_u64().filter(|_| !silent))
    }

    /// The first messages in the queues, for a report.
    pub(super) fn queue_list(&self) -> String {
        let Ok(list) = self.ctl(&["queue", "list"]) else { return "no answer".to_owned() };
        let items = list.as_array().map(Vec::as_slice).unwrap_or_default();
        let texts: Vec<String> = items.iter().take(3).map(Value::to_string).collect();
        texts.join(" ")
    }

    /// The files in which the nodes log what they do with messages.
    pub(super) fn mail_logs(&self) -> Vec<PathBuf> {
        self.nodes.iter().map(|node| node.dir.join("log/events.jsonl")).collect()
    }

    /// Runs `ppswctl --json` and reads its answer.
    pub(super) fn ctl(&self, arguments: &[&str]) -> Result<Value, HarnessError> {
        let text = process::run(self.remote().command().args(arguments))?;
        serde_json::from_str(&text).map_err(|error| HarnessError::Program {
            command: format!("ppswctl {}", arguments.join(" ")),
            reason: format!("{error}: {text}"),
        })
    }

    pub(super) fn remote(&self) -> Remote {
        Remote { ppswctl: self.programs.ppswctl.clone(), file: self.dir.join("cluster.json") }
    }
}

/// An operator's access to a cluster.
pub(super) struct Remote {
    ppswctl: PathBuf,
    file: PathBuf,
}

impl Remote {
    /// Prepares the command `ppswctl --json --cluster …`.
    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.ppswctl);
        command.arg("--json").arg("--cluster").arg(&self.file);
        command
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.process = None;
            node.disk.unmount();
        }
    }
}

impl Node {
    /// Creates the files of a node below the directory of its cluster.
    fn create(
        network: Network,
        programs: &Programs,
        cluster: &Path,
        number: u16,
        settings: &str,
    ) -> Result<Self, HarnessError> {
        let dir = cluster.join(format!("node-{number}"));
        let path = dir.join("log");
        fs::create_dir_all(&path).map_err(|error| HarnessError::File { path, error })?;
        let settings = location(network.site(number)) + settings + &configuration(number, cluster);
        write(&dir.join("ppswd.toml"), settings.as_bytes())?;
        Ok(Self {
            number,
            disk: Disk::create(&dir)?,
            ppswd: programs.ppswd.clone(),
            is_removed: false,
            dir,
            process: None,
            restart: None,
            ending: false,
        })
    }

    /// Changes `log_floor` for the next start.
    pub(super) fn set_log_floor(&self, bytes: u64) -> Result<(), HarnessError> {
        let path = self.dir.join("ppswd.toml");
        let old = fs::read_to_string(&path)
            .map_err(|error| HarnessError::File { path: path.clone(), error })?;
        write(&path, old.replace(LOG_FLOOR, &format!("log_floor = {bytes}")).as_bytes())
    }

    pub(super) fn signal(&self, kind: Signal) {
        if let Some(process) = &self.process {
            process.signal(kind);
        }
    }

    /// Whether a new process runs since the last one was asked to end.
    pub(super) fn restarted(&self) -> bool {
        self.process.is_some() && !self.ending
    }

    /// The reason why the node is not ready, unless it is ready, removed or a healthy witness.
    pub(super) fn not_ready(&self) -> Option<String> {
        let reason = match self.get("/readyz") {
            _ if self.is_removed => return None,
            Ok((200, _)) => return None,
            Ok((_, body)) if body.trim() == "this node is a witness" => return None,
            Ok((_, body)) => body.trim().replace('\n', ", "),
            Err(error) => error.to_string(),
        };
        Some(format!("node {}: {reason}", self.number))
    }

    /// Whether a load balancer would send clients to a node.
    pub(super) fn is_ready(number: u16) -> bool {
        matches!(get(number, "/readyz"), Ok((200, _)))
    }

    /// The value of a metric with exactly these labels.
    pub(super) fn metric(number: u16, name: &str) -> Option<f64> {
        let text = Self::metrics(number)?;
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line?.trim().parse().ok()
    }

    /// A page waits for silent nodes, and then for their probes.
    pub(super) fn status_page(number: u16) -> Option<String> {
        Some(get_within(number, "/", Duration::from_secs(8)).ok()?.1)
    }

    pub(super) fn metrics(number: u16) -> Option<String> {
        Some(get(number, "/metrics").ok()?.1)
    }

    fn get(&self, path: &str) -> std::io::Result<(u16, String)> {
        get(self.number, path)
    }

    pub(super) fn journal(&self) -> String {
        let text = fs::read(self.dir.join("log/process.log")).unwrap_or_default();
        String::from_utf8_lossy(&text).into_owned()
    }

    fn tail(&self) -> String {
        let text = self.journal();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n    ")
    }
}

/// The address at which a node accepts mail.
pub(super) fn smtp(number: u16) -> std::net::SocketAddr {
    network::node(number, SMTP)
}

/// The address at which a node also asks the virus scanner, and holds what is marked.
pub(super) fn checking(number: u16) -> std::net::SocketAddr {
    network::checking(number, SMTP)
}

/// The policy of the nodes: accepts every recipient, and routes each domain to its sink. Only one
/// personality looks at the content, because mail that nothing inspects takes another way into the
/// queue.
pub(super) fn policy() -> String {
    format!(
        r#"
qualify_domain "chaos.example"
lists_domain "{lists}"
smtp_accept_max 1000
smtp_accept_max_per_host 1000
message_size_limit "20M"
check_spool_space "16M"
check_spool_inodes 100
filters {{ clamd "virus" server="{scanner}" unavailable="hold"; }}
acl "relay" {{ rcpt {{ accept; }} }}
acl "checking" {{
    rcpt {{ accept; }}
    data {{
        accept header="{HOLD_FIELD}" hold="it is marked"
        require passes="virus"
        accept
    }}
}}
routers {{
    lists "lists" domains="{lists}"
    manualroute "sink" route="{{table:routes:{{domain}}}}" transport="smtp"
}}
transports {{ smtp "smtp" port=2525; }}
"#,
        lists = lists::DOMAIN,
        scanner = network::harness(scanner::PORT),
    )
}

/// Status and body of an HTTP request to a node.
fn get(number: u16, path: &str) -> std::io::Result<(u16, String)> {
    get_within(number, path, Duration::from_secs(2))
}

fn get_within(number: u16, path: &str, limit: Duration) -> std::io::Result<(u16, String)> {
    let address = network::node(number, HTTP);
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(Duration::from_secs(2)))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let answer = String::from_utf8_lossy(&answer);
    let status = answer.get(9..12).and_then(|digits| digits.parse().ok()).unwrap_or(0);
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    Ok((status, body.to_owned()))
}

/// The lines of `ppswd.toml` that say where a node is.
fn location(site: Option<Site>) -> String {
    let Some(site) = site.filter(|site| !site.name.is_empty()) else { return String::new() };
    format!("site = \"{}\"\nwitness = {}\n", site.name, site.is_witness)
}

/// The `ppswd.toml` of a node. Segments are small, so that there are old ones. Waits are short, so
/// that rounds are short. Little space is kept free, because the disk is small.
fn configuration(number: u16, dir: &Path) -> String {
    format!(
        "name = \"node-{number}\"\ndata = \"data\"\nlog = \"log\"\nconfig = \"{dir}/config\"\n\
         certificates = \"{dir}/certs\"\ncontrol = \"{}\"\nhttp = \"{}\"\ndns = [\"{names}\"]\n\
         segment_bytes = 8388608\n{LOG_FLOOR}\n\
         check_spool_space = \"64M\"\ndrain_notice = \"0s\"\ntakeover_grace = \"3s\"\nretry = \"F,4h,2s\"\n\
         [[listener]]\nservice = \"smtp\"\naddress = \"{}\"\n\
         [[listener]]\nservice = \"smtp\"\naddress = \"{}\"\n",
        network::node(number, CONTROL),
        network::node(number, HTTP),
        smtp(number),
        checking(number),
        dir = dir.display(),
        names = network::harness(names::PORT),
    )
}

fn create_dir(path: &Path) -> Result<(), HarnessError> {
    fs::create_dir_all(path).map_err(HarnessError::in_file(path))
}
