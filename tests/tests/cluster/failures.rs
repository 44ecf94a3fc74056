//! Nodes are killed, and no message is lost after its `250`.

use std::{
    collections::{BTreeMap, HashSet},
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::Cluster,
    ledger::{ARRIVAL, all_arrived, check_duplicates, harm},
    load::Load,
    sink::{ID_FIELD, Maildir},
    wait_for,
};
use serde_json::Value;

const RECIPIENTS: &[&str] =
    &["one@example.org", "spqr1@hermes.cam.ac.uk", "two@example.org", "spqr2@hermes.cam.ac.uk"];
/// Kills a node under load. Returns the ids of all messages that may have been in flight.
fn kill_under_load(
    cluster: &mut Cluster,
    load: &Load,
    maildir: &mut Maildir,
    node: u64,
) -> HashSet<String> {
    let in_flight = harm(load, maildir, || cluster.kill(node));
    println!(
        "node {node} killed after {} messages, at most {} in flight",
        load.taken(),
        in_flight.len()
    );
    in_flight
}

#[test]
fn killed_nodes_lose_no_mail() {
    let mut cluster = Cluster::start();
    let mut maildir = cluster.maildir();
    let addresses: Vec<_> = cluster.file.nodes.iter().map(|node| node.smart).collect();
    let load = Load::start(&addresses, 4, Duration::from_millis(30), RECIPIENTS);
    let mut in_flight = HashSet::new();

    load.wait_for_more(600);
    in_flight.extend(kill_under_load(&mut cluster, &load, &mut maildir, 2));
    load.wait_for_more(500);
    cluster.restart(2);
    cluster.wait_ready(2);
    load.wait_for_more(300);
    in_flight.extend(kill_under_load(&mut cluster, &load, &mut maildir, 3));
    load.wait_for_more(500);
    cluster.restart(3);
    cluster.wait_ready(3);
    load.wait_for_more(100);

    let tally = load.stop();
    let duplicates = all_arrived(&tally, &mut maildir);
    println!(
        "{} taken, {} in doubt, refused: {:?}; all that was taken arrived; {} came twice: {duplicates:?}",
        tally.taken.len(),
        tally.in_doubt.len(),
        tally.refused,
        duplicates.len()
    );
    assert!(
        duplicates.len() <= in_flight.len(),
        "{} duplicates, {} in flight",
        duplicates.len(),
        in_flight.len()
    );
    check_duplicates(&duplicates, &in_flight);
}

#[test]
fn node_without_a_majority_refuses_mail_and_recovers() {
    let mut cluster = Cluster::start();
    let smart = cluster.node(1).smart;
    let send = |client: &mut Client| {
        client.send(
            "a@example.org",
            &["b@example.org"],
            format!("{ID_FIELD}: c\r\n\r\nx\r\n").as_bytes(),
        )
    };
    cluster.kill(2);
    cluster.kill(3);

    let mut client = Client::connect(smart).unwrap();
    client.ehlo().unwrap();
    let start = Instant::now();
    let reply = send(&mut client).unwrap();
    println!("without a majority: {} {} after {:?}", reply.code, reply.text, start.elapsed());
    assert_eq!(reply.code, 451, "{reply:?}");
    assert!(reply.text.starts_with("4.3.0"), "{reply:?}");
    let pid = cluster.node(1).pid;
    assert!(ppsw_tests::process::exists(pid), "node 1 ended");

    cluster.restart(2);
    let taken = wait_for("the first 250 with a majority again", Duration::from_secs(120), || {
        let mut client = Client::connect(smart).ok()?;
        client.ehlo().ok()?;
        send(&mut client).ok().filter(|reply| reply.code == 250)
    });
    println!("{} {}", taken.code, taken.text);
    assert_eq!(cluster.node(1).pid, pid);
    assert!(ppsw_tests::process::exists(pid), "node 1 ended");
    let mut maildir = cluster.maildir();
    wait_for("the message", ARRIVAL, || maildir.counts().contains_key("c").then_some(()));
}

/// The properties of queued messages that a restart must preserve, by message id.
fn queue(cluster: &Cluster) -> BTreeMap<String, [Value; 4]> {
    let list = cluster.ctl_json(&["queue", "list"]);
    let list = list.as_array().expect("queue list is an array");
    list.iter()
        .map(|message| {
            let kept =
                ["received", "next_retry", "expires", "recipients"].map(|key| message[key].clone());
            (message["id"].as_str().unwrap().to_owned(), kept)
        })
        .collect()
}

/// Whether every recipient was tried, and no retry is due soon.
fn settled(queue: &BTreeMap<String, [Value; 4]>, messages: usize) -> bool {
    let tried = |recipients: &Value| {
        recipients.as_array().is_some_and(|recipients| {
            recipients
                .iter()
                .all(|recipient| !recipient["last_error"].as_str().unwrap_or_default().is_empty())
        })
    };
    queue.len() == messages
        && queue
            .values()
            .all(|[_, next_retry, _, recipients]| next_retry.is_string() && tried(recipients))
}

#[test]
fn queue_survives_a_kill_of_all_nodes() {
    const MESSAGES: usize = 150;
    let mut cluster = Cluster::start();
    cluster.kill_sink();
    for number in 0..MESSAGES {
        let node = u64::try_from(number).unwrap() % 3 + 1;
        let content = format!("{ID_FIELD}: wait-{number}\r\n\r\nx\r\n");
        let (smart, to) = (cluster.node(node).smart, RECIPIENTS[number % RECIPIENTS.len()]);
        send_message(smart, "a@example.org", &[to], content.as_bytes()).unwrap();
    }
    let before = wait_for("a first attempt for every message", ARRIVAL, || {
        Some(queue(&cluster)).filter(|queue| settled(queue, MESSAGES))
    });

    for node in 1..=3 {
        ppsw_tests::process::signal(cluster.node(node).pid, rustix::process::Signal::KILL);
    }
    for node in 1..=3 {
        cluster.kill(node);
    }
    for node in 1..=3 {
        cluster.restart(node);
    }
    for node in 1..=3 {
        cluster.wait_ready(node);
    }
    let after = queue(&cluster);
    assert_eq!(before.len(), after.len());
    for (id, kept) in &before {
        assert_eq!(after.get(id), Some(kept), "message {id} changed");
    }
    println!(
        "{} messages waited; ages, retry times, attempts and errors are as they were",
        after.len()
    );
}

/// New lines in the process log of a node.
fn new_lines(cluster: &Cluster, node: u64, since: usize) -> Vec<String> {
    let text = std::fs::read_to_string(cluster.process_log(node)).unwrap();
    text.lines().skip(since).map(str::to_owned).collect()
}

#[test]
fn lost_node_and_its_return_are_logged_once() {
    let mut cluster = Cluster::start();
    let others = [1, 3];
    let before = others.map(|node| new_lines(&cluster, node, 0).len());
    cluster.kill(2);
    std::thread::sleep(Duration::from_secs(20));
    for (node, before) in others.into_iter().zip(before) {
        let lines = new_lines(&cluster, node, before);
        println!("node {node}, in 20 s:\n{}\n", lines.join("\n"));
        let lost = lines.iter().filter(|line| line.contains("a node does not answer"));
        let lost: Vec<_> = lost.collect();
        assert_eq!(lost.len(), 1, "{lost:?}");
        assert!(lost[0].contains("node=2") && lost[0].contains(&format!("partition {node}")));
        // The other lines are about elections and handovers.
        assert!(lines.len() < 20, "{} lines", lines.len());
    }
    cluster.restart(2);
    cluster.wait_ready(2);
    for (node, before) in others.into_iter().zip(before) {
        let back = wait_for("the return to be told", Duration::from_secs(60), || {
            let lines = new_lines(&cluster, node, before);
            let back = lines.into_iter().filter(|line| line.contains("a node answers again"));
            Some(back.collect::<Vec<_>>()).filter(|back| !back.is_empty())
        });
        assert!(back.len() == 1 && back[0].contains("node=2"), "{back:?}");
    }
}
