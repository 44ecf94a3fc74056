//! A message that triggers a bug costs that message some delay, and not the cluster. The bugs are
//! those of node/mail-path/sys/src/contain/faults.rs, and a program that kills its node.

use std::{fs, os::unix::fs::PermissionsExt as _, time::Duration};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE, http_status},
    ledger::all_arrived,
    load::Load,
    patient, wait_for,
};
use serde_json::Value;

const CONTENT: &[u8] = b"Subject: poison\r\n\r\nx\r\n";

/// Starts a cluster with deliberate bugs, whose nodes are restarted when they end. Mail for
/// `killer@lists.cam.ac.uk` goes to a program that kills its node.
fn start() -> Cluster {
    let cluster = Cluster::start_under(&["--restart"], &[("PPSW_BUGS", "1".to_owned())]);
    let program = cluster.dir().join("killer");
    fs::write(&program, "#!/bin/sh\nkill -9 $PPID\n").unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    let user = if rustix::process::geteuid().is_root() { "user=\"root\"" } else { "" };
    let transport =
        format!("transports {{\npipe \"killer\" command=\"{}\" {user}\n", program.display());
    let lists = "lists \"lists\" domains=\"lists.cam.ac.uk\"";
    let router =
        "accept \"killer\" domains=\"lists.cam.ac.uk\" local-parts=\"killer\" transport=\"killer\"";
    let file = cluster.dir().join("config/policy.kdl");
    let policy = fs::read_to_string(&file).unwrap();
    assert!(policy.contains(lists) && policy.contains("transports {"), "{policy}");
    let policy = policy.replace(lists, &format!("{router}\n{lists}"));
    fs::write(&file, policy.replace("transports {", &transport)).unwrap();
    cluster.apply_config();
    cluster
}

/// How often a node has ended.
fn deaths(cluster: &Cluster) -> usize {
    let log = fs::read_to_string(cluster.dir().with_file_name("dev.log")).unwrap();
    log.matches(") ended: ").count()
}

/// The queued message of a sender, if the cluster can tell now.
fn queued(cluster: &Cluster, sender: &str) -> Option<Value> {
    let output = cluster.run_ctl(&["--json", "queue", "list", "--sender", sender]);
    let list: Value = serde_json::from_slice(&output.stdout).ok()?;
    list.get(0).cloned()
}

/// One kind of log of all nodes.
fn logs(cluster: &Cluster, name: &str) -> String {
    let of_node = |node| fs::read_to_string(cluster.node_dir(node).join("log").join(name)).unwrap();
    [1, 2, 3].map(of_node).concat()
}

fn total(cluster: &Cluster, metric: &str, label: &str) -> f64 {
    (1..=3).filter_map(|node| cluster.figure(node, metric, label)).sum()
}

/// Waits until a message is held for crashes, and returns its id.
fn wait_held(cluster: &Cluster, sender: &str, deaths_before: usize) -> String {
    let held = wait_for(&format!("mail of {sender} to be held"), 2 * PATIENCE, || {
        assert!(deaths(cluster) <= deaths_before + 3, "{sender} has caused more than three deaths");
        queued(cluster, sender).filter(|message| message["state"] == "held")
    });
    assert!(held["reason"].as_str().unwrap().contains("crash"), "{held}");
    (1..=3).for_each(|node| cluster.wait_ready(node));
    let died = deaths(cluster) - deaths_before;
    println!("{sender}: held after {died} deaths");
    assert!((2..=3).contains(&died), "{sender}: {died} deaths");
    held["id"].as_str().unwrap().to_owned()
}

#[test]
fn message_that_ends_nodes_is_held_and_other_mail_is_delivered() {
    let cluster = start();
    let addresses: Vec<_> = cluster.file.nodes.iter().map(|node| node.smart).collect();
    let recipients = ["one@example.org", "spqr1@hermes.cam.ac.uk"];
    let load = Load::start(&addresses, 1, Duration::from_millis(100), &recipients);
    let poisons = [
        ("anna@example.org", "killer@lists.cam.ac.uk"),
        // These strike before the attempt mark is written.
        ("bug-delivery-overflow@example.org", "one@example.org"),
        ("bug-delivery-loop@example.org", "one@example.org"),
        ("bug-computation-loop@example.org", "one@example.org"),
    ];
    let mut ids = Vec::new();
    for (sender, recipient) in poisons {
        let before = deaths(&cluster);
        load.wait_for_more(20);
        // The node may die before its reply.
        let _ = send_message(cluster.node(1).smart, sender, &[recipient], CONTENT);
        let id = wait_held(&cluster, sender, before);
        let line = format!("{id} held by ppswd: a node crashed");
        wait_for("the logs to name it", PATIENCE, || {
            let names = |line: &str| line.contains("message held") && line.contains(&id);
            let named = logs(&cluster, "process.log").lines().any(names);
            (named && logs(&cluster, "mainlog").contains(&line)).then_some(())
        });
        assert!(total(&cluster, "ppsw_crash_holds_total", "") >= 1.0);
        ids.push(id);
    }
    all_arrived(&load.stop(), &mut cluster.maildir());
    let held = cluster.ctl_json(&["queue", "list", "--state", "held"]);
    assert_eq!(held.as_array().unwrap().len(), ids.len(), "{held}");

    // After a release, the earlier crashes no longer count.
    let before = deaths(&cluster);
    cluster.ctl(&["queue", "release", &ids[0]]);
    wait_for("a new attempt", PATIENCE, || (deaths(&cluster) > before).then_some(()));
    wait_held(&cluster, poisons[0].0, before);
    let (code, text) = cluster.ctl(&["queue", "drop", &ids[0], "--reason", "poison"]);
    assert_eq!(code, 0, "{text}");
}

#[test]
fn panic_ends_only_its_session_request_or_attempt() {
    let cluster = start();
    let node = cluster.node(1);
    let mut client = Client::connect(node.smart).unwrap();
    client.ehlo().unwrap();
    assert_eq!(client.command("NOOP bug-session-panic").unwrap().code, 421);
    assert_eq!(http_status(node.http, "/bug-web-panic"), Some(500));
    for sender in ["bug-delivery-panic@example.org", "bug-computation-panic@example.org"] {
        send_message(node.smart, sender, &["one@example.org"], CONTENT).unwrap();
        let deferred = wait_for("a deferral", PATIENCE, || {
            queued(&cluster, sender).filter(|message| message.to_string().contains("has panicked"))
        });
        let id = deferred["id"].as_str().unwrap();
        let names = |line: &str| line.contains("a panic has ended one task") && line.contains(id);
        assert!(logs(&cluster, "process.log").lines().any(names));
    }
    send_message(node.smart, "anna@example.org", &["one@example.org"], CONTENT).unwrap();
    wait_for("other mail", PATIENCE, || cluster.maildir().messages().next().map(drop));
    let panics =
        ["session", "web", "delivery"].map(|task| total(&cluster, "ppsw_panics_total", task));
    assert_eq!((panics, deaths(&cluster)), ([1.0, 1.0, 2.0], 0));
}

#[test]
fn clean_stop_of_the_only_node_counts_as_a_handover() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    cluster.terminate(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    let journal = fs::read_to_string(cluster.process_log(1)).unwrap();
    let last = journal.lines().rfind(|line| line.contains("became leader"));
    assert!(last.unwrap().contains("after a handover"), "{journal}");
}

#[test]
fn death_of_all_nodes_holds_nothing() {
    let mut cluster = Cluster::start();
    let smart = cluster.node(1).smart;
    let send = || send_message(smart, "anna@example.org", &["one@example.org"], CONTENT).unwrap();
    // The node remembers the result of its callout.
    send();
    wait_for("the first message", PATIENCE, || cluster.maildir().messages().next().map(drop));
    // Attempts wait for its greeting.
    cluster.kill_sink();
    let silent = std::net::TcpListener::bind(cluster.file.sink.smtp).unwrap();
    silent.set_nonblocking(true).unwrap();
    let attempt = || wait_for("an attempt", PATIENCE, || silent.accept().ok());
    send();
    (1..=3).for_each(|node| cluster.configure(node, "takeover_grace = \"1s\""));
    for _ in 0..3 {
        let _connection = attempt();
        // So that the attempt has nothing more to compute, and no node sees the end of another.
        std::thread::sleep(patient(Duration::from_millis(500)));
        (1..=3).for_each(|node| cluster.stop_node(node));
        (1..=3).for_each(|node| cluster.kill(node));
        while silent.accept().is_ok() {}
        (1..=3).for_each(|node| cluster.restart(node));
    }
    let _connection = attempt();
    let message = wait_for("the queue", PATIENCE, || queued(&cluster, "anna@example.org"));
    assert_eq!(message["state"], "queued", "{message}");
}
