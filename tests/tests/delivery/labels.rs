//! Rules put a label on a message, and routers choose its next hop by that label.

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops, wait_for,
};

const POLICY: &str = r#"
qualify_domain "cam.ac.uk"
acl "mx" { rcpt { deny; } }
acl "submit" { rcpt { deny; } }
acl "smart" {
    rcpt { accept hosts="127.0.0.1"; }
    data {
        warn size-over="10K" label="large"
        check header-checks="patterns/subjects"
        accept
    }
}
routers {
    manualroute "by_size" label="large" route="SINK" transport="smtp"
    manualroute "by_header" label="report" route="SINK" transport="smtp"
    manualroute "usual" route="SINK" transport="smtp"
}
transports { smtp "smtp"; }
"#;

/// The local part of the recipient, the subject, the lines of the body, and the expected router.
const MESSAGES: [(&str, &str, usize, &str); 4] = [
    ("small", "Hello", 1, "usual"),
    ("large", "Hello", 1_000, "by_size"),
    ("report", "Nightly report", 1, "by_header"),
    ("both", "Nightly report", 1_000, "by_header"),
];

fn start() -> Cluster {
    let cluster = Cluster::start();
    let config = cluster.dir().join("config");
    let policy = POLICY.replace("SINK", &cluster.file.sink.smtp.to_string());
    std::fs::write(config.join("policy.kdl"), policy).unwrap();
    std::fs::create_dir_all(config.join("patterns")).unwrap();
    std::fs::write(config.join("patterns/subjects"), "/^Subject: Nightly/ LABEL report\n").unwrap();
    cluster.apply_config();
    cluster
}

fn send_all(cluster: &Cluster, domain: &str) {
    for (local, subject, lines, _) in MESSAGES {
        let body = "a line of the body\r\n".repeat(lines);
        let content = format!("Subject: {subject}\r\n\r\n{body}");
        let to = format!("{local}@{domain}");
        send_message(cluster.node(1).smart, "a@cam.ac.uk", &[&to], content.as_bytes()).unwrap();
    }
}

fn expect_routers(cluster: &Cluster, domain: &str) {
    for (local, _, _, router) in MESSAGES {
        let delivered = format!("=> {local}@{domain} ");
        let line = wait_for(&delivered, PATIENCE, || {
            hops::mainlog(cluster).lines().find(|line| line.contains(&delivered)).map(str::to_owned)
        });
        assert!(line.contains(&format!(" R={router} ")), "{line}");
    }
}

#[test]
fn mail_is_routed_by_size_and_header_also_after_a_restart() {
    let mut cluster = start();
    send_all(&cluster, "now.example.org");
    expect_routers(&cluster, "now.example.org");
    let (_, explained) = cluster.ctl(&["route", "--label", "large", "a@example.org"]);
    assert!(explained.contains("router by_size,"), "{explained}");

    cluster.kill_sink();
    send_all(&cluster, "later.example.org");
    let listed = cluster.ctl_json(&["queue", "list", "--recipient", "large@later.example.org"]);
    assert_eq!(listed[0]["label"], "large", "{listed}");
    for node in 1..=3 {
        cluster.kill(node);
    }
    cluster.restart_sink();
    for node in 1..=3 {
        cluster.restart(node);
    }
    for node in 1..=3 {
        cluster.wait_ready(node);
    }
    hops::retry(&cluster);
    expect_routers(&cluster, "later.example.org");
}
