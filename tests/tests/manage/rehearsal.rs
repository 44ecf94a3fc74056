//! Trying a policy on a cluster: directories that are not pushed, rejected mail in `ppswctl log`,
//! soft bounce, and the replay of the cluster's own logs.

use std::{fs, process::Command};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    hops::queue,
    process::program,
    wait_for,
};
use serde_json::{Value, json};

const CONTENT: &[u8] = b"From: a@example.org\r\nSubject: x\r\n\r\nx\r\n";
const USER: &str = "spqr1@hermes.cam.ac.uk";

/// Replaces the ACL for strangers by one that refuses in every stage.
const RULES: &str = r#"acl "picky" {
    connect { deny hosts="127.200.9.9"; accept }
    helo { deny helo-equals="bad.example"; accept }
    mail { deny senders="bad@example.org"; accept }
    rcpt { accept domains="hermes.cam.ac.uk"; deny message="Not here" }
    predata { deny senders="early@example.org"; accept }
    data { deny senders="late@example.org"; accept }
}
"#;

#[test]
fn policy_is_tried_before_and_after_its_push() {
    let cluster = Cluster::start();
    let dir = cluster.dir().join("new").display().to_string();
    let copied = Command::new("cp").arg("-r").arg(cluster.dir().join("config")).arg(&dir).status();
    assert!(copied.unwrap().success());
    let change = |file: &str, change: &dyn Fn(String) -> String| {
        let path = format!("{dir}/{file}");
        fs::write(&path, change(fs::read_to_string(&path).unwrap_or_default())).unwrap();
    };
    change("policy.kdl", &|policy| format!("{RULES}{policy}"));
    change("tables/addrparams", &|table| table.replace("acl=mx", "acl=picky"));
    change("domains/botolph.cam.ac.uk/aliases", &|table| table + "fresh: spqr1@hermes.cam.ac.uk\n");
    change("tests.kdl", &|_| "test \"no relaying\" to=\"a@example.com\" { reject }\n".to_owned());
    directory_is_explained(&cluster, &dir);
    cluster.ctl_json(&["tables", "push", &dir, "--reason", "a test"]);
    assert_eq!(cluster.ctl_json(&["tables", "diff", &dir])["files"], json!([]));
    cluster.confirm();
    rejections_are_found(&cluster);
    soft_bounce_keeps_mail(&cluster);
    own_logs_are_replayed(&cluster, &dir);
    soft_bounce_of_the_policy_is_not_said_to_end(&cluster, &dir);
}

fn directory_is_explained(cluster: &Cluster, dir: &str) {
    // A new cluster has to find out that all its nodes can do this.
    let diff = wait_for("a comparison", PATIENCE, || {
        let (code, text) = cluster.ctl(&["tables", "diff", dir]);
        (code == 0).then_some(text)
    });
    assert!(diff.contains("+ fresh spqr1@") && !diff.contains("tests.kdl"), "{diff}");
    let fresh = "fresh@botolph.cam.ac.uk";
    let commands = "EHLO x\nMAIL FROM:<late@example.org>\nRCPT TO:<a@example.com>\n\
                    RCPT TO:<spqr1@hermes.cam.ac.uk>\nDATA\nSubject: x\n\n.\nQUIT\n";
    let mut sessions = Vec::new();
    for mode in [&["--dir", dir][..], &["--dir", dir, "--offline"]] {
        let (code, text) = cluster.ctl(&[&["route", fresh], mode].concat());
        assert!(code == 0 && text.contains("=> spqr1@"), "{mode:?}: {text}");
        let ends = ["--client", "127.200.0.1", "--server", "127.10.1.1"];
        let (code, text) = cluster.session(&[&ends, mode].concat(), commands);
        assert!(code == 0 && text.contains("< 550 5.7.1 Not here"), "{mode:?}: {text}");
        let is_decision = |line: &&str| line.contains("=> ") || line.starts_with("< 5");
        sessions.push(text.lines().filter(is_decision).map(str::to_owned).collect::<Vec<_>>());
    }
    assert_eq!(sessions[0], sessions[1], "a node and the offline evaluation disagree");
    assert_eq!(cluster.ctl(&["route", fresh]).0, 2, "the directory has become active");
    let (code, text) = cluster.ctl(&["--viewer", "route", fresh, "--dir", dir]);
    assert!(code == 1 && text.contains("needs admin"), "{text}");
    let mut alone = Command::new(program("ppswctl"));
    let alone = alone.env("HOME", dir).args(["route", fresh, "--dir", dir]).output().unwrap();
    assert!(alone.status.success(), "{alone:?}");
}

fn stranger(cluster: &Cluster, node: u64) -> Client {
    let mut client = Client::connect_from([127, 200, 0, 1].into(), cluster.node(node).mx).unwrap();
    client.command("EHLO good.example").unwrap();
    client
}

/// Waits until the log has a refusal, and returns the last one.
fn refusal(cluster: &Cluster, conditions: &[&str]) -> Value {
    wait_for(&format!("a refusal with {conditions:?}"), PATIENCE, || {
        let found = cluster.ctl_json(&[&["log"], conditions].concat());
        found.as_array()?.iter().rfind(|entry| entry["id"].is_null()).cloned()
    })
}

fn rejections_are_found(cluster: &Cluster) {
    assert!(Client::connect_from([127, 200, 9, 9].into(), cluster.node(1).mx).is_err());
    let mut client = stranger(cluster, 2);
    assert_eq!(client.command("EHLO bad.example").unwrap().code, 550);
    assert_eq!(refusal(cluster, &["--client", "127.200.0.1"])["rejected"]["line"], 3);
    let both = [USER, "spqr2@hermes.cam.ac.uk"];
    for (sender, recipients) in
        [("bad", &both[..]), ("a", &["a@example.com"]), ("early", &both), ("late", &both)]
    {
        let reply = client.send(&format!("{sender}@example.org"), recipients, CONTENT).unwrap();
        assert_eq!(reply.code, 550, "{sender}");
    }
    for (conditions, stage, line) in [
        (&["--client", "127.200.9.9"][..], "connect", 2),
        (&["--sender", "bad@example.org"], "mail", 4),
        (&["--recipient", "A@example.com"], "rcpt", 5),
        (&["--sender", "early@*", "--rejected"], "predata", 6),
        (&["--recipient", both[1], "--sender", "late@example.org"], "data", 7),
    ] {
        let found = &refusal(cluster, conditions)["rejected"];
        assert_eq!((&found["stage"], &found["line"]), (&json!(stage), &json!(line)), "{found}");
    }
    let (_, text) = cluster.ctl(&["--viewer", "log", "--recipient", "a@example.com"]);
    assert!(text.contains("node-2 rejected at rcpt from"), "{text}");
    assert!(text.contains("policy.kdl:5: deny message=\"Not here\""), "{text}");
    for none in [&["--accepted"][..], &["--until", "1h"], &["--user", "spqr1"]] {
        assert_eq!(cluster.ctl_json(&[&["log"], none].concat()), json!([]), "{none:?}");
    }
    assert_eq!(cluster.ctl_json(&["log", "--limit", "2"]).as_array().unwrap().len(), 2);
}

fn soft_bounce_keeps_mail(cluster: &Cluster) {
    let wait_until = |on: bool| {
        wait_for("the metric of all nodes", PATIENCE, || {
            let left = |node| cluster.figure(node, "ppsw_soft_bounce_remaining_seconds", "");
            (1..=3).all(|node| left(node).is_some_and(|left| (left > 0.0) == on)).then_some(())
        });
    };
    cluster.ctl_json(&["soft-bounce", "--for", "24h"]);
    wait_until(true);
    assert!(cluster.ctl(&["status"]).1.contains("soft bounce is on until"));
    let mut client = stranger(cluster, 3);
    assert_eq!(client.send("soft@example.org", &["b@example.com"], CONTENT).unwrap().code, 450);
    assert_eq!(client.send("late@example.org", &[USER], CONTENT).unwrap().code, 450);
    assert_eq!(client.command("MAIL FROM:<root>").unwrap().code, 451);
    let found = refusal(cluster, &["--sender", "soft@example.org"]);
    assert_eq!(
        (&found["rejected"]["soft_bounce"], &found["rejected"]["line"]),
        (&json!(true), &json!(5))
    );

    let recipients = ["fail1@example.org", "fellows@botolph.cam.ac.uk"];
    send_message(cluster.node(3).smart, "a@example.org", &recipients, CONTENT).unwrap();
    wait_for("a deferral instead of a bounce", PATIENCE, || {
        matches!(&queue(cluster)[..], [one] if one.last_error.contains("550")).then_some(())
    });
    let bounces = || cluster.ctl_json(&["log", "--sender", "<>"]).as_array().unwrap().len();
    assert_eq!(bounces(), 0);

    // A shorter period replaces the long one, and ends by itself.
    cluster.ctl_json(&["soft-bounce", "--for", "1s"]);
    wait_until(false);
    assert_eq!(cluster.ctl_json(&["status"])["soft_bounce"], Value::Null);
    assert_eq!(client.send("a@example.org", &["b@example.com"], CONTENT).unwrap().code, 550);
    ppsw_tests::hops::retry(cluster);
    wait_for("the bounce", PATIENCE, || (bounces() == 1).then_some(()));
}

fn soft_bounce_of_the_policy_is_not_said_to_end(cluster: &Cluster, dir: &str) {
    let path = format!("{dir}/policy.kdl");
    let policy = fs::read_to_string(&path).unwrap();
    assert!(!cluster.ctl(&["policy", "check", dir]).1.contains("Soft bounce"));
    fs::write(&path, format!("{policy}\nsoft_bounce #true\n")).unwrap();
    let (code, text) = cluster.ctl(&["policy", "check", dir]);
    assert!(code == 0 && text.contains("mail expires as usual"), "{text}");
    cluster.ctl_json(&["policy", "push", dir, "--reason", "a test"]);
    let mut client = stranger(cluster, 3);
    assert_eq!(client.send("a@example.org", &["b@example.com"], CONTENT).unwrap().code, 450);
    let (code, text) = cluster.ctl(&["soft-bounce", "--end"]);
    assert!(code != 0 && text.contains("the policy has the option `soft_bounce`"), "{text}");
}

fn own_logs_are_replayed(cluster: &Cluster, dir: &str) {
    let replay = |dir: &str, file: &str| {
        let logs = [1, 2, 3].map(|node| cluster.node_dir(node).join("log").join(file));
        let logs = logs.iter().map(|path| path.to_str().unwrap());
        cluster.ctl(&["policy", "replay", dir].into_iter().chain(logs).collect::<Vec<_>>())
    };
    let (code, text) = replay(dir, "events.jsonl");
    assert!(code == 0 && text.contains(" 0 not understood"), "{text}");
    // This log does not say that a deferral was due to soft bounce.
    let (_, text) = replay(dir, "mainlog");
    assert!(text.contains(", 1 would be treated") && text.contains("<soft@example.org>"), "{text}");
    let (code, text) = replay(cluster.dir().join("config").to_str().unwrap(), "events.jsonl");
    assert!(code == 1 && text.contains("would be accepted instead of refused"), "{text}");
}
