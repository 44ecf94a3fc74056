//! A released program works in a cluster until the feature level rises, and is shut out after that.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE, http_status},
    wait_for,
};
use serde_json::Value;

const TOO_OLD: &str = "too old for the cluster";

fn released() -> PathBuf {
    std::env::var("PPSW_RELEASED").expect("the directory of the released programs").into()
}

fn upgrade(cluster: &mut Cluster, node: u64) {
    if cluster.is_running(node) {
        cluster.kill(node);
    }
    cluster.restart(node);
    cluster.wait_ready(node);
}

fn address_book(cluster: &Cluster, node: u64) -> PathBuf {
    cluster.node_dir(node).join("data/identity/members.json")
}

fn read_json(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

fn wait_for_the_new_level(cluster: &Cluster, node: u64) {
    wait_for("the new feature level", PATIENCE, || {
        (read_json(&address_book(cluster, node))["version"] == 2).then_some(())
    });
}

/// Waits until `status` names a node as too old, and returns that status.
fn wait_until_named(cluster: &Cluster, node: usize) -> Value {
    wait_for("the outdated node to be named", PATIENCE, || {
        let status = cluster.ctl_json(&["status"]);
        let is_named = status["nodes"][node - 1]["obstacle"].as_str()?.contains("upgrade it");
        is_named.then_some(status)
    })
}

#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn released_program_joins_only_until_the_level_rises() {
    let ppswd = released().join("ppswd");
    let mut cluster = Cluster::start_released(&released());
    upgrade(&mut cluster, 1);
    assert_eq!(cluster.enrol(4, "", &ppswd), Ok(4));
    cluster.restart_released(4, &released());
    cluster.wait_ready(4);

    // This machine is admitted in time, but starts too late.
    assert_eq!(cluster.enrol(5, "", &ppswd), Ok(5));
    (2..=4).for_each(|node| upgrade(&mut cluster, node));
    (1..=4).for_each(|node| wait_for_the_new_level(&cluster, node));
    cluster.restart_released(5, &released());
    let status = wait_until_named(&cluster, 5);
    assert_eq!(status["nodes"][4]["state"], "joined");
    assert_ne!(http_status(cluster.node(5).http, "/readyz"), Some(200));

    let refusal = cluster.enrol(6, "", &ppswd).unwrap_err();
    // Releases before 0.5.0 cannot even read a token that has an address.
    assert!(
        refusal.contains(TOO_OLD) || refusal.contains("expected a token of the form"),
        "{refusal}"
    );
    assert_eq!(cluster.ctl_json(&["status"])["nodes"].as_array().unwrap().len(), 5);
    upgrade(&mut cluster, 5);
}

#[test]
#[ignore = "needs the programs of a released version: tests/run upgrade"]
fn node_that_is_put_back_too_late_is_shut_out_and_unharmed() {
    let mut cluster = Cluster::start_released(&released());
    (1..=2).for_each(|node| upgrade(&mut cluster, node));
    let book_before = read_json(&address_book(&cluster, 2));
    assert_eq!(book_before["version"], 1, "the way back is open until the last node is upgraded");
    upgrade(&mut cluster, 3);
    (1..=3).for_each(|node| wait_for_the_new_level(&cluster, node));

    cluster.kill(3);
    cluster.restart_released(3, &released());
    assert_eq!(cluster.wait_end(3), Some(1));
    let log = fs::read_to_string(cluster.process_log(3)).unwrap();
    assert!(log.contains("members.json: format 2"), "{log}");

    // A node that was put back just as the level rose has not recorded it.
    let mut book = read_json(&address_book(&cluster, 3));
    book["version"] = 1.into();
    fs::write(address_book(&cluster, 3), book.to_string()).unwrap();
    let mut rejoin = Command::new(released().join("ppswd"));
    rejoin.args(["rejoin", "--config"]).arg(cluster.node_dir(3).join("ppswd.toml"));
    let refusal = String::from_utf8(rejoin.output().unwrap().stderr).unwrap();
    assert!(refusal.contains(TOO_OLD), "{refusal}");

    // Releases below level 8 stop at entries that the upgraded nodes have written.
    if book_before["feature_level"].as_u64() >= Some(8) {
        cluster.restart_released(3, &released());
        assert_eq!(wait_until_named(&cluster, 3)["survives"]["nodes"], 0);
        wait_for("the remedy in the verdict", PATIENCE, || {
            let verdict = cluster.ctl_json(&["status"])["flow"].to_string();
            verdict.contains("Install the version of the other nodes").then_some(())
        });
        assert_ne!(http_status(cluster.node(3).http, "/readyz"), Some(200));
        assert!(cluster.is_running(3));
    }

    upgrade(&mut cluster, 3);
    assert!(!cluster.node_dir(3).join("data/log.aside-3").exists());
    wait_for("a spare voter", PATIENCE, || {
        (cluster.ctl_json(&["status"])["survives"]["nodes"] == 1).then_some(())
    });
}
