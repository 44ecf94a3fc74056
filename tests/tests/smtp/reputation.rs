//! Tests the knowledge of nodes about clients: greylisting, reputations, and their state after a restart.

use std::{net::IpAddr, os::unix::fs::FileExt as _, thread::sleep, time::Duration};

use ppsw_tests::{
    client::{Client, Reply},
    cluster::{Cluster, PATIENCE},
    hops::change_policy,
    patient, preload,
    shim::Shim,
    wait_for,
};
use serde_json::Value;

const TO: &str = "spqr1@hermes.cam.ac.uk";

/// More than the time after which a node tells the others what it has learned.
const NEWS_TIME: Duration = Duration::from_secs(6);

/// Lets clients without a good reputation wait, but none without a name: that takes long.
const CHANGES: [(&str, &str); 3] = [
    (
        "        // After the recipient, to have fewer callouts.\n",
        "        defer greylist=\"2s\"\n        // After the recipient, to have fewer callouts.\n",
    ),
    ("warn verify=\"!reverse-host\" {", "warn service=\"submission\" {"),
    ("warn verify=\"!helo\" {", "warn service=\"submission\" {"),
];

/// Sends a message from this address. Returns the first reply that refuses, or the last one.
fn send(cluster: &Cluster, node: u64, client: &str, to: &str) -> Reply {
    let client: IpAddr = client.parse().unwrap();
    let mut client = Client::connect_from(client, cluster.node(node).mx).unwrap();
    client.ehlo().unwrap();
    client.command("MAIL FROM:<a@example.org>").unwrap().want(250).unwrap();
    let reply = client.command(&format!("RCPT TO:<{to}>")).unwrap();
    if reply.code != 250 {
        return reply;
    }
    client.command("DATA").unwrap().want(354).unwrap();
    client.send_raw(b"From: a@example.org\r\n\r\nhello\r\n.\r\n").unwrap();
    client.reply().unwrap()
}

/// Returns the record of a whole client network.
fn record(cluster: &Cluster, network: &str) -> Option<Value> {
    let clients = cluster.ctl_json(&["clients", "list", "--period", "hour"]);
    clients.as_array().unwrap().iter().find(|record| record["client"] == network).cloned()
}

#[test]
fn all_nodes_know_what_one_has_seen() {
    let cluster = Cluster::start();
    change_policy(&cluster, &CHANGES);
    let reply = send(&cluster, 1, "127.201.0.1", TO);
    assert!(reply.code == 451 && reply.text.contains("Greylisted"), "{reply:?}");
    sleep(NEWS_TIME + patient(Duration::from_secs(2)));
    // Another node, and another address of the same network.
    assert_eq!(send(&cluster, 2, "127.201.0.9", TO).code, 250);

    for node in [1, 2, 3] {
        for number in 0..4 {
            let to = format!("nobody{number}@hermes.cam.ac.uk");
            assert_eq!(send(&cluster, node, "127.202.0.1", &to).code, 550);
        }
    }
    let bad = wait_for("the sum of all nodes", PATIENCE, || {
        record(&cluster, "127.202.0.0/24").filter(|record| record["unknown_users"] == 12)
    });
    assert_eq!(bad["reputation"], "bad", "{bad}");
    let good = record(&cluster, "127.201.0.0/24").unwrap();
    assert_eq!((&good["accepted"], &good["reputation"]), (&1.into(), &"unknown".into()));

    let (code, table) = cluster.ctl(&["clients", "list", "--client", "127.202.0.1"]);
    assert!(code == 0 && table.contains("example.org") && table.contains(" 12 "), "{table}");
    let (code, text) = cluster.ctl(&["clients", "list", "--client", "host"]);
    assert!(code == 1 && text.contains("expected --client with an address"), "{text}");
    assert_eq!(cluster.ctl(&["clients", "forget", "127.202.0.1"]).0, 0);
    assert_eq!(record(&cluster, "127.202.0.0/24"), None);
}

#[test]
fn node_that_was_down_catches_up() {
    let mut cluster = Cluster::start();
    let rule = "        deny reputation=\"bad\" message=\"Known to be bad\"\n";
    change_policy(&cluster, &[(CHANGES[0].0, rule), CHANGES[1], CHANGES[2]]);
    cluster.terminate(3);
    for number in 0..30 {
        let to = format!("nobody{number}@hermes.cam.ac.uk");
        assert_eq!(send(&cluster, 1, "127.202.0.1", &to).code, 550);
    }
    sleep(NEWS_TIME + patient(Duration::from_secs(2)));
    cluster.restart(3);
    cluster.wait_ready(3);
    wait_for("the reputation at node 3", PATIENCE, || {
        let client = "127.202.0.1".parse().unwrap();
        let mut client = Client::connect_from(client, cluster.node(3).mx).unwrap();
        client.ehlo().unwrap();
        client.command("MAIL FROM:<a@example.org>").unwrap().want(250).unwrap();
        let reply = client.command(&format!("RCPT TO:<{TO}>")).unwrap();
        reply.text.contains("Known to be bad").then_some(())
    });
}

#[test]
fn knowledge_survives_a_restart_but_not_damage() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    change_policy(&cluster, &CHANGES);
    let start = |cluster: &mut Cluster| {
        cluster.restart(1);
        cluster.wait_ready(1);
    };
    assert_eq!(send(&cluster, 1, "127.201.0.1", TO).code, 451);
    for number in 0..10 {
        let to = format!("nobody{number}@hermes.cam.ac.uk");
        assert_eq!(send(&cluster, 1, "127.202.0.1", &to).code, 550);
    }
    cluster.terminate(1);
    start(&mut cluster);
    sleep(Duration::from_secs(2));
    assert_eq!(send(&cluster, 1, "127.201.0.1", TO).code, 250, "it has waited");
    let known = wait_for("the records", PATIENCE, || record(&cluster, "127.202.0.0/24"));
    assert_eq!(known["reputation"], "bad", "{known}");

    // As if the power had failed while the node wrote them.
    cluster.terminate(1);
    let learned = cluster.node_dir(1).join("data/learned/store");
    std::fs::write(learned.join("db"), [0x55; 100_000]).unwrap();
    start(&mut cluster);
    assert_eq!(send(&cluster, 1, "127.203.0.1", TO).code, 451);
    assert_eq!(record(&cluster, "127.202.0.0/24"), None);
}

#[test]
fn saving_resumes_when_the_disk_has_room_again() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    change_policy(&cluster, &CHANGES[1..]);
    cluster.terminate(1);
    let learned = cluster.node_dir(1).join("data/learned");
    let disk = Shim::new(&learned, &cluster.dir().join("faults"));

    // Each leap of the clock makes a save due (tests/shim/fast_time.c).
    let clock = cluster.dir().join("fast_time.so");
    preload::compile("fast_time.c", &clock);
    let leaps = cluster.dir().join("leaps");
    std::fs::write(&leaps, [301, 0, u64::MAX >> 1].map(u64::to_ne_bytes).concat()).unwrap();
    let file = std::fs::File::options().write(true).open(&leaps).unwrap();
    let mut count = 0_u64;
    let mut leap = || {
        count += 1;
        file.write_all_at(&count.to_ne_bytes(), 8).unwrap();
    };
    let mut environment = disk.environment().to_vec();
    let (_, libraries) = environment.iter_mut().find(|(name, _)| *name == "LD_PRELOAD").unwrap();
    *libraries = format!("{}:{}", libraries.display(), clock.display()).into();
    environment.push(("PPSW_TIME_LEAPS", leaps));
    environment.push(("PPSWD_LOG", "info,ppsw_node::shared::cache=debug".into()));
    cluster.restart_with(1, &environment);
    let log = cluster.process_log(1);
    let logged = |text: &str| {
        wait_for(text, PATIENCE, || std::fs::read_to_string(&log).ok()?.find(text));
    };
    logged("read the state cache");

    for (fault, warning) in [
        ("statvfs free_bytes=1000000", "make room there"),
        ("writes errno=ENOSPC", "No space left on device"),
        ("syncs errno=EIO path=store", "Input/output error"),
    ] {
        disk.set(&[fault]);
        leap();
        logged(warning);
        cluster.wait_ready(1);
        assert_eq!(send(&cluster, 1, "127.201.0.1", TO).code, 250, "after {fault}");
    }
    let marker = learned.join("open");
    assert!(marker.exists());
    disk.clear();
    leap();
    wait_for("a complete save", PATIENCE, || (!marker.exists()).then_some(()));
    cluster.kill(1);
    cluster.restart_with(1, &environment);
    cluster.wait_ready(1);
    wait_for("the saved record", PATIENCE, || record(&cluster, "127.201.0.0/24"));
}
