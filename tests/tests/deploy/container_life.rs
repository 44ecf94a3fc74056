//! Tests how `ppswd container` founds, joins and stops. It runs without an engine here, with a
//! directory as its volume and a loopback address.

use std::{
    fs::{self, File},
    net::TcpListener,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Command, Output},
    time::Duration,
};

use ppsw_tests::{
    cluster::claim_loopback,
    process::{GroupGuard, Guard, program, signal},
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{root, said};

const PATIENCE: Duration = Duration::from_secs(40);

/// The variables with which three equal containers become one cluster.
const EQUAL: [(&str, &str); 2] =
    [("PPSW_FOUND", "yes"), ("PPSW_PEER", "127.10.1.1 127.10.2.1 127.10.3.1")];

/// The volumes of some containers, which share a directory for credentials.
struct Site {
    dir: TempDir,
    _loopback: File,
}

impl Site {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), _loopback: claim_loopback() }
    }

    fn at(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn volume(&self, node: u8) -> PathBuf {
        self.at(&format!("volume-{node}"))
    }

    fn container(&self, node: u8, variables: &[(&str, &str)]) -> Command {
        let mut command = Command::new(program("ppswd"));
        command
            .args(["container", "--volume"])
            .arg(self.volume(node))
            .env("PPSW_NAME", format!("ppsw-{node}.example.org"))
            .env("PPSW_ADDRESS", format!("127.10.{node}.1"))
            .env("PPSW_CONFIG", root().join("deploy/starter"))
            .env("PPSW_CREDENTIALS", self.at("credentials"))
            .env("PPSW_SETTINGS", self.at("absent"))
            .env(
                "PPSW_TOML",
                "segment_bytes = '8M'\ncheck_spool_space = '1M'\ndns = ['127.0.0.1:9']",
            )
            .envs(variables.iter().copied());
        command
    }

    fn start(&self, node: u8, variables: &[(&str, &str)]) -> Guard {
        let _ = fs::remove_file(self.at(&format!("log-{node}")));
        Guard::spawn(&mut self.container(node, variables), &self.at(&format!("log-{node}")))
    }

    /// Runs a container that must end with an error instead of becoming a member. Returns its log.
    fn refusal(&self, variables: &[(&str, &str)]) -> String {
        let mut container = self.start(1, variables);
        let status = wait_for("its end", PATIENCE, || container.0.try_wait().unwrap());
        assert!(!status.success() && !self.has_identity(1));
        self.log(1)
    }

    fn log(&self, node: u8) -> String {
        fs::read_to_string(self.at(&format!("log-{node}"))).unwrap_or_default()
    }

    fn await_log(&self, node: u8, text: &str) {
        wait_for(text, PATIENCE, || self.log(node).contains(text).then_some(()));
    }

    fn has_identity(&self, node: u8) -> bool {
        self.volume(node).join("identity").exists()
    }

    /// Runs a program as `podman exec` would.
    fn exec(&self, node: u8, name: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(program(name));
        command.env("PPSWD_CONFIG", self.volume(node).join("ppswd.toml"));
        command.env("HOME", self.volume(node)).args(arguments).output().unwrap()
    }

    fn await_health(&self, node: u8) {
        wait_for("health", PATIENCE, || {
            self.exec(node, "ppswd", &["health"]).status.success().then_some(())
        });
    }

    /// Waits until a node says that the cluster survives a failure. Returns the cluster's name.
    fn await_redundancy(&self, node: u8) -> String {
        wait_for("three nodes", PATIENCE, || {
            let status = said(&self.exec(node, "ppswctl", &["status"]));
            status.contains("survives the loss of any").then_some(())
        });
        self.cluster(node)
    }

    fn cluster(&self, node: u8) -> String {
        let identity = fs::read(self.volume(node).join("identity/identity.json")).unwrap();
        serde_json::from_slice::<Value>(&identity).unwrap()["cluster"].to_string()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            (1..=3).for_each(|node| eprintln!("--- container {node}\n{}", self.log(node)));
        }
    }
}

fn stop(container: &mut Guard) -> Option<i32> {
    signal(container.pid(), Signal::TERM);
    wait_for("the stop", Duration::from_secs(10), || container.0.try_wait().unwrap()).code()
}

#[test]
fn equal_containers_found_one_cluster_and_a_founder_without_its_volume_joins_it() {
    let site = Site::new();
    let mut containers = [3, 2, 1].map(|node| site.start(node, &EQUAL));
    let cluster = site.await_redundancy(2);
    assert!(site.log(1).contains("cluster created"));
    assert_eq!([site.cluster(1), site.cluster(3)], [cluster.as_str(); 2]);
    let admin = fs::read(site.at("credentials/admin/key.pem")).unwrap();

    // The command needs an administrator, but leaves no credential in the cluster's list.
    let token = site.exec(3, "ppswctl", &["token", "create"]);
    assert!(token.status.success(), "{}", said(&token));
    let listed = said(&site.exec(3, "ppswctl", &["credentials", "list"]));
    assert!(listed.contains("admin") && !listed.contains("local@"), "{listed}");

    // While the others are down, nothing but their silence hints at a cluster.
    assert_eq!(containers.each_mut().map(stop), [Some(0); 3]);
    fs::remove_dir_all(site.volume(1)).unwrap();
    let [credentials, token_file] = ["other", "token"].map(|it| site.at(it).display().to_string());
    let unshared = [("PPSW_CREDENTIALS", credentials.as_str()), ("PPSW_TOKEN_FILE", &token_file)];
    let _first = site.start(1, &[EQUAL, unshared].concat());
    site.await_log(1, "waiting for all peers to say that there is no cluster");

    // One node alone is healthy, so that an engine goes on to start the next.
    let _second = site.start(2, &EQUAL);
    site.await_health(2);
    let ready = site.exec(2, "ppswd", &["health", "--ready"]);
    assert!(!ready.status.success() && said(&ready).contains("not ready"), "{}", said(&ready));

    let _third = site.start(3, &EQUAL);
    site.await_log(1, "expected the output of `ppswctl token create`");
    fs::write(&token_file, token.stdout).unwrap();
    site.await_log(1, "joined the cluster as node 4");
    assert_eq!(site.cluster(1), cluster);
    assert_eq!(fs::read(site.at("credentials/admin/key.pem")).unwrap(), admin);
}

#[test]
fn founder_without_peers_joins_the_members_that_call_it() {
    // Connections on the loopback interface come from this address.
    let second = ("PPSW_ADDRESS", "127.0.0.1");
    let peer = ("PPSW_PEER", "127.10.1.1:2590");
    let founder = [peer, ("PPSW_FOUND", "yes")];
    let site = Site::new();
    let mut first = site.start(1, &founder);
    let _others = [site.start(2, &[peer, second]), site.start(3, &[peer])];
    let cluster = site.await_redundancy(1);

    assert_eq!(stop(&mut first), Some(0));
    fs::remove_dir_all(site.volume(1)).unwrap();
    let _first = site.start(1, &founder);
    site.await_log(1, "joined the cluster as node 4");
    assert_eq!(site.cluster(1), cluster);
}

#[test]
fn containers_that_swap_their_addresses_need_only_one_peer() {
    let site = Site::new();
    let mut containers = [1, 2, 3].map(|node| site.start(node, &EQUAL));
    site.await_redundancy(1);
    assert_eq!(containers.each_mut().map(stop), [Some(0); 3]);

    let _containers =
        [(1, "127.10.2.1"), (2, "127.10.3.1"), (3, "127.10.4.1")].map(|(node, new)| {
            site.start(node, &[("PPSW_ADDRESS", new), ("PPSW_PEER", "127.10.2.1:2590")])
        });
    for node in 1..=3 {
        site.await_redundancy(node);
    }
}

#[test]
fn credentials_of_a_cluster_are_never_overwritten() {
    let site = Site::new();
    let found = [("PPSW_FOUND", "ppsw-1.example.org"), ("PPSW_PEER", "")];
    let mut container = site.start(1, &found);
    site.await_health(1);

    // A second container on the volume must leave the settings of the first one alone.
    let settings = fs::read(site.volume(1).join("ppswd.toml")).unwrap();
    let twin = site.container(1, &[("PPSW_ADDRESS", "127.10.2.1")]).arg("true").output().unwrap();
    assert!(said(&twin).contains("a node is running on this volume"), "{}", said(&twin));
    assert_eq!(fs::read(site.volume(1).join("ppswd.toml")).unwrap(), settings);

    assert_eq!(stop(&mut container), Some(0));
    fs::remove_dir_all(site.volume(1)).unwrap();
    for order in ["yes", "force"] {
        let log = site.refusal(&[("PPSW_FOUND", order), ("PPSW_JOIN_LIMIT", "0")]);
        assert!(log.contains("admin/key.pem shows that there is one"));
    }

    // The same files after a crash in the middle of founding belong to no cluster.
    fs::write(site.volume(1).join("founding"), "").unwrap();
    let _container = site.start(1, &found);
    site.await_health(1);
    assert!(!site.volume(1).join("founding").exists());
}

#[test]
fn no_cluster_is_founded_while_a_file_cannot_be_examined() {
    let site = Site::new();
    // Unlike a closed directory, a loop of links also stops root.
    symlink("loop", site.at("loop")).unwrap();
    let path = site.at("loop/file").display().to_string();
    let found = [("PPSW_FOUND", "force"), ("PPSW_JOIN_LIMIT", "0")];
    for name in ["CREDENTIALS", "PPSW_FOUND_UNLESS", "PPSW_SETTINGS"] {
        let log = site.refusal(&[found[0], found[1], (name, &path)]);
        assert!(log.contains(&format!("because it cannot examine {path}")), "{name}");
    }
    for pattern in ["loop/*.toml", "*/ppswd.toml.local"] {
        let pattern = site.at(pattern).display().to_string();
        let log = site.refusal(&[found[0], found[1], ("PPSW_SETTINGS", &pattern)]);
        assert!(log.contains("because it cannot examine"), "{pattern}");
    }

    // Nothing can exist below a regular file.
    let absent = site.at("log-1/file").display().to_string();
    let variables = [found[0], ("PPSW_FOUND_UNLESS", &absent), ("PPSW_SETTINGS", &absent)];
    let mut container = site.start(1, &variables);
    site.await_health(1);

    // A member has nothing to decide.
    assert_eq!(stop(&mut container), Some(0));
    let _member =
        site.start(1, &[found[0], ("PPSW_FOUND_UNLESS", &path), ("PPSW_SETTINGS", &path)]);
    site.await_health(1);
}

#[test]
fn waiting_container_stops_at_once_gives_up_in_time_and_obeys_an_explicit_order() {
    let site = Site::new();
    let mut container = site.start(1, &EQUAL);
    site.await_log(1, "127.10.3.1:2590 does not answer");
    let status = said(&site.exec(1, "ppswctl", &["status"]));
    assert!(status.contains("has not founded or joined a cluster yet"), "{status}");
    signal(container.pid(), Signal::HUP);
    assert_eq!(stop(&mut container), Some(0));

    let log = site.refusal(&[EQUAL[0], EQUAL[1], ("PPSW_JOIN_LIMIT", "1")]);
    assert!(log.contains("not a member after 1 s"));

    let _container = site.start(1, &[EQUAL[1], ("PPSW_FOUND", "force")]);
    site.await_health(1);
}

#[test]
fn no_cluster_is_founded_if_the_peers_cannot_be_told_apart_from_the_node() {
    let site = Site::new();
    let found = [("PPSW_FOUND", "yes"), ("PPSW_JOIN_LIMIT", "0"), ("PPSW_PEEER", "a b")];
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = listener.local_addr().unwrap().to_string();
    for (address, peer, reason) in [
        // A name that all nodes share has only this address while the others are stopped. The C
        // library takes this one for 127.0.0.1, so it needs no DNS.
        ("127.0.0.1", "0x7f000001", "0x7f000001:2590 leads only to this node"),
        ("127.10.1.1", "https://ppsw-2", "https://ppsw-2 has no address"),
        ("0.0.0.0", &member, "at which the other nodes reach this one, found 0.0.0.0"),
    ] {
        let node = [("PPSW_ADDRESS", address), ("PPSW_PEER", peer)];
        let log = site.refusal(&[found.as_slice(), &node].concat());
        assert!(log.contains(reason) && log.contains("PPSW_PEEER means nothing"));
    }

    // The node's own name need not resolve, and a shared name may stand beside it.
    let peers = ("PPSW_PEER", "localhost ppsw-1.example.org 0x7f000001");
    let _alone = site.start(1, &[found[0], ("PPSW_ADDRESS", "0.0.0.0"), peers]);
    site.await_health(1);
}

#[test]
fn command_runs_instead_of_the_node() {
    let site = Site::new();
    let run = |words: &[&str]| site.container(1, &EQUAL).args(words).output().unwrap();
    assert_eq!(run(&["sh", "-c", "exit 65"]).status.code(), Some(65));
    assert_eq!(run(&["sh", "-c", "kill -9 $$"]).status.code(), Some(137));
    assert_eq!(run(&["no-such-program"]).status.code(), Some(127));
    let ppswd = program("ppswd");
    let checked = run(&[ppswd.to_str().unwrap(), "check"]);
    assert!(checked.status.success(), "{}", said(&checked));
    assert!(!site.has_identity(1));

    // The container's node is not asked if the command can do without one.
    let policy = root().join("deploy/starter").display().to_string();
    let routed = site.exec(1, "ppswctl", &["route", "--dir", &policy, "anna@example.edu"]);
    assert!(routed.status.success() && said(&routed).contains("offline"), "{}", said(&routed));

    let mut faulty = site.container(1, &[("PPSW_TOML", "site =")]);
    let checked = faulty.arg(&ppswd).arg("check").output().unwrap();
    assert!(!checked.status.success(), "the earlier settings were checked: {}", said(&checked));
}

#[test]
fn orphans_are_reaped() {
    let site = Site::new();
    let script = "(sleep 600 & echo orphan $!); exec sleep 600";
    let mut command = site.container(1, &[]);
    let container = GroupGuard::spawn(command.args(["sh", "-c", script]), &site.at("log-1"));
    let orphan: u32 = wait_for("the orphan", PATIENCE, || {
        site.log(1).split_once("orphan ")?.1.strip_suffix('\n')?.parse().ok()
    });
    let status = || fs::read_to_string(format!("/proc/{orphan}/status")).ok();
    let parent = format!("PPid:\t{}\n", container.pid());
    wait_for("its adoption", PATIENCE, || status()?.contains(&parent).then_some(()));
    signal(orphan, Signal::KILL);
    wait_for("its disappearance", PATIENCE, || status().is_none().then_some(()));
}
