//! A message is not stored if its client has reset the connection during the scan, because that
//! client will send it again.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use ppsw_tests::{
    client::Client,
    cluster::{Cluster, PATIENCE},
    hops::mainlog,
    wait_for,
};

const LAST_LINE: &str = "The end";

#[test]
fn reset_during_the_scan_stores_nothing_but_a_half_close_does() {
    let scanner = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = scanner.local_addr().unwrap().to_string();
    let (scanning, scans) = mpsc::channel();
    thread::spawn(move || {
        for stream in scanner.incoming().flatten() {
            if BufReader::new(&stream).lines().map_while(Result::ok).any(|it| it == LAST_LINE) {
                scanning.send(stream).unwrap();
            }
        }
    });
    let cluster = Cluster::start_with(&["--nodes", "1", "--spamd", &address]);
    let policy = cluster.dir().join("config/policy.kdl");
    let (anchor, text) = ("// Be nice to friendly machines.", fs::read_to_string(&policy).unwrap());
    fs::write(policy, text.replace(anchor, r#"warn control="enforce-sync off""#)).unwrap();
    cluster.apply_config();

    for (sender, resets) in [
        ("reset@example.org", true),
        ("quit@example.org", true),
        ("deaf@example.org", true),
        ("half@example.org", false),
    ] {
        let is_deaf = sender.starts_with("deaf");
        let stream = TcpStream::connect(cluster.node(1).mx).unwrap();
        let mut client = Client::over(stream.try_clone().unwrap()).unwrap();
        client.ehlo().unwrap();
        client.command(&format!("MAIL FROM:<{sender}>")).unwrap().want(250).unwrap();
        client.command("RCPT TO:<spqr1@cam.ac.uk>").unwrap().want(250).unwrap();
        // The reply to DATA stays unread, so closing the socket resets the connection.
        let content = format!("From: {sender}\r\n\r\n{LAST_LINE}\r\n.\r\n");
        if is_deaf {
            client.send_raw(format!("DATA\r\n{content}").as_bytes()).unwrap();
        } else {
            client.send_raw(b"DATA\r\n").unwrap();
            stream.peek(&mut [0]).unwrap();
            client.send_raw(content.as_bytes()).unwrap();
        }
        let mut scan = scans.recv_timeout(PATIENCE).unwrap();
        // The scanner gets the content a moment before the node has seen its end.
        thread::sleep(Duration::from_millis(500));
        if sender.starts_with("quit") {
            client.send_raw(b"QUIT\r\n").unwrap();
        }
        let _open = if resets {
            drop((client, stream));
            None
        } else {
            stream.shutdown(Shutdown::Write).unwrap();
            Some(stream)
        };
        scan.write_all(b"SPAMD/1.1 0 EX_OK\r\nSpam: False ; 0.0 / 5.0\r\n\r\n").unwrap();
        drop(scan);
        thread::sleep(Duration::from_millis(500));
    }
    let has_arrived = |sender| mainlog(&cluster).contains(&format!("<= {sender}"));
    wait_for("the last message", PATIENCE, || has_arrived("half@example.org").then_some(()));
    assert!(has_arrived("quit@example.org") && has_arrived("deaf@example.org"));
    assert!(!has_arrived("reset@example.org"));
}
