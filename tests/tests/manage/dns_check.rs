//! `ppswctl dns records` and `dns check`, against zone files in a name server.

use std::{collections::BTreeSet, fs};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    wait_for,
};
use serde_json::Value;

const HEAD: &str = "$TTL 1\n@ SOA ns.example.org. postmaster.example.org. 1 60 60 60 1\n";

/// The check that must fail, and the change of the zone that makes it fail.
const MISTAKES: [(&str, &str, &str); 12] = [
    ("mx", "DOMAIN. IN MX 10 mx.cam.ac.uk.", ""),
    ("mx", "MX 10 mx.cam.ac.uk.", "MX 10 mx.cam.ac.uk"),
    ("mx", "MX 10 mx.cam.ac.uk.", "MX 10 sink.example.org."),
    ("spf", "ip4:127.0.0.1", "ip4:127.0.0.2"),
    ("spf", "~all", "+all"),
    ("spf", "~all", "include:nothing.example.org ~all"),
    ("spf", "; DKIM", "DOMAIN. IN TXT \"v=spf1 -all\""),
    ("dkim", "; p=MII", "; p=MIJ"),
    ("dmarc", "_dmarc.", "dmarc."),
    ("dmarc", "p=none", "p=rejct"),
    ("tlsrpt", "TLSRPTv1; rua=mailto:", "TLSRPTv1; rua="),
    ("mta-sts", "; _mta-sts", "_mta-sts"),
];

/// Returns the checks that have found errors.
fn errors(cluster: &Cluster, domain: &str) -> BTreeSet<String> {
    let output = cluster.run_ctl(&["--json", "dns", "check", domain]);
    let rows: Vec<Value> =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    let wrong = rows.iter().filter(|row| row["state"] == "error");
    let checks: BTreeSet<String> =
        wrong.map(|row| row["check"].as_str().unwrap().to_owned()).collect();
    assert_eq!(output.status.code(), Some(i32::from(!checks.is_empty())), "{rows:?}");
    checks
}

#[test]
fn printed_records_pass_and_mistakes_are_found() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let domain = "new.example";
    let aliases = cluster.dir().join("config/domains").join(domain);
    fs::create_dir_all(&aliases).unwrap();
    fs::write(aliases.join("aliases"), "postmaster: a@example.org\n").unwrap();
    cluster.apply_config();
    cluster.ctl_json(&["dkim", "add", domain]);
    let records =
        cluster.ctl_json(&["dns", "records", domain])["zone"].as_str().unwrap().to_owned();

    let expect = |cluster: &Cluster, records: &str, checks: &[&str]| {
        fs::write(cluster.dir().join(format!("dns/{domain}.zone")), format!("{HEAD}{records}\n"))
            .unwrap();
        let expected = BTreeSet::from_iter(checks.iter().map(|check| (*check).to_owned()));
        wait_for(&format!("{checks:?} for\n{records}"), PATIENCE, || {
            (errors(cluster, domain) == expected).then_some(())
        });
    };
    expect(&cluster, &records, &[]);
    // Neighbours in this order fail different checks, so each result comes from its own zone.
    for number in (0..MISTAKES.len()).map(|turn| turn * 5 % MISTAKES.len()) {
        let (check, right, wrong) = MISTAKES[number];
        let [right, wrong] = [right, wrong].map(|text| text.replace("DOMAIN", domain));
        assert!(records.contains(&right), "{right} is not in\n{records}");
        expect(&cluster, &records.replace(&right, &wrong), &[check]);
    }
    let alias = format!("MX 10 alias.{domain}.\nalias.{domain}. IN CNAME mx.cam.ac.uk.");
    expect(&cluster, &records.replace("MX 10 mx.cam.ac.uk.", &alias), &["mx"]);

    // The zone bl.example lists this address, and its name has no address.
    fs::write(
        cluster.dir().join("dns/66.200.127.in-addr.arpa.zone"),
        format!("{HEAD}66 PTR lost.example.org.\n"),
    )
    .unwrap();
    cluster.terminate(1);
    let settings = cluster.node_dir(1).join("ppswd.toml");
    let source = "[[source]]\nname = 'bulk'\naddress = '127.200.66.66'\n";
    fs::write(&settings, fs::read_to_string(&settings).unwrap() + source).unwrap();
    cluster.restart(1);
    cluster.wait_ready(1);
    expect(&cluster, &records, &["spf", "ptr", "dnsbl"]);
    let (_, text) = cluster.ctl(&["dns", "check"]);
    assert!(
        text.contains("new.example. IN TXT \"v=spf1 ip4:127.200.66.66 ip4:127.0.0.1 ~all\""),
        "{text}"
    );
}
