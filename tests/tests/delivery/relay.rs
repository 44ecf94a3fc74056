//! Tests the main promise of the product: mail that was accepted by a node that then died arrives
//! at a real mail server, once and unchanged. Also tests whose mail a relay takes in the first place.

use std::{
    net::{SocketAddr, TcpListener},
    time::Duration,
};

use ppsw_tests::{
    client::{Client, send_message},
    cluster::{BASE_PORT, Cluster, PATIENCE},
    corpus::{Likeness, compare},
    hops::{self, Postfix, SENDER, Service, address, change_policy, lead, wait_for_queue},
    sink::{ID_FIELD, field},
    wait_for,
};

/// The port of next hops.
const PORT: u16 = BASE_PORT + 25;

fn message(id: &str) -> Vec<u8> {
    format!("{ID_FIELD}: {id}\r\nFrom: {SENDER}\r\nSubject: {id}\r\n\r\n.\r\nA line.\r\n")
        .into_bytes()
}

fn send(cluster: &Cluster, node: u64, id: &str) {
    send_message(cluster.node(node).smart, SENDER, &["a@next.example.org"], &message(id)).unwrap();
}

#[test]
#[ignore = "needs root and Postfix"]
fn mail_of_a_dead_node_reaches_postfix_once() {
    let mut cluster = Cluster::start();
    let next = address(9, 1, PORT);
    lead(&cluster, &[("next".to_owned(), vec![next.ip()])]);

    // The next hop is down, so the message waits on node 2. Then node 2 dies.
    send(&cluster, 2, "relay-1");
    wait_for_queue(&cluster, &["a@next.example.org".to_owned()]);
    cluster.kill(2);
    wait_for("another node to lead partition 2", PATIENCE, || {
        let leads = |(partition, node): &(u64, u64)| *partition == 2 && ![0, 2].contains(node);
        cluster.leaders().iter().any(leads).then_some(())
    });

    let postfix = Postfix::start(&[Service { address: next, options: &[] }]);
    send(&cluster, 1, "relay-2");
    wait_for("the queue to be retried", PATIENCE, || {
        cluster.ctl(&["queue", "retry", "--all"]);
        hops::queue(&cluster).is_empty().then_some(())
    });
    // A second copy would still be in the queue of Postfix.
    wait_for("Postfix to deliver", PATIENCE, || postfix.is_idle().then_some(()));
    let mail = postfix.mail("a");
    for id in ["relay-1", "relay-2"] {
        let kept: Vec<_> =
            mail.iter().filter(|text| field(text, ID_FIELD).as_deref() == Some(id)).collect();
        assert_eq!(kept.len(), 1, "{id}");
        assert_eq!(compare(&message(id), kept[0]), Ok(Likeness::Same), "{id}");
    }
}

/// Opens a transaction from a host that is not a relay host.
fn stranger(server: SocketAddr) -> Client {
    let mut client = Client::connect_from([127, 200, 0, 1].into(), server).unwrap();
    client.ehlo().unwrap();
    client.command("MAIL FROM:<>").unwrap().want(250).unwrap();
    client
}

fn rcpt(client: &mut Client, recipient: &str) -> u16 {
    client.command(&format!("RCPT TO:<{recipient}>")).unwrap().code
}

#[test]
#[ignore = "needs root and Postfix"]
fn routes_in_local_parts_are_refused_as_by_postfix() {
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let (behind, beside) = (address(9, 2, PORT), address(9, 3, PORT));
    // The first server trusts the relay, so it confirms every callout. The second is for comparison.
    let unlisted = "smtpd_reject_unlisted_recipient=no";
    let trusting = "smtpd_relay_restrictions=permit_mynetworks,reject_unauth_destination";
    let _postfix = Postfix::start(&[
        Service { address: behind, options: &[unlisted, trusting, "mynetworks=127.0.0.0/8"] },
        Service { address: beside, options: &[unlisted] },
    ]);
    lead(&cluster, &[("dept".to_owned(), vec![behind.ip()])]);
    change_policy(&cluster, &[("domains \"relay\" {", "domains \"relay\" \"dept.example.org\" {")]);

    let mx = cluster.node(1).mx;
    let (mut ours, mut theirs) = (stranger(mx), stranger(beside));
    let mut relay_host = Client::connect(mx).unwrap();
    relay_host.ehlo().unwrap();
    relay_host.command("MAIL FROM:<>").unwrap();
    for (local, class) in [
        ("user", 2),
        ("user+tag=other.example", 2),
        (r#""user name""#, 2),
        ("@other.example:user", 2),
        ("user%other.example", 5),
        ("user+tag%other.example", 5),
        ("user%other.example+tag", 5),
        ("user%dept.example.org", 5),
        ("other.example!user", 5),
        (r#""user@other.example""#, 5),
        (r#""user%other.example""#, 5),
        (r#""other.example!user""#, 5),
        (r#""user\@other.example""#, 5),
        (r#""user\%other.example""#, 5),
        ("@dept.example.org:user%other.example", 5),
    ] {
        let to = format!("{local}@dept.example.org");
        let classes = [&mut theirs, &mut ours, &mut relay_host].map(|at| rcpt(at, &to) / 100);
        assert_eq!(classes, [class, class, 2], "{to}: Postfix, a stranger, a relay host");
    }
}

#[test]
fn held_mail_and_a_dead_server_are_no_load() {
    /// More than may wait for one destination, so that some are postponed without an outcome.
    const STUCK: usize = 120;
    let cluster = Cluster::start_with(&["--nodes", "1"]);
    let (silent, refusing) = (address(9, 4, PORT), address(9, 5, PORT));
    let _never_greets = TcpListener::bind(silent).unwrap();
    let hosts = [("silent", silent), ("refusing", refusing)];
    lead(&cluster, &hosts.map(|(name, host)| (name.to_owned(), vec![host.ip()])));
    // The smarthost's rules for content begin here.
    let smart = "what they have not scanned.\n";
    let holding = format!("{smart}warn header=\"X-Hold\" hold=\"test\"\n");
    let limits = "shed_queue_over 2\nsmtp_accept_max 400";
    change_policy(
        &cluster,
        &[("queue-over 300", "queue-over 2"), ("smtp_accept_max 400", limits), (smart, &holding)],
    );

    let mut client = Client::connect(cluster.node(1).smart).unwrap();
    client.ehlo().unwrap();
    for (count, to, field) in [
        (STUCK, "a@silent.example.org", "X-Other"),
        (10, "a@refusing.example.org", "X-Other"),
        (10, "a@example.org", "X-Hold"),
    ] {
        for _ in 0..count {
            let text = format!("{field}: yes\r\n\r\nA line.\r\n");
            client.send(SENDER, &[to], text.as_bytes()).unwrap().want(250).unwrap();
        }
    }
    // Shorter than the time after which the silent server is given up.
    wait_for("the MX to take mail", Duration::from_secs(40), || {
        let mut client = Client::connect_from([127, 200, 0, 1].into(), cluster.node(1).mx).ok()?;
        client.ehlo().ok()?;
        client.command("MAIL FROM:<>").ok()?;
        (rcpt(&mut client, "spqr1@hermes.cam.ac.uk") == 250).then_some(())
    });
    let summary = cluster.ctl_json(&["queue", "summary"]);
    assert!(summary["messages"] == STUCK + 20 && summary["held"] == 10, "{summary}");
}
