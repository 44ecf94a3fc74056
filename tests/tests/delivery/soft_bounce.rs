//! Only a period of soft bounce keeps held mail from expiring. The policy's option does not.

use std::{fs, thread, time::Duration};

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops::{self, SENDER},
    wait_for,
};

const POLICY: &str = r#"
soft_bounce #true
hold_expiry "1s"
acl "mx" { rcpt { deny; } }
acl "submit" { rcpt { deny; } }
acl "smart" { rcpt { check action="HOLD"; accept hosts="127.0.0.1"; } }
routers { manualroute "all" route="SINK" transport="smtp"; }
transports { smtp "smtp"; }
"#;

#[test]
fn hold_expires_when_only_the_option_is_left() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let policy = POLICY.replace("SINK", &cluster.file.sink.smtp.to_string());
    fs::write(cluster.dir().join("config/policy.kdl"), policy).unwrap();
    cluster.apply_config();
    cluster.ctl_json(&["soft-bounce", "--for", "1h"]);
    let message = b"Subject: held\r\n\r\nA line.\r\n";
    send_message(cluster.node(1).smart, SENDER, &["anna@example.org"], message).unwrap();
    // The node looks for expired holds once a second.
    thread::sleep(Duration::from_secs(3));
    assert_eq!(hops::queue(&cluster).len(), 1);

    cluster.ctl_json(&["soft-bounce", "--for", "1s"]);
    let mut maildir = cluster.maildir();
    wait_for("the bounce", PATIENCE, || {
        maildir.messages().any(|filed| filed.recipients == [SENDER]).then_some(())
    });
}
