//! Any two of three nodes are enough, and the cluster tells the truth about what may be stopped.

use std::{
    env,
    process::Command,
    time::{Duration, Instant},
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE, http_get},
    leap::Leap,
    patient,
    process::program,
    shim::Shim,
    wait_for,
};
use serde_json::json;

use crate::backlog::{Backlog, wait_for_status};

const SURVIVES: &str = "survives the loss of any one node";
const DOES_NOT_SURVIVE: &str = "does not survive the loss of a node";

/// Kills a node, and waits until it has been silent for `replace_after`.
fn stay_away(cluster: &mut Cluster, node: u64) {
    cluster.ctl_json(&["placement", "set", "--replace-after", "5s"]);
    cluster.kill(node);
    wait_for_status(cluster, "unreachable");
}

/// Waits until the leader of the control group, which is one of `nodes`, reports this number.
fn wait_for_metric(cluster: &Cluster, nodes: &[u64], losses: f64) {
    wait_for(&format!("the metric to be {losses}"), PATIENCE, || {
        let figure = |node: &u64| cluster.figure(*node, "ppsw_survivable_node_losses", "");
        nodes.iter().filter_map(figure).any(|it| it.total_cmp(&losses).is_eq()).then_some(())
    });
}

#[test]
fn two_nodes_work_after_outages_in_turn() {
    let mut cluster = Cluster::start();
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1, 2, 3]);
    stay_away(&mut cluster, 3);
    // Leaders change one voter each second, so this is time enough to take a vote away.
    std::thread::sleep(Duration::from_secs(4));
    backlog.add(&cluster, &[1, 2]);
    cluster.kill(2);
    cluster.restart(3);
    backlog.add(&cluster, &[1, 3]);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn absent_voter_does_not_pin_the_log_and_gets_a_fresh_copy() {
    const LOG_FLOOR: usize = 128 << 20;
    /// Entries are kept for this long in any case.
    const SETTLE_AGE: Duration = Duration::from_secs(120);
    let mut cluster = Cluster::start();
    let leap = Leap::of(SETTLE_AGE);
    cluster.environment = leap.environment().into();
    for node in [1, 2] {
        let settings = format!("segment_bytes = {}\nlog_floor = {LOG_FLOOR}", LOG_FLOOR / 4);
        cluster.configure(node, &settings);
        cluster.kill(node);
        cluster.restart(node);
        cluster.wait_ready(node);
    }
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1, 2, 3]);
    stay_away(&mut cluster, 3);
    let line = [&[b'x'; 998][..], b"\r\n"].concat();
    let large = [&b"Subject: large\r\n\r\n"[..], &line.repeat(4_400)].concat();
    for _ in 0..2 * LOG_FLOOR / large.len() {
        let to = ["spqr1@hermes.cam.ac.uk"];
        send_message(cluster.node(1).smart, "a@example.org", &to, &large).unwrap();
    }
    // After an election, one node may lead all partitions, and then the other rewrites nothing.
    wait_for("a rewritten message", PATIENCE, || {
        [1, 2].iter().any(|node| cluster.has_rewritten(*node)).then_some(())
    });
    // A node notes the age of its entries only every 10 to 15 seconds.
    std::thread::sleep(Duration::from_secs(16));
    leap.happen();
    for node in [1, 2] {
        wait_for("a short log", SETTLE_AGE + PATIENCE, || {
            (cluster.figure(node, "ppsw_log_bytes", "")? <= LOG_FLOOR as f64).then_some(())
        });
    }
    cluster.kill(2);
    cluster.restart(3);
    backlog.add(&cluster, &[1, 3]);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn all_answers_agree_that_a_second_node_must_not_stop() {
    let mut cluster = Cluster::start();
    wait_for_status(&cluster, SURVIVES);
    wait_for_metric(&cluster, &[1, 2, 3], 1.0);
    cluster.kill(3);
    wait_for_status(&cluster, DOES_NOT_SURVIVE);
    wait_for_metric(&cluster, &[1, 2], 0.0);
    wait_for("the status page", PATIENCE, || {
        http_get(cluster.node(1).http, "/")?.1.contains(DOES_NOT_SURVIVE).then_some(())
    });
    assert_eq!(cluster.ctl_json(&["status"])["nodes"][1]["may_stop"], json!(false));
    let refused: [&[&str]; 3] = [
        &["drain", "2"],
        &["node", "remove", "2", "--reason", "a test"],
        &["rolling-restart", "--exec", "true", "--timeout", "3s"],
    ];
    for command in refused {
        let (code, said) = cluster.ctl(command);
        assert!(code != 0 && said.contains("node 3"), "{command:?}: {code} {said}");
        assert_eq!(cluster.ctl_json(&["status"])["nodes"][1]["state"], "up", "{command:?}");
    }

    let (code, said) = cluster.ctl(&["drain", "2", "--force"]);
    assert!(code == 0 && said.contains("stopping it halts mail"), "{code} {said}");
    assert!(!said.contains("safe to stop"), "{said}");
    assert_eq!(cluster.ctl_json(&["drain", "2", "--force"])["safe_to_stop"], json!(false));
    wait_for_status(&cluster, "do not stop it");
    cluster.restart(3);
    wait_for_status(&cluster, "safe to stop");
    cluster.kill(2);
    Backlog::begin(&cluster).add(&cluster, &[1, 3]);
}

#[test]
fn voter_with_a_hanging_disk_does_not_count() {
    let mut cluster = Cluster::start();
    let shim = Shim::new(&cluster.node_dir(3).join("data"), &cluster.dir().join("faults"));
    cluster.kill(3);
    cluster.restart_with(3, &shim.environment());
    cluster.wait_ready(3);
    wait_for_status(&cluster, SURVIVES);

    shim.set(&["syncs delay_ms=20000"]);
    let (code, said) = cluster.ctl(&["drain", "2"]);
    assert!(code == 1 && said.contains("node 3 does not get entries onto its disk"), "{said}");
    wait_for_status(&cluster, DOES_NOT_SURVIVE);
    shim.clear();
    wait_for_status(&cluster, SURVIVES);
}

/// systemd runs `ppswd-drain stop` before it ends a node, and waits up to three minutes for that.
#[test]
fn whole_cluster_shuts_down_promptly() {
    let mut cluster = Cluster::start();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/ppswd-drain");
    let programs = program("ppswctl").parent().unwrap().display().to_string();
    let path = format!("{programs}:{}", env::var("PATH").unwrap());
    let mut drained = Vec::new();
    for node in 1..=3 {
        let start = Instant::now();
        let mut stop = Command::new(script);
        stop.arg("stop").env("PATH", &path).env("CREDENTIALS", cluster.dir().join("admin"));
        stop.env("PPSWD_CONFIG", cluster.node_dir(node).join("ppswd.toml"));
        drained.push(stop.status().unwrap().success());
        cluster.terminate(node);
        assert!(
            start.elapsed() < patient(Duration::from_secs(30)),
            "node {node}: {:?}",
            start.elapsed()
        );
    }
    assert_eq!(drained, [true, false, false]);
}
