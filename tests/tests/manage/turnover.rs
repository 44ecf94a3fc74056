//! People come and go with pushes and rollbacks, and all their names are one account.

use std::fs;

use ppsw_tests::{client::Client, cluster::Cluster};

use crate::visitor::led_to;

const MAILBOX: &str = "spqr1@hermes.cam.ac.uk";
const HOME: &str = "home@example.org";

fn logs_in(cluster: &Cluster, name: &str) -> bool {
    let mut client = Client::connect_tls(cluster.node(1).submissions).unwrap();
    client.ehlo().unwrap();
    client.auth_plain(name, cluster.password("spqr1")).is_ok()
}

/// Pushes some tables, and returns the number of the version.
fn push(cluster: &Cluster, tables: &[(&str, &str)]) -> String {
    let dir = cluster.dir().join("config");
    for (path, text) in tables {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), text).unwrap();
    }
    let command = ["tables", "push", dir.to_str().unwrap(), "--reason", "staff", "--force"];
    cluster.ctl_json(&command)["version"].to_string()
}

#[test]
fn choices_and_locks_follow_the_person() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    assert!(logs_in(&cluster, "Spqr1@cam.ac.uk"));
    cluster.ctl_json(&["user", "lock", "spqr1@cam.ac.uk", "--reason", "stolen"]);
    assert!(!logs_in(&cluster, "spqr1"));
    cluster.ctl_json(&["user", "unlock", MAILBOX]);
    assert!(logs_in(&cluster, "spqr1"));

    // So many departures do not fit into one edit of the journal.
    let mut stores = fs::read_to_string(cluster.dir().join("config/users/cyrus")).unwrap();
    stores.extend((0..1_500).map(|n| format!("student{n} cyrus-1.csi.private.cam.ac.uk\n")));
    let record = format!("spqr1: forward={HOME},no\n");
    let first = push(&cluster, &[("users/cyrus", &stores), ("accounts/89/records", &record)]);
    assert_eq!(led_to(&cluster, 1, MAILBOX, "first owner"), HOME);
    push(&cluster, &[("users/cyrus", ""), ("users/passwd", "")]);
    let second = push(&cluster, &[("users/cyrus", &stores), ("users/passwd", "spqr1 *\n")]);
    assert_eq!(led_to(&cluster, 1, MAILBOX, "second owner"), MAILBOX);
    for (version, expected) in [(first, HOME), (second, MAILBOX)] {
        cluster.ctl_json(&["tables", "rollback", &version, "--reason", "mistake"]);
        assert_eq!(led_to(&cluster, 1, MAILBOX, &format!("version {version}")), expected);
    }
}

#[test]
fn push_says_that_a_removed_password_pauses_the_forwarding() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    push(&cluster, &[("accounts/89/records", &format!("spqr1: forward={HOME},no\n"))]);
    assert_eq!(led_to(&cluster, 1, MAILBOX, "with a password"), HOME);

    let dir = cluster.dir().join("config");
    fs::write(dir.join("users/passwd"), "").unwrap();
    let push = ["tables", "push", dir.to_str().unwrap(), "--reason", "leaver", "--force"];
    let (code, said) = cluster.ctl(&push);
    assert!(code == 0 && said.contains(&format!("no longer forwarded to {HOME}")), "{said}");
    assert_eq!(led_to(&cluster, 1, MAILBOX, "paused"), MAILBOX);
    let (_, shown) = cluster.ctl(&["user", "show", "spqr1"]);
    assert!(shown.contains("paused: forwarding"), "{shown}");

    cluster.ctl_json(&["user", "restore", "spqr1"]);
    assert_eq!(led_to(&cluster, 1, MAILBOX, "restored"), HOME);
}
