//! Sends mail through the HAProxy of `deploy/container/compose.yaml` to its sink, while containers
//! and volumes come and go.

use std::{
    collections::HashSet,
    fs,
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    time::Duration,
};

use ppsw_tests::{
    cluster::{PATIENCE, http_get},
    load::Load,
    manual::Procedure,
    poll,
    sink::ID_FIELD,
    wait_for,
};
use serde_json::{Map, Value, json};

use super::{
    GUIDE, is_whole,
    project::{Project, container},
};
use crate::{
    good,
    podman::{IMAGE, Podman},
    root, said,
};

const NODES: [&str; 3] = ["ppsw-1", "ppsw-2", "ppsw-3"];

/// The published ports.
const MX: u16 = 2525;
const SMARTHOST: u16 = 2526;
const SUBMISSION: u16 = 2587;
const HAPROXY: u16 = 8404;
const PROMETHEUS: u16 = 9090;

/// The options that `ppswctl` needs in a container of the Compose file of 0.6.0.
const RELEASED_OPTIONS: &str = "--address 172.30.25.11:2590 --credentials /run/ppswd/admin";

fn published(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

fn fetch(project: &Project<'_>, port: u16, path: &str) -> Option<String> {
    project.podman.on_network(|| http_get(published(port), path)).map(|(_, body)| body)
}

/// Sends a message, and returns the dialogue.
fn send(project: &Project<'_>, port: u16, from: &str, to: &str) -> String {
    let mut swaks = project.podman.command("swaks");
    swaks.args(["--server", &published(port).to_string(), "--helo", "client.example.net"]);
    swaks.args(["--from", from, "--to", to, "--body", &format!("Hello, {to}")]);
    said(&swaks.output().unwrap())
}

/// Waits until the cluster is whole and HAProxy uses all of it, and returns the status.
#[track_caller]
fn until_whole(project: &Project<'_>, options: &str) -> Value {
    let status = until_status(project, options, "three nodes that are up", is_whole);
    wait_for("HAProxy to use all nodes on both ports", PATIENCE, || {
        let page = fetch(project, HAPROXY, "/;csv")?;
        let up = page.lines().filter(|line| line.contains(",ppsw-") && line.contains(",UP,"));
        (up.filter(|line| line.contains(",L7OK,")).count() == 6).then_some(())
    });
    status
}

#[track_caller]
fn until_status(
    project: &Project<'_>,
    options: &str,
    what: &str,
    is_reached: impl Fn(&Value) -> bool,
) -> Value {
    let line = format!("exec {} ppswctl {options} --json status", container("ppsw-1"));
    let mut last = String::new();
    let status = poll(PATIENCE, || {
        let output = project.podman.attempt(&line.split_whitespace().collect::<Vec<_>>());
        last = said(&output);
        serde_json::from_slice(&output.stdout).ok().filter(&is_reached)
    });
    status.unwrap_or_else(|| panic!("still waiting for {what}: {last}"))
}

/// A client of the smarthost. Half of its mail waits in the queue until the end, so that the
/// cluster always has something to lose.
struct Traffic(Load);

impl Traffic {
    fn start(project: &Project<'_>, options: &str) -> Self {
        project.run(&format!(
            "docker compose exec ppsw-1 ppswctl {options} suspend example.com --for 2h --reason test"
        ));
        let recipients = ["anna@example.edu", "later@example.com"];
        let pause = Duration::from_millis(50);
        let start = || Load::start(&[published(SMARTHOST)], 1, pause, &recipients);
        let traffic = Self(project.podman.on_network(start));
        traffic.flows();
        traffic
    }

    #[track_caller]
    fn flows(&self) {
        self.0.wait_for_more(10);
    }

    /// Stops the client, and checks that the sink gets every message that was accepted.
    #[track_caller]
    fn arrives(self, project: &Project<'_>) {
        self.flows();
        let tally = self.0.stop();
        assert!(!project.delivered().contains("later@example.com"), "no mail waits");
        project.run("docker compose exec ppsw-1 ppswctl resume example.com");
        // The sink was away at times. The command fails if a message leaves the queue meanwhile.
        project.podman.attempt(&[
            "exec",
            &container("ppsw-1"),
            "ppswctl",
            "queue",
            "retry",
            "--all",
        ]);
        let mut missing: HashSet<&String> = tally.taken.keys().collect();
        poll(PATIENCE, || {
            let delivered = project.delivered();
            missing.retain(|id| !delivered.contains(&format!("\n{ID_FIELD}: {id}\n")));
            missing.is_empty().then_some(())
        });
        assert!(missing.is_empty(), "these messages are lost: {missing:?}");
        let is_temporary = tally.refused.keys().all(|reply| reply.starts_with('4'));
        assert!(is_temporary, "{:?}", tally.refused);
        println!("{} messages were accepted, and all have arrived", tally.taken.len());
    }
}

fn ports_do_what_the_guide_says(project: &Project<'_>) {
    for (port, from, to, protocol) in [
        (MX, "you@example.net", "anna@example.edu", "LMTP"),
        (SMARTHOST, "ben@example.edu", "friend@example.com", "SMTP"),
    ] {
        let dialogue = send(project, port, from, to);
        assert!(dialogue.contains("OK id="), "{dialogue}");
        let envelope = format!("--- {protocol} from <{from}> to <{to}>\n");
        wait_for(&format!("the message for {to}"), PATIENCE, || {
            let printed = project.delivered();
            printed.split_once(&envelope)?.1.contains(&format!("Hello, {to}")).then_some(())
        });
    }
    for (port, refusal) in [(MX, "Relaying is not permitted"), (SUBMISSION, "Log in first")] {
        let dialogue = send(project, port, "you@example.net", "friend@example.com");
        assert!(dialogue.contains(refusal), "{dialogue}");
    }
    let guide = Procedure::of(GUIDE, "Try it with Compose");
    wait_for("the message and the mail log in Compose's logs", PATIENCE, || {
        let logs = project.run(&guide.clone().only("compose logs").text());
        let lines = ["Hello, anna@example.edu", " <= you@example.net", " => anna@example.edu"];
        lines.iter().all(|line| logs.contains(line)).then_some(())
    });
    let logs = ["1", "2", "3"].map(|number| {
        let volume = project.podman.volume(&format!("ppswitch_data-{number}"));
        fs::read_to_string(volume.join("mail-log/mainlog")).unwrap()
    });
    assert!(logs.concat().contains(" <= you@example.net"), "{logs:?}");
    let status = project.run(&guide.only("ppswctl status").text());
    assert!(status.contains("Mail is flowing"), "{status}");
}

fn prometheus_scrapes_everything(project: &Project<'_>) {
    wait_for("Prometheus to scrape the nodes and HAProxy", PATIENCE, || {
        let answer = fetch(project, PROMETHEUS, "/api/v1/query?query=sum(up)")?;
        let answer: Value = serde_json::from_str(&answer).ok()?;
        (answer["data"]["result"][0]["value"][1] == "4").then_some(())
    });
    assert!(fetch(project, PROMETHEUS, "/api/v1/rules").unwrap().contains("PpswMajorityLost"));
}

/// Gives each node the address that another one had. Docker does that by chance, because it hands
/// out the lowest free address, whereas Podman takes the next one.
fn restart_with_exchanged_addresses(project: &mut Project<'_>) {
    let mut addresses = NODES.map(|node| project.address(node));
    addresses.rotate_left(1);
    let mut services = Map::new();
    for (node, address) in NODES.iter().zip(&addresses) {
        services.insert((*node).into(), json!({"networks": {"mail": {"ipv4_address": address}}}));
    }
    project.run("docker compose down");
    fs::write(project.file("moved.yaml"), json!({"services": services}).to_string()).unwrap();
    project.run("echo COMPOSE_FILE=compose.yaml:compose.override.yaml:moved.yaml >.env");
    project.up("");
    project.run("rm .env");
    assert_eq!(NODES.map(|node| project.address(node)), addresses);
}

#[test]
#[ignore = "needs root, Podman, Compose, HAProxy and Prometheus"]
fn cluster_starts_again_at_any_addresses() {
    let podman = Podman::new();
    let mut project = Project::new(&podman, &root());
    project.up("");
    let cluster = until_whole(&project, "")["cluster"].take();
    ports_do_what_the_guide_says(&project);
    prometheus_scrapes_everything(&project);
    let traffic = Traffic::start(&project, "");

    // The drain must find the complete settings, not the mounted file. The next start ends it.
    project.run("docker compose exec ppsw-2 /usr/lib/ppswitch/ppswd-drain stop");
    traffic.flows();

    restart_with_exchanged_addresses(&mut project);
    assert_eq!(until_whole(&project, "")["cluster"], cluster);
    traffic.flows();

    // All containers move to another network, and start at once.
    project.run("docker compose down");
    project.run("sed -i s/172.30.25/172.30.26/ compose.yaml ppswd.toml");
    project.up("");
    let status = until_whole(&project, "");
    assert_eq!(status["cluster"], cluster);
    for node in status["nodes"].as_array().unwrap() {
        assert!(node["control"].as_str().unwrap().starts_with("172.30.26."), "{node}");
    }
    traffic.arrives(&project);
}

/// Kills a node, deletes its volume, and does what the guide says. `meanwhile` is called while the
/// node is away.
fn lose_volume_of(project: &mut Project<'_>, node: &str, meanwhile: impl FnOnce()) {
    let before = until_whole(project, "");
    let control = format!("{}:2590", project.address(node));
    let mut members = before["nodes"].as_array().unwrap().iter();
    let old = members.find(|member| member["control"] == control).unwrap();
    project.podman.run(&["rm", "--force", "--time=0", &container(node)]);
    project.podman.run(&["volume", "rm", &node.replace("ppsw-", "ppswitch_data-")]);
    meanwhile();
    project.up("--no-recreate");
    until_status(project, "", "the node to join the old cluster", |status| {
        status["cluster"] == before["cluster"] && status["nodes"].get(3).is_some()
    });
    let removal = Procedure::of(GUIDE, "After a lost volume").only("node remove");
    project.run(&removal.with("NUMBER", &old["id"]).text());
    assert_eq!(until_whole(project, "")["cluster"], before["cluster"]);
}

#[test]
#[ignore = "needs root, Podman, Compose, HAProxy and Prometheus"]
fn each_volume_can_be_lost() {
    let podman = Podman::new();
    let mut project = Project::new(&podman, &root());
    project.up("");
    let cluster = until_whole(&project, "")["cluster"].take();
    let traffic = Traffic::start(&project, "");
    let key = podman.volume("ppswitch_credentials").join("admin/key.pem");
    let first_key = fs::read(&key).unwrap();
    lose_volume_of(&mut project, "ppsw-1", || traffic.flows());
    lose_volume_of(&mut project, "ppsw-2", || traffic.flows());
    assert!(fs::read(&key).unwrap() == first_key, "the credential has been overwritten");

    project.run("docker compose down");
    podman.run(&["volume", "rm", "ppswitch_credentials"]);
    project.up("");
    assert_eq!(until_whole(&project, "")["cluster"], cluster);
    project.run(&Procedure::of(GUIDE, "After a lost volume").only("ppswd credentials").text());
    // This node needs the new credential to join.
    lose_volume_of(&mut project, "ppsw-3", || traffic.flows());
    traffic.arrives(&project);
}

/// Replaces the containers one by one under the release's Compose file, and then that file.
#[test]
#[ignore = "needs root, Podman, Compose, HAProxy, Prometheus and the programs of a release"]
fn released_containers_are_upgraded() {
    let podman = Podman::new();
    let programs = std::env::var("PPSW_RELEASED").expect("the directory of a release");
    let commit = programs.rsplit('/').next().unwrap();
    let source = podman.path("release");
    fs::create_dir(&source).unwrap();
    good("sh", &["-c", &format!("git archive {commit} | tar -x -C {source}")]);
    podman.run(&["tag", IMAGE, "localhost/ppswitch:new"]);
    podman.build(IMAGE, Path::new(&source), Path::new(&programs));
    let mut project = Project::new(&podman, Path::new(&source));
    project.up("");
    let before = until_whole(&project, RELEASED_OPTIONS);
    let traffic = Traffic::start(&project, RELEASED_OPTIONS);

    podman.run(&["tag", "localhost/ppswitch:new", IMAGE]);
    let new = podman.run(&["image", "inspect", "--format={{.Id}}", IMAGE]);
    for node in NODES {
        assert_ne!(podman.inspect(&container(node))["Image"], new);
        project.run(&format!("docker compose exec {node} /usr/lib/ppswitch/ppswd-drain stop"));
        project.up(&format!("--no-deps {node}"));
        assert_eq!(podman.inspect(&container(node))["Image"], new);
        until_whole(&project, RELEASED_OPTIONS);
        traffic.flows();
    }

    project.take_files_of(&root());
    project.run("docker compose down --remove-orphans");
    project.up("");
    let after = until_whole(&project, "");
    assert_eq!(after["cluster"], before["cluster"]);
    traffic.arrives(&project);

    // The release's file also founds a cluster with the new image, but no second one.
    project.run("docker compose down --volumes");
    project.take_files_of(Path::new(&source));
    project.up("");
    assert_ne!(until_whole(&project, RELEASED_OPTIONS)["cluster"], before["cluster"]);
    lose_volume_of(&mut project, "ppsw-1", || ());
}
