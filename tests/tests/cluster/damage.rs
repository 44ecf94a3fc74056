//! Damaged logs: nodes repair each other, and one with an old copy of its data stops.

use std::{fs, path::Path, process::Command, time::Duration};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    find,
    hops::wait_for_queue,
    ledger::ARRIVAL,
    patient, process,
    sink::ID_FIELD,
    wait_for,
};
use rustix::process::Signal;

use crate::backlog::{Backlog, wait_for_status};

/// Exit code of a node that must not go on with its log.
const DAMAGED: i32 = 65;

fn send(cluster: &Cluster, node: u64, id: &str) {
    let text = format!("{ID_FIELD}: {id}\r\n\r\n{}", "some words to make it longer\r\n".repeat(30));
    let mut client = Client::connect(cluster.node(node).smart).unwrap();
    client.ehlo().unwrap();
    let reply = client.send("a@example.org", &["b@example.org"], text.as_bytes()).unwrap();
    assert_eq!(reply.code, 250, "{id}: {reply:?}");
}

/// A wrong end of a log could be a torn write. An idle log confirms its end after a second.
fn let_logs_confirm() {
    std::thread::sleep(Duration::from_secs(1) + patient(Duration::from_secs(1)));
}

/// Flips three bits of a message in a node's log.
fn damage(log: &Path, id: &str) {
    let text = format!("{ID_FIELD}: {id}");
    for file in fs::read_dir(log).unwrap().map(|file| file.unwrap().path()) {
        let mut bytes = fs::read(&file).unwrap();
        let found = find(&bytes, &text);
        if let Some(at) = found.filter(|_| file.extension().is_some_and(|e| e == "seg")) {
            [at, at + 3, at + 40].iter().for_each(|at| bytes[*at] ^= 1);
            return fs::write(&file, bytes).unwrap();
        }
    }
    panic!("{id} is not in {}", log.display());
}

/// Each node has wrong bits in other messages, and one disk is lost at the same time.
#[test]
fn wrong_bits_everywhere_and_a_lost_log_lose_nothing() {
    let mut cluster = Cluster::start();
    // Each node asks the sink about the sender once, so do that before the sink stops.
    for node in 1..=3 {
        send(&cluster, node, &format!("first-{node}"));
    }
    // A message that the sink has not yet acknowledged when it stops would arrive twice.
    wait_for_queue(&cluster, &[]);
    process::signal(cluster.file.sink.pid, Signal::STOP);
    let ids: Vec<String> = (0..24).map(|n| format!("queued-{n:02}")).collect();
    for (node, id) in (0..3).cycle().zip(&ids) {
        send(&cluster, node + 1, id);
    }
    let_logs_confirm();
    (1..=3).for_each(|node| cluster.kill(node));
    process::signal(cluster.file.sink.pid, Signal::CONT);

    let log = |node: u64| cluster.node_dir(node).join("data/log");
    for (node, id) in [1, 2].into_iter().cycle().zip(&ids) {
        damage(&log(node), id);
    }
    fs::remove_dir_all(log(3)).unwrap();
    // No earlier attempt can still be running, because all nodes are dead.
    (1..=3).for_each(|node| cluster.configure(node, "takeover_grace = \"1s\""));
    (1..=3).for_each(|node| cluster.restart(node));

    let mut maildir = cluster.maildir();
    wait_for("all mail", ARRIVAL, || {
        let counts = maildir.counts();
        ids.iter().all(|id| counts.contains_key(id)).then_some(())
    });
    let repairs = [1, 2].map(|node| cluster.figure(node, "ppsw_log_repairs_total", ""));
    println!("repaired by nodes 1 and 2: {repairs:?}");
    for node in 1..=3 {
        assert!(process::exists(cluster.node(node).pid), "node {node} ended");
    }
    // The machine without its log has a new number.
    cluster.renumber(3, 4);
    (1..=4).filter(|node| *node != 3).for_each(|node| cluster.wait_ready(node));
    let twice: Vec<_> = maildir.counts().into_iter().filter(|(_, count)| *count > 1).collect();
    assert_eq!(twice, []);
}

/// Damages the first byte of an entry of the control group, which says whether it is a membership
/// (docs/internals/log-format.md §2).
fn damage_control_entry(log: &Path, index: u64) {
    const HEADER: usize = 40;
    let file = log.join("0000000000000001.seg");
    let mut bytes = fs::read(&file).unwrap();
    let number = |at: usize, length: usize| {
        bytes[at..at + length].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    };
    let mut at = 64;
    // Kind, group and index of the record.
    while (number(at + 16, 1), number(at + 20, 4), number(at + 32, 8)) != (1, 0, index) {
        at = (at + HEADER + number(at + 4, 4) as usize).next_multiple_of(8);
    }
    bytes[at + HEADER] ^= 0x70;
    fs::write(&file, bytes).unwrap();
}

/// No node can start its control group before another one has sent it an entry.
#[test]
fn nodes_that_all_wait_for_an_entry_repair_each_other() {
    let mut cluster = Cluster::start();
    let_logs_confirm();
    (1..=3).for_each(|node| cluster.kill(node));
    for node in 1..=3 {
        damage_control_entry(&cluster.node_dir(node).join("data/log"), 4 + 2 * node);
    }
    (1..=3).for_each(|node| cluster.restart(node));
    for node in 1..=3 {
        cluster.wait_ready(node);
        let told = fs::read_to_string(cluster.process_log(node)).unwrap();
        assert!(told.contains("got a damaged entry from another node"), "{told}");
    }
}

/// No member sends entries to a removed node, so its wait would never end.
#[test]
fn removed_node_does_not_wait_for_an_entry() {
    let mut cluster = Cluster::start();
    let_logs_confirm();
    cluster.kill(3);
    damage_control_entry(&cluster.node_dir(3).join("data/log"), 10);
    let text = wait_for("the removal", PATIENCE, || {
        let (code, text) = cluster.ctl(&["node", "remove", "3", "--force", "--reason", "damaged"]);
        (code == 0).then_some(text)
    });
    assert!(text.contains("ppswctl ca rotate"), "{text}");
    cluster.restart(3);
    assert_eq!(cluster.wait_end(3), Some(77));
}

/// Node 1 was down when the message arrived, so node 2 has its only intact copy.
#[test]
fn node_with_the_last_copy_is_removed_only_on_an_explicit_order() {
    let mut cluster = Cluster::start();
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[3]);
    cluster.kill(1);
    send(&cluster, 3, "the only one");
    backlog.add(&cluster, &[3]);
    let queued = cluster.ctl_json(&["queue", "list"]);
    let_logs_confirm();
    [2, 3].into_iter().for_each(|node| cluster.kill(node));
    damage(&cluster.node_dir(3).join("data/log"), "the only one");
    fs::remove_dir_all(cluster.node_dir(3).join("data/sled")).unwrap();
    [1, 3].into_iter().for_each(|node| cluster.restart(node));
    wait_for_status(&cluster, "of partition 3, and waits for node 2");

    let remove = ["node", "remove", "2", "--force", "--reason", "dead"];
    wait_for("a refusal that names the entry", PATIENCE, || {
        let (code, text) = cluster.ctl(&remove);
        assert_ne!(code, 0, "{text}");
        (text.contains("--give-up-entries") && text.contains("of partition 3")).then_some(())
    });
    let (code, text) = cluster.ctl(&[&remove[..], &["--give-up-entries"]].concat());
    assert!(code == 0 && text.contains("a new message may be lost"), "{text}");
    let earlier = queued[0]["id"].as_str().unwrap();
    wait_for_status(&cluster, &format!("may be delivered again: {earlier}"));
    backlog.add(&cluster, &[1, 3]);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn node_without_its_log_waits_for_a_majority_and_says_so() {
    let mut cluster = Cluster::start();
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1, 2, 3]);
    (1..=3).for_each(|node| cluster.kill(node));
    fs::remove_dir_all(cluster.node_dir(1).join("data/log")).unwrap();
    cluster.restart(1);
    wait_for_status(&cluster, "node 1 cannot use its log, and waits to rejoin");
    cluster.restart(3);
    wait_for_status(&cluster, "also: node 1 cannot use its log");
    // `ppswctl` tries node 1 first, and must go on to a node that can answer.
    let (_, text) = cluster.ctl(&["queue", "list"]);
    assert!(text.contains("b@example.org"), "{text}");
    // An earlier version gave up after 30 s.
    std::thread::sleep(Duration::from_secs(32));

    cluster.restart(2);
    cluster.renumber(1, 4);
    backlog.add(&cluster, &[4]);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn old_copy_of_the_data_ends_the_node() {
    let mut cluster = Cluster::start();
    let (data, old) = (cluster.node_dir(2).join("data"), cluster.dir().join("old"));
    let copy = |from: &Path, to: &Path| {
        let _ = fs::remove_dir_all(to);
        assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };
    cluster.kill(2);
    copy(&data, &old);
    cluster.restart(2);
    cluster.wait_ready(2);
    send(&cluster, 2, "after the copy");
    cluster.kill(2);
    copy(&old, &data);

    cluster.restart(2);
    assert_eq!(cluster.wait_end(2), Some(DAMAGED));
    let told = fs::read_to_string(cluster.process_log(2)).unwrap();
    let last = told.lines().last().unwrap();
    println!("{last}");
    assert!(last.contains("old copy") && last.contains("ppswd rejoin"), "{last}");

    // The next start treats the log like a damaged one.
    cluster.restart(2);
    cluster.renumber(2, 4);
    wait_for("node 2 to return as node 4", PATIENCE, || {
        let status = cluster.ctl_json(&["status"]);
        let nodes = status["nodes"].as_array().unwrap();
        nodes.iter().any(|node| node["id"] == 4 && node["state"] == "up").then_some(())
    });
}
