//! Certificates of the cluster, from Pebble, the ACME server that Let's Encrypt makes for tests.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    process::Command,
};

use ppsw_tests::{
    cluster::{Cluster, PATIENCE},
    process::Guard,
    wait_for,
    web::{ADDRESS, Authority},
};
use serde_json::{Value, json};

const MX: &str = "mx.cam.ac.uk";
const STS: &str = "mta-sts.cam.ac.uk";
const BINDING_KEY: &str = "YSBrZXkgZm9yIHRoZSBleHRlcm5hbCBhY2NvdW50ISE";
const ACME_PORT: u16 = 14_000;
const MANAGEMENT_PORT: u16 = 15_000;
const STS_PORT: u16 = 14_443;

/// Starts a CA that wants an external account, and whose certificates last for an hour. Writes its root to `root.pem`.
fn pebble(cluster: &Cluster, dir: &Path) -> Guard {
    let authority = Authority::new("pebble");
    authority.store(&dir.join("ca.pem"));
    authority.issue(dir, "pebble", ADDRESS, 2040);
    let settings = json!({ "pebble": {
        "listenAddress": format!("{ADDRESS}:{ACME_PORT}"),
        "managementListenAddress": format!("{ADDRESS}:{MANAGEMENT_PORT}"),
        "certificate": "pebble.pem",
        "privateKey": "pebble.key",
        "httpPort": cluster.node(1).http.port(),
        "externalAccountBindingRequired": true,
        "externalAccountMACKeys": { "ppswitch": BINDING_KEY },
        "certificateValidityPeriod": 3600,
    }});
    fs::write(dir.join("pebble.json"), settings.to_string()).unwrap();
    let mut command = Command::new("pebble");
    command.args(["-strict", "-config", "pebble.json", "-dnsserver"]);
    command.arg(cluster.file.dns.to_string()).current_dir(dir);
    command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0")]);
    let guard = Guard::spawn(&mut command, &dir.join("pebble.log"));
    let url = format!("https://{ADDRESS}:{MANAGEMENT_PORT}/roots/0");
    let root = wait_for("the root of Pebble", PATIENCE, || curl(&dir.join("ca.pem"), &[&url]));
    fs::write(dir.join("root.pem"), root).unwrap();
    wait_for("Pebble", PATIENCE, || TcpStream::connect((ADDRESS, ACME_PORT)).ok());
    guard
}

fn curl(ca: &Path, arguments: &[&str]) -> Option<String> {
    let mut command = Command::new("curl");
    command.args(["--silent", "--fail", "--noproxy", "*", "--cacert"]).arg(ca).args(arguments);
    let output = command.output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

/// Publishes the address of both names, and the TLSA records of the MX host.
fn publish(cluster: &Cluster, node: u64, records: &[&Value]) {
    let head = "$TTL 1\n@ SOA ns.example.org. postmaster.example.org. 1 60 60 60 1\n";
    let mut zone = format!("{head}@ A {}\n", cluster.node(node).http.ip());
    fs::write(cluster.dir().join(format!("dns/{STS}.zone")), &zone).unwrap();
    for record in records {
        zone += &format!("_25._tcp TLSA {}\n", record.as_str().unwrap());
    }
    fs::write(cluster.dir().join(format!("dns/{MX}.zone")), zone).unwrap();
}

/// Returns the certificate of an SMTP server, if OpenSSL accepts its chain, name and dates.
fn verified(address: SocketAddr, root: &Path) -> Option<String> {
    let mut command = Command::new("openssl");
    command.args(["s_client", "-starttls", "smtp", "-name", "client.example.org"]);
    command.args(["-verify_return_error", "-verify_hostname", MX, "-CAfile"]).arg(root);
    let output = command.arg("-connect").arg(address.to_string()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let certificate = text.split_once("BEGIN CERTIFICATE")?.1.split_once("END CERTIFICATE")?.0;
    text.contains("Verify return code: 0 (ok)").then(|| certificate.to_owned())
}

#[test]
#[ignore = "needs Pebble, curl and OpenSSL"]
fn three_nodes_get_and_renew_one_certificate_while_one_is_down() {
    let mut cluster = Cluster::start();
    let dir = cluster.dir().join("pebble");
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("binding"), BINDING_KEY).unwrap();
    let (_pebble, root) = (pebble(&cluster, &dir), dir.join("root.pem"));
    fs::write(cluster.dir().join("config/tables/mta_sts"), format!("cam.ac.uk testing {MX}\n"))
        .unwrap();
    cluster.apply_config();

    let url = format!("https://{ADDRESS}:{ACME_PORT}/dir");
    let [ca, binding] = ["ca.pem", "binding"].map(|name| dir.join(name).display().to_string());
    let order = |cluster: &Cluster, more: &[&str]| {
        let mut all = vec!["certificates", "order", MX, STS, "--directory", &url, "--agree-tos"];
        all.extend(["--ca-file", &ca, "--eab-id", "ppswitch", "--eab-key-file", &binding]);
        all.extend(more);
        wait_for("an order", PATIENCE, || (cluster.ctl(&all).0 == 0).then_some(()));
    };
    let listed = |cluster: &Cluster, field: &str, part: &str| {
        wait_for(&format!("{part} in {field}"), PATIENCE, || {
            let row = cluster.ctl_json(&["certificates", "list"])[0].take();
            row[field].as_str().is_some_and(|text| text.contains(part)).then_some(row)
        })
    };
    // Returns the certificate once the nodes agree on another one than `old`. Each that they show must be valid.
    let replaced = |cluster: &Cluster, nodes: &[u64], old: &str| {
        wait_for("another certificate", PATIENCE, || {
            let show = |node: &u64| verified(cluster.node(*node).mx, &root).unwrap();
            let shown: Vec<String> = nodes.iter().map(show).collect();
            shown.iter().all(|it| it != old && *it == shown[0]).then(|| shown[0].clone())
        })
    };

    // A new cluster needs all nodes to find out that they can do this.
    order(&cluster, &[]);
    cluster.kill(1);

    // The names lead to the node that is down.
    publish(&cluster, 1, &[]);
    order(&cluster, &[]);
    listed(&cluster, "error", "could not validate");
    assert!(cluster.ctl(&["status"]).1.contains("the order of a certificate"));

    publish(&cluster, 2, &[]);
    order(&cluster, &[]);
    let record = listed(&cluster, "state", "active")["tlsa"].take();
    for node in [2, 3] {
        wait_for("a certificate", PATIENCE, || verified(cluster.node(node).mx, &root));
    }
    let first = replaced(&cluster, &[2, 3], "");
    let issued = fs::read_to_string(dir.join("pebble.log")).unwrap();
    assert_eq!(issued.matches("Issued certificate serial").count(), 1, "{issued}");

    // The other node answers for the renewal, which keeps the key.
    publish(&cluster, 3, &[&record]);
    order(&cluster, &["--renew-before", "3590s"]);
    replaced(&cluster, &[2, 3], &first);
    assert_eq!(listed(&cluster, "state", "active")["tlsa"], record);

    // A new key waits for its record.
    order(&cluster, &["--new-key"]);
    let waiting = listed(&cluster, "waits_for", "IN TLSA");
    assert_eq!(waiting["tlsa"], record);
    let second = replaced(&cluster, &[2, 3], &first);
    publish(&cluster, 3, &[&record, &waiting["next_tlsa"]]);
    let third = replaced(&cluster, &[2, 3], &second);

    // The node that has missed everything shows it to its first client.
    let policies = SocketAddr::new(cluster.node(1).http.ip(), STS_PORT);
    cluster.configure(1, &format!("mta_sts_https = \"{policies}\""));
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(verified(cluster.node(1).mx, &root), Some(third));
    let route = format!("{STS}:443:{policies}");
    let url = format!("https://{STS}/.well-known/mta-sts.txt");
    let policy = curl(&root, &["--connect-to", &route, &url]).unwrap();
    assert!(policy.contains(&format!("mode: testing\r\nmx: {MX}\r\n")), "{policy}");

    // Without the certificate, the nodes show their files again. A backup brings it back.
    let backup = dir.join("backup").display().to_string();
    cluster.ctl_json(&["backup", &backup, "--passphrase-file", &binding]);
    let (code, refusal) = cluster.ctl(&["certificates", "remove", MX]);
    assert!(code == 1 && refusal.contains("has TLSA records"), "{refusal}");
    cluster.ctl_json(&["certificates", "remove", MX, "--force"]);
    let is_valid = || verified(cluster.node(1).mx, &root).is_some();
    wait_for("the file", PATIENCE, || (!is_valid()).then_some(()));
    cluster.ctl_json(&["restore", &backup, "--passphrase-file", &binding, "--replace"]);
    wait_for("the restored certificate", PATIENCE, || is_valid().then_some(()));
}

/// Fails until the file `allowed` exists. Its first argument is the directory of the cluster.
const DNS_COMMAND: &str = r#"
cd "$1" && test -e allowed || { echo the zone is frozen >&2; exit 1; }
test "$2" = cleanup && exec rm "dns/$3zone"
printf '$TTL 1\n@ SOA ns postmaster 1 60 60 60 1\n@ TXT "%s"\n' "$4" >zone
mv zone "dns/$3zone"
"#;

#[test]
#[ignore = "needs Pebble, curl and OpenSSL"]
fn order_with_dns_01_is_resumed_after_a_crash() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let dir = cluster.dir().join("pebble");
    fs::create_dir(&dir).unwrap();
    let _pebble = pebble(&cluster, &dir);
    let [ca, binding, script] =
        ["ca.pem", "binding", "script"].map(|name| dir.join(name).display().to_string());
    fs::write(&binding, BINDING_KEY).unwrap();
    fs::write(&script, DNS_COMMAND).unwrap();
    let command = json!(["/bin/sh", script, cluster.dir()]);
    cluster.configure(1, &format!("acme_dns_command = {command}"));
    cluster.configure(1, &format!("https_ca_file = {ca:?}"));

    let url = format!("https://{ADDRESS}:{ACME_PORT}/dir");
    let mut order = vec!["certificates", "order", MX, "--directory", &url, "--agree-tos"];
    order.extend(["--challenge", "dns-01", "--eab-id", "ppswitch", "--eab-key-file", &binding]);
    for (field, expected) in [("error", "the zone is frozen"), ("state", "active")] {
        cluster.kill(1);
        cluster.restart(1);
        cluster.wait_ready(1);
        wait_for("an order", PATIENCE, || (cluster.ctl(&order).0 == 0).then_some(()));
        wait_for(expected, PATIENCE, || {
            let rows = cluster.ctl_json(&["certificates", "list"]);
            rows[0][field].as_str()?.contains(expected).then_some(())
        });
        fs::write(cluster.dir().join("allowed"), "").unwrap();
    }
    wait_for("the certificate", PATIENCE, || verified(cluster.node(1).mx, &dir.join("root.pem")));
    assert!(!cluster.dir().join(format!("dns/_acme-challenge.{MX}.zone")).exists());
    let log = fs::read_to_string(dir.join("pebble.log")).unwrap();
    assert_eq!(log.matches("Added order").count(), 1, "{log}");
}

mod upgrade {
    use super::*;

    /// If the release has no ACME, the first order is the one after the upgrade.
    #[test]
    #[ignore = "needs the programs of a released version: tests/run upgrade"]
    fn upgraded_cluster_has_one_account() {
        let released = std::env::var("PPSW_RELEASED").expect("the directory of a release");
        let released = Path::new(&released);
        let mut cluster = Cluster::start_released(released);
        let dir = cluster.dir().join("pebble");
        fs::create_dir(&dir).unwrap();
        let _pebble = pebble(&cluster, &dir);
        publish(&cluster, 1, &[]);
        let url = format!("https://{ADDRESS}:{ACME_PORT}/dir");
        let [ca, binding] = ["ca.pem", "binding"].map(|name| dir.join(name).display().to_string());
        let obtain = |cluster: &Cluster, name: &str| {
            let mut all = vec!["certificates", "order", name, "--directory", &url, "--agree-tos"];
            all.extend(["--ca-file", &ca, "--eab-id", "ppswitch", "--eab-key-file", &binding]);
            wait_for("an order", PATIENCE, || (cluster.ctl(&all).0 == 0).then_some(()));
            wait_for("an active certificate", PATIENCE, || {
                let rows = cluster.ctl_json(&["certificates", "list"]);
                let row = rows.as_array()?.iter().find(|row| row["name"] == name)?;
                (row["state"] == "active").then_some(())
            });
        };

        fs::write(&binding, BINDING_KEY).unwrap();
        let help = Command::new(released.join("ppswctl")).args(["certificates", "--help"]).output();
        if help.unwrap().status.success() {
            obtain(&cluster, STS);
            // With this key, only the stored account can order.
            fs::write(&binding, "dXNlZCB1cA").unwrap();
        }
        for node in 1..=3 {
            cluster.kill(node);
            cluster.restart(node);
            cluster.wait_ready(node);
        }
        obtain(&cluster, MX);
        let log = fs::read_to_string(dir.join("pebble.log")).unwrap();
        assert_eq!(log.matches("accounts in memory").count(), 1, "{log}");
    }
}
