//! The recovery procedures of the manual, carried out with its own commands.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    manual::Procedure,
    patient,
    process::program,
    tmpfs::Tmpfs,
    wait_for,
};
use serde_json::Value;

use crate::backlog::{Backlog, wait_for_status};

const OPERATIONS: &str = "guides/operations.md";
const RECOVERY: &str = "guides/disaster-recovery.md";
const SURVIVES: &str = "survives the loss of any one node";

/// Exit code of a node that must not go on with its log.
const DAMAGED: Option<i32> = Some(65);

fn data(cluster: &Cluster, node: u64) -> PathBuf {
    cluster.node_dir(node).join("data")
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Copies the data of a running node as it is at one moment.
fn snapshot(cluster: &Cluster, node: u64) -> PathBuf {
    // An idle log stores its commit position after a second, and the positions of its peers after a few.
    std::thread::sleep(Duration::from_secs(5) + patient(Duration::from_secs(1)));
    let snapshot = cluster.dir().join(format!("snapshot-{node}"));
    cluster.stop_node(node);
    copy(&data(cluster, node), &snapshot);
    cluster.continue_node(node);
    snapshot
}

/// Takes snapshots of all nodes in turn while mail comes in, and then rolls the nodes back. Node 3 has the newest data.
fn roll_all_back(cluster: &mut Cluster) -> Backlog {
    let mut backlog = Backlog::begin(cluster);
    let snapshots = [1, 2, 3].map(|node| {
        backlog.add(cluster, &[1, 2, 3]);
        snapshot(cluster, node)
    });
    (1..=3).for_each(|node| cluster.kill(node));
    for (node, snapshot) in (1..=3).zip(snapshots) {
        copy(&snapshot, &data(cluster, node));
    }
    backlog
}

/// Imports the mail on the disks of `lost` through node `into`.
fn salvage(cluster: &mut Cluster, lost: &[u64], into: u64) -> String {
    let disks: Vec<String> =
        lost.iter().map(|it| data(cluster, *it).display().to_string()).collect();
    let all = Procedure::of(RECOVERY, "Save mail from disks")
        .with("DATA…", disks.join(" "))
        .with("HOST:2590", cluster.node(into).control)
        .with("/root/ppsw-admin", cluster.dir().join("admin").display());
    all.run(cluster, into)
}

fn last_words(cluster: &Cluster, node: u64) -> String {
    let log = fs::read_to_string(cluster.process_log(node)).unwrap();
    log.lines().last().unwrap().to_owned()
}

#[test]
fn partitions_of_two_lost_disks_are_rebuilt() {
    let mut cluster = Cluster::start_with(&["--nodes", "5"]);
    wait_for("the wanted voters", PATIENCE, || {
        let status = cluster.ctl_json(&["status"]);
        let sorted = |group: &Value, list: &str| -> BTreeSet<u64> {
            group[list].as_array().unwrap().iter().filter_map(Value::as_u64).collect()
        };
        let is_placed = |group| sorted(group, "voters") == sorted(group, "wanted");
        let is_complete = sorted(&status["control"], "voters").len() == 5;
        (is_complete && status["partitions"].as_array()?.iter().all(is_placed)).then_some(())
    });
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1, 2, 3, 4, 5]);
    // Only the two nodes that will be lost get this message.
    cluster.kill(1);
    backlog.add(&cluster, &[4]);
    cluster.kill(4);
    cluster.kill(5);
    cluster.restart(1);
    cluster.wait_ready(1);
    wait_for_status(&cluster, "node remove");

    let said = Procedure::of(RECOVERY, "Rebuild lost partitions").run(&mut cluster, 1);
    for partition in [3, 4] {
        assert!(said.contains(&format!("partition {partition} had lost its majority")), "{said}");
    }
    assert!(said.contains("are missing"), "{said}");
    wait_for_status(&cluster, SURVIVES);
    backlog.add(&cluster, &[1, 2, 3]);
    let said = salvage(&mut cluster, &[4, 5], 1);
    assert!(said.contains("1 messages added"), "{said}");
    assert_eq!(backlog.arrives(&cluster), 0);
}

/// Nodes 1 and 2 do not find out that they are old copies, and elect leaders that lack the last mail.
#[test]
fn mail_that_the_leader_lacks_is_kept_and_delivered() {
    let mut cluster = Cluster::start();
    let mut backlog = roll_all_back(&mut cluster);
    for node in 1..=3 {
        fs::remove_file(data(&cluster, node).join("log/peers")).unwrap();
    }
    cluster.restart(1);
    cluster.restart(2);
    backlog.add(&cluster, &[1, 2]);
    cluster.restart(3);
    // systemd starts a node again that has ended because of the control group.
    let said = "their mail was queued again";
    wait_for("the kept mail to be queued", PATIENCE, || {
        if !cluster.is_running(3) {
            cluster.restart(3);
        }
        let (_, status) = cluster.ctl(&["status"]);
        (status.contains(said) && !status.contains("is being queued")).then_some(())
    });
    backlog.add(&cluster, &[3]);
    assert!(cluster.figure(3, "ppsw_kept_logs", "").unwrap() >= 3.0);
    assert_eq!(backlog.arrives(&cluster), 0);

    let status = cluster.ctl_json(&["status"]);
    for path in status["nodes"][2]["kept"].as_array().unwrap() {
        fs::remove_dir_all(path.as_str().unwrap()).unwrap();
    }
    wait_for("the end of the alert", PATIENCE, || {
        (cluster.figure(3, "ppsw_kept_logs", "")? < 1.0).then_some(())
    });
}

#[test]
fn newest_of_three_snapshots_continues_alone() {
    let mut cluster = Cluster::start();
    let name = cluster.ctl_json(&["status"])["cluster"].as_str().unwrap().to_owned();
    let mut backlog = roll_all_back(&mut cluster);
    // Nodes 1 and 2 elect leaders and accept mail, until node 3 tells them that they are old copies.
    for node in [1, 2] {
        fs::remove_file(data(&cluster, node).join("log/peers")).unwrap();
        cluster.restart(node);
    }
    backlog.add(&cluster, &[1, 2]);
    cluster.restart(3);
    for node in [1, 2] {
        assert_eq!(cluster.wait_end(node), DAMAGED);
        let said = last_words(&cluster, node);
        assert!(said.contains("old copy") && said.contains("ppswd recover"), "{said}");
    }
    Procedure::of(RECOVERY, "Continue with one node").with("NAME", name).run(&mut cluster, 3);
    backlog.add(&cluster, &[3]);
    salvage(&mut cluster, &[1, 2], 3);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn clone_does_not_evict_the_original() {
    let cluster = Cluster::start();
    let config = cluster.machine(9);
    let snapshot = snapshot(&cluster, 3);
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[3]);
    copy(&snapshot, &config.with_file_name("data"));
    for verb in ["run", "run", "rejoin"] {
        let mut clone = Command::new("timeout");
        let output = clone.arg("60").arg(program("ppswd")).args([verb, "--config"]).arg(&config);
        let output = output.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("node 3 is running at"), "{said}");
    }
    let status = cluster.ctl_json(&["status"]);
    assert_eq!(status["nodes"].as_array().unwrap().len(), 3, "{status}");
    assert_eq!(status["nodes"][2]["control"], cluster.node(3).control.to_string());
    backlog.add(&cluster, &[3]);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn all_addresses_change_at_once() {
    let mut cluster = Cluster::start();
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1, 2, 3]);
    (1..=3).for_each(|node| cluster.terminate(node));
    let mut peers = Procedure::of(OPERATIONS, "Change addresses");
    let mut moves = Vec::new();
    for node in 1..=3 {
        let old = cluster.node(node).control.to_string();
        let new = old.replace("127.10.", "127.11.");
        peers = peers.with(&format!("192.0.2.1{node}:2590"), &new);
        moves.push((old, new));
    }
    for (node, (old, new)) in (1..=3).zip(&moves) {
        for file in [cluster.node_dir(node).join("ppswd.toml"), cluster.dir().join("cluster.json")]
        {
            fs::write(&file, fs::read_to_string(&file).unwrap().replace(old, new)).unwrap();
        }
        cluster.configure(node, &peers.text());
        cluster.restart(node);
    }
    moves.iter().for_each(|(_, new)| wait_for_status(&cluster, new));
    wait_for_status(&cluster, SURVIVES);
    backlog.add(&cluster, &[1, 2, 3]);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn node_whose_log_is_a_mount_point_rejoins() {
    let mut cluster = Cluster::start();
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1, 2, 3]);
    cluster.kill(3);
    let log = data(&cluster, 3).join("log");
    let _disk = Tmpfs::over(&log, 4 << 30);
    fs::write(log.join("0000000000000001.seg"), "not a segment").unwrap();
    cluster.configure(3, "on_damage = \"stop\"");
    cluster.restart(3);
    assert_eq!(cluster.wait_end(3), DAMAGED);
    wait_for_status(&cluster, "does not survive the loss of a node");

    Procedure::of("runbook.md", "PpswLogDamaged").run(&mut cluster, 3);
    cluster.renumber(3, 4);
    assert!(log.join("log.aside-3/0000000000000001.seg").exists());
    backlog.add(&cluster, &[4]);
    wait_for_status(&cluster, SURVIVES);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn only_node_delivers_what_it_can_still_read() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let mut backlog = Backlog::begin(&cluster);
    backlog.add(&cluster, &[1]);
    cluster.terminate(1);
    let marker = data(&cluster, 1).join("log/DAMAGED");
    fs::write(&marker, "ppswlog-damaged 1\nfile: x\noffset: 0\nwhat: wrong bytes\n").unwrap();
    cluster.restart(1);
    assert_eq!(cluster.wait_end(1), DAMAGED);
    let said = last_words(&cluster, 1);
    assert!(said.contains("ppswd salvage") && !said.contains("ppswd recover"), "{said}");
    let list = Procedure::of(RECOVERY, "Save mail from disks").only("--list");
    let said = list.with("DATA…", data(&cluster, 1).display()).run(&mut cluster, 1);
    assert!(said.contains("b@example.org"), "{said}");

    fs::remove_file(marker).unwrap();
    cluster.restart(1);
    assert_eq!(backlog.arrives(&cluster), 0);
}

#[test]
fn bad_push_is_undone() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let export = |cluster: &Cluster| cluster.ctl(&["tables", "export", "tables/addrparams"]).1;
    let (good, versions) = (export(&cluster), cluster.ctl_json(&["tables", "versions"]));
    cluster.machine(2);
    cluster.apply_config();
    assert_ne!(export(&cluster), good);
    let version = &versions["active"];
    Procedure::of(OPERATIONS, "Undo a wrong push").with("VERSION", version).run(&mut cluster, 1);
    assert_eq!(export(&cluster), good);
}

#[test]
fn lost_credentials_and_a_stolen_ca_are_replaced() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let admin = cluster.dir().join("admin");
    fs::remove_dir_all(&admin).unwrap();
    let replace = Procedure::of(RECOVERY, "Replace lost credentials");
    replace.with("/root/anna", admin.display()).run(&mut cluster, 1);

    let steps = Procedure::of(OPERATIONS, "Replace the CA");
    // The cluster enables new features some seconds after its start.
    let rotate = steps.clone().only("rotate");
    wait_for("a new CA", PATIENCE, || rotate.try_run(&mut cluster, 1).ok());
    steps.clone().only("create").run(&mut cluster, 1);
    let stolen = cluster.dir().join("stolen");
    copy(&admin, &stolen);
    copy(&cluster.node_dir(1).join("anna-new"), &admin);
    let retire = steps.only("retire").with("retire", "retire --force");
    wait_for("the end of the old CA", PATIENCE, || retire.try_run(&mut cluster, 1).ok());
    assert_eq!(cluster.ctl(&["status"]).0, 0);
    copy(&stolen, &admin);
    wait_for("the old credential to be refused", PATIENCE, || {
        (cluster.ctl(&["status"]).0 != 0).then_some(())
    });
}
