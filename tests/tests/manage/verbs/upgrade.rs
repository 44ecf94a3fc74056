//! Upgrades clusters of a released version, node by node.

use std::{net::SocketAddr, path::PathBuf, process::Command, time::Duration};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    leap::Leap,
    poll,
    process::program,
    wait_for,
};
use serde_json::Value;

use super::{
    cases,
    stage::{Stage, said},
};

/// Length beyond which a node shortens its log: twice the segment with which the nodes began.
const LOG_FLOOR: usize = 128 << 20;

/// Age of the entries that a low-water mark may cover.
const SETTLE_AGE: Duration = Duration::from_secs(120);

/// Nodes of both versions lead groups, and read each other's log entries. The verbs and the messages
/// here write most kinds of entries; the next test writes the others.
#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn verbs_work_while_a_released_version_is_upgraded() {
    let cluster = Cluster::start_released(&released());
    let mut stage = Stage::mixed(cluster, &released());
    upgrade(&mut stage, 2);
    for node in 1..=3 {
        large_message_and_half_of_one(stage.cluster.node(node).smart);
    }
    for (verb, case) in cases::CASES {
        println!("{verb}");
        case(&mut stage);
    }
    // The last case has removed node 3.
    upgrade(&mut stage, 1);
    let status = stage.cluster.ctl_json(&["status"]);
    let running: Vec<_> =
        status["nodes"].as_array().unwrap().iter().map(|n| &n["version"]).collect();
    assert!(running.len() == 2 && running[0] == running[1], "{status}");
    let (smart, to) = (stage.cluster.node(1).smart, "last@example.org");
    send_message(smart, "a@example.org", &[to], b"Subject: last\r\n\r\nx\r\n").unwrap();
    wait_for_empty_queue(&stage.cluster);
}

#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn released_ppswctl_goes_past_a_node_that_waits_to_rejoin() {
    let mut cluster = Cluster::start();
    (1..=3).for_each(|node| cluster.kill(node));
    std::fs::remove_dir_all(cluster.node_dir(1).join("data/log")).unwrap();
    cluster.restart(1);
    wait_for("node 1 to wait", PATIENCE, || {
        cluster.ctl(&["status"]).1.contains("waits to rejoin").then_some(())
    });
    let mut command = Command::new(released().join("ppswctl"));
    command.arg("--cluster").arg(cluster.dir().join("cluster.json")).args(["queue", "list"]);
    let said = String::from_utf8(command.output().unwrap().stderr).unwrap();
    // Since 0.6.0, it turns to the waiting node after it has tried all others.
    let expected = if predates_0_6() { "no node answered" } else { "waits to rejoin" };
    assert!(said.contains(expected), "{said}");
}

#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn released_ppswctl_drops_no_mail_that_it_cannot_count() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let policy = r#"
        personality "mx" name="mx.example.edu"
        acl "mx" { rcpt { require hosts="127.0.0.0/8"; accept; } }
        routers {
            redirect "team" local-parts="team" to="a@far.example, b@other.example"
            manualroute "down" route="127.0.0.1:1" transport="smtp"
        }
        transports { smtp "smtp"; }"#;
    let dir = cluster.dir().join("site");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("policy.kdl"), policy).unwrap();
    cluster.ctl_json(&["tables", "push", dir.to_str().unwrap(), "--reason", "x", "--force"]);
    for to in ["u@far.example", "team@example.edu"] {
        send_message(cluster.node(1).mx, "s@example.edu", &[to], b"\r\nx\r\n").unwrap();
    }
    let waiting = || {
        let list = cluster.ctl_json(&["queue", "list", "--domain", "far.example"]);
        list.as_array().unwrap().len()
    };
    wait_for("both messages", PATIENCE, || (waiting() == 2).then_some(()));

    let drop = ["queue", "drop", "--domain", "far.example", "--reason", "x"];
    let mut command = Command::new(released().join("ppswctl"));
    command.arg("--cluster").arg(cluster.dir().join("cluster.json")).args(drop);
    assert!(command.output().unwrap().status.success());
    assert_eq!(waiting(), 1);
    cluster.ctl_json(&drop);
    assert_eq!(waiting(), 0);
}

/// Each version writes the entries that no verb causes, and the other one applies them: expansions,
/// rewrites, low-water marks, and those for a node that is silent and returns.
#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn released_version_shares_rare_entries() {
    let (old, new, third) = (1, 2, 3);
    let mut cluster = Cluster::start_released(&released());
    // The rest of the time lets each node lead its partition again before it writes the mark.
    let leap = Leap::of(SETTLE_AGE - Duration::from_secs(25));
    cluster.environment = leap.environment().into();
    for id in [old, new, third] {
        cluster
            .configure(id, &format!("segment_bytes = {}\nlog_floor = {LOG_FLOOR}", LOG_FLOOR / 4));
        cluster.kill(id);
        if id == new {
            cluster.restart(id);
        } else {
            cluster.restart_released(id, &released());
        }
        cluster.wait_ready(id);
    }
    let send = |id, to: &str, content: &[u8]| {
        send_message(cluster.node(id).smart, "a@example.org", &[to], content).unwrap();
    };
    cluster.ctl_json(&["suspend", "lists.cam.ac.uk", "--reason", "keep messages in the log"]);

    // The idle partitions pin the log, first with their message and then with their recent entries.
    let line = [&[b'x'; 998][..], b"\r\n"].concat();
    let large = [&b"Subject: large\r\n\r\n"[..], &line.repeat(4_400)].concat();
    let both_have_rewritten = || [old, new].iter().all(|id| cluster.has_rewritten(*id));
    // This is repeated if an election has let another node rewrite one of the messages.
    let has_succeeded = (0..3).any(|_| {
        for id in [old, new] {
            wait_for("a node to lead its partition", PATIENCE, || {
                cluster.leaders().contains(&(id, id)).then_some(())
            });
            send(id, "punting@lists.cam.ac.uk", b"Subject: waits\r\n\r\nx\r\n");
        }
        for _ in 0..2 * LOG_FLOOR / large.len() {
            send(third, "large@example.org", &large);
        }
        poll(Duration::from_secs(20), || both_have_rewritten().then_some(())).is_some()
    });
    assert!(has_succeeded, "one of the versions rewrites no messages");
    // A node notes the age of its entries only every 10 to 15 seconds.
    std::thread::sleep(Duration::from_secs(16));
    leap.happen();
    for id in [old, new] {
        wait_for("a short log", SETTLE_AGE + PATIENCE, || {
            (cluster.figure(id, "ppsw_log_bytes", "")? <= LOG_FLOOR as f64).then_some(())
        });
    }

    cluster.ctl_json(&["resume", "lists.cam.ac.uk"]);
    wait_for_empty_queue(&cluster);
    for id in [old, new] {
        let log = std::fs::read_to_string(cluster.process_log(id)).unwrap();
        assert!(log.contains("expanded"), "node {id} has expanded no list: {log}");
    }

    cluster.ctl_json(&["placement", "set", "--replace-after", "10s"]);
    cluster.kill(third);
    wait_until_away(&cluster, third);
    cluster.restart(third);
    wait_for_voters(&cluster, 3);
    cluster.wait_ready(third);
}

/// Versions before 0.4.0 took the vote of an absent node away, although no other node could take it.
#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn cluster_that_has_shrunk_gets_its_third_voter_back() {
    let mut cluster = Cluster::start_released(&released());
    cluster.ctl_json(&["placement", "set", "--replace-after", "10s"]);
    cluster.kill(3);
    if Stage::lacks(&released(), &["destination"]) {
        wait_for_voters(&cluster, 2);
    } else {
        wait_until_away(&cluster, 3);
    }
    for id in [1, 2] {
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    wait_for_voters(&cluster, 3);
    cluster.kill(2);
    cluster.restart(3);
    for id in [1, 3] {
        let (smart, to) = (cluster.node(id).smart, ["b@example.org"]);
        wait_for(&format!("node {id} to accept mail"), PATIENCE, || {
            send_message(smart, "a@example.org", &to, b"Subject: two\r\n\r\nx\r\n").ok()
        });
    }
    wait_for_empty_queue(&cluster);
}

/// An old node that is down cannot refuse a push, and could not run the policy when it returns.
#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn labels_wait_for_the_last_node() {
    let mut cluster = Cluster::start_released(&released());
    for id in [1, 2] {
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    cluster.kill(3);
    let dir = cluster.dir().join("config");
    let policy = std::fs::read_to_string(dir.join("policy.kdl")).unwrap();
    let labelled = policy + "\nacl \"labelled\" { accept label=\"large\" }\n";
    std::fs::write(dir.join("policy.kdl"), labelled).unwrap();
    let push = ["tables", "push", dir.to_str().unwrap(), "--reason", "test", "--force"];
    wait_for("the answer to the push", PATIENCE, || {
        let (code, text) = cluster.ctl(&push);
        // 0.6.0 knows labels, so nothing has to wait for it.
        if !predates_0_6() {
            return (code == 0).then_some(());
        }
        assert_ne!(code, 0, "{text}");
        text.contains("expected a newer ppswd on every node").then_some(())
    });
    cluster.restart(3);
    cluster.wait_ready(3);
    cluster.apply_config();
}

/// A released node does not know the role `pusher`. It must refuse such a certificate, and go on.
#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn pushers_wait_for_the_last_node() {
    let mut cluster = Cluster::start_released(&released());
    for id in [1, 2] {
        cluster.kill(id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
    let dir = cluster.dir();
    let out = dir.join("ci").display().to_string();
    let create = ["credentials", "create", "ci", "--role", "pusher", "--out", &out];
    let (code, text) = cluster.ctl(&create);
    assert!(code == 1 && text.contains("expected a newer ppswd on every node"), "{text}");
    let mut on_a_node = Command::new(program("ppswd"));
    on_a_node.args(["credentials", "ci", "--role", "pusher", "--out", &out, "--config"]);
    let text = said(&on_a_node.arg(dir.join("node-1/ppswd.toml")).output().unwrap());
    assert!(text.contains("needs feature level 10"), "{text}");

    // Only a falsified address book yields a credential this early.
    let book = dir.join("node-1/data/identity/members.json");
    cluster.stop_node(1);
    let true_book = std::fs::read(&book).unwrap();
    let mut false_book: Value = serde_json::from_slice(&true_book).unwrap();
    false_book["feature_level"] = 10.into();
    std::fs::write(&book, false_book.to_string()).unwrap();
    assert!(on_a_node.status().unwrap().success());
    std::fs::write(&book, true_book).unwrap();
    cluster.continue_node(1);
    let versions_at = |cluster: &Cluster, id| {
        let mut command = Command::new(program("ppswctl"));
        command.args(["--credentials", &out, "tables", "versions", "--address"]);
        said(&command.arg(cluster.node(id).control.to_string()).output().unwrap())
    };
    assert!(versions_at(&cluster, 3).contains("has no role"));
    // An upgraded node records the credential in the log that the released one applies.
    let records_nothing = Stage::lacks(&released(), &["credentials"]);
    wait_for("the credential to be recorded", PATIENCE, || {
        assert!(versions_at(&cluster, 1).contains("active"));
        (records_nothing || cluster.ctl(&["credentials", "list"]).1.contains("pusher"))
            .then_some(())
    });
    cluster.wait_ready(3);

    cluster.kill(3);
    cluster.restart(3);
    std::fs::remove_dir_all(&out).unwrap();
    wait_for("the new feature level", PATIENCE, || (cluster.ctl(&create).0 == 0).then_some(()));
    wait_for("node 3 to answer", PATIENCE, || {
        versions_at(&cluster, 3).contains("active").then_some(())
    });
}

fn predates_0_6() -> bool {
    Stage::lacks(&released(), &["policy", "pull"])
}

fn wait_until_away(cluster: &Cluster, node: u64) {
    wait_for("a node that is away", PATIENCE, || {
        let status = cluster.ctl_json(&["status"]);
        status["nodes"][node as usize - 1]["away_since"].is_number().then_some(())
    });
}

fn wait_for_voters(cluster: &Cluster, count: usize) {
    wait_for(&format!("{count} voters in each group"), PATIENCE, || {
        let status: Value = serde_json::from_str(&cluster.ctl(&["--json", "status"]).1).ok()?;
        let has_count = |group: &Value| group["voters"].as_array().map(Vec::len) == Some(count);
        let mut groups = status["partitions"].as_array()?.iter().chain([&status["control"]]);
        groups.all(has_count).then_some(())
    });
}

fn wait_for_empty_queue(cluster: &Cluster) {
    wait_for("an empty queue", PATIENCE, || {
        (cluster.ctl_json(&["queue", "list"]) == serde_json::json!([])).then_some(())
    });
}

fn released() -> PathBuf {
    std::env::var("PPSW_RELEASED").expect("the directory of the released programs").into()
}

/// Sends a message that is too large for one entry. Then begins another, and disappears.
fn large_message_and_half_of_one(smart: SocketAddr) {
    let (sender, to) = ("a@example.org", ["large@example.org"]);
    let content = [&b"Subject: large\r\n\r\n"[..], &b"some text\r\n".repeat(200_000)].concat();
    send_message(smart, sender, &to, &content).unwrap();
    let mut client = Client::connect(smart).unwrap();
    client.ehlo().unwrap();
    assert_eq!(client.envelope(sender, &to).unwrap().code, 354);
    client.send_raw(&content).unwrap();
}

/// Starts a node again, with the current program.
fn upgrade(stage: &mut Stage, id: u64) {
    stage.cluster.kill(id);
    stage.cluster.restart(id);
    stage.cluster.wait_ready(id);
}
