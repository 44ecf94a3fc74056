//! Actions of access tables and header checks that concern a whole message.

use ppsw_base::Envelope;

use super::super::testing::{Bench, Client};

const ACCESS: &str = "held@ HOLD Look at this\nmoved@ REDIRECT qa@y.org\ncopied@ BCC archive@y.org\n\
                      marked@ PREPEND X-Mark: yes\npest@ DISCARD\nclosed@ REJECT\n";

const HEADER_CHECKS: &str = r"/^Received: .*client\.example\.net/ REPLACE Received: from inside
/^X-Secret:.*second line/ IGNORE
/^User-Agent: (\w+)/ REPLACE X-Agent: $1
/^X-Old:/ PREPEND X-New: 1
/^X-Pass:/ PASS
/^Subject:.*lottery/ REJECT No lotteries
/^Subject:.*later/ REJECT 4.7.0 Not now
/^Subject:.*drop/ DISCARD
/^Subject:.*hold/ HOLD
/^Subject:.*move/ REDIRECT qa@y.org
/^Content-Type:.*\.exe/ REJECT No programs
";

/// Sends a message, and returns its envelope if it is stored.
async fn send(
    (bench, client): (&Bench, &mut Client),
    recipients: &str,
    content: &str,
    reply: &str,
) -> Option<Envelope> {
    let before = bench.accepted().len();
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    for local in recipients.split(' ') {
        client.ask(&format!("RCPT TO:<{local}@y.org>"), "250").await;
    }
    client.ask("DATA", "354").await;
    client.raw(format!("{content}\n.\n").replace('\n', "\r\n")).await;
    client.expect(reply).await;
    bench.accepted().get(before).map(|(envelope, _)| envelope.clone())
}

fn recipients(envelope: &Envelope) -> Vec<&str> {
    envelope.recipients.iter().map(|recipient| recipient.address.as_str()).collect()
}

fn header(envelope: &Envelope) -> String {
    String::from_utf8_lossy(&envelope.prepend).replace("\r\n", "\n")
}

#[tokio::test]
async fn actions_for_a_recipient_concern_its_message_only() {
    let policy = r#"acl "local" {
        mail { check senders="refused@x.org" action="HOLD"; deny senders="refused@x.org"; accept; }
        rcpt { check recipient-access="access"; accept; }
    }"#;
    let bench = Bench::with_files(&[("policy.kdl", policy), ("tables/access", ACCESS)]);
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<refused@x.org>", "550").await;
    let mut to = async |locals| send((&bench, &mut client), locals, "A: b\n\nc", "250").await;
    let copied = to("copied marked marked").await.unwrap();
    assert_eq!(recipients(&copied).last(), Some(&"archive@y.org"));
    assert_eq!(copied.recipients.last().unwrap().notify, "NEVER");
    assert!(header(&copied).ends_with("\nX-Mark: yes\nA: b\n") && copied.quarantine.is_none());
    assert_eq!(header(&copied).matches("X-Mark").count(), 1);
    assert_eq!(to("b held").await.unwrap().quarantine.unwrap().reason, "Look at this");
    assert_eq!(recipients(&to("b moved copied").await.unwrap()), ["qa@y.org"]);
    assert!(to("b pest closed").await.is_none());
    let plain = to("b").await.unwrap();
    assert!(recipients(&plain) == ["b@y.org"] && plain.quarantine.is_none());
}

#[tokio::test]
async fn actions_before_mail_concern_every_message() {
    let policy = r#"acl "local" {
        connect { check action="PREPEND X-Via: here"; accept; }
        mail { check senders="grey@x.org" action="DEFER_IF_PERMIT"; accept; }
        rcpt { deny local-parts="nobody"; accept; }
    }"#;
    let bench = Bench::configured(policy);
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<grey@x.org>", "250").await;
    client.ask("RCPT TO:<nobody@y.org>", "550").await;
    client.ask("RCPT TO:<b@y.org>", "450 4.7.1").await;
    client.ask("RSET", "250").await;
    for _ in 0..2 {
        let envelope = send((&bench, &mut client), "b", "A: b\n\nc", "250").await.unwrap();
        assert!(header(&envelope).ends_with("\nX-Via: here\nA: b\n"));
    }
}

#[tokio::test]
async fn completed_addresses_are_not_fully_qualified() {
    let policy = r#"qualify_domain "x.org"
        smtp_reserve_hosts "0.0.0.0/0"
        acl "local" { rcpt { check action="reject_non_fqdn_sender reject_non_fqdn_recipient"; accept; } }"#;
    let bench = Bench::configured(policy);
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<root>", "250").await;
    client.ask("RCPT TO:<b@y.org>", "504 5.5.2").await;
    client.ask("RSET", "250").await;
    client.ask("MAIL FROM:<root@x.org>", "250").await;
    client.ask("RCPT TO:<root>", "504 5.5.2").await;
    client.ask("RCPT TO:<root@x.org>", "250").await;
    client.ask("RCPT TO:<postmaster>", "250").await;
}

#[tokio::test]
async fn header_checks_decide_and_edit() {
    let policy = r#"acl "local" {
        rcpt { accept; }
        data {
            check header-checks="patterns/header"
            warn prefix-subject="[EXT]" { remove-header "X-Host" "inside"; replace-header "X-Host" "out" "far"; }
            accept
        }
    }"#;
    let bench = Bench::with_files(&[("policy.kdl", policy), ("patterns/header", HEADER_CHECKS)]);
    let mut client = bench.hello().await;
    let mut with = async |content, reply| send((&bench, &mut client), "b", content, reply).await;
    let content = "X-Secret: a\n second line\nX-Secret: b\nuser-agent : Mutt/2\nX-Old: 1\n\
                   X-Host: inside\nX-Host: outside\nSubject: Hi\n\nbody";
    let expected = "Received: from inside\nX-Secret: b\nX-Agent: Mutt\nX-New: 1\nX-Old: 1\n\
                    X-Host: farside\nSubject: [EXT] Hi\n";
    assert_eq!(header(&with(content, "250").await.unwrap()), expected);
    with("Subject: LOTTERY\n", "550 5.7.1 No lotteries").await;
    with("Subject: later\n", "451 4.7.0 Not now").await;
    assert!(with("X-Pass: 1\nSubject: lottery\n", "250").await.is_some());
    assert!(with("Subject: drop\n", "250").await.is_none());
    assert!(with("Subject: hold\n", "250").await.unwrap().quarantine.is_some());
    assert_eq!(recipients(&with("Subject: move\n", "250").await.unwrap()), ["qa@y.org"]);
    let parts = "Content-Type: multipart/mixed; boundary=b\n\n--b\n\
                 Content-Type: text/plain;\n name=a.exe\n\nMZ\n--b--";
    with(parts, "550 5.7.1 No programs").await;
}

#[tokio::test]
async fn each_class_of_content_has_its_own_tables() {
    let policy = r#"acl "local" {
        rcpt { accept; }
        data {
            check header-checks="patterns/header" nested-header-checks="" body-checks="patterns/body"
            accept
        }
    }"#;
    let body = "/^buy (\\w+)$/ REJECT No $1\n/^X-Part/ DISCARD\n";
    let bench = Bench::with_files(&[
        ("policy.kdl", policy),
        ("patterns/header", HEADER_CHECKS),
        ("patterns/body", body),
    ]);
    let mut client = bench.hello().await;
    let mut with =
        async |content: &str, reply| send((&bench, &mut client), "b", content, reply).await;
    let parts =
        |text: &str| format!("Content-Type: multipart/mixed; boundary=b\n\n--b\n{text}\n--b--");
    let attached = |text: &str| parts(&format!("Content-Type: message/rfc822\n\n{text}"));
    assert!(with(&attached("Subject: drop\nX-Part: 1\n\ntext"), "250").await.is_some());
    assert!(with(&parts("Subject: drop\n\ntext"), "250").await.is_none());
    with(&attached("Content-Type: a/b; name=c.exe\n\nMZ"), "550 5.7.1 No programs").await;
    with(&attached("Subject: x\n\nbuy pills"), "550 5.7.1 No pills").await;
    with("Content-Type: text/html\n\nbuy gold", "550 5.7.1 No gold").await;
    with(&parts("buy gold"), "550").await;
    assert!(with("X-Pass: 1\n\nbuy gold", "250").await.is_some());
    let long = format!("{}\n", "x".repeat(99)).repeat(512);
    assert!(with(&format!("A: b\n\n{long}buy gold"), "250").await.unwrap().quarantine.is_none());
    with(&format!("A: b\n\n{}buy gold", &long[2..]), "550").await;
    with(&parts(&format!("\n{long}--b\n\nbuy gold")), "550").await;
    let many = parts(&format!("\n{long}--b\n").repeat(83));
    assert!(with(&many, "250").await.unwrap().quarantine.is_some());
}

#[tokio::test]
async fn rules_choose_the_rewriting_for_one_message() {
    let policy = r#"
        rewrite { address "*@y.org" to="{1}@general.org" flags="T"; }
        rewrite "own" { qualify "x.org"; address "*@*.org" to="{1}@own.org"; }
        acl "local" {
            mail {
                accept var="seen"
                accept control="client-rewriting" rules="own" { set "seen" "yes"; }
            }
            rcpt { accept; }
            data { accept remove-header="X"; }
        }"#;
    let bench = Bench::with_files(&[("policy.kdl", policy)]);
    let mut client = bench.hello().await;
    for (sender, author) in [("a@own.org", "root@own.org"), ("a@x.org", "root")] {
        let sent = send((&bench, &mut client), "b", "From: root (Cron)\n", "250").await.unwrap();
        assert_eq!(sent.sender, sender);
        assert_eq!(recipients(&sent), ["b@general.org"]);
        assert!(header(&sent).ends_with(&format!("From: {author} (Cron)\n")), "{}", header(&sent));
    }
}

#[tokio::test]
async fn size_includes_a_header_that_rules_may_change() {
    let policy = r#"acl "local" {
        rcpt { accept; }
        data { deny size-over=11; accept remove-header="X"; }
    }"#;
    let bench = Bench::with_files(&[("policy.kdl", policy)]);
    let mut client = bench.hello().await;
    assert!(send((&bench, &mut client), "b", "A: b\n\nc", "250").await.is_some());
    assert!(send((&bench, &mut client), "b", "A: bb\n\nc", "55").await.is_none());
}
