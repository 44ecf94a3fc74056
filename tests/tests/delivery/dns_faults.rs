//! A node whose resolver answers with errors.

use std::{
    fs,
    net::UdpSocket,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{Cluster, PATIENCE},
    find, hops, preload, wait_for,
};

const SERVFAIL: u8 = 2;
const REFUSED: u8 = 5;
const HEADER_BYTES: usize = 12;

/// Stands between node 1 and the cluster's name server.
#[derive(Default)]
struct Resolver {
    /// The labels for which it fails, each with its response code.
    faults: Vec<(&'static str, u8)>,
    /// The label of each query that has failed.
    failed: Vec<&'static str>,
}

/// Restarts node 1 with a [`Resolver`], and with these environment variables.
fn put_resolver_before(
    cluster: &mut Cluster,
    environment: &[(&'static str, PathBuf)],
) -> Arc<Mutex<Resolver>> {
    let server = cluster.file.dns;
    let socket = UdpSocket::bind((server.ip(), 0)).unwrap();
    let path = cluster.node_dir(1).join("ppswd.toml");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(&server.to_string()), "{text}");
    let address = socket.local_addr().unwrap().to_string();
    fs::write(path, text.replace(&server.to_string(), &address)).unwrap();

    let resolver = Arc::new(Mutex::new(Resolver::default()));
    let shared = Arc::clone(&resolver);
    thread::spawn(move || {
        let upstream = UdpSocket::bind("127.0.0.1:0").unwrap();
        upstream.connect(server).unwrap();
        let mut packet = [0; 4_096];
        while let Ok((mut length, client)) = socket.recv_from(&mut packet) {
            let mut resolver = shared.lock().unwrap();
            let mut faults = resolver.faults.iter().copied();
            match faults.find(|(label, _)| find(&packet[..length], label).is_some()) {
                Some((label, code)) => {
                    resolver.failed.push(label);
                    packet[2] |= 0x80;
                    packet[3] = 0x80 | code;
                    // Unbound refuses a client without repeating its question.
                    if code == REFUSED {
                        packet[4..HEADER_BYTES].fill(0);
                        length = HEADER_BYTES;
                    }
                }
                None => {
                    upstream.send(&packet[..length]).unwrap();
                    length = upstream.recv(&mut packet).unwrap();
                }
            }
            socket.send_to(&packet[..length], client).unwrap();
        }
    });
    cluster.terminate(1);
    cluster.restart_with(1, environment);
    cluster.wait_ready(1);
    resolver
}

const ZONE: &str = r#"
shop TXT "v=spf1 ip4:127.200.0.1 -all"
_dmarc.shop TXT "v=DMARC1; p=reject; rua=mailto:dmarc@shop.example.org"
_smtp._tls.shop TXT "v=TLSRPTv1; rua=mailto:tls@shop.example.org"
shop MX 10 sink
"#;

#[test]
fn daily_reports_are_sent_when_the_dns_works_again() {
    // The node's clocks can leap by a day, twice (tests/shim/fast_time.c).
    let dir = tempfile::tempdir().unwrap();
    let [library, leaps] = ["fast_time.so", "leaps"].map(|name| dir.path().join(name));
    preload::compile("fast_time.c", &library);
    fs::write(&leaps, [86_500, 0, u64::MAX >> 1, u64::MAX >> 1].map(u64::to_ne_bytes).concat())
        .unwrap();
    let leap = |count: u64| {
        let file = fs::File::options().write(true).open(&leaps).unwrap();
        file.write_all_at(&count.to_ne_bytes(), 8).unwrap();
    };
    let clock = [("LD_PRELOAD", library), ("PPSW_TIME_LEAPS", leaps.clone())];
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let policy = cluster.dir().join("config/policy.kdl");
    let text = fs::read_to_string(&policy).unwrap().replace("\"delay\" \"5s\"", "\"delay\" \"0s\"");
    let senders =
        ["dmarc", "tls"].map(|it| format!("\n{it}_report_sender \"postmaster@cam.ac.uk\""));
    fs::write(&policy, text + &senders.concat()).unwrap();
    cluster.apply_config();
    hops::add_to_zone(&cluster, ZONE, "shop");
    let resolver = put_resolver_before(&mut cluster, &clock);

    let (shop, ours) = ("a@shop.example.org", "spqr1@cam.ac.uk");
    let mut client =
        Client::connect_from("127.200.0.1".parse().unwrap(), cluster.node(1).mx).unwrap();
    client.ehlo().unwrap();
    let content = format!("From: {shop}\r\n\r\n");
    client.send(shop, &[ours], content.as_bytes()).unwrap().want(250).unwrap();
    send_message(cluster.node(1).smart, ours, &[shop], b"Subject: x\r\n\r\n").unwrap();
    let mut sink = cluster.maildir();
    let mut count = |to: &str| sink.messages().filter(|filed| filed.recipients == [to]).count();
    wait_for("the session to report", PATIENCE, || (count(shop) > 0).then_some(()));
    // Counts take effect with their broadcast, every two seconds, which no interface shows.
    thread::sleep(Duration::from_secs(5));

    let labels = ["_dmarc", "_tls"];
    resolver.lock().unwrap().faults = labels.map(|label| (label, SERVFAIL)).to_vec();
    leap(1);
    wait_for("the first tries", PATIENCE, || {
        let failed = resolver.lock().unwrap().failed.clone();
        labels.iter().all(|label| failed.contains(label)).then_some(())
    });
    let receivers = ["dmarc@shop.example.org", "tls@shop.example.org"];
    thread::sleep(Duration::from_secs(2));
    assert_eq!(receivers.map(&mut count), [0, 0]);

    resolver.lock().unwrap().faults.clear();
    leap(2);
    wait_for("the reports", PATIENCE, || (receivers.map(&mut count) == [1, 1]).then_some(()));
}

#[test]
fn refusals_do_not_fill_the_journal() {
    let mut cluster = Cluster::start_with(&["--nodes", "1"]);
    let resolver = put_resolver_before(&mut cluster, &[]);
    resolver.lock().unwrap().faults.push(("unwanted", REFUSED));
    let journal = || fs::read_to_string(cluster.process_log(1)).unwrap();
    let warnings = journal().matches("WARN").count();

    thread::scope(|scope| {
        for number in 0..10 {
            let cluster = &cluster;
            scope.spawn(move || {
                let (code, trace) = cluster.ctl(&["route", &format!("a@unwanted{number}.example")]);
                assert!(code != 0 && trace.contains("DNS"), "{trace}");
            });
        }
    });
    assert!(resolver.lock().unwrap().failed.len() >= 10);
    assert!(journal().matches("WARN").count() < warnings + 5, "{}", journal());
}
