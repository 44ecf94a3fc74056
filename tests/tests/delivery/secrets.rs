//! A node that cannot decrypt the cluster's secrets keeps the mail that needs them.

use std::fs;

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    dkim,
    sink::{Filed, field},
    wait_for,
};

const OUTSIDE: &str = "anna@example.org";
const MAILBOX: &str = "spqr1@hermes.cam.ac.uk";
const AUTHOR: &str = "spqr3@cam.ac.uk";

fn publish_key(cluster: &Cluster) {
    let keys = wait_for("a key", PATIENCE, || {
        let output = cluster.run_ctl(&["--json", "dkim", "add", "cam.ac.uk", "--selector", "one"]);
        let keys = serde_json::from_slice::<serde_json::Value>(&output.stdout).ok();
        keys.filter(|_| output.status.success())
    });
    let record =
        format!("\none._domainkey TXT {}\n", dkim::txt(keys[0]["value"].as_str().unwrap()));
    let zone = cluster.dir().join("dns/cam.ac.uk.zone");
    fs::write(&zone, fs::read_to_string(&zone).unwrap() + &record).unwrap();
    wait_for("the key to sign", PATIENCE, || {
        (cluster.ctl_json(&["dkim", "list"])[0]["state"] == "signing").then_some(())
    });
}

fn copy_for(cluster: &Cluster, to: &str) -> Option<Filed> {
    cluster.maildir().messages().find(|filed| filed.recipients == [to]).cloned()
}

#[test]
fn mail_for_other_sites_waits_for_the_keys() {
    let mut cluster = Cluster::start();
    publish_key(&cluster);
    // Only node 1 keeps the key that decrypts the secrets, and it is away when the others start.
    (1..=3).for_each(|node| cluster.kill(node));
    for node in [2, 3] {
        fs::remove_file(cluster.node_dir(node).join("data/identity/ca-key.pem")).unwrap();
        cluster.restart(node);
    }
    cluster.wait_ready(2);
    let content = format!("From: {AUTHOR}\r\nSubject: signed\r\n\r\nHello\r\n");
    send_message(cluster.node(2).smart, AUTHOR, &[OUTSIDE, MAILBOX], content.as_bytes()).unwrap();

    wait_for("the copy for the mailbox", PATIENCE, || copy_for(&cluster, MAILBOX));
    wait_for("the deferral", PATIENCE, || {
        assert!(copy_for(&cluster, OUTSIDE).is_none(), "it has left unsigned");
        fs::read_to_string(cluster.node_dir(2).join("log/mainlog"))
            .ok()?
            .contains("has not decrypted")
            .then_some(())
    });

    cluster.restart(1);
    let copy = wait_for("the other copy", PATIENCE, || copy_for(&cluster, OUTSIDE));
    assert!(field(&copy.content, "DKIM-Signature").is_some());
}
