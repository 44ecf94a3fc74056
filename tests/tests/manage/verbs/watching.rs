//! Cases of the verbs that show what happens, and what has happened.

use std::process::Output;

use ppsw_tests::{client::Client, cluster::PATIENCE, wait_for};
use serde_json::Value;

use super::stage::{Form, Stage, said};

pub(crate) fn log(stage: &mut Stage) {
    if stage.lacks_features() {
        // Nodes of the released version cannot search.
        return;
    }
    // Earlier cases have dropped this message.
    let id = stage.names["id3"].clone();
    let words =
        [&*id, "received from", "dropped by admin for a3@example.org, b3@example.org: spam"];
    stage.human(0, &["log", "--id", &id], &words);
    let fields =
        ["id", "sender", "user", "client", "message_id", "about", "received", "recipients"];
    let found = stage.json(0, &["log", "--recipient", "a3@example.org"], &fields);
    assert_eq!(found[0]["recipients"][0]["state"], "bounced", "{found}");
    stage.human(0, &["log", "--user", "nobody"], &["no message matches"]);
    stage.human(1, &["log", "--id", "nonsense"], &["expected a message id like"]);
    stage.human(2, &["log", "--since", "yesterday"], &["expected a past duration like 2h"]);
}

pub(crate) fn top(stage: &mut Stage) {
    let once = ["top", "--count", "1"];
    stage.human(0, &once, &[" in the queue", "node 1 up", "node 3 up"]);
    let top = stage.json(0, &once, &["time", "cluster", "nodes", "partitions", "control", "queue"]);
    assert_eq!(top["nodes"].as_array().unwrap().len(), 3, "{top}");
}

pub(crate) fn events(stage: &mut Stage) {
    let since = ["events", "--since", "1h", "--for", "1s"];
    stage.human(0, &since, &["node-1", "leader"]);
    let output = stage.run(&[&since[..], &["--json"]].concat());
    let all = lines(&output.stdout, &["time", "node", "event"]);
    let leads = |node: u64| all.iter().any(|e| e["event"] == "leader" && e["node"] == node);
    assert!((1..=3).all(leads), "{all:?}");
    all.iter().for_each(|event| stage.note_fields(&since, event));
}

pub(crate) fn trace(stage: &mut Stage) {
    let one = ["trace", "--in", "--count", "1", "--for", "1m"];
    let text = said(&traced(stage, &one));
    assert!(text.contains("node-1 in "), "{text}");
    stage.note(&one, Form::Human);
    let output = traced(stage, &[&one[..], &["--json"]].concat());
    let fields = ["time", "node", "direction", "session", "peer", "host", "way", "text"];
    let all = lines(&output.stdout, &fields);
    assert_eq!(all.len(), 1, "{output:?}");
    stage.note_fields(&one, &all[0]);
}

/// Runs a trace while clients connect, until it ends by itself. Returns its output.
fn traced(stage: &Stage, arguments: &[&str]) -> Output {
    let mut trace = stage.start(arguments);
    wait_for("the trace's end", PATIENCE, || {
        let mut client = Client::connect(stage.cluster.node(1).smart).unwrap();
        client.ehlo().unwrap();
        client.quit();
        trace.try_wait().unwrap()
    });
    let output = trace.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output
}

/// Parses one JSON object per line. Each must have all `fields`.
fn lines(output: &[u8], fields: &[&str]) -> Vec<Value> {
    let text = String::from_utf8_lossy(output);
    let all: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for field in fields {
        assert!(all.iter().all(|object| object.get(field).is_some()), "{field}: {all:?}");
    }
    all
}

pub(crate) fn clients_list(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    // Earlier cases have sent mail from this machine.
    let list = ["clients", "list"];
    stage.human(0, &list, &["127.0.0.0/24", "unknown users"]);
    let fields = ["client", "domain", "reputation", "accepted", "spam", "unknown_users"];
    stage.json(0, &[&list[..], &["--client", "127.0.0.1"]].concat(), &fields);
    assert_eq!(stage.run(&["clients"]).status.code(), Some(0));
}

pub(crate) fn destination_show(stage: &mut Stage) {
    destination(stage, "show");
}

pub(crate) fn destination_forget(stage: &mut Stage) {
    destination(stage, "forget");
}

fn destination(stage: &Stage, verb: &str) {
    if stage.predates_0_4() {
        return;
    }
    let command = ["destination", verb, "none.example"];
    stage.human(0, &command, &["remembers no trouble"]);
    stage.json(0, &command, &["remembered", "omitted", "silent"]);
}

pub(crate) fn clients_forget(stage: &mut Stage) {
    if stage.lacks_features() {
        return;
    }
    let forgotten = stage.json(0, &["clients", "forget", "127.0.0.1"], &["client"]);
    assert_eq!(forgotten["client"], "127.0.0.0/24");
    stage.human(0, &["clients", "forget", "2001:db8::/32"], &["2001:db8::/32 has no reputation"]);
    stage.human(1, &["clients", "forget", "host"], &["expected NETWORK with an address"]);
}
