//! A transport with a source of its own, and a rule that locks a user.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    hops, wait_for,
};

const POLICY: &str = r#"
qualify_domain "cam.ac.uk"
acl "mx" { rcpt { deny; } }
acl "smart" { rcpt { accept hosts="127.0.0.1"; } }
acl "submit" {
    rcpt {
        require authenticated="*"
        defer rate-over="2/1d" per="{user}" lock-user="{user} sends too much"
        accept
    }
}
routers { manualroute "out" route="HOST" transport="bulk"; }
transports { smtp "bulk" source="bulk"; }
"#;

#[test]
fn source_and_lock_follow_the_policy() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let host = TcpListener::bind(hops::address(1, 1, 0)).unwrap();
    let policy = POLICY.replace("HOST", &host.local_addr().unwrap().to_string());
    std::fs::write(cluster.dir().join("config/policy.kdl"), policy).unwrap();
    cluster.apply_config();

    send_message(cluster.node(1).smart, "a@cam.ac.uk", &["b@example.org"], b"\r\n").unwrap();
    wait_for("the mail to wait for its source", PATIENCE, || {
        cluster.ctl(&["queue", "summary"]).1.contains("no source \"bulk\" for IPv4").then_some(())
    });
    cluster.terminate(1);
    let settings = cluster.node_dir(1).join("ppswd.toml");
    let source =
        "[[source]]\nname = 'bulk'\naddress = '127.10.1.77'\nhelo_name = 'bulk.cam.ac.uk'\n";
    std::fs::write(&settings, std::fs::read_to_string(&settings).unwrap() + source).unwrap();
    cluster.restart(1);
    cluster.wait_ready(1);
    cluster.ctl_json(&["queue", "retry", "--domain", "example.org"]);
    host.set_nonblocking(true).unwrap();
    let (mut stream, from) = wait_for("a connection", PATIENCE, || host.accept().ok());
    stream.write_all(b"220 host\r\n").unwrap();
    let greeting = BufReader::new(stream).lines().next().unwrap().unwrap();
    assert_eq!((&*from.ip().to_string(), &*greeting), ("127.10.1.77", "EHLO bulk.cam.ac.uk"));

    let mut client = Client::connect_tls(cluster.node(1).submissions).unwrap();
    client.ehlo().unwrap();
    client.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
    client.command("MAIL FROM:<spqr1@cam.ac.uk>").unwrap().want(250).unwrap();
    for recipient in ["a", "b"] {
        client.command(&format!("RCPT TO:<{recipient}@example.org>")).unwrap().want(250).unwrap();
    }
    assert!(!cluster.ctl(&["user", "list"]).1.contains("spqr1"));
    assert_eq!(client.command("RCPT TO:<c@example.org>").unwrap().code / 100, 4);
    wait_for("the lock", PATIENCE, || {
        cluster.ctl(&["user", "list"]).1.contains("spqr1 sends too much").then_some(())
    });
}

#[test]
fn daily_rate_outlasts_a_restart_and_a_crash() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let policy = POLICY.replace("HOST", "192.0.2.1");
    let policy = policy.replace(r#" lock-user="{user} sends too much""#, "");
    std::fs::write(cluster.dir().join("config/policy.kdl"), policy).unwrap();
    cluster.apply_config();
    let send = |cluster: &Cluster| {
        let mut client = Client::connect_tls(cluster.node(1).submissions).unwrap();
        client.ehlo().unwrap();
        client.auth_plain("spqr1", cluster.password("spqr1")).unwrap();
        client.send("spqr1@cam.ac.uk", &["a@example.org"], b"\r\n").unwrap().code
    };
    assert_eq!(send(&cluster), 250);
    cluster.terminate(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(send(&cluster), 250);
    // The counters are saved every second.
    std::thread::sleep(std::time::Duration::from_secs(3));
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(send(&cluster), 451);
}
