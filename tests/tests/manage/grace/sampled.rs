//! Without the option `grace_period`, a sample decides whether a push may bounce mail at once.

use std::fs;

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    hops::{change_policy, mainlog, queue, retry},
    wait_for,
};
use serde_json::Value;

const CONTENT: &[u8] = b"From: a@example.org\r\nSubject: x\r\n\r\nx\r\n";
const ALIAS: &str = "webmaster@botolph.cam.ac.uk";
const LINE: &str = "webmaster: spqr1@hermes.cam.ac.uk\n";
pub(super) const BACKLOG: usize = 12;

/// Queues mail on all nodes, and leaves the sink down.
pub(super) fn backlog(cluster: &mut Cluster) {
    cluster.kill_sink();
    for node in (1..=3).cycle().take(BACKLOG) {
        send_message(cluster.node(node).smart, "a@example.org", &[ALIAS], CONTENT).unwrap();
    }
    wait_for_errors(cluster, " ");
}

fn wait_for_errors(cluster: &Cluster, text: &str) {
    wait_for(&format!("errors with {text:?}"), PATIENCE, || {
        let count = queue(cluster).iter().filter(|one| one.last_error.contains(text)).count();
        (count == BACKLOG).then_some(())
    });
}

/// Pushes a version in which the alias has this line, and returns the reply.
fn push(cluster: &Cluster, line: &str) -> Value {
    let dir = cluster.dir().join("config");
    let path = dir.join("domains/botolph.cam.ac.uk/aliases");
    let table = fs::read_to_string(&path).unwrap();
    let others = table.split_inclusive('\n').filter(|it| !it.starts_with("webmaster:"));
    fs::write(&path, others.chain([line]).collect::<String>()).unwrap();
    cluster.ctl_json(&["tables", "push", dir.to_str().unwrap(), "--reason", "a test"])
}

fn start() -> Cluster {
    let cluster = Cluster::start();
    change_policy(&cluster, &[("grace_period \"1h\"", "")]);
    assert_eq!(push(&cluster, LINE)["push_grace"], Value::Null);
    cluster
}

fn reply_to(cluster: &Cluster, recipient: &str) -> u16 {
    let mut client = Client::connect_from([127, 200, 0, 1].into(), cluster.node(2).mx).unwrap();
    client.command("EHLO mail.example.org").unwrap();
    client.command("MAIL FROM:<a@example.org>").unwrap();
    client.command(&format!("RCPT TO:<{recipient}>")).unwrap().code
}

fn wait_for_gauge(cluster: &Cluster, is_on: bool) {
    wait_for("the gauge", PATIENCE, || {
        let left = |node| cluster.figure(node, "ppsw_push_grace_remaining_seconds", "");
        ((1..=3).any(|node| left(node).is_some_and(|left| left > 0.0)) == is_on).then_some(())
    });
}

pub(super) fn failures(cluster: &Cluster) -> usize {
    mainlog(cluster).matches(" ** ").count()
}

fn wait_for_empty_queue(cluster: &Cluster) {
    wait_for("an empty queue", PATIENCE, || queue(cluster).is_empty().then_some(()));
}

#[test]
fn rollback_saves_the_mail_that_a_push_refuses() {
    let mut cluster = start();
    backlog(&mut cluster);
    let pushed = push(&cluster, "");
    assert_eq!(pushed["impact"]["queued"]["refused"], BACKLOG, "{pushed}");
    assert_eq!(pushed["impact"]["recent"]["refused"], BACKLOG, "{pushed}");
    cluster.restart_sink();
    retry(&cluster);
    wait_for_errors(&cluster, "of the push of version");
    // One address may be a departure, which wakes nobody.
    wait_for_gauge(&cluster, false);
    assert!(cluster.ctl(&["status"]).1.contains("are deferred until"));

    // A node finds the previous version again after a restart.
    cluster.kill(2);
    cluster.restart(2);
    cluster.wait_ready(2);
    wait_for("a temporary refusal", PATIENCE, || (reply_to(&cluster, ALIAS) == 450).then_some(()));
    assert_eq!(reply_to(&cluster, "nobody@botolph.cam.ac.uk"), 550);
    send_message(cluster.node(2).smart, "a@example.org", &["fail1@example.org"], CONTENT).unwrap();
    wait_for("an unrelated bounce", PATIENCE, || (failures(&cluster) == 1).then_some(()));

    let baseline = pushed["push_grace"]["baseline"].to_string();
    cluster.ctl_json(&["tables", "rollback", &baseline, "--reason", "a mistake"]);
    wait_for_empty_queue(&cluster);
    wait_for_gauge(&cluster, false);
    assert_eq!(failures(&cluster), 1);
}

#[test]
fn wrong_rollback_is_guarded_after_the_logs_were_rotated() {
    let cluster = start();
    let aliases: Vec<String> = (0..BACKLOG).map(|number| format!("u{number}")).collect();
    // Aliases of one person would look like one leaver, and so raise no alarm.
    let lines: String = aliases.iter().map(|it| format!("{it}: {it}@example.org\n")).collect();
    let version = push(&cluster, &format!("{LINE}{lines}"))["version"].as_u64().unwrap();
    for alias in &aliases {
        let to = format!("{alias}@botolph.cam.ac.uk");
        send_message(cluster.node(1).smart, "a@example.org", &[&to], CONTENT).unwrap();
    }
    let log = cluster.dir().join("node-1/log/events.jsonl");
    wait_for("the deliveries in the log", PATIENCE, || {
        (fs::read_to_string(&log).ok()?.matches("\"completion\"").count() == BACKLOG).then_some(())
    });
    fs::rename(&log, log.with_extension("jsonl.1")).unwrap();

    let roll_back = |version: u64| {
        cluster.ctl_json(&["tables", "rollback", &version.to_string(), "--reason", "a test"])
    };
    let rolled = roll_back(version - 1);
    assert_eq!(rolled["impact"]["recent"]["refused"], BACKLOG, "{rolled}");
    wait_for_gauge(&cluster, false);
    assert_eq!(reply_to(&cluster, "u0@botolph.cam.ac.uk"), 450);
    assert_eq!(reply_to(&cluster, "u1@botolph.cam.ac.uk"), 450);
    wait_for_gauge(&cluster, true);
    assert_eq!(roll_back(version)["push_grace"], Value::Null);
    wait_for_gauge(&cluster, false);
}

#[test]
fn wrong_route_is_corrected_or_confirmed() {
    let mut cluster = start();
    let misroute = |cluster: &mut Cluster| {
        backlog(cluster);
        let pushed = push(cluster, "webmaster: fail1@example.org\n");
        assert_eq!(pushed["impact"]["queued"]["rerouted"], BACKLOG, "{pushed}");
        cluster.restart_sink();
        retry(cluster);
        wait_for_errors(cluster, "of the push of version");
        pushed["push_grace"]["rule"].to_string()
    };
    misroute(&mut cluster);
    push(&cluster, LINE);
    wait_for_empty_queue(&cluster);
    assert_eq!(failures(&cluster), 0);
    cluster.ctl_json(&["policy", "confirm"]);

    let rule = misroute(&mut cluster);
    cluster.ctl_json(&["queue", "cancel", &rule]);
    wait_for("the bounces", PATIENCE, || (failures(&cluster) == BACKLOG).then_some(()));
}

#[test]
fn small_change_bounces_at_once_and_suggests_the_option() {
    let cluster = start();
    let dir = cluster.dir().join("config");
    fs::write(dir.join("domains/botolph.cam.ac.uk/aliases"), "postmaster: a@example.org\n")
        .unwrap();
    let (_, said) =
        cluster.ctl(&["policy", "push", dir.to_str().unwrap(), "--reason", "x", "--force"]);
    assert!(
        said.contains("add `grace_period \"1h\"`") && !said.contains("deferred until"),
        "{said}"
    );
    assert_eq!(reply_to(&cluster, ALIAS), 550);
}
