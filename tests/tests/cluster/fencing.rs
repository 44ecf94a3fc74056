//! Leaders are stopped with SIGSTOP under load and continue after they were replaced. A stopped
//! node does not delay a handover.

use std::{
    collections::HashSet,
    time::{Duration, Instant, SystemTime},
};

use ppsw_tests::{
    cluster::Cluster,
    ledger::{all_arrived, check_duplicates, harm},
    load::Load,
    wait_for,
};

const RECIPIENTS: &[&str] = &["one@example.org", "spqr1@hermes.cam.ac.uk", "two@example.org"];

/// Durations of the stops in seconds. To try others:
/// `PPSW_STOPS=30,60 cargo test --test cluster fencing`.
fn stops() -> Vec<u64> {
    let given = std::env::var("PPSW_STOPS").unwrap_or_else(|_| "1,3,8".to_owned());
    given.split(',').map(|stop| stop.trim().parse().unwrap()).collect()
}

#[test]
fn stopped_leaders_lose_no_mail() {
    let cluster = Cluster::start();
    let mut maildir = cluster.maildir();
    let addresses: Vec<_> = cluster.file.nodes.iter().map(|node| node.smart).collect();
    let load = Load::start(&addresses, 3, Duration::from_millis(30), RECIPIENTS);
    let mut in_flight = HashSet::new();
    for (seconds, node) in stops().into_iter().zip((1..=3).cycle()) {
        load.wait_for_more(150);
        let changes = |id| cluster.figure(id, "ppsw_raft_leader_changes_total", "group=");
        in_flight.extend(harm(&load, &mut maildir, || cluster.stop_node(node)));
        let stop = Duration::from_secs(seconds);
        let stopped = Instant::now();
        if seconds >= 6 {
            // This is longer than a lease and the longest election, so another node takes over the
            // partition.
            let others = (1..=3).filter(|id| *id != node);
            let label = format!("group=\"{node}\"");
            wait_for("another leader", stop, || {
                let leads = |id| cluster.figure(id, "ppsw_raft_leading", &label) == Some(1.0);
                others.clone().any(leads).then_some(())
            });
            println!("node {node} stopped: another led after {:?}", stopped.elapsed());
        }
        std::thread::sleep(stop.saturating_sub(stopped.elapsed()));
        // Clients of a stopped node may have messages in flight, too.
        in_flight.extend(harm(&load, &mut maildir, || cluster.continue_node(node)));
        wait_for("the node to lead its partition again", Duration::from_secs(120), || {
            cluster.leaders().contains(&(node, node)).then_some(())
        });
        cluster.wait_ready(node);
        println!(
            "node {node} was stopped for {seconds} s; it saw {:?} changes of leader until now",
            changes(node)
        );
    }
    load.wait_for_more(100);
    let tally = load.stop();
    let duplicates = all_arrived(&tally, &mut maildir);
    let feared: f64 =
        (1..=3).filter_map(|id| cluster.figure(id, "ppsw_possible_duplicates_total", "")).sum();
    println!(
        "{} taken, {} in doubt, refused: {:?}; {} came twice, {feared} were feared to, {} at most in flight",
        tally.taken.len(),
        tally.in_doubt.len(),
        tally.refused,
        duplicates.len(),
        in_flight.len()
    );
    check_duplicates(&duplicates, &in_flight);
    assert!(duplicates.len() as f64 <= feared, "{duplicates:?}");
    let sent = tally.sent();
    let unexpected: Vec<_> = maildir.counts().into_keys().filter(|id| !sent.contains(id)).collect();
    // These messages were refused with `451`, but committed, because the abort came too late. This
    // is rare, and happens only after a stop.
    println!("delivered though refused: {unexpected:?}");
}

#[test]
fn drain_does_not_wait_for_a_stopped_node() {
    let cluster = Cluster::start();
    let load = Load::start(
        &[cluster.node(1).smart, cluster.node(2).smart],
        2,
        Duration::from_millis(30),
        RECIPIENTS,
    );
    load.wait_for_more(100);
    // Node 3 has answered recently, so it may be chosen to take over.
    cluster.stop_node(3);
    let stopped = SystemTime::now();
    let (code, text) = cluster.ctl(&["drain", "2", "--timeout", "60s", "--force"]);
    println!("drain with a stopped node took {:?}:\n{text}", stopped.elapsed().unwrap());
    assert_eq!(code, 0, "{text}");
    // The status learns of a new leader a moment later.
    let leaders = wait_for("a leader of partition 2", Duration::from_secs(20), || {
        Some(cluster.leaders()).filter(|leaders| !leaders.contains(&(2, 0)))
    });
    assert!(leaders.contains(&(2, 1)), "{leaders:?}");
    cluster.continue_node(3);
    wait_for("node 3 to lead its partition again", Duration::from_secs(120), || {
        cluster.leaders().contains(&(3, 3)).then_some(())
    });
    let (code, text) = cluster.ctl(&["undrain", "2"]);
    assert_eq!(code, 0, "{text}");
    let tally = load.stop();
    let duplicates = all_arrived(&tally, &mut cluster.maildir());
    assert!(duplicates.is_empty(), "{duplicates:?}");
}
