//! Conditions that select messages for `ppswctl queue`, as people and scripts write them, and the
//! confirmation on a terminal.

use std::process::Command;

use ppsw_tests::{client::send_message, cluster::Cluster, process::program};
use serde_json::Value;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/terminal/run.py");

/// Starts a cluster and queues these messages. They stay there, because the sink is down.
fn with_mail(mail: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::start();
    cluster.kill_sink();
    for (sender, recipient) in mail {
        send_message(cluster.node(1).smart, sender, &[recipient], b"Subject: x\r\n\r\nx\r\n")
            .unwrap();
    }
    cluster
}

/// The senders of matching messages in the queue, sorted.
fn senders(cluster: &Cluster, conditions: &[&str]) -> Vec<String> {
    let list = cluster.ctl_json(&[&["queue", "list"], conditions].concat());
    let list = list.as_array().unwrap().iter();
    let mut senders: Vec<String> =
        list.map(|message| message["sender"].as_str().unwrap().to_owned()).collect();
    senders.sort();
    senders
}

#[test]
fn empty_conditions_match_nothing_and_printed_ones_work() {
    let mail = [
        ("a@sink.example.org", "x@example.org"),
        ("B@Sink.example.org", "x@example.org"),
        ("c@example.org", "y@sink.example.org"),
    ];
    let cluster = with_mail(&mail);
    // A script passes such arguments if its variable is not set.
    for verb in ["drop", "bounce", "hold"] {
        for (option, rest) in [("--sender", "example.org"), ("--recipient", "example.org")] {
            let line = ["queue", verb, option, "", "--domain", rest, "--reason", "x"];
            let (code, text) = cluster.ctl(&line);
            assert!(
                code == 2 && text.contains("it is empty; expected an address"),
                "{code} {text}"
            );
            let rule = [&line[..], &["--standing", "1h"]].concat();
            let (code, text) = cluster.ctl(&rule);
            assert!(
                code == 2 && text.contains("it is empty; expected an address"),
                "{code} {text}"
            );
        }
    }
    assert_eq!(
        senders(&cluster, &[]),
        ["B@Sink.example.org", "a@sink.example.org", "c@example.org"]
    );
    assert_eq!(senders(&cluster, &["--state", "held"]), [""; 0]);
    assert_eq!(cluster.ctl_json(&["queue", "rules"]), Value::from(Vec::<Value>::new()));

    // `queue list` prints a sender in angle brackets.
    let (_, list) = cluster.ctl(&["queue", "list"]);
    let printed = list.split_whitespace().find(|word| word.starts_with("<a@")).unwrap();
    assert_eq!(senders(&cluster, &["--sender", printed]), ["a@sink.example.org"]);
    assert_eq!(
        senders(&cluster, &["--sender", "@SINK.example.org"]),
        ["B@Sink.example.org", "a@sink.example.org"]
    );
    assert_eq!(senders(&cluster, &["--recipient", "@sink.example.org"]), ["c@example.org"]);
    for (condition, expected) in [
        (["--sender", "example.org"], "it has no @"),
        (["--recipient", "<>"], "it is empty"),
        (["--domain", "x@example.org"], "it is an address"),
        (["--age", "-0"], "greater than 0"),
    ] {
        let (code, text) = cluster.ctl(&[&["queue", "list"], &condition[..]].concat());
        assert!(code == 2 && text.contains(expected), "{condition:?}: {code} {text}");
    }
}

/// Runs `ppswctl queue` on a terminal and answers its question.
fn on_terminal(cluster: &Cluster, answer: &str, arguments: &[&str]) -> (i64, String) {
    let output = Command::new("python3")
        .args([SCRIPT, "[y/N]", answer])
        .arg(program("ppswctl"))
        .arg("--cluster")
        .arg(cluster.dir().join("cluster.json"))
        .arg("queue")
        .args(arguments)
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let seen: Value = serde_json::from_slice(&output.stdout).unwrap();
    let text = seen["output"].as_str().unwrap().to_owned();
    assert_eq!(seen["pressed"], text.contains("[y/N]"), "{seen}");
    (seen["code"].as_i64().unwrap(), text)
}

#[test]
#[ignore = "needs Python"]
fn irreversible_commands_ask_on_a_terminal() {
    let mail = [
        ("a@sink.example.org", "x@example.org"),
        ("a@sink.example.org", "y@example.org"),
        ("b@example.org", "z@example.org"),
        ("c@example.org", "x@sink.example.org"),
    ];
    let cluster = with_mail(&mail);
    let waiting = || senders(&cluster, &[]).len();
    let figures = "3 messages from 2 senders (3 recipients)";
    let about = ["--domain", "example.org", "--reason", "x"];
    let with = |verb: &[&'static str], more: &[&'static str]| [verb, &about, more].concat();

    for (verb, question) in [
        (&["drop"][..], "will be dropped. Continue? [y/N]"),
        (&["bounce"], "will be bounced. Continue? [y/N]"),
        (
            &["redirect", "--to", "n@example.org"],
            "will be redirected to n@example.org. Continue? [y/N]",
        ),
    ] {
        for answer in ["n\n", "\n", "\u{4}"] {
            let (code, text) = on_terminal(&cluster, answer, &with(verb, &[]));
            let asked = text.contains(&format!("{figures} {question}"));
            assert!(code == 1 && asked && text.contains("nothing was changed"), "{code} {text}");
        }
        let (code, text) = on_terminal(&cluster, "y\n", &with(verb, &["--dry-run"]));
        let told = text.contains(&format!("{figures} would be ")) && !text.contains("[y/N]");
        assert!(code == 0 && told, "{code} {text}");
    }
    // Missing options are reported before the question.
    let (code, text) = on_terminal(&cluster, "y\n", &["drop", "--domain", "example.org"]);
    assert!(code == 1 && text.contains("--reason") && !text.contains("[y/N]"), "{code} {text}");
    assert_eq!(waiting(), 4);

    let rule = with(&["drop"], &["--standing", "2h"]);
    let (code, text) = on_terminal(&cluster, "n\n", &rule);
    let asked = text.contains("For 2h, each matching message will be dropped");
    assert!(code == 1 && asked && text.contains(figures), "{code} {text}");
    let dry = cluster.ctl_json(&[&["queue"], &rule[..], &["--dry-run"]].concat());
    assert_eq!((&dry["would_be"], &dry["messages"]), (&"dropped".into(), &3.into()), "{dry}");
    assert_eq!(cluster.ctl_json(&["queue", "rules"]), Value::from(Vec::<Value>::new()));

    // Reversible commands do not ask. There is no question without a terminal or with `--yes`
    // either.
    let (code, text) = on_terminal(&cluster, "n\n", &with(&["hold"], &[]));
    assert!(code == 0 && text.contains("3 messages held"), "{code} {text}");
    let (code, text) = cluster.ctl(&["queue", "drop", "--sender", "c@*", "--reason", "x"]);
    assert!(code == 0 && text.contains("1 message dropped"), "{code} {text}");
    let (code, text) =
        on_terminal(&cluster, "n\n", &with(&["drop", "--sender", "b@*"], &["--yes"]));
    assert!(code == 0 && text.contains("1 message dropped"), "{code} {text}");
    let (code, text) = on_terminal(&cluster, "Yes\n", &with(&["drop"], &[]));
    assert!(code == 0 && text.contains("2 messages dropped"), "{code} {text}");
    assert_eq!(waiting(), 0);
}
