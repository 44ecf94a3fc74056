//! Operators hold, redirect, bounce, drop and release queued messages on a real cluster.

use std::{collections::BTreeMap, path::Path, process::Command};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    report,
    sink::field,
    wait_for,
};
use serde_json::Value;

/// Length of a time such as `2026-11-23 20:00:00 +0000`.
const TIME_BYTES: usize = 25;

/// Queues a message with two recipients at a node. Returns its id.
fn send(cluster: &Cluster, node: u64) -> String {
    let recipients = [format!("a{node}@example.org"), format!("b{node}@example.org")];
    let body = format!("Subject: by node {node}\r\n\r\nx\r\n");
    send_message(cluster.node(node).smart, "sender@example.org", &recipients, body.as_bytes())
        .unwrap();
    let list = cluster.ctl_json(&["queue", "list", "--recipient", &recipients[0]]);
    list[0]["id"].as_str().unwrap().to_owned()
}

/// The state of each message, by id.
fn states(cluster: &Cluster) -> BTreeMap<String, String> {
    let list = cluster.ctl_json(&["queue", "list"]);
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    list.as_array().unwrap().iter().map(|m| (text(&m["id"]), text(&m["state"]))).collect()
}

#[test]
#[ignore = "needs Exim, Perl and Python"]
fn operators_can_change_queued_messages() {
    let mut cluster = Cluster::start();
    cluster.kill_sink();
    let ids: Vec<String> = (1..=3).map(|node| send(&cluster, node)).collect();
    wait_for("all to be tried", PATIENCE, || {
        let list = cluster.ctl_json(&["queue", "list", "--state", "deferred"]);
        (list.as_array()?.len() == 3).then_some(())
    });

    // These commands are refused with a reason.
    for (arguments, expected) in [
        (&["--viewer", "queue", "hold", "--all"][..], "viewer"),
        (&["queue", "hold"], "--all"),
        (&["queue", "drop", "--domain", "example.org"], "--reason"),
        (&["queue", "bounce", ids[0].as_str()], "--reason"),
        (&["queue", "redirect", "--all", "--to", "nowhere", "--reason", "x"], "--to"),
        (&["queue", "retry", "nonsense"], "expected a message id"),
        (&["queue", "release", ids[0].as_str()], "it is not held"),
        (&["queue", "retry", "1vN3kq-000001-02"], "not in the queue"),
    ] {
        let (code, text) = cluster.ctl(arguments);
        assert!(code == 1 && text.contains(expected), "{arguments:?}: {code} {text}");
    }

    // A hold applies on all nodes, and survives the death of the leader.
    let held = cluster.ctl_json(&["queue", "hold", "--domain", "EXAMPLE.org"]);
    assert_eq!((&held["done"], held["messages"].as_array().unwrap().len()), (&"held".into(), 3));
    for id in &ids {
        assert_eq!(states(&cluster)[id], "held");
    }
    let age = |state| cluster.figure(1, "ppsw_queue_oldest_age_seconds", state);
    wait_for("the age of the held message", PATIENCE, || {
        (age("held")? > 0.0 && age("queued")? == 0.0).then_some(())
    });
    cluster.kill(2);
    wait_for("another to lead what node 2 led", PATIENCE, || {
        (cluster.ctl(&["queue", "list"]).0 == 0).then_some(())
    });
    assert_eq!(states(&cluster)[&ids[1]], "held");

    // A missing node is no error if other nodes lead all partitions. It is an error if the command
    // names that node.
    let redirect = ["queue", "redirect", "--recipient", "a1@*", "--to", "moved@example.org"];
    let (code, text) = cluster.ctl(&[&redirect[..], &["--reason", "moved"]].concat());
    let done = text.contains("1 message redirected, 0 refused");
    assert!(code == 0 && done && !text.contains("did not answer"), "{code} {text}");
    let (code, text) = cluster.ctl(&["queue", "hold", "--node", "2"]);
    assert!(code == 1 && text.contains("node 2 did not answer"), "{code} {text}");
    cluster.restart(2);
    cluster.wait_ready(2);
    let (code, text) =
        cluster.ctl(&["queue", "drop", "--recipient", "b3@example.org", "--reason", "spam"]);
    assert!(code == 0 && text.contains(&format!("{}: dropped, 1 recipient", ids[2])), "{text}");
    // The partition may be moving back to node 2 at this moment.
    let bounced = wait_for("the bounce", PATIENCE, || {
        let (code, text) = cluster.ctl(&["queue", "bounce", ids[1].as_str(), "--reason", "old"]);
        (code == 0).then_some(text)
    });
    assert!(bounced.contains(&format!("{}: bounced, 2 recipients", ids[1])), "{bounced}");

    cluster.restart_sink();
    let released = cluster.ctl_json(&["queue", "release", ids[0].as_str(), ids[2].as_str()]);
    assert_eq!(released["messages"].as_array().unwrap().len(), 2, "{released}");
    // The first attempt for the bounce failed, and the next would follow after 15 minutes.
    wait_for("the bounce to be tried again", PATIENCE, || {
        let (code, text) = cluster.ctl(&["queue", "retry", "--sender", "<>"]);
        let done = text.contains("1 message retried") || states(&cluster).is_empty();
        (code == 0 && done).then_some(())
    });
    let mut maildir = cluster.maildir();
    let expected = ["a3@example.org", "b1@example.org", "moved@example.org", "sender@example.org"];
    wait_for("what is left", PATIENCE, || {
        let mut recipients: Vec<String> =
            maildir.messages().flat_map(|filed| filed.recipients.clone()).collect();
        recipients.sort();
        (recipients == expected).then_some(())
    });
    let bounce = maildir.messages().find(|filed| filed.recipients == ["sender@example.org"]);
    let content = &bounce.unwrap().content;
    assert!(field(content, "Subject").unwrap().contains("failed"), "{content:?}");
    let report = report::read(content);
    assert_eq!(report.original, "message/rfc822");
    let of = |fields| (report::value(fields, "final-recipient"), report::value(fields, "action"));
    let told: Vec<(&str, &str)> = report.recipients.iter().map(|fields| of(fields)).collect();
    assert_eq!(told, [("rfc822; a2@example.org", "failed"), ("rfc822; b2@example.org", "failed")]);
    wait_for("an empty queue", PATIENCE, || states(&cluster).is_empty().then_some(()));

    // The log contains a line for each change.
    let logs: String = (1..=3)
        .map(|node| std::fs::read_to_string(cluster.node_dir(node).join("log/mainlog")).unwrap())
        .collect();
    for (id, rest) in [
        (&ids[0], "redirected by admin for a1@example.org to moved@example.org: moved"),
        (&ids[1], "held by admin"),
        (&ids[1], "bounced by admin for a2@example.org b2@example.org: old"),
        (&ids[2], "dropped by admin for b3@example.org: spam"),
        (&ids[2], "released by admin"),
    ] {
        assert!(logs.contains(&format!("{id} {rest}")), "{rest}: {logs}");
    }
    exim_tools_read_the_log(&cluster, &logs, &ids);
}

/// `exigrep` must find all lines of a message, and `eximstats` must count four messages, including
/// the bounce.
fn exim_tools_read_the_log(cluster: &Cluster, logs: &str, ids: &[String]) {
    let mut lines: Vec<&str> = logs.lines().collect();
    // Sort only by time, so that lines of one node within a second keep their order.
    lines.sort_by_key(|line| line.get(..TIME_BYTES));
    let path = cluster.dir().join("mainlog");
    std::fs::write(&path, lines.join("\n") + "\n").unwrap();
    let run = |program: &str, arguments: &[&str]| {
        let program =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/exim/usr/sbin").join(program);
        let output = Command::new("perl").arg(program).args(arguments).arg(&path).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    for id in ids {
        let found = run("exigrep", &[id]);
        // exigrep also finds the bounce of the message.
        let own = format!(" {id} ");
        let of_message = |line: &&str| line.contains(&own);
        let found: Vec<&str> = found.lines().filter(of_message).collect();
        let expected: Vec<&str> = lines.iter().copied().filter(of_message).collect();
        assert!(expected.len() > 3 && found == expected, "{found:#?}, expected {expected:#?}");
    }
    let statistics = run("eximstats", &[]);
    let numbers = |row: &str| -> Vec<String> {
        let line = statistics.lines().find(|line| line.trim_start().starts_with(row));
        line.unwrap().split_whitespace().skip(1).map(str::to_owned).collect()
    };
    assert_eq!(numbers("Received")[1], "4", "{statistics}");
    assert_eq!(numbers("Delivered")[2], "4", "{statistics}");
    println!("{}", statistics.lines().take(12).collect::<Vec<_>>().join("\n"));
}
