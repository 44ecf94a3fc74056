//! Internationalised mail (RFC 6531), and mail that only claims to be.

use ppsw_client::envelope::{Mail, RecipientResult};
use ppsw_policy::route::Protocol;
use ppsw_smtp_kit::scripted::{Script, Server};

use super::dialogue::{Switch, destination, transmit, transmitter};

const OFFERED: &str = "250-here\r\n250-PIPELINING\r\n250-8BITMIME\r\n250 SMTPUTF8";

/// Options that many clients set for all their mail.
fn flagged() -> Mail {
    Mail { sender: "s@x".into(), eight_bit: true, smtputf8: true, ..Mail::default() }
}

async fn answers(
    servers: &[&Server],
    mail: &Mail,
    rcpts: &[&str],
    body: &str,
) -> Vec<RecipientResult> {
    let there = destination(servers, Protocol::Smtp);
    let fence = Switch::default();
    let sent = transmit(&transmitter(), &there, mail, rcpts, body.as_bytes(), &fence).await;
    sent.into_iter().map(|sent| sent.answer).collect()
}

fn is_delivered(answer: &RecipientResult) -> bool {
    matches!(answer, RecipientResult::Delivered(_))
}

fn needs_smtputf8(answer: &RecipientResult) -> bool {
    matches!(answer, RecipientResult::Failed(why) if why.status == ppsw_base::Status::parse("5.6.7"))
}

#[tokio::test]
async fn header_that_is_not_ascii_uses_smtputf8_but_does_not_need_it() {
    let long = format!("X-Long: {}\r\nSubject: Grüße\r\n\r\n", "x".repeat(100_000));
    for (body, needed) in [
        ("Subject: x\r\n\r\nbody\r\n", false),
        ("Subject: x\r\n\r\nGrüße\r\n", false),
        ("Subject: Grüße\r\n\r\nbody\r\n", true),
        ("Subject: x\n\nGrüße\n", false),
        ("Subject: x\r\nTo: é <a@y>", true),
        ("", false),
        (&long, true),
    ] {
        let without = Server::start(Script::default()).await;
        let got = answers(&[&without], &flagged(), &["a@y"], body).await;
        assert!(is_delivered(&got[0]), "{got:?}");
        assert_eq!(without.complete()[0].mail, "MAIL FROM:<s@x> SIZE=0 BODY=8BITMIME");
        // A server that offers SMTPUTF8 is told only of mail that needs it, because the next server
        // may not offer it.
        let with = Server::start(Script { ehlo: OFFERED, ..Script::default() }).await;
        let got = answers(&[&with], &flagged(), &["a@y"], body).await;
        assert!(is_delivered(&got[0]), "{got:?}");
        let taken = &with.complete()[0];
        assert_eq!(taken.mail.ends_with(" SMTPUTF8"), needed, "{}", taken.mail);
        // No byte is missing, although the header was read in advance.
        let text = body.replace("\r\n", "\n").replace('\n', "\r\n");
        let text = if text.is_empty() || text.ends_with('\n') { text } else { text + "\r\n" };
        assert_eq!(String::from_utf8_lossy(&taken.data), text);
    }
}

#[tokio::test]
async fn only_utf8_local_parts_need_smtputf8() {
    let rcpts = ["a@y", "pelé@y", "b@bücher.example"];
    let body = "Subject: x\r\n\r\n";
    for ehlo in [Script::default().ehlo, "250 here"] {
        let server = Server::start(Script { ehlo, ..Script::default() }).await;
        let got = answers(&[&server], &flagged(), &rcpts, body).await;
        assert!(
            is_delivered(&got[0]) && needs_smtputf8(&got[1]) && is_delivered(&got[2]),
            "{got:?}"
        );
        let taken = &server.complete()[0];
        assert_eq!(taken.rcpts, ["RCPT TO:<a@y>", "RCPT TO:<b@xn--bcher-kva.example>"]);
        assert!(server.commands().iter().all(|command| command.is_ascii()));
    }
    // An alias may lead to such addresses, whatever the client said.
    let plain = Mail { smtputf8: false, ..flagged() };
    let server = Server::start(Script { ehlo: OFFERED, ..Script::default() }).await;
    let got = answers(&[&server], &plain, &rcpts, body).await;
    assert!(got.iter().all(is_delivered), "{got:?}");
    assert!(server.complete()[0].mail.ends_with(" SMTPUTF8"));
    assert_eq!(server.complete()[0].rcpts[2], "RCPT TO:<b@bücher.example>");

    for (sender, written) in
        [("s@bücher.example", Some("s@xn--bcher-kva.example")), ("pelé@x", None)]
    {
        let mail = Mail { sender: sender.into(), ..flagged() };
        let server = Server::start(Script::default()).await;
        let got = answers(&[&server], &mail, &["a@y"], body).await;
        assert_eq!(needs_smtputf8(&got[0]), written.is_none(), "{got:?}");
        let taken = server.complete();
        let line = taken.first().map(|taken| taken.mail.clone());
        assert_eq!(line, written.map(|it| format!("MAIL FROM:<{it}> SIZE=0 BODY=8BITMIME")));
    }
}

#[tokio::test]
async fn host_with_smtputf8_is_asked_before_mail_that_needs_it_fails() {
    let without = Server::start(Script::default()).await;
    let with = Server::start(Script { ehlo: OFFERED, ..Script::default() }).await;
    let got = answers(&[&without, &with], &flagged(), &["a@y", "pelé@y"], "\r\n").await;
    assert!(got.iter().all(is_delivered), "{got:?}");
    assert_eq!(without.complete()[0].rcpts, ["RCPT TO:<a@y>"]);
    assert_eq!(with.complete()[0].rcpts, ["RCPT TO:<pelé@y>"]);

    // A host that is down now may offer it later.
    let away = Server::start(Script { greeting: "421 later", ..Script::default() }).await;
    let got = answers(&[&without, &away], &flagged(), &["pelé@y"], "\r\n").await;
    assert!(
        matches!(&got[0], RecipientResult::Deferred { why, .. } if why.text.contains("421 later"))
    );
}

#[tokio::test]
async fn store_without_smtputf8_gets_all_mail_for_its_mailboxes() {
    let mail = Mail { sender: "pelé@x".into(), ..flagged() };
    let rcpts = ["a@y", "b+grüße@y", "pelé+a@y"];
    let body = "Subject: Grüße\r\n\r\n";
    for is_content_filter in [false, true] {
        let server = Server::start(Script::default()).await;
        let mut there = destination(&[&server], Protocol::Smtp);
        there.client.downgrades_utf8 = Some(true);
        there.client.is_content_filter = is_content_filter;
        let fence = Switch::default();
        let sent = transmit(&transmitter(), &there, &mail, &rcpts, body.as_bytes(), &fence).await;
        let refused: Vec<bool> = sent.iter().map(|sent| needs_smtputf8(&sent.answer)).collect();
        assert_eq!(refused, [is_content_filter, is_content_filter, true]);
        if !is_content_filter {
            let taken = &server.complete()[0];
            assert_eq!(taken.mail, "MAIL FROM:<> SIZE=0 BODY=8BITMIME");
            assert_eq!(taken.rcpts, ["RCPT TO:<a@y>", "RCPT TO:<b@y>"]);
            assert_eq!(String::from_utf8_lossy(&taken.data), body);
        }
    }
}
