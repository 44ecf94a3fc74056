//! Aggregate DMARC reports in both directions. dmarc-cat reads ours.

use std::{fs, os::unix::fs::FileExt};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    dkim::pass_through,
    hops, preload, wait_for,
};
use serde_json::json;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/delivery/dmarc_reports.py");

const ZONE: &str = r#"
shop TXT "v=spf1 ip4:127.200.0.1 -all"
_dmarc.shop TXT "v=DMARC1; p=reject; rua=mailto:dmarc@shop.example.org!10m, mailto:victim@example.org"
shop MX 10 sink
news.shop MX 10 sink
"#;

fn send(
    cluster: &Cluster,
    node: u64,
    client: &str,
    (from, to): (&str, &str),
    content: &str,
) -> u16 {
    let mut client = Client::connect_from(client.parse().unwrap(), cluster.node(node).mx).unwrap();
    client.ehlo().unwrap();
    client.send(from, &[to], content.as_bytes()).unwrap().code
}

#[test]
#[ignore = "needs Python and dmarc-cat"]
fn cluster_sends_one_report_and_reads_those_of_others() {
    // All clocks can leap by a day (tests/shim/fast_time.c).
    let dir = tempfile::tempdir().unwrap();
    let [library, leaps] = ["fast_time.so", "leaps"].map(|name| dir.path().join(name));
    preload::compile("fast_time.c", &library);
    fs::write(&leaps, [86_500, 0, u64::MAX >> 1].map(u64::to_ne_bytes).concat()).unwrap();
    let clock = [("LD_PRELOAD", &library), ("PPSW_TIME_LEAPS", &leaps)]
        .map(|(name, path)| (name, path.display().to_string()));
    let cluster = Cluster::start_under(&["--nodes", "2"], &clock);
    let policy = cluster.dir().join("config/policy.kdl");
    let text = fs::read_to_string(&policy)
        .unwrap()
        .replace("set \"delay\" \"5s\"", "set \"delay\" \"0s\"");
    fs::write(&policy, text + "\ndmarc_report_sender \"postmaster@cam.ac.uk\"\n").unwrap();
    cluster.apply_config();
    hops::add_to_zone(&cluster, ZONE, "shop");

    let (honest, forger) = ("127.200.0.1", "127.200.0.2");
    for (node, client, domain, code) in
        [(1, honest, "shop", 250), (2, honest, "shop", 250), (2, forger, "news.shop", 550)]
    {
        let from = format!("a@{domain}.example.org");
        assert_eq!(
            send(
                &cluster,
                node,
                client,
                (&from, "spqr1@cam.ac.uk"),
                &format!("From: {from}\r\n\r\n")
            ),
            code
        );
    }
    for shape in ["google", "google", "microsoft", "tls"] {
        let report = pass_through(dir.path(), &["/usr/bin/python3", SCRIPT, shape], "");
        assert_eq!(
            send(&cluster, 2, honest, ("a@example.org", "postmaster@cam.ac.uk"), &report),
            250
        );
    }

    // Node 1 answers, so the reports have reached it from node 2. The counts travel as fast.
    let row = |kind, source, passed, failed, problems: &[&str], reporters: &[&str]| {
        let reporters =
            Vec::from_iter(reporters.iter().map(|name| format!("{name}.example (unverified)")));
        json!({"kind": kind, "source": source, "passed": passed, "failed": failed, "problems": problems, "reporters": reporters})
    };
    let expected = json!([
        row(
            "dmarc",
            "198.51.100.9",
            0,
            5,
            &["SPF and DKIM fail; sent as bulk.example"],
            &["google", "microsoft"]
        ),
        row("tls", "Google Inc.", 70, 4, &["certificate-expired mx.cam.ac.uk"], &["tls"]),
        row("dmarc", "192.0.2.1", 40, 0, &[], &["google"]),
    ]);
    wait_for("the summary", PATIENCE, || {
        let found = cluster.ctl_json(&["dns", "reports", "cam.ac.uk"]);
        println!("{found}");
        (found == expected).then_some(())
    });

    fs::File::options()
        .write(true)
        .open(&leaps)
        .unwrap()
        .write_all_at(&1_u64.to_ne_bytes(), 8)
        .unwrap();
    let mut sink = cluster.maildir();
    let is_for = |recipients: &[String], to: &str| recipients.iter().any(|it| it == to);
    let report = wait_for("our report", 2 * PATIENCE, || {
        sink.messages()
            .find(|it| is_for(&it.recipients, "dmarc@shop.example.org"))
            .map(|it| it.content.clone())
    });
    let xml = pass_through(
        dir.path(),
        &["/usr/bin/python3", SCRIPT, "unpack"],
        str::from_utf8(&report).unwrap(),
    );
    let name = "cam.ac.uk!shop.example.org!1!2.xml";
    fs::write(dir.path().join(name), &xml).unwrap();
    // With several jobs, dmarc-cat sometimes swaps the addresses of rows.
    let read = pass_through(dir.path(), &["dmarc-cat", "-N", "-j", "1", name], "");
    let read = Vec::from_iter(read.split_whitespace()).join(" ");
    assert!(read.contains("Domain: shop.example.org Policy: p=reject"), "{read}");
    assert!(read.contains("127.200.0.1 2 shop.example.org"), "{read}");
    assert!(read.contains("127.200.0.2 1 news.shop.example.org"), "{read}");
    assert!(
        xml.contains("<disposition>reject</disposition><dkim>fail</dkim><spf>fail</spf>"),
        "{xml}"
    );
    assert!(!sink.messages().any(|it| is_for(&it.recipients, "victim@example.org")));
}
