//! Stolen accounts on a real cluster: limits that hold for all nodes together, locked users, and
//! changed passwords.

use std::{ops::RangeInclusive, sync::Barrier, thread, time::Duration};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    patient, poll, wait_for,
};

/// Recipients per hour and user.
const LIMIT: usize = 60;

/// Logs in at a node's submission port.
fn try_log_in(cluster: &Cluster, node: u64, user: &str) -> std::io::Result<Client> {
    let mut client = Client::connect_tls(cluster.node(node).submissions)?;
    client.ehlo()?;
    client.auth_plain(user, cluster.password(user))?;
    Ok(client)
}

fn log_in(cluster: &Cluster, node: u64, user: &str) -> Client {
    try_log_in(cluster, node, user).unwrap()
}

fn send(client: &mut Client, user: &str, to: &str) {
    let sender = format!("{user}@hermes.cam.ac.uk");
    let reply = client.send(&sender, &[to], b"Subject: hello\r\n\r\nhello\r\n").unwrap();
    assert_eq!(reply.code, 250, "{reply:?}");
}

const RCPT: &str = "RCPT TO:<b@example.org>";

/// Sends all recipients of the limit in one write to each of these nodes, at the same time. Checks
/// that the number of accepted ones ends up in `expected`, and that none within the limit is refused.
#[track_caller]
fn burst(cluster: &Cluster, user: &str, nodes: &[u64], expected: RangeInclusive<usize>) {
    let barrier = Barrier::new(nodes.len());
    let one = |node: u64| {
        let mut client = log_in(cluster, node, user);
        barrier.wait();
        client.command(&format!("MAIL FROM:<{user}@hermes.cam.ac.uk>")).unwrap();
        client.send_raw(format!("{RCPT}\r\n").repeat(LIMIT).as_bytes()).unwrap();
        let codes: Vec<_> = (0..LIMIT).map(|_| client.reply().unwrap().code).collect();
        (client, codes)
    };
    // The clients stay connected, because one that leaves gets its quota back.
    let (mut clients, codes): (Vec<_>, Vec<_>) = thread::scope(|scope| {
        let running: Vec<_> = nodes.iter().map(|node| scope.spawn(|| one(*node))).collect();
        running.into_iter().map(|one| one.join().unwrap()).unzip()
    });
    let count = |wanted| codes.iter().flatten().filter(|code| **code == wanted).count();
    let mut accepted = count(250);
    let deferred = count(451);
    let refused = count(550);
    println!("nodes {nodes:?} accepted {accepted}, deferred {deferred} and refused {refused}");
    assert!(refused == 0 || accepted >= LIMIT, "{refused} were refused within the limit");
    // A busy node may answer too late, and then the others defer.
    poll(PATIENCE, || {
        for client in &mut clients {
            while accepted < *expected.start() && client.command(RCPT).unwrap().code == 250 {
                accepted += 1;
            }
        }
        (accepted >= *expected.start()).then_some(())
    });
    assert!(expected.contains(&accepted), "expected {expected:?} recipients, found {accepted}");
}

/// Changes a file of the configuration, and pushes it.
fn change(cluster: &Cluster, file: &str, change: impl FnOnce(String) -> String) {
    let path = cluster.dir().join("config").join(file);
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, change(text)).unwrap();
    cluster.apply_config();
}

#[test]
fn stolen_accounts_are_stopped() {
    let mut cluster = Cluster::start();
    change(&cluster, "policy.kdl", |policy| {
        let (before, acl) = policy.split_once("acl \"submit\"").unwrap();
        let limit = format!("rcpt {{\n deny rate-over=\"{LIMIT}/1h\" per=\"{{user}}\"\n");
        format!("{before}acl \"submit\"{}", acl.replacen("rcpt {", &limit, 1))
    });
    wait_for("all nodes to know the newest conditions", PATIENCE, || {
        (cluster.ctl(&["queue", "list", "--user", "spqr1"]).0 == 0).then_some(())
    });
    locks_hold_mail(&mut cluster);
    locks_end_by_themselves(&cluster);
    new_passwords_end_sessions(&cluster);
    limits_hold_for_all_nodes(&mut cluster);
}

fn locks_hold_mail(cluster: &mut Cluster) {
    cluster.kill_sink();
    let mut others = log_in(cluster, 1, "spqr2");
    let mut idle = log_in(cluster, 2, "spqr1");
    send(&mut idle, "spqr1", "waits@example.org");
    send(&mut idle, "spqr1", "held@example.org");
    send(&mut others, "spqr2", "other@example.org");
    let held = ["queue", "hold", "--user", "SPQR1", "--recipient", "held@example.org"];
    assert_eq!(cluster.ctl_json(&held)["messages"].as_array().unwrap().len(), 1);
    let mut sending = log_in(cluster, 3, "spqr1");
    assert_eq!(sending.envelope("spqr1@hermes.cam.ac.uk", &["c@example.org"]).unwrap().code, 354);
    sending.send_raw(b"Subject: half of").unwrap();

    cluster.ctl_json(&["user", "lock", "Spqr1", "--reason", "sends spam"]);
    for client in [&mut idle, &mut sending] {
        // Its time-out is shorter than that of the server.
        assert_eq!(client.reply().unwrap().code, 421);
    }
    for node in 1..=3 {
        wait_for("logins to be refused", PATIENCE, || {
            let refused = try_log_in(cluster, node, "spqr1").err()?;
            refused.to_string().contains("535").then_some(())
        });
    }
    assert_eq!(others.command("NOOP").unwrap().code, 250);

    // Nothing of it is delivered, although everything is retried.
    cluster.restart_sink();
    let mut maildir = cluster.maildir();
    let mut arrived = |to: &str| maildir.messages().any(|m| m.recipients == [to]);
    assert_eq!(cluster.ctl(&["queue", "retry", "--all"]).0, 1);
    wait_for("the mail of others", PATIENCE, || arrived("other@example.org").then_some(()));
    let list = cluster.ctl_json(&["queue", "list", "--user", "spqr1", "--state", "held"]);
    assert_eq!(list.as_array().map(Vec::len), Some(2), "{list}");
    assert_eq!((&list[0]["user"], &list[0]["client"]), (&"spqr1".into(), &"127.0.0.1".into()));
    let by_client = ["queue", "list", "--client", "127.0.0.0/8", "--user", "spqr1"];
    // A retry may change the last error of a message between two listings.
    wait_for("the same messages by their client", PATIENCE, || {
        let by_state = cluster.ctl_json(&["queue", "list", "--user", "spqr1", "--state", "held"]);
        (cluster.ctl_json(&by_client) == by_state).then_some(())
    });
    let id = list[0]["id"].as_str().unwrap();
    let (_, shown) = cluster.ctl(&["queue", "show", id]);
    assert!(shown.contains("user Spqr1 is locked by admin: sends spam"), "{shown}");
    assert_eq!(cluster.ctl_json(&["user", "list"])[0]["messages"], 2);
    assert!(!arrived("waits@example.org"));

    cluster.ctl_json(&["user", "unlock", "spqr1"]);
    wait_for("the mail that waited", PATIENCE, || arrived("waits@example.org").then_some(()));
    let list = wait_for("its delivery to be recorded", PATIENCE, || {
        Some(cluster.ctl_json(&["queue", "list"])).filter(|list| list.get(1).is_none())
    });
    assert_eq!(list[0]["recipients"][0]["address"], "held@example.org", "{list}");
    assert_eq!((list[0]["state"].as_str(), list.as_array().unwrap().len()), (Some("held"), 1));
    wait_for("a login", PATIENCE, || try_log_in(cluster, 3, "spqr1").ok());
    let busy = cluster.ctl_json(&["status"])["busy"]["users"].clone();
    assert_eq!(busy[0], serde_json::json!({ "name": "spqr1", "recipients": 2 }));
}

fn locks_end_by_themselves(cluster: &Cluster) {
    let time = format!("{}s", patient(Duration::from_secs(4)).as_secs());
    cluster.ctl_json(&["user", "lock", "spqr3", "--reason", "x", "--for", &time]);
    assert!(try_log_in(cluster, 1, "spqr3").is_err());
    wait_for("the end of the lock", PATIENCE, || try_log_in(cluster, 1, "spqr3").ok());
    assert_eq!(cluster.ctl_json(&["user", "list"]), serde_json::json!([]));
}

fn new_passwords_end_sessions(cluster: &Cluster) {
    let (mut changed, mut same) = (log_in(cluster, 2, "spqr4"), log_in(cluster, 2, "spqr5"));
    change(cluster, "users/passwd", |passwords| {
        let lines = passwords.lines().map(|line| match line.starts_with("spqr4") {
            true => "spqr4 *".to_owned(),
            false => line.to_owned(),
        });
        lines.collect::<Vec<_>>().join("\n") + "\n"
    });
    assert_eq!(changed.reply().unwrap().code, 421);
    thread::sleep(Duration::from_secs(1));
    assert_eq!(same.command("NOOP").unwrap().code, 250);
}

fn limits_hold_for_all_nodes(cluster: &mut Cluster) {
    let most = LIMIT * 13 / 10;
    burst(cluster, "spqr6", &[1, 2, 3], LIMIT..=most);
    burst(cluster, "spqr7", &[2], LIMIT..=LIMIT);
    cluster.kill(3);
    burst(cluster, "spqr8", &[1, 2], LIMIT * 3 / 4..=most);
    burst(cluster, "spqr9", &[1], LIMIT * 3 / 4..=LIMIT);
}
