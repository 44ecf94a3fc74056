//! A cluster without a majority never reports an unknown queue as empty, and refuses mail at once.

use std::time::{Duration, Instant};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE, UNKNOWN, http_get},
    patient, wait_for,
};
use serde_json::{Value, json};

/// Runs `ppswctl`, and returns its exit code, standard output and standard error.
fn run(cluster: &Cluster, arguments: &[&str]) -> (i32, String, String) {
    let output = cluster.run_ctl(arguments);
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Runs a command that has to name all partitions as unknown. Returns its output.
fn unknown(cluster: &Cluster, arguments: &[&str]) -> String {
    let (code, output, errors) = run(cluster, arguments);
    assert_eq!(code, UNKNOWN, "{arguments:?}: {output}{errors}");
    for partition in 1..=3 {
        let text = format!("partition {partition} has no majority: nodes 1, 3 are down");
        assert!(errors.contains(&text), "{arguments:?}: {errors}");
    }
    output
}

fn unknown_json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&unknown(cluster, &[&["--json"], arguments].concat())).unwrap()
}

/// Queues a message at each node, of which one is held. Returns their ids.
fn fill(cluster: &mut Cluster) -> Vec<String> {
    cluster.kill_sink();
    for node in 1..=3 {
        let to = [format!("b{node}@example.org")];
        send_message(
            cluster.node(node).smart,
            "a@example.org",
            &to,
            b"Subject: x\r\n\r\nwaits\r\n",
        )
        .unwrap();
    }
    let list = wait_for("a first attempt for all messages", PATIENCE, || {
        let list = cluster.ctl_json(&["queue", "list", "--state", "deferred"]);
        list.as_array().filter(|list| list.len() == 3).cloned()
    });
    let ids: Vec<String> =
        list.iter().map(|message| message["id"].as_str().unwrap().to_owned()).collect();
    assert_eq!(cluster.ctl(&["queue", "hold", &ids[0]]).0, 0);
    // One of the three copies may be a moment behind.
    std::thread::sleep(patient(Duration::from_millis(500)));
    ids
}

#[test]
fn node_that_starts_alone_shows_its_copy_of_the_queue_as_unconfirmed() {
    let mut cluster = Cluster::start();
    let ids = fill(&mut cluster);
    (1..=3).for_each(|node| cluster.kill(node));
    // The node then has to read everything from its log.
    std::fs::remove_dir_all(cluster.node_dir(2).join("data/sled")).unwrap();
    cluster.restart(2);
    let http = cluster.node(2).http;
    let page = wait_for("the status page", PATIENCE, || http_get(http, "/")).1;
    assert!(page.contains("partition 1 has no majority: nodes 1, 3 are down"), "{page}");
    assert!(page.contains("3 of these messages are unconfirmed"), "{page}");
    assert!(!page.contains("The queue is empty") && !page.contains("Mail is flowing"), "{page}");
    let leaderless = cluster.figure(2, "ppsw_raft_leaderless", "");
    assert_eq!(leaderless, Some(4.0), "the control group and three partitions");

    let list = unknown_json(&cluster, &["queue", "list"]);
    let listed: Vec<&Value> = list.as_array().unwrap().iter().map(|m| &m["id"]).collect();
    assert_eq!(listed, ids.iter().collect::<Vec<_>>());
    for message in list.as_array().unwrap() {
        assert_eq!(message["unconfirmed"], true, "{message}");
        assert_eq!(message["recipients"][0]["state"], "deferred", "{message}");
    }
    assert_eq!(list[0]["state"], "held");
    assert!(unknown(&cluster, &["queue", "list"]).contains("*** unconfirmed ***"));
    assert!(unknown(&cluster, &["queue", "show", &ids[1]]).contains("(unconfirmed)"));
    let missing = unknown_json(&cluster, &["queue", "show", "1vN3kq-000001-02"]);
    assert_eq!(missing["code"], UNKNOWN, "{missing}");
    let summary = unknown_json(&cluster, &["queue", "summary"]);
    assert_eq!((&summary["messages"], &summary["unconfirmed"]), (&json!(3), &json!(3)));
    assert_eq!(summary["missing_partitions"], json!([1, 2, 3]));
    let (code, content, errors) = run(&cluster, &["queue", "cat", &ids[2]]);
    assert!(code == 0 && content.ends_with("waits\r\n"), "{content}");
    assert!(errors.contains("unconfirmed"), "{errors}");

    let status = unknown_json(&cluster, &["status"]);
    assert_eq!(status["nodes"].as_array().unwrap().len(), 3, "{status}");
    assert_eq!(
        (&status["control"]["leader"], &status["control"]["unknown"]),
        (&json!(null), &json!(true))
    );
    for partition in status["partitions"].as_array().unwrap() {
        assert_eq!((&partition["unknown"], &partition["messages"]), (&json!(true), &json!(1)));
    }
    assert!(unknown(&cluster, &["status"]).contains("1 unconfirmed"));
    assert!(unknown(&cluster, &["top", "--count", "1"]).contains("3 of them unconfirmed"));
    let (code, output, errors) = run(&cluster, &["queue", "release", &ids[0]]);
    assert!(code == 1 && output.contains("it may be in a partition that is unknown"), "{output}");
    assert!(errors.contains("Their messages were left out"), "{errors}");

    cluster.restart(1);
    cluster.restart(3);
    (1..=3).for_each(|node| cluster.wait_ready(node));
    let all_known = |arguments: &[&str]| {
        let (code, output, errors) = run(&cluster, arguments);
        assert!(code == 0 && errors.is_empty(), "{arguments:?}: {code} {output}{errors}");
        output
    };
    assert!(!all_known(&["queue", "list"]).contains("unconfirmed"));
    for arguments in [&["status"][..], &["top"], &["queue", "summary"], &["queue", "show", &ids[1]]]
    {
        all_known(arguments);
    }
    let list = cluster.ctl_json(&["queue", "list"]);
    assert!(list.as_array().unwrap().iter().all(|m| m["unconfirmed"] == false), "{list}");
    assert_eq!(list.as_array().unwrap().len(), 3);
    wait_for("the metric to follow", PATIENCE, || {
        (cluster.figure(2, "ppsw_raft_leaderless", "") == Some(0.0)).then_some(())
    });
}

#[test]
fn node_without_a_majority_refuses_mail_at_once() {
    let mut cluster = Cluster::start();
    let mut open = Client::connect(cluster.node(1).smart).unwrap();
    open.ehlo().unwrap();
    cluster.kill(2);
    cluster.kill(3);
    let connect = || {
        let mut client = Client::connect(cluster.node(1).smart).unwrap();
        client.ehlo().unwrap();
        client
    };
    wait_for("node 1 to miss the others", PATIENCE, || {
        (connect().command("MAIL FROM:<a@example.org>").unwrap().code == 451).then_some(())
    });
    let mut new = connect();
    for client in [&mut open, &mut new] {
        let begun = Instant::now();
        let reply = client.command("MAIL FROM:<a@example.org>").unwrap();
        assert!(reply.code == 451 && reply.text.starts_with("4.3.0"), "{reply:?}");
        assert!(begun.elapsed() < patient(Duration::from_secs(1)), "{:?}", begun.elapsed());
    }
    cluster.restart(2);
    wait_for("a majority", PATIENCE, || {
        let reply = open.command("MAIL FROM:<a@example.org>").unwrap();
        (reply.code == 250).then_some(())
    });
}
