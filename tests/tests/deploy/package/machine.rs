//! Debian machines with systemd as their first process, on a network of their own. Needs root.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use ppsw_tests::{
    cluster::PATIENCE,
    postfix,
    process::{self, Guard},
    wait_for,
};
use rustix::process::Signal;

use super::root::said;
use crate::root;

/// The address of everything outside the machines: the name server and all other mail servers.
pub(super) const OUTSIDE: &str = "192.0.2.53";

const WORLD: &str =
    "$TTL 1\n. SOA ns.example. postmaster.example. 1 60 60 60 1\n. NS ns.example.\n";

/// A bridge with a name server, and a mail server that keeps all messages.
pub(super) struct Network {
    servers: Vec<Guard>,
    holder: Guard,
    dir: PathBuf,
}

impl Network {
    pub(super) fn new(dir: &Path) -> Self {
        let dir = dir.join("network");
        fs::create_dir_all(dir.join("mail")).unwrap();
        let script = format!(
            "ip link set lo up; ip link add br0 up type bridge; ip address add {OUTSIDE}/24 dev br0; \
             touch ready; exec sleep infinity"
        );
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "sh", "-ec", &script]).current_dir(&dir);
        let holder = Guard::spawn(&mut unshare, &dir.join("holder.log"));
        wait_for("the network", PATIENCE, || dir.join("ready").exists().then_some(()));
        let mut network = Self { servers: Vec::new(), holder, dir };
        let mut sink = postfix::command_in("smtp-sink", |program| network.command(program));
        sink.args(["-u", "root", "-d", "mail/", &format!("{OUTSIDE}:25"), "10"]);
        network.servers.push(Guard::spawn(&mut sink, &network.dir.join("sink.log")));
        network.publish("");
        network
    }

    pub(super) fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--target", &self.holder.pid().to_string()]).arg(program);
        command.current_dir(&self.dir).stdin(Stdio::null());
        command
    }

    /// Starts the name server again with these records.
    pub(super) fn publish(&mut self, records: &str) {
        let others = format!("ns.example. A {OUTSIDE}\nexample.net. A {OUTSIDE}\n");
        fs::write(self.dir.join("root.zone"), [WORLD, &others, records].concat()).unwrap();
        let here = self.dir.display();
        let settings = format!(
            "server:\n  rundir: {here}\n  listen: {OUTSIDE}@53\ndatabase:\n  storage: {here}\n\
             zone:\n  - domain: .\n    file: {here}/root.zone\n    journal-content: none\n"
        );
        fs::write(self.dir.join("knot.conf"), settings).unwrap();
        self.servers.truncate(1);
        let mut knot = self.command("/usr/sbin/knotd");
        self.servers.push(Guard::spawn(knot.args(["-c", "knot.conf"]), &self.dir.join("knot.log")));
    }

    /// Waits for a message with this text at the outside mail server.
    pub(super) fn receive(&self, text: &str) -> String {
        wait_for(&format!("a message with {text:?}"), PATIENCE, || {
            self.messages().find(|message| message.contains(text))
        })
    }

    /// Returns the messages at the outside mail server, which deletes those that break off.
    pub(super) fn messages(&self) -> impl Iterator<Item = String> {
        let files = fs::read_dir(self.dir.join("mail")).unwrap();
        files.filter_map(|file| fs::read_to_string(file.unwrap().path()).ok())
    }
}

/// A machine. Dropping it cuts its power.
pub(super) struct Machine {
    pub(super) address: String,
    name: String,
    dir: PathBuf,
    /// `tests/boot`, and the machine's systemd.
    running: Option<(Guard, u32)>,
}

impl Machine {
    pub(super) fn new(network: &Network, dir: &Path, number: u8) -> Self {
        let name = format!("ppsw-{number}");
        let address = format!("192.0.2.{number}");
        let hosts = format!("127.0.0.1 localhost\n127.0.1.1 {name}.example.edu {name}\n");
        let mut machine = Self { address, dir: dir.join(&name), name, running: None };
        machine.boot(network);
        machine.write("/etc/hosts", hosts);
        machine.write("/etc/resolv.conf", format!("nameserver {OUTSIDE}\n"));
        machine.connect();
        machine
    }

    /// Boots the machine, which has no address until it is connected.
    pub(super) fn boot(&mut self, network: &Network) {
        let log = self.dir.with_extension("console");
        let mut boot = network.command(root().join("tests/boot"));
        boot.arg(root().join("target/debian-machine")).arg(&self.dir).arg(&self.name);
        let mut script = Guard::spawn(&mut boot, &log);
        let systemd = wait_for("systemd", PATIENCE, || {
            assert!(script.alive(), "{}", fs::read_to_string(&log).unwrap());
            let mut grandchildren = children(script.pid()).into_iter().flat_map(children);
            grandchildren.find(|pid| {
                Path::new(&format!("/proc/{pid}/root/run/systemd/private")).exists()
                    && fs::read_to_string(format!("/proc/{pid}/comm"))
                        .is_ok_and(|it| it == "systemd\n")
            })
        });
        self.running = Some((script, systemd));
        self.until("systemctl is-active basic.target");
    }

    pub(super) fn connect(&self) {
        self.run(&format!("ip link set host0 up; ip address add {}/24 dev host0", self.address));
    }

    /// Kills all processes at once.
    pub(super) fn cut_power(&mut self) {
        let Some((mut script, systemd)) = self.running.take() else { return };
        process::signal(systemd, Signal::KILL);
        script.0.wait().unwrap();
    }

    /// Returns a path through which this process reaches a file of the machine.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        format!("/proc/{}/root{path}", self.running.as_ref().unwrap().1).into()
    }

    /// Returns the path of a file that the machine has written, which also works while it is off.
    pub(super) fn changed_file(&self, path: &str) -> PathBuf {
        self.dir.join("changes").join(path.trim_start_matches('/'))
    }

    pub(super) fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(path), content).unwrap();
    }

    pub(super) fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Runs commands in root's shell, until the first one fails.
    pub(super) fn attempt(&self, script: &str) -> Output {
        let mut enter = Command::new("nsenter");
        enter.args(["--all", "--target", &self.running.as_ref().unwrap().1.to_string()]);
        enter.args(["/bin/sh", "-ec", &format!("cd\n{script}")]).stdin(Stdio::null()).env_clear();
        enter.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HOME", "/root");
        enter.env("DEBIAN_FRONTEND", "noninteractive").output().unwrap()
    }

    /// Runs commands that must succeed.
    pub(super) fn run(&self, script: &str) -> String {
        let output = self.attempt(script);
        assert!(output.status.success(), "{}: {script}\n{}", self.name, said(&output));
        said(&output)
    }

    /// Runs commands from the manual, which must work with the strictest umask.
    pub(super) fn follow(&self, script: &str) -> String {
        self.run(&format!("umask 077\n{script}"))
    }

    /// Runs commands that must fail with this text.
    pub(super) fn refuse(&self, script: &str, text: &str) {
        let output = self.attempt(script);
        let is_refused = !output.status.success() && said(&output).contains(text);
        assert!(is_refused, "{}: {script}\n{}", self.name, said(&output));
    }

    /// Repeats commands until they succeed.
    pub(super) fn until(&self, script: &str) -> String {
        wait_for(&format!("`{script}` on {}", self.name), 2 * PATIENCE, || {
            let output = self.attempt(script);
            output.status.success().then(|| said(&output))
        })
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() && self.running.is_some() {
            let journal =
                "journalctl --no-pager --lines 40 --unit 'ppsw*'; tail /var/log/ppswd/mainlog";
            println!("{}:\n{}", self.name, said(&self.attempt(journal)));
        }
        self.cut_power();
    }
}

fn children(pid: u32) -> Vec<u32> {
    let listed = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    listed.split_whitespace().map(|child| child.parse().unwrap()).collect()
}
