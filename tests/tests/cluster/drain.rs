//! A drain under load hands over all partitions. No message is lost or delayed.

use std::{
    collections::HashMap,
    time::{Duration, Instant, SystemTime},
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    load::Load,
    sink::{Filed, Maildir},
    wait_for,
};

/// A message with this delay has waited for a retry. The shortest retry interval is 15 minutes, and
/// a handover is much faster than this.
const LATE: Duration = Duration::from_secs(20);

fn arrivals(maildir: &mut Maildir) -> HashMap<String, SystemTime> {
    maildir.messages().filter_map(|filed| Some((Filed::id(filed)?, filed.filed))).collect()
}

#[test]
fn drained_node_leads_nothing_and_no_message_waits() {
    let cluster = Cluster::start();
    let addresses: Vec<_> = cluster.file.nodes.iter().map(|node| node.smart).collect();
    let load = Load::start(
        &addresses,
        3,
        Duration::from_millis(30),
        &["one@example.org", "spqr1@hermes.cam.ac.uk"],
    );
    load.wait_for_more(200);

    load.hurry_for(LATE);
    let start = Instant::now();
    let (code, text) = cluster.ctl(&["drain", "2"]);
    println!("ppswctl drain 2 took {:?}:\n{text}", start.elapsed());
    assert_eq!(code, 0, "{text}");
    assert!(text.contains("safe to stop"), "{text}");
    let leaders = cluster.leaders();
    assert!(leaders.iter().all(|(_, leader)| *leader != 2), "{leaders:?}");
    // The status learns of a new leader a moment later.
    wait_for("a leader for each partition", LATE, || {
        cluster.leaders().iter().all(|(_, leader)| *leader != 0).then_some(())
    });
    assert_eq!(ppsw_tests::cluster::http_status(cluster.node(2).http, "/readyz"), Some(503));
    load.wait_for_more(200);

    let (code, text) = cluster.ctl(&["undrain", "2"]);
    assert_eq!(code, 0, "{text}");
    wait_for("node 2 to lead its partition again", Duration::from_secs(60), || {
        cluster.leaders().contains(&(2, 2)).then_some(())
    });
    cluster.wait_ready(2);
    load.wait_for_more(100);

    let tally = load.stop();
    let mut maildir = cluster.maildir();
    let arrived = wait_for("all mail that was taken", Duration::from_secs(60), || {
        Some(arrivals(&mut maildir))
            .filter(|arrived| tally.taken.keys().all(|id| arrived.contains_key(id)))
    });
    let delays = tally
        .taken
        .iter()
        .map(|(id, taken)| arrived[id].duration_since(*taken).unwrap_or_default());
    let longest = delays.max().unwrap();
    println!(
        "{} taken, {} in doubt, refused: {:?}; the slowest took {longest:?}",
        tally.taken.len(),
        tally.in_doubt.len(),
        tally.refused
    );
    assert!(longest < LATE, "a message took {longest:?}");
    let duplicates: Vec<_> = maildir.counts().into_iter().filter(|(_, count)| *count > 1).collect();
    assert!(duplicates.is_empty(), "a planned handover makes no duplicates: {duplicates:?}");
}

#[test]
fn drain_counts_transactions_at_once_and_ends_with_an_undrain() {
    let mut cluster = Cluster::start();
    cluster.terminate(2);
    let path = cluster.node_dir(2).join("ppswd.toml");
    let settings = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, settings.replace("drain_notice = \"0s\"", "drain_notice = \"1m\""))
        .unwrap();
    cluster.restart(2);
    cluster.wait_ready(2);
    let mut client = Client::connect(cluster.node(2).smart).unwrap();
    client.ehlo().unwrap();
    client.command("MAIL FROM:<a@example.org>").unwrap().want(250).unwrap();
    wait_for("the transaction to be counted", PATIENCE, || {
        let (_, text) = cluster.ctl(&["drain", "2", "--timeout", "2s"]);
        assert!(!text.contains("no SMTP transaction is open"), "{text}");
        text.contains("waiting for 1 SMTP transaction").then_some(())
    });

    std::thread::scope(|scope| {
        let drain = scope.spawn(|| cluster.ctl(&["drain", "2"]));
        // The command may begin after an undrain, and then drains the node again.
        wait_for("the command to end", PATIENCE, || {
            std::thread::sleep(Duration::from_secs(2));
            cluster.ctl(&["undrain", "2"]);
            drain.is_finished().then_some(())
        });
        let (code, text) = drain.join().unwrap();
        assert!(code == 1 && text.contains("somebody has undrained it"), "{text}");
    });
}
