//! `ppswctl log` tells what became of messages, also after a failover, after a rotation, and while
//! the node that received them is down.

use std::{fs, process::Command};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    poll, wait_for,
};
use serde_json::{Value, json};

use crate::user_scale::curl;

const SENDER: &str = "sender@example.org";

fn send(cluster: &Cluster, node: u64, recipients: &[&str]) {
    let content = b"Subject: x\r\n\r\nx\r\n";
    send_message(cluster.node(node).smart, SENDER, recipients, content).unwrap();
}

fn find(cluster: &Cluster, conditions: &[&str]) -> Vec<Value> {
    cluster.ctl_json(&[&["log"], conditions].concat()).as_array().unwrap().clone()
}

/// Waits until exactly one message matches, and its recipients have these states.
fn expect(cluster: &Cluster, conditions: &[&str], states: &[(&str, &str)]) -> Value {
    let expected: Vec<Value> = states.iter().map(|(a, state)| json!([a, state])).collect();
    let mut last = Vec::new();
    let found = poll(PATIENCE, || {
        last = find(cluster, conditions);
        let recipients = last.first().and_then(|message| message["recipients"].as_array());
        let shown: Vec<Value> =
            recipients.into_iter().flatten().map(|r| json!([r["address"], r["state"]])).collect();
        (last.len() == 1 && shown == expected).then(|| last.remove(0))
    });
    found.unwrap_or_else(|| panic!("{conditions:?}: expected {expected:?}, found {last:#?}"))
}

fn id_of(message: &Value) -> String {
    message["id"].as_str().unwrap().to_owned()
}

#[test]
fn log_tells_what_became_of_messages() {
    let mut cluster = Cluster::start();
    all_ends_are_told(&cluster);
    rotated_logs_are_searched(&cluster);
    failover_in_the_middle(&mut cluster);
}

#[test]
#[ignore = "needs curl"]
fn messages_are_found_in_the_files_that_a_node_has_rotated() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    cluster.terminate(1);
    cluster.configure(1, "log_max_bytes = 1048576");
    cluster.restart(1);
    cluster.wait_ready(1);
    send(&cluster, 1, &["early@example.org"]);
    let (conditions, states) =
        (["--recipient", "early@example.org"], [("early@example.org", "delivered")]);
    let early = expect(&cluster, &conditions, &states);

    let many: Vec<String> = (0..40).map(|n| format!("later{n}@example.org")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    let log = cluster.node_dir(1).join("log");
    wait_for("two rotations", PATIENCE, || {
        send(&cluster, 1, &many);
        log.join("events.jsonl.2").exists().then_some(())
    });
    assert!(!fs::read_to_string(log.join("events.jsonl")).unwrap_or_default().contains("early@"));
    assert_eq!(expect(&cluster, &conditions, &states), early);

    let form = format!("user=spqr9&password={}", cluster.password("spqr9"));
    curl(&cluster, "spqr9", "/manage/sign-in", &["-d", &form]);
    let page = curl(&cluster, "spqr9", "/manage/helpdesk?recipient=early@example.org", &[]);
    assert!(page.contains(SENDER), "{page}");
}

fn all_ends_are_told(cluster: &Cluster) {
    // A user submits a message.
    let mut client = Client::connect(cluster.node(1).submission).unwrap();
    client.ehlo().unwrap();
    client.start_tls().unwrap();
    client.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
    let content = b"Subject: x\r\nMessage-ID: <one@hermes>\r\n\r\nx\r\n";
    let reply = client.send("spqr1@hermes.cam.ac.uk", &["Anna@Example.org"], content).unwrap();
    assert_eq!(reply.code, 250, "{reply:?}");
    client.quit();
    let delivered = [("Anna@Example.org", "delivered")];
    let found = expect(cluster, &["--user", "spqr1"], &delivered);
    assert_eq!(
        (&found["user"], &found["sender"]),
        (&json!("spqr1"), &json!("spqr1@hermes.cam.ac.uk"))
    );
    let recipient = &found["recipients"][0];
    assert!(recipient["reply"].as_str().unwrap().starts_with("250"), "{found}");
    let (time, host) = (recipient["time"].as_str().unwrap(), recipient["host"].as_str().unwrap());
    assert!(!host.is_empty() && time >= found["received"].as_str().unwrap(), "{found}");
    let id = id_of(&found);
    for conditions in [
        &["--id", &*id][..],
        &["--recipient", "anna@example.org", "--since", "1h"],
        &["--recipient", "anna@*", "--client", "127.0.0.0/8", "--user", "SPQR*"],
        &["--sender", "@hermes.cam.ac.uk", "--message-id", "<one@hermes>"],
    ] {
        assert_eq!(find(cluster, conditions), std::slice::from_ref(&found), "{conditions:?}");
    }
    for conditions in
        [&["--user", "spqr2"][..], &["--id", &id, "--recipient", "b@x.org"], &["--until", "1h"]]
    {
        assert_eq!(find(cluster, conditions), [] as [Value; 0], "{conditions:?}");
    }
    // The queue knows how the message ended.
    let (code, text) = cluster.ctl(&["queue", "show", &id]);
    let end = format!("delivered to Anna@Example.org at {time} by host {host}: 250");
    assert!(code == 0 && text.contains(&end), "{code} {text}");
    assert_eq!(cluster.ctl_json(&["queue", "show", &id]), found);
    let (code, text) = cluster.ctl(&["queue", "show", "1vN3kq-000001-02"]);
    assert!(code == 1 && text.contains("no message 1vN3kq-000001-02 in the queue"), "{text}");

    // One recipient waits, one is bounced, and an alias leads to two others.
    let fellows = "fellows@botolph.cam.ac.uk";
    send(cluster, 2, &["defer1@example.org", "fail1@example.org", fellows]);
    let states = [
        ("defer1@example.org", "deferred"),
        ("fail1@example.org", "bounced"),
        (fellows, "delivered"),
    ];
    let found = expect(cluster, &["--recipient", "defer1@example.org"], &states);
    assert_eq!(found["recipients"][2]["led_to"].as_array().unwrap().len(), 2, "{found}");
    assert!(found["recipients"][1]["reply"].as_str().unwrap().contains(" 550"), "{found}");
    let id = id_of(&found);
    let to_a_fellow = ["--sender", SENDER, "--recipient", "spqr2@hermes.cam.ac.uk"];
    assert_eq!(find(cluster, &to_a_fellow)[0]["id"], *id);
    let bounce = expect(cluster, &["--sender", "<>"], &[(SENDER, "delivered")]);
    assert_eq!(bounce["about"], *id);
    let (code, text) = cluster.ctl(&["queue", "hold", &id]);
    assert_eq!(code, 0, "{text}");
    let held = [("defer1@example.org", "held"), states[1], states[2]];
    expect(cluster, &["--id", &id], &held);
    let drop = ["queue", "drop", &id, "--reason", "a test"];
    assert_eq!(cluster.ctl(&drop).0, 0);
    let dropped = [("defer1@example.org", "bounced"), states[1], states[2]];
    let found = expect(cluster, &["--id", &id], &dropped);
    assert_eq!(found["recipients"][0]["reply"], "dropped by admin: a test");
    let (code, text) = cluster.ctl(&["--viewer", "log", "--id", &id]);
    for expected in
        ["received from", "deferred: defer1@example.org by host", "held by admin", ": 451"]
    {
        assert!(code == 0 && text.contains(expected), "{expected}: {text}");
    }
}

fn rotated_logs_are_searched(cluster: &Cluster) {
    let conditions = ["--user", "spqr1"];
    let before = find(cluster, &conditions);
    for log in ["events.jsonl", "mainlog"] {
        let path = cluster.node_dir(1).join("log").join(log);
        let rotated = path.with_file_name(format!("{log}.2"));
        fs::rename(&path, &rotated).unwrap();
        assert!(Command::new("gzip").arg(&rotated).status().unwrap().success());
    }
    assert_eq!(find(cluster, &conditions), before);
    let odd = cluster.node_dir(1).join("log/events.jsonl.3.xz");
    fs::write(&odd, b"\xfd7zXZ").unwrap();
    let (code, text) = cluster.ctl(&["log", "--user", "spqr1"]);
    assert!(code == 0 && text.contains("events.jsonl.3.xz was not searched"), "{text}");
    fs::remove_file(odd).unwrap();
}

fn failover_in_the_middle(cluster: &mut Cluster) {
    send(cluster, 2, &["before@example.org"]);
    let before = [("before@example.org", "delivered")];
    let known = expect(cluster, &["--recipient", "before@example.org"], &before);
    cluster.kill_sink();
    send(cluster, 2, &["later@example.org"]);
    let later = ["--recipient", "later@example.org"];
    let waiting = expect(cluster, &later, &[("later@example.org", "deferred")]);
    cluster.kill(2);

    // The replicas know the same of what the dead node received and delivered.
    let found = expect(cluster, &["--recipient", "before@example.org"], &before);
    for field in ["id", "sender", "user"] {
        assert_eq!(found[field], known[field], "{field}");
    }
    for field in ["host", "reply"] {
        assert_eq!(found["recipients"][0][field], known["recipients"][0][field], "{field}");
    }
    let (code, text) = cluster.ctl(&["log", "--recipient", "before@example.org"]);
    assert!(code == 0 && !text.contains("was not searched"), "{text}");
    let (code, text) = cluster.ctl(&["log", "--since", "30d", "--recipient", "before@example.org"]);
    assert!(code == 0 && text.contains("mail log of node 2 was not searched"), "{text}");
    // Until another node leads partition 2, `queue show` says that it is unknown.
    wait_for("another leader", PATIENCE, || {
        let (code, text) = cluster.ctl(&["queue", "show", &id_of(&known)]);
        assert!(text.contains("delivered to before@example.org at"), "{code} {text}");
        (code == 0).then_some(())
    });

    // Another node delivers what waited. When node 2 is back, both logs tell the story.
    cluster.restart_sink();
    let id = id_of(&waiting);
    wait_for("another node to deliver it", PATIENCE, || {
        cluster.ctl(&["queue", "retry", &id]);
        (find(cluster, &later)[0]["recipients"][0]["state"] == "delivered").then_some(())
    });
    cluster.restart(2);
    cluster.wait_ready(2);
    expect(cluster, &later, &[("later@example.org", "delivered")]);
    let (_, text) = cluster.ctl(&["log", "--id", &id]);
    let line = |event: &str| text.lines().find(|line| line.contains(event)).unwrap();
    assert!(line(" received from").contains(" node-2 "), "{text}");
    let delivery = line(" delivered to later@example.org");
    assert!([" node-1 ", " node-3 "].iter().any(|node| delivery.contains(node)), "{text}");
}
