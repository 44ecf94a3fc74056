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

const POLICY: &str = r#"
grace_period "1h"
acl "mx" { rcpt { deny; } }
acl "submit" { rcpt { deny; } }
acl "smart" { rcpt { accept hosts="127.0.0.1"; } }
routers {
    manualroute "moves" local-parts="moves" route="MOVES" transport="smtp"
    manualroute "stays" route="127.30.0.1:9" transport="smtp"
}
transports { smtp "smtp"; }
"#;

#[test]
fn mail_whose_route_has_changed_is_retried_after_a_crash() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let dir = cluster.dir().join("config");
    fs::write(dir.join("policy.kdl"), POLICY.replace("MOVES", "127.30.0.2:9")).unwrap();
    cluster.apply_config();
    let [moves, stays] = ["moves@example.org", "stays@example.org"];
    send_message(cluster.node(1).smart, hops::SENDER, &[moves, stays], CONTENT).unwrap();
    wait_for("the deferrals", PATIENCE, || {
        hops::queue(&cluster).iter().all(|it| it.attempts > 0).then_some(())
    });

    // The node looks for changes once a second, so it usually dies before that.
    let sink = cluster.file.sink.smtp.to_string();
    fs::write(dir.join("policy.kdl"), POLICY.replace("MOVES", &sink)).unwrap();
    cluster.ctl_json(&["tables", "push", &dir.display().to_string(), "--reason", "test"]);
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    let left = wait_for("the delivery", PATIENCE, || {
        <[hops::Waiting; 1]>::try_from(hops::queue(&cluster)).ok()
    });
    assert_eq!((left[0].address.as_str(), left[0].attempts), (stays, 1));
}
