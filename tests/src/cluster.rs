//! A cluster of real processes, started by `ppswd dev`.

use std::{
    collections::HashMap,
    fs::File,
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::Duration,
};

use rustix::process::Signal;
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    patient,
    process::{self, Guard, program},
    sink::Maildir,
    wait_for,
};

/// Maximum time for a cluster to start, or for a node to be ready again.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Maximum time for a new cluster to start. `ppswd dev` gives up sooner if nodes do not get ready; many
/// nodes need a while to join.
const START_PATIENCE: Duration = Duration::from_secs(600);

/// The `--base-port` of a cluster. It is not the default, so that a developer's `ppswd dev` can stay up.
pub const BASE_PORT: u16 = 3_500;

/// Distance between the ports of clusters that run side by side.
const PORTS: u16 = 100;

/// Exit code of `ppswctl` if partitions are unknown.
pub const UNKNOWN: i32 = 5;

/// Content of `cluster.json`.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterFile {
    pub nodes: Vec<Node>,
    pub service: Services,
    pub sink: Sink,
    pub dns: SocketAddr,
    pub accounts: Vec<Account>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Node {
    pub id: u64,
    pub pid: u32,
    pub control: SocketAddr,
    pub http: SocketAddr,
    pub mx: SocketAddr,
    pub smart: SocketAddr,
    pub submission: SocketAddr,
    pub submissions: SocketAddr,
    pub proxy: Services,
    pub agent: SocketAddr,
}

/// An address for each personality.
#[derive(Clone, Debug, Deserialize)]
pub struct Services {
    pub mx: SocketAddr,
    pub smart: SocketAddr,
    pub submission: SocketAddr,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Sink {
    pub smtp: SocketAddr,
    pub lmtp: SocketAddr,
    pub maildir: PathBuf,
    pub pid: u32,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Account {
    pub user: String,
    pub password: String,
}

/// A running cluster. Dropping it stops everything. Its directory is kept if the test failed.
pub struct Cluster {
    pub file: ClusterFile,
    dir: Option<TempDir>,
    dev: Guard,
    /// Nodes and sinks that the test has started again.
    again: Vec<Guard>,
    /// Numbers in the directory names of nodes whose own number is different, by node.
    places: HashMap<u64, u64>,
    /// Variables for the nodes that the test starts again.
    pub environment: Vec<(&'static str, String)>,
    base_port: u16,
    /// See [`claim_loopback`].
    loopback: File,
}

impl Cluster {
    /// Starts three nodes, and waits until all are ready.
    pub fn start() -> Self {
        Self::start_with(&[])
    }

    /// Like [`Self::start`], with more arguments for `ppswd dev`.
    pub fn start_with(arguments: &[&str]) -> Self {
        Self::start_under(arguments, &[])
    }

    /// Like [`Self::start_with`], with more environment variables for all processes.
    pub fn start_under(arguments: &[&str], environment: &[(&'static str, String)]) -> Self {
        Self::start_on(claim_loopback(), BASE_PORT, &program("ppswd"), arguments, environment)
    }

    /// Like [`Self::start`], with the programs of a released version. [`Self::restart`] starts a
    /// node with the current program.
    pub fn start_released(programs: &Path) -> Self {
        Self::start_program(&programs.join("ppswd"), &[])
    }

    /// Like [`Self::start_with`], with any build of `ppswd`.
    pub(crate) fn start_program(ppswd: &Path, arguments: &[&str]) -> Self {
        Self::start_on(claim_loopback(), BASE_PORT, ppswd, arguments, &[])
    }

    /// Starts another cluster while this one runs, on the ports after those of this one.
    pub fn start_beside(&self, arguments: &[&str]) -> Self {
        self.start_program_beside(&program("ppswd"), arguments, &[])
    }

    /// Like [`Self::start_beside`], with any build of `ppswd` and more environment variables.
    pub fn start_program_beside(
        &self,
        ppswd: &Path,
        arguments: &[&str],
        environment: &[(&'static str, String)],
    ) -> Self {
        let loopback = self.loopback.try_clone().unwrap();
        Self::start_on(loopback, self.base_port + PORTS, ppswd, arguments, environment)
    }

    fn start_on(
        loopback: File,
        base_port: u16,
        ppswd: &Path,
        arguments: &[&str],
        environment: &[(&'static str, String)],
    ) -> Self {
        let dir = tempfile::Builder::new().prefix("ppswitch-test-").tempdir().unwrap();
        let port = base_port.to_string();
        let arguments = [&["--base-port", &port], arguments].concat();
        let (dev, file) = dev(ppswd, &dir, &arguments, environment);
        Self {
            file,
            dir: Some(dir),
            dev,
            again: Vec::new(),
            places: HashMap::new(),
            environment: Vec::new(),
            base_port,
            loopback,
        }
    }

    /// Stops everything as Ctrl-C does, and starts the cluster again with `--resume`.
    pub fn resume(&mut self) {
        process::signal(self.dev.pid(), Signal::INT);
        self.dev.0.wait().unwrap();
        assert!(!self.dir().join("cluster.json").exists(), "cluster.json is left behind");
        (self.dev, self.file) =
            dev(&program("ppswd"), self.dir.as_ref().unwrap(), &["--resume"], &[]);
    }

    /// Reads `cluster.json` again.
    pub fn look_again(&mut self) {
        self.file = read(&self.dir().join("cluster.json"));
    }

    /// Returns `DIR` of `ppswd dev`.
    pub fn dir(&self) -> PathBuf {
        self.dir.as_ref().unwrap().path().join("cluster")
    }

    /// Returns a node by its number, from 1.
    pub fn node(&self, id: u64) -> &Node {
        self.file.nodes.iter().find(|node| node.id == id).unwrap()
    }

    pub fn password(&self, user: &str) -> &str {
        &self.file.accounts.iter().find(|account| account.user == user).unwrap().password
    }

    pub fn maildir(&self) -> Maildir {
        Maildir::new(&self.file.sink.maildir)
    }

    /// Kills a node with SIGKILL. Returns when the process has ended.
    pub fn kill(&mut self, id: u64) {
        self.end(self.node(id).pid, Signal::KILL);
    }

    /// Stops a node with SIGTERM. Returns when the process has ended.
    pub fn terminate(&mut self, id: u64) {
        self.end(self.node(id).pid, Signal::TERM);
    }

    /// Starts a node of the cluster again, as an operator would. Does not wait until it is ready.
    pub fn restart(&mut self, id: u64) {
        self.restart_with(id, &[]);
    }

    /// Like [`Self::restart`], with more environment variables.
    pub fn restart_with(&mut self, id: u64, environment: &[(&'static str, PathBuf)]) {
        let mut command = Command::new(program("ppswd"));
        command.envs(environment.iter().cloned());
        self.run_again(id, command);
    }

    /// Like [`Self::restart`], through a command that executes its further arguments.
    pub fn restart_through(&mut self, id: u64, mut wrapper: Command) {
        wrapper.arg(program("ppswd"));
        self.run_again(id, wrapper);
    }

    /// Like [`Self::restart`], with the programs of a released version.
    pub fn restart_released(&mut self, id: u64, programs: &Path) {
        self.run_again(id, Command::new(programs.join("ppswd")));
    }

    /// Like [`Self::restart`], with a command that lacks only the arguments of `ppswd`.
    pub(crate) fn run_again(&mut self, id: u64, mut command: Command) {
        let config = self.node_dir(id).join("ppswd.toml");
        command.envs(self.environment.iter().cloned());
        let command = command.arg("run").arg("--config").arg(config);
        let guard = Guard::spawn(command, &self.process_log(id));
        let pid = guard.pid();
        self.again.push(guard);
        self.file.nodes.iter_mut().find(|node| node.id == id).unwrap().pid = pid;
    }

    /// Writes the configuration of another machine: like that of node 1, and with its addresses in
    /// the tables of `DIR/config`. `place` is the number in its directory name and its addresses.
    pub fn machine(&self, place: u64) -> PathBuf {
        let dir = self.dir();
        let first = std::fs::read_to_string(dir.join("node-1/ppswd.toml")).unwrap();
        let home = dir.join(format!("node-{place}"));
        std::fs::create_dir_all(home.join("log")).unwrap();
        let config = home.join("ppswd.toml");
        std::fs::write(&config, at_place(place, &first)).unwrap();
        let params = dir.join("config/tables/addrparams");
        let lines = std::fs::read_to_string(&params).unwrap();
        let first = lines.lines().filter(|line| line.starts_with("127.10.1."));
        let new: Vec<String> = first.map(|line| at_place(place, line)).collect();
        if !lines.contains(&new[0]) {
            std::fs::write(&params, format!("{lines}{}\n", new.join("\n"))).unwrap();
        }
        config
    }

    /// Adds a node, as an operator would: with a token, `ppswd join` and `ppswd run`. Returns its
    /// number, and does not wait until it is ready. For `place`, see [`Self::machine`].
    pub fn join(&mut self, place: u64) -> u64 {
        self.join_with(place, "")
    }

    /// Like [`Self::join`], with more lines at the beginning of the node's configuration.
    pub fn join_with(&mut self, place: u64, lines: &str) -> u64 {
        let id = self.enrol(place, lines, &program("ppswd")).unwrap();
        self.restart(id);
        id
    }

    /// Runs `join` with any build of `ppswd`, and does not start the node. Returns its number, or
    /// the program's complaint. The `lines` may give it another name.
    pub fn enrol(&mut self, place: u64, lines: &str, ppswd: &Path) -> Result<u64, String> {
        let config = self.machine(place);
        let model = std::fs::read_to_string(&config).unwrap();
        let model = model.lines().filter(|line| !line.starts_with("site ="));
        let model = model.filter(|line| !(line.starts_with("name =") && lines.contains("name =")));
        let text: Vec<&str> = lines.lines().chain(model).chain([""]).collect();
        std::fs::write(&config, text.join("\n")).unwrap();
        self.apply_config();
        let token = self.ctl_json(&["token", "create"])["token"].as_str().unwrap().to_owned();
        let peer = self.file.nodes[0].control.to_string();
        let output = Command::new(ppswd)
            .args(["join", "--config"])
            .arg(&config)
            .args(["--token", &token, "--peer", &peer])
            .output()
            .unwrap();
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        let said = String::from_utf8_lossy(&output.stdout);
        let id = said.trim().rsplit(' ').next().unwrap().parse().unwrap();
        let at = |text: SocketAddr| at_place(place, &text.to_string()).parse().unwrap();
        let model = self.file.nodes[0].clone();
        let node = Node {
            id,
            pid: 0,
            control: at(model.control),
            http: at(model.http),
            mx: at(model.mx),
            smart: at(model.smart),
            submission: at(model.submission),
            submissions: at(model.submissions),
            proxy: Services {
                mx: at(model.proxy.mx),
                smart: at(model.proxy.smart),
                submission: at(model.proxy.submission),
            },
            agent: at(model.agent),
        };
        self.places.insert(id, place);
        self.file.nodes.push(node);
        Ok(id)
    }

    /// Returns the directory of a node.
    pub fn node_dir(&self, id: u64) -> PathBuf {
        let place = self.places.get(&id).copied().unwrap_or(id);
        self.dir().join(format!("node-{place}"))
    }

    /// Records that a node has a new number.
    pub fn renumber(&mut self, old: u64, new: u64) {
        let place = self.places.get(&old).copied().unwrap_or(old);
        self.places.insert(new, place);
        self.file.nodes.iter_mut().find(|node| node.id == old).unwrap().id = new;
    }

    /// Returns the file with a node's standard error.
    pub fn process_log(&self, id: u64) -> PathBuf {
        self.node_dir(id).join("log/process.log")
    }

    /// Adds lines to the beginning of a node's configuration. They take effect when it is started
    /// again.
    pub fn configure(&self, id: u64, lines: &str) {
        let path = self.node_dir(id).join("ppswd.toml");
        let old = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, format!("{lines}\n{old}")).unwrap();
    }

    /// Sets values in a section of a node's configuration, which must be there already. They take effect
    /// when it is started again.
    pub fn configure_section(&self, id: u64, section: &str, values: &[(&str, &str)]) {
        let path = self.node_dir(id).join("ppswd.toml");
        let text = std::fs::read_to_string(&path).unwrap();
        let (before, rest) = text.split_once(&format!("[{section}]\n")).unwrap();
        let (inner, after) = rest.split_once("\n[").unwrap_or((rest, ""));
        let is_new =
            |line: &&str| !values.iter().any(|(key, _)| line.starts_with(&format!("{key} =")));
        let kept: String = inner.lines().filter(is_new).map(|line| format!("{line}\n")).collect();
        let new: String = values.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        let after = if after.is_empty() { String::new() } else { format!("\n[{after}") };
        std::fs::write(&path, format!("{before}[{section}]\n{new}{kept}{after}")).unwrap();
    }

    /// Waits for the end of a node that the test has started. Returns its exit code, or `None`
    /// after a signal.
    pub fn wait_end(&mut self, id: u64) -> Option<i32> {
        let pid = self.node(id).pid;
        let guard = self.again.iter_mut().find(|guard| guard.pid() == pid).unwrap();
        let status =
            wait_for(&format!("node {id} to end"), PATIENCE, || guard.0.try_wait().unwrap());
        self.again.retain(|guard| guard.pid() != pid);
        status.code()
    }

    /// Whether the process of a node is running.
    pub fn is_running(&mut self, id: u64) -> bool {
        let pid = self.node(id).pid;
        // A child of this process exists until it has been waited for.
        self.again.retain_mut(|guard| guard.pid() != pid || guard.alive());
        process::exists(pid)
    }

    /// Waits until `/readyz` of a node answers 200.
    pub fn wait_ready(&self, id: u64) {
        let address = self.node(id).http;
        wait_for(&format!("node {id} to be ready"), PATIENCE, || {
            (http_status(address, "/readyz") == Some(200)).then_some(())
        });
    }

    /// Suspends a node (SIGSTOP). Its connections stay open, so no other node is told.
    pub fn stop_node(&self, id: u64) {
        process::signal(self.node(id).pid, Signal::STOP);
    }

    /// Continues a suspended node (SIGCONT).
    pub fn continue_node(&self, id: u64) {
        process::signal(self.node(id).pid, Signal::CONT);
    }

    /// Returns a metric of a node: the sum over all series whose labels contain `label`. `None` if
    /// there is no answer.
    pub fn figure(&self, id: u64, name: &str, label: &str) -> Option<f64> {
        let (_, text) = http_get(self.node(id).http, "/metrics")?;
        let lines = text.lines().filter(|line| {
            let rest = line.strip_prefix(name);
            rest.is_some_and(|rest| rest.starts_with(['{', ' '])) && line.contains(label)
        });
        Some(lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum())
    }

    /// Whether this node has moved a message to the head of the log, which only a leader does.
    pub fn has_rewritten(&self, id: u64) -> bool {
        self.figure(id, "ppsw_messages_carried_total", "").is_some_and(|count| count >= 1.0)
    }

    /// Kills the sink with SIGKILL, which frees its two addresses.
    pub fn kill_sink(&mut self) {
        self.end(self.file.sink.pid, Signal::KILL);
    }

    /// Starts a sink with the addresses and the Maildir of the first one.
    pub fn restart_sink(&mut self) {
        let sink = self.file.sink.clone();
        let guard = Guard::spawn(
            Command::new(program("ppswd"))
                .args([
                    "sink",
                    "--smtp",
                    &sink.smtp.to_string(),
                    "--lmtp",
                    &sink.lmtp.to_string(),
                    "--maildir",
                ])
                .arg(&sink.maildir),
            &self.dir().join("sink.log"),
        );
        self.file.sink.pid = guard.pid();
        self.again.push(guard);
        wait_for("the sink", PATIENCE, || std::net::TcpStream::connect(sink.smtp).ok());
    }

    /// Pushes the files in `DIR/config` to the nodes, and confirms the change.
    pub fn apply_config(&self) {
        let dir = self.dir().join("config").display().to_string();
        // Try again while a leader is being elected. Pushing the same files twice is harmless.
        wait_for("a push", PATIENCE, || {
            let (code, text) = self.ctl(&["tables", "push", &dir, "--reason", "test", "--force"]);
            if code != 0 {
                println!("push: {text}");
            }
            (code == 0).then_some(())
        });
        self.confirm();
    }

    /// Ends the grace periods that the option `grace_period` has begun, so that the refusals of the
    /// running configuration are permanent.
    pub fn confirm(&self) {
        wait_for("a confirmation", PATIENCE, || {
            let (code, text) = self.ctl(&["policy", "confirm"]);
            // A released node has neither the option nor the call.
            (code == 0 || text.contains("older")).then_some(())
        });
    }

    /// Runs `ppswctl`, and returns its exit code and its output.
    pub fn ctl(&self, arguments: &[&str]) -> (i32, String) {
        let output = self.run_ctl(arguments);
        let text = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap_or(-1), String::from_utf8_lossy(&text).into_owned())
    }

    /// Runs `ppswctl --json`, which must succeed. Partitions may be unknown, for example during an
    /// election. Ignores its standard error.
    pub fn ctl_json(&self, arguments: &[&str]) -> Value {
        let output = self.run_ctl(&[&["--json"], arguments].concat());
        let succeeded = output.status.success() || output.status.code() == Some(UNKNOWN);
        assert!(succeeded, "ppswctl {arguments:?}: {output:?}");
        serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|error| panic!("ppswctl {arguments:?}: {error}: {output:?}"))
    }

    /// Runs `ppswctl`.
    pub fn run_ctl(&self, arguments: &[&str]) -> Output {
        let cluster = self.dir().join("cluster.json");
        let mut command = Command::new(program("ppswctl"));
        command.arg("--cluster").arg(cluster).args(arguments).output().unwrap()
    }

    /// Runs `ppswctl session` with commands on standard input.
    pub fn session(&self, arguments: &[&str], commands: &str) -> (i32, String) {
        let mut child = Command::new(program("ppswctl"))
            .arg("--cluster")
            .arg(self.dir().join("cluster.json"))
            .arg("session")
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(commands.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code().unwrap(), String::from_utf8_lossy(&text).into_owned())
    }

    /// Returns each partition and the node that leads it, or 0 if there is none.
    pub fn leaders(&self) -> Vec<(u64, u64)> {
        let status = self.ctl_json(&["status"]);
        let partitions = status["partitions"].as_array().unwrap();
        partitions
            .iter()
            .map(|partition| {
                (partition["id"].as_u64().unwrap(), partition["leader"].as_u64().unwrap_or(0))
            })
            .collect()
    }

    fn end(&mut self, pid: u32, signal: Signal) {
        process::signal(pid, signal);
        // The parent has to wait for the process: this one, or `ppswd dev`.
        self.again.retain_mut(|guard| {
            guard.pid() != pid || {
                guard.0.wait().ok();
                false
            }
        });
        wait_for("the end of a killed process", PATIENCE, || (!process::exists(pid)).then_some(()));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.dev.stop();
        self.again.clear();
        if std::thread::panicking()
            && let Some(dir) = self.dir.take()
        {
            eprintln!("kept for a look: {}", dir.keep().display());
        }
    }
}

/// Waits until no other cluster uses the loopback addresses of this network namespace.
///
/// `tests/run` gives each test a namespace, so nothing waits there. Under a plain `cargo test`, or
/// where namespaces are not permitted, clusters take turns.
pub fn claim_loopback() -> File {
    let namespace = File::open("/proc/thread-self/ns/net").unwrap();
    namespace.lock().unwrap();
    namespace
}

/// Turns the text of node 1 into that of another machine.
fn at_place(place: u64, text: &str) -> String {
    text.replace("127.10.1.", &format!("127.10.{place}."))
        .replace("node-1", &format!("node-{place}"))
}

/// Starts `ppswd dev` on the directory `cluster` below `dir`, and waits until it is ready.
fn dev(
    ppswd: &Path,
    dir: &TempDir,
    arguments: &[&str],
    environment: &[(&'static str, String)],
) -> (Guard, ClusterFile) {
    let (cluster, log) = (dir.path().join("cluster"), dir.path().join("dev.log"));
    let mut command = Command::new(ppswd);
    command.arg("dev").args(arguments).arg("--dir").arg(&cluster);
    let mut dev = Guard::spawn(command.envs(environment.iter().cloned()), &log);
    let path = cluster.join("cluster.json");
    wait_for("cluster.json", START_PATIENCE, || {
        let log = || std::fs::read_to_string(&log).unwrap_or_default();
        assert!(dev.alive(), "ppswd dev ended:\n{}", log());
        path.exists().then_some(())
    });
    (dev, read(&path))
}

fn read(path: &Path) -> ClusterFile {
    serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap()
}

/// Returns the status of `GET path`, or `None` if there is no answer.
pub fn http_status(address: SocketAddr, path: &str) -> Option<u16> {
    http_get(address, path).map(|(status, _)| status)
}

/// Returns the status and the body of `GET path`, or `None` if there is no answer.
pub fn http_get(address: SocketAddr, path: &str) -> Option<(u16, String)> {
    use std::io::{Read, Write};
    let mut stream =
        std::net::TcpStream::connect_timeout(&address, patient(Duration::from_secs(2))).ok()?;
    stream.set_read_timeout(Some(patient(Duration::from_secs(5)))).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").ok()?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).ok()?;
    let answer = String::from_utf8_lossy(&answer);
    let status = answer.get(9..12)?.parse().ok()?;
    Some((status, answer.split_once("\r\n\r\n")?.1.to_owned()))
}
