//! Most machines of a cluster are lost for good. Their mail is saved from the disks that are left,
//! and the last node goes on alone.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE, http_status},
    process::{Guard, program},
    sink::ID_FIELD,
    wait_for,
};
use serde_json::Value;

/// Exit code of `ppswd run` on a node that was removed.
const REMOVED: i32 = 77;
const MESSAGES: usize = 12;
/// The content of this message needs several entries of the log.
const LARGE: usize = 5;

/// Queues messages that cannot be delivered yet. Returns what `ppswctl queue list` says.
fn fill(cluster: &mut Cluster) -> Vec<Value> {
    cluster.kill_sink();
    for n in 0..MESSAGES {
        let smart = cluster.node(n as u64 % 3 + 1).smart;
        let text = "some text\r\n".repeat(if n == LARGE { 100_000 } else { n });
        let content = format!("{ID_FIELD}: saved-{n}\r\nSubject: saved\r\n\r\n{text}");
        let to = [format!("a{n}@example.org"), format!("b{n}@example.org")];
        send_message(smart, "sender@example.org", &to, content.as_bytes()).unwrap();
    }
    wait_for("all to be tried", PATIENCE, || {
        let list = cluster.ctl_json(&["queue", "list", "--state", "deferred"]);
        (list.as_array()?.len() == MESSAGES).then_some(())
    });
    rows(cluster.ctl_json(&["queue", "list"]))
}

/// Sorts a list. The nodes that led the partitions are left out.
fn rows(list: Value) -> Vec<Value> {
    let Value::Array(mut rows) = list else { panic!("{list}") };
    for row in &mut rows {
        row.as_object_mut().unwrap().remove("node").unwrap();
        // Only the policy knows this.
        row.as_object_mut().unwrap().remove("given_up").unwrap();
        // Only a running node selects addresses.
        for recipient in row["recipients"].as_array_mut().unwrap() {
            recipient["selected"].take();
            for member in recipient["members"].as_array_mut().unwrap() {
                member["selected"].take();
            }
        }
    }
    rows.sort_by_key(|row| row["id"].to_string());
    rows
}

fn text(path: &Path) -> String {
    path.to_str().unwrap().to_owned()
}

fn data(cluster: &Cluster, node: u64) -> String {
    text(&cluster.node_dir(node).join("data"))
}

/// Runs `ppswd` and returns its exit code, its output and its errors.
fn ppswd(verb: &str, arguments: &[&str]) -> (i32, String, String) {
    let output = Command::new(program("ppswd")).arg(verb).args(arguments).output().unwrap();
    println!("{verb}: {output:?}");
    let read = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), read(output.stdout), read(output.stderr))
}

/// Waits until each message has arrived for both recipients, and checks that none came twice.
fn all_arrive_once(cluster: &Cluster) {
    let mut maildir = cluster.maildir();
    let mut arrived: Vec<String> = wait_for("all mail", PATIENCE, || {
        let mut all = Vec::new();
        for filed in maildir.messages() {
            assert!(filed.content.len() > 100_000 || filed.id() != Some(format!("saved-{LARGE}")));
            all.extend(filed.recipients.iter().cloned());
        }
        (all.len() >= 2 * MESSAGES).then_some(all)
    });
    arrived.sort_unstable();
    let mut wanted: Vec<String> = (0..MESSAGES)
        .flat_map(|n| ["a", "b"].map(|name| format!("{name}{n}@example.org")))
        .collect();
    wanted.sort_unstable();
    assert_eq!(arrived, wanted);
}

#[test]
fn last_node_goes_on_alone() {
    let mut cluster = Cluster::start();
    let before = fill(&mut cluster);
    let config = text(&cluster.node_dir(1).join("ppswd.toml"));
    cluster.kill(1);
    let (code, _, name) = ppswd("recover", &["--config", &config]);
    assert_eq!(code, 1);
    let name = name.trim().rsplit_once("--cluster ").expect("says what to type").1.to_owned();
    let recover = |name: &str| ppswd("recover", &["--config", &config, "--cluster", name]);
    let (code, _, why) = recover(&name);
    assert!(code == 1 && why.contains("has a majority"), "{why}");
    assert!(recover("other").2.contains(&format!("belongs to the cluster {name}")));

    cluster.kill(2);
    cluster.kill(3);
    let (code, account, why) = recover(&name);
    assert_eq!(code, 0, "{why}");
    assert!(
        account.contains("nodes 2, 3 again") && account.contains("may be missing"),
        "{account}"
    );
    assert!(recover(&name).1.contains("already"));
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(rows(cluster.ctl_json(&["queue", "list"])), before);
    let status = cluster.ctl_json(&["status"]);
    assert_eq!(status["nodes"].as_array().unwrap().len(), 1, "{status}");

    // The others have a majority of the old cluster, but they never belong to one again.
    cluster.restart(2);
    cluster.restart(3);
    for node in [2, 3] {
        assert_eq!(cluster.wait_end(node), Some(REMOVED));
    }

    cluster.restart_sink();
    ppsw_tests::hops::retry(&cluster);
    all_arrive_once(&cluster);
    // What the last node had is not lost, so it is not added again from another disk.
    let (address, admin) = (cluster.node(1).control.to_string(), cluster.dir().join("admin"));
    let into = ["--into", &address, "--credentials", &text(&admin)];
    let (code, told, why) = ppswd("salvage", &[&[&*data(&cluster, 2)], &into[..]].concat());
    assert_eq!((code, why.as_str()), (0, ""));
    assert_eq!(told, format!("0 messages added, {MESSAGES} were there already\n"));

    let new = cluster.join(4);
    cluster.wait_ready(new);
    let (smart, to) = (cluster.node(new).smart, ["new@example.org"]);
    send_message(smart, "sender@example.org", &to, b"Subject: new\r\n\r\nx\r\n").unwrap();
}

/// A cluster with one node, on a machine of its own.
struct Other {
    home: PathBuf,
    control: String,
    admin: String,
    _process: Guard,
}

impl Other {
    fn start(cluster: &Cluster) -> Self {
        let config = cluster.machine(9);
        let home = config.parent().unwrap().to_owned();
        let [config, admin, viewer] =
            [&config, &home.join("admin"), &home.join("viewer")].map(|path| text(path));
        let (code, ..) =
            ppswd("init", &["--config", &config, "--admin", &admin, "--viewer", &viewer]);
        assert_eq!(code, 0);
        let process = Guard::spawn(
            Command::new(program("ppswd")).args(["run", "--config"]).arg(&config),
            &home.join("log/process.log"),
        );
        let mut http = cluster.node(1).http;
        http.set_ip([127, 10, 9, 9].into());
        wait_for("the new cluster", PATIENCE, || {
            (http_status(http, "/readyz") == Some(200)).then_some(())
        });
        let control = cluster.node(1).control.to_string().replace("127.10.1.", "127.10.9.");
        Self { home, control, admin, _process: process }
    }

    fn ctl(&self, arguments: &[&str]) -> Value {
        let output = Command::new(program("ppswctl"))
            .args(["--json", "--address", &self.control, "--credentials"])
            .arg(&self.admin)
            .args(arguments)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Adds the mail in these directories. Returns what `ppswd` says.
    fn add(&self, data: &[&str]) -> String {
        let into = ["--into", &self.control, "--credentials", &self.admin];
        let (code, told, why) = ppswd("salvage", &[data, &into].concat());
        assert_eq!((code, why.as_str()), (0, ""));
        told
    }
}

/// The files in a Maildir, and the beginning of each.
fn filed(dir: &Path) -> BTreeSet<(String, Vec<String>)> {
    let files = fs::read_dir(dir.join("new")).unwrap().map(|entry| {
        let entry = entry.unwrap();
        let text = fs::read_to_string(entry.path()).unwrap();
        let head = text.lines().take(3).map(str::to_owned).collect();
        (entry.file_name().into_string().unwrap(), head)
    });
    files.collect()
}

#[test]
fn mail_of_a_lost_cluster_goes_into_another() {
    let mut cluster = Cluster::start();
    let before = fill(&mut cluster);
    for node in 1..=3 {
        cluster.kill(node);
    }
    let [first, second, third] = [1, 2, 3].map(|node| data(&cluster, node));
    let (code, _, why) = ppswd("salvage", &["/nowhere", "--list"]);
    assert!(code == 1 && why.contains("/nowhere: expected a node's data directory"), "{why}");
    let log = format!("{third}/log");
    let (code, list, why) = ppswd("salvage", &[&second, &log, "--list", "--json"]);
    assert_eq!((code, why.as_str()), (0, ""));
    assert_eq!(rows(serde_json::from_str(&list).unwrap()), before);

    let dir = cluster.dir().join("saved");
    let export = || ppswd("salvage", &[&second, &third, "--maildir", &text(&dir)]).1;
    assert!(export().starts_with(&format!("{MESSAGES} messages written")));
    let files = filed(&dir);
    assert_eq!(files.len(), MESSAGES);
    for (name, head) in &files {
        let number = head[1].trim_start_matches("X-Envelope-To: a");
        let second = format!("X-Envelope-To: b{number}");
        assert_eq!(
            (head[0].as_str(), &head[2]),
            ("Return-Path: <sender@example.org>", &second),
            "{name}"
        );
    }
    assert!(export().starts_with("0 messages written"));
    assert_eq!(filed(&dir), files);

    let other = Other::start(&cluster);
    let (all, none) = (
        format!("{MESSAGES} messages added, 0 were there already\n"),
        format!("0 messages added, {MESSAGES} were there already\n"),
    );
    assert_eq!(other.add(&[&second, &third]), all);
    assert_eq!(other.add(&[&second]), none);
    // Ids and partitions are new. The rest is as before, unless it was tried again.
    let queued = rows(other.ctl(&["queue", "list"]));
    let age = |row: &Value| (row["recipients"][0]["address"].to_string(), row["received"].clone());
    let ages = |rows: &[Value]| rows.iter().map(age).collect::<std::collections::BTreeMap<_, _>>();
    assert_eq!(ages(&queued), ages(&before));
    let attempts = |row: &Value| row["recipients"][0]["attempts"].as_u64().unwrap();
    assert!(queued.iter().all(|row| attempts(row) >= 1), "{queued:?}");

    cluster.restart_sink();
    other.ctl(&["queue", "retry", "--all"]);
    all_arrive_once(&cluster);
    assert_eq!(other.add(&[&first]), none, "delivered meanwhile, and from another disk");
    let log = fs::read_to_string(other.home.join("log/mainlog")).unwrap();
    let id = before[0]["id"].as_str().unwrap();
    assert!(
        log.lines().any(|line| line.contains(" <= ") && line.contains(&format!("/{id}"))),
        "{log}"
    );
}
