//! Mail that has outlived its retry rule through no fault of its next hop gets further attempts.

use std::{thread::sleep, time::Duration};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops::{add_to_zone, queue, retry},
    wait_for,
};

use super::sampled::{BACKLOG, backlog, failures};

#[test]
fn overdue_mail_is_retried_after_an_outage() {
    let mut cluster = Cluster::start();
    backlog(&mut cluster);
    for node in 1..=3 {
        cluster.kill(node);
        cluster.configure(node, "retry = \"F,15s,1s\"");
    }
    sleep(Duration::from_secs(15));
    (1..=3).for_each(|node| cluster.restart(node));
    (1..=3).for_each(|node| cluster.wait_ready(node));
    wait_for("further attempts", PATIENCE, || {
        // The next attempts were planned by the default rule. Repeated, because leaders may still change.
        cluster.ctl(&["queue", "retry", "--all"]);
        let count = queue(&cluster).iter().filter(|one| one.attempts > 2).count();
        (count == BACKLOG).then_some(())
    });
    assert_eq!(failures(&cluster), 0);
    wait_for("the expiry", PATIENCE, || (failures(&cluster) >= BACKLOG).then_some(()));
}

#[test]
fn overdue_mail_is_retried_after_a_suspension_a_hold_or_a_lock() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    cluster.kill(1);
    cluster.configure(1, "retry = \"F,10s,5s\"");
    cluster.restart(1);
    cluster.wait_ready(1);
    add_to_zone(&cluster, "a MX 10 sink.example.org.\n", "a");
    cluster.kill_sink();
    let content = b"From: spqr1@cam.ac.uk\r\nSubject: x\r\n\r\nx\r\n";
    for to in ["suspended@a.example.org", "held@example.org"] {
        send_message(cluster.node(1).smart, "spqr1@cam.ac.uk", &[to], content).unwrap();
    }
    let mut client = ppsw_tests::client::Client::connect_tls(cluster.node(1).submissions).unwrap();
    client.ehlo().unwrap();
    client.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
    client.send("spqr1@cam.ac.uk", &["locked@example.org"], content).unwrap().want(250).unwrap();
    cluster.ctl_json(&["suspend", "a.example.org", "--reason", "a test"]);
    cluster.ctl_json(&["queue", "hold", "--recipient", "held@example.org", "--reason", "a test"]);
    cluster.ctl_json(&["user", "lock", "spqr1", "--reason", "a test"]);
    sleep(Duration::from_secs(12));

    cluster.ctl_json(&["queue", "release", "--recipient", "held@example.org"]);
    cluster.ctl_json(&["resume", "a.example.org"]);
    cluster.ctl_json(&["user", "unlock", "spqr1"]);
    let list = wait_for("an attempt after each pause", PATIENCE, || {
        retry(&cluster);
        let waiting = queue(&cluster);
        assert_eq!(waiting.len(), 3, "mail has expired at its first attempt: {waiting:?}");
        let is_paused = |error: &str| error.contains("suspended by") || error.contains("is locked");
        let were_tried = waiting.iter().all(|it| !is_paused(&it.last_error));
        were_tried.then(|| cluster.ctl_json(&["queue", "list"]))
    });
    for message in list.as_array().unwrap() {
        assert_eq!(message["not_before_reason"], "it has been suspended, held or locked");
    }
    assert_eq!(failures(&cluster), 0);
    wait_for("the expiry", PATIENCE, || (failures(&cluster) >= 3).then_some(()));
}
