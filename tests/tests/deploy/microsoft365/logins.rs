//! Transports that log in with passwords and with access tokens.

use std::fs;

use ppsw_tests::{
    client::send_message,
    cluster::{Cluster, PATIENCE},
    hops::{mainlog, queue},
    wait_for,
};
use serde_json::{Value, json};

use super::{ENTRA, Microsoft, SUBMISSION};

/// Replaces the policy by one in which the domain `NAME.example` leads to the transport `NAME`.
fn configure(cluster: &Cluster, microsoft: &Microsoft) {
    let grant = |name: &str, secret: &str, field: &str, value: &str| {
        let grant = json!({
            "token_url": format!("https://{ENTRA}/tenant/oauth2/v2.0/token"), "ca_file": microsoft.path("ca.pem"),
            "client_id": "id", "client_secret": secret, field: value,
        });
        fs::write(microsoft.path(name), grant.to_string()).unwrap();
        format!(
            r#"port=587 auth="xoauth2" auth-user="{name}" auth-password-file={:?}"#,
            microsoft.path(name)
        )
    };
    let (secret, scope) = ("application secret", "https://outlook.office365.com/.default");
    let passwords =
        format!("[{SUBMISSION}]:465 one:first secret\n@two.example two:second:secret\n");
    fs::write(microsoft.path("passwords"), passwords).unwrap();
    microsoft.authority.issue(&microsoft.path(""), "own", "own.example", 2040);
    let [file, chain, key] = ["passwords", "own.pem", "own.key"].map(|name| microsoft.path(name));
    let listed = format!(
        r#"tls-implicit=#true auth="plain" auth-by-sender=#true auth-credentials-file={file:?}"#
    );
    let (mut routers, mut transports) = (String::new(), String::new());
    for (name, options) in [
        ("application", grant("application", secret, "scope", scope)),
        ("wrong", grant("wrong", "expired", "scope", scope)),
        (
            "user",
            grant("user", secret, "refresh_token", "refresh-0") + " connection-max-messages=1",
        ),
        ("named", format!(r#"{listed} helo-name="named.example""#)),
        ("certified", format!("{listed} tls-certificate-file={chain:?} tls-key-file={key:?}")),
        ("keyless", format!("{listed} tls-certificate-file={chain:?}")),
        ("six", format!(r#"{listed} ip-family="ipv6""#)),
        ("password", listed),
    ] {
        let ca = microsoft.path("ca.pem");
        routers += &format!(
            r#"manualroute "{name}" domains="{name}.example" route="{SUBMISSION}" transport="{name}"; "#
        );
        transports += &format!(r#"smtp "{name}" tls="verify" tls-ca-file={ca:?} {options}; "#);
    }
    let policy = format!(
        r#"qualify_domain "example.edu"
        personality "smart" name="mail.example.edu"
        acl "smart" {{ rcpt {{
            deny domains="application.example" verify="!recipient" callout=""
            accept hosts="127.0.0.0/8"
        }} }}
        routers {{ {routers} }}
        transports {{ {transports} }}"#
    );
    let config = cluster.dir().join("config");
    fs::remove_dir_all(&config).unwrap();
    fs::create_dir(&config).unwrap();
    fs::write(config.join("policy.kdl"), policy).unwrap();
    cluster.apply_config();
}

fn send(cluster: &Cluster, node: u64, sender: &str, transport: &str, subject: &str) {
    let (to, content) =
        (format!("x@{transport}.example"), format!("Subject: {subject}\r\n\r\nx\r\n"));
    send_message(cluster.node(node).smart, sender, &[&to], content.as_bytes()).unwrap();
}

fn requests(microsoft: &Microsoft, grant: &str) -> Vec<Value> {
    let seen = microsoft.seen().into_iter().filter(|it| it["grant"] == grant);
    seen.map(|it| it["status"].clone()).collect()
}

#[test]
#[ignore = "needs root and Python"]
fn transports_log_in_and_the_cluster_keeps_refresh_tokens() {
    let mut cluster = Cluster::start();
    let microsoft = Microsoft::start();
    configure(&cluster, &microsoft);
    sessions_keep_their_identity(&cluster, &microsoft);
    failures_are_explained(&cluster);

    // All nodes need a token at the same time, and each login needs a new one.
    (1..=3).for_each(|node| send(&cluster, node, "a@one.example", "user", "rotated"));
    microsoft.received("rotated", 3);
    // This node forgets its own token, and needs another node to decrypt that of the cluster.
    cluster.terminate(2);
    fs::remove_file(cluster.node_dir(2).join("data/identity/ca-key.pem")).unwrap();
    cluster.restart(2);
    cluster.wait_ready(2);
    wait_for("a partition for node 2", PATIENCE, || {
        cluster.leaders().contains(&(2, 2)).then_some(())
    });
    send(&cluster, 2, "a@one.example", "user", "restarted");
    microsoft.received("restarted", 1);

    let [file, passphrase] = ["backup", "passphrase"].map(|name| microsoft.path(name));
    fs::write(&passphrase, "a passphrase for this test\n").unwrap();
    let arguments = [file.to_str().unwrap(), "--passphrase-file", passphrase.to_str().unwrap()];
    assert_eq!(cluster.ctl_json(&[&["backup"], &arguments[..]].concat())["refresh_tokens"], 1);
    assert!(!mainlog(&cluster).contains("refresh-"));
    drop(cluster);
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    cluster.ctl_json(&[&["restore", "--replace"], &arguments[..]].concat());
    send(&cluster, 1, "a@one.example", "user", "restored");
    microsoft.received("restored", 1);
    assert_eq!(requests(&microsoft, "refresh_token"), [200; 5]);
}

/// The messages follow each other while the connections to one address are still open.
fn sessions_keep_their_identity(cluster: &Cluster, microsoft: &Microsoft) {
    for (sender, transport, user, certificate) in [
        ("a@one.example", "password", "one", ""),
        ("a@two.example", "password", "two", ""),
        ("a@one.example", "certified", "one", "own.example"),
        ("a@one.example", "named", "one", ""),
        ("a@one.example", "application", "application", ""),
    ] {
        let subject = format!("{sender} by {transport}");
        send(cluster, 1, sender, transport, &subject);
        let seen = &microsoft.received(&subject, 1)[0];
        assert_eq!([&seen["user"], &seen["certificate"]], [user, certificate], "{seen}");
        assert_eq!(seen["helo"] == "named.example", transport == "named", "{seen}");
    }
}

fn failures_are_explained(cluster: &Cluster) {
    let cases = [
        ("wrong", "401 Unauthorized: invalid_client: AADSTS7000215"),
        ("keyless", "expected an unencrypted private key"),
        ("six", SUBMISSION),
    ];
    for (transport, expected) in cases {
        send(cluster, 1, "a@one.example", transport, "waits");
        let address = format!("x@{transport}.example");
        let waiting = wait_for(transport, PATIENCE, || {
            queue(cluster).into_iter().find(|it| it.address == address && it.attempts > 0)
        });
        assert!(waiting.last_error.contains(expected), "{waiting:?}");
    }
}
