//! Deviations from SMTP that are accepted from our own hosts and on submission, but from nobody
//! else.

use super::super::testing::{Bench, OURS};

/// Sends a message with this envelope, and returns the sender and the recipient that were
/// understood.
async fn sent(bench: &Bench, mail: &str, rcpt: &str) -> (String, String) {
    let mut client = bench.connect();
    client.expect("220").await;
    client.ask("EHLO c", "250").await;
    client.ask(mail, "250 2.1.0").await;
    client.ask(rcpt, "250 2.1.5").await;
    client.ask("DATA", "354").await;
    client.raw("a: b\r\n\r\n.\r\n").await;
    client.expect("250").await;
    let (envelope, _) = bench.accepted().pop().unwrap();
    (envelope.sender, envelope.recipients[0].address.clone())
}

#[tokio::test]
async fn addresses_without_brackets_are_accepted_from_relay_hosts_and_on_submission() {
    for (acl, client) in [("smart", OURS), ("mx", OURS), ("submit", "127.200.1.1")] {
        let mut bench = Bench::new(acl);
        bench.client = client.parse().unwrap();
        for (mail, rcpt) in [
            ("MAIL FROM: a@x.org", "RCPT TO: b@y.org"),
            ("MAIL FROM:a@x.org SIZE=10", "RCPT TO:b@y.org NOTIFY=NEVER"),
            ("MAIL FROM:Scanner <a@x.org>", "RCPT TO:B. Bee <b@y.org>"),
            ("MAIL FROM:\"Scan < 2\" <a@x.org> SIZE=10", "RCPT TO:\"b@z.org\" <b@y.org>"),
        ] {
            let (sender, recipient) = sent(&bench, mail, rcpt).await;
            assert_eq!((&*sender, &*recipient), ("a@x.org", "b@y.org"), "{acl}: {mail}, {rcpt}");
        }
        let (_, recipient) = sent(&bench, "MAIL FROM:<>", "RCPT TO:postmaster").await;
        assert_eq!(recipient, "postmaster@ppsw.example");
    }
}

#[tokio::test]
async fn addresses_without_brackets_are_refused_from_strangers() {
    for acl in ["mx", "smart"] {
        let mut client = Bench::new(acl).hello().await;
        for bad in ["MAIL FROM: a@x.org", "MAIL FROM:a@x.org", "MAIL FROM:A <a@x.org>"] {
            client.ask(bad, "501 5.1.7").await;
        }
        client.ask("MAIL FROM:<a@x.org>", "250").await;
        client.ask("RCPT TO:b@y.org", "501 5.1.3").await;
        client.ask("RCPT TO:B <b@y.org>", "501 5.1.3").await;
    }
}

#[tokio::test]
async fn addresses_without_a_domain_are_completed_only_for_relay_hosts_and_users() {
    let mut bench = Bench::new("smart");
    bench.client = OURS.parse().unwrap();
    for (mail, rcpt, from) in [
        ("MAIL FROM:<root>", "RCPT TO:<admin>", "root"),
        ("MAIL FROM: root SIZE=10", "RCPT TO:admin NOTIFY=NEVER", "root"),
        ("MAIL FROM:<postmaster>", "RCPT TO:The Admin <admin>", "postmaster"),
    ] {
        let expected = (format!("{from}@ppsw.example"), "admin@ppsw.example".to_owned());
        assert_eq!(sent(&bench, mail, rcpt).await, expected, "{mail}, {rcpt}");
    }
    for acl in ["mx", "smart", "submit"] {
        let mut client = Bench::new(acl).hello().await;
        client.ask("MAIL FROM:<root>", "501 5.1.7").await;
        client.ask("MAIL FROM:<a@x.org>", "250").await;
        client.ask("RCPT TO:<root>", "501 5.1.3").await;
    }
}

#[tokio::test]
async fn sloppy_paths_are_repaired_only_for_own_clients() {
    let mail = "MAIL FROM:<root@host.(none)>";
    let rcpt = "RCPT TO:<b@y.org > NOTIFY=NEVER";
    for acl in ["mx", "smart", "submit"] {
        let mut bench = Bench::new(acl);
        bench.client = OURS.parse().unwrap();
        let expected = ("root@host".to_owned(), "b@y.org".to_owned());
        assert_eq!(sent(&bench, mail, rcpt).await, expected, "{acl}");

        let mut stranger = Bench::new(acl).hello().await;
        stranger.ask(mail, "501 5.1.7").await;
        stranger.ask("MAIL FROM:<a@x.org>", "250").await;
        stranger.ask(rcpt, "501").await;
    }
}

/// Sends a message with bare line ends, and returns the stored content or the refusal.
async fn with_bare_line_ends(acl: &str, client: &str) -> Result<String, String> {
    let mut bench = Bench::new(acl);
    bench.client = client.parse().unwrap();
    let mut client = bench.hello().await;
    client.begin().await;
    client.raw("a: b\n\nx\n.\nMAIL FROM:<evil@x.org>\r\n.\r\n").await;
    let reply = client.reply().await;
    match bench.accepted().pop() {
        Some((_, body)) => Ok(body),
        None => Err(reply),
    }
}

#[tokio::test]
async fn bare_line_ends_of_relay_hosts_are_repaired() {
    let repaired = "a: b\r\n\r\nx\r\n.\r\nMAIL FROM:<evil@x.org>\r\n";
    assert_eq!(with_bare_line_ends("smart", OURS).await.as_deref(), Ok(repaired));
    assert_eq!(with_bare_line_ends("mx", OURS).await.as_deref(), Ok(repaired));
    for (acl, client) in [("smart", "127.200.1.1"), ("mx", "127.200.1.1")] {
        let refused = with_bare_line_ends(acl, client).await.unwrap_err();
        assert!(refused.starts_with("550 5.6.11"), "{acl} {client}: {refused}");
    }
}

#[tokio::test]
async fn commands_of_relay_hosts_may_end_with_a_bare_line_feed_on_smart() {
    let mut bench = Bench::new("smart");
    bench.client = OURS.parse().unwrap();
    let mut client = bench.connect();
    client.expect("220").await;
    client.raw("HELO printer\n").await;
    client.expect("250").await;
    client.raw("MAIL FROM: scan@x.org\n").await;
    client.expect("250").await;
    let mut client = Bench::new("smart").hello().await;
    client.raw("MAIL FROM:<a@x.org>\n").await;
    client.expect("550 5.6.11").await;
}

#[tokio::test]
async fn relay_hosts_need_not_wait_for_replies() {
    let mut bench = Bench::new("smart");
    bench.client = OURS.parse().unwrap();
    let mut client = bench.hello().await;
    client.raw("NOOP\r\nRSET\r\n").await;
    client.expect("250 2.0.0 OK").await;
    client.expect("250 2.0.0 Reset").await;
}
