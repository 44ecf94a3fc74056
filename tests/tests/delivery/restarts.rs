//! A node that restarts takes up the work that it had only planned.

use std::fs;

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    find, hops, wait_for,
};

const CONTENT: &[u8] = b"Subject: x\r\n\r\nx\r\n";

#[test]
fn summary_of_lost_bounces_is_sent_after_a_restart() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let routers =
        "routers {\nfail \"gone\" local-parts=\"spqr2 gone\" no-verify=#true message=\"Gone\"\n";
    let path = cluster.dir().join("config/policy.kdl");
    let policy = fs::read_to_string(&path).unwrap();
    fs::write(path, policy.replacen("routers {\n", routers, 1)).unwrap();
    cluster.apply_config();

    let sender = "spqr2@cam.ac.uk";
    send_message(cluster.node(1).smart, sender, &["gone@example.org"], CONTENT).unwrap();
    wait_for("the refusal of the bounce", PATIENCE, || {
        hops::queue(&cluster).into_iter().find(|it| it.address == sender && it.attempts > 0)
    });
    // The node waits ten seconds for further bounces.
    cluster.terminate(1);
    cluster.restart(1);
    let mut maildir = cluster.maildir();
    let summary = wait_for("the summary", PATIENCE, || {
        maildir.messages().find(|it| find(&it.content, "Bounces that could not").is_some()).cloned()
    });
    assert!(find(&summary.content, sender).is_some());
}
