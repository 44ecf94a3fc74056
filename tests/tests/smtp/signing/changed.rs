//! Messages that milters and transports change are signed as they leave.

use std::fs;

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    milter::{Milter, Script},
    sink::field,
    wait_for,
};

use super::{DOMAIN, publish, verified, wait_until_signing};

const POLICY: &str = r#"
    smtp_load_reserve 10000
    queue_only_load 10000
    deliver_queue_load_max 10000
    filters { milter "marks" server="MILTER"; }
    acl "mx" { rcpt { deny; }; }
    acl "submit" { rcpt { deny; }; }
    acl "smart" {
        rcpt { accept hosts="127.0.0.0/8"; }
        data { require passes="marks"; check milter-header-checks="patterns/marks"; accept; }
    }
    rewrite "public" {
        address "*@web.internal" to="noreply@bank.example"
        address "old@*" to="new@{1}" flags="T"
    }
    routers {
        manualroute "inside" local-parts="inside" route="SINK" transport="plain"
        manualroute "outside" route="SINK" transport="public"
    }
    transports { smtp "plain"; smtp "public" rewrite="public" header-checks="patterns/public"; }
"#;

#[test]
#[ignore = "needs root and python3-dkim"]
fn each_transport_signs_its_own_copy() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    cluster.ctl_json(&["dkim", "add", DOMAIN, "--selector", "one"]);
    publish(&cluster);
    let answers: Vec<&[u8]> = vec![b"hX-Score\0high\0", b"hX-Debug\0on\0", b"c"];
    let milter = Milter::start();
    milter.follow(&Script { answers: vec![(b'E', "", answers)], ..Script::default() });
    let policy = POLICY.replace("MILTER", &milter.address.to_string());
    let policy = policy.replace("SINK", &cluster.file.sink.smtp.to_string());
    let config = cluster.dir().join("config");
    fs::create_dir_all(config.join("patterns")).unwrap();
    for (path, text) in [
        ("policy.kdl", policy.as_str()),
        ("patterns/public", "/^(Cc|X-Pad):/ IGNORE\n"),
        ("patterns/marks", "/^X-Score:(.*)/ REPLACE X-Level:$1\n/^X-Debug/ IGNORE\n/^Cc/ REJECT\n"),
    ] {
        fs::write(config.join(path), text).unwrap();
    }
    cluster.apply_config();
    wait_until_signing(&cluster, "one");

    // The header spans several chunks of the spool.
    let padding = format!("X-Pad: {}\r\n", "x".repeat(900)).repeat(300);
    for from in ["www@web.internal", "a@bank.example"] {
        let text =
            format!("From: {from}\r\n{padding}Cc: c@x.org\r\nSubject: changed\r\n\r\nHi\r\n");
        let to = ["inside@example.org", "old@example.org"];
        send_message(cluster.node(1).smart, from, &to, text.as_bytes()).unwrap();
    }
    let mut maildir = cluster.maildir();
    wait_for("all copies", PATIENCE, || (maildir.messages().count() == 4).then_some(()));
    let mut copies = Vec::new();
    for copy in maildir.messages() {
        let value = |name| field(&copy.content, name).unwrap_or_default();
        assert_eq!(value("From"), copy.sender);
        assert_eq!([value("X-Level"), value("X-Score"), value("X-Debug")], ["high", "", ""]);
        assert!(copy.content.ends_with(b"\r\n\r\nHi\r\n"));
        copies.push(format!("{} {} {}", copy.sender, copy.recipients.join(","), value("Cc")));
    }
    copies.sort();
    let expected = [
        "a@bank.example inside@example.org c@x.org",
        "a@bank.example new@example.org ",
        "noreply@bank.example new@example.org ",
        "www@web.internal inside@example.org c@x.org",
    ];
    assert_eq!(copies, expected);
    let dir = tempfile::tempdir().unwrap();
    let results = verified(&cluster, dir.path(), "changed");
    assert_eq!(results.iter().filter(|(.., valid)| *valid).count(), 3, "{results:?}");
}
