//! Tolerance follows the trust that the rules show, without roles or reserved hosts.

use std::path::Path;

use ppsw_policy::{Configuration, Connection, POLICY, Service, dns::FixedDns, example};

use super::super::testing::{Bench, Client, SECRET};

const OWN: &str = "198.51.100.7";
const STRANGER: &str = "203.0.113.7";
/// It may name foreign recipients, but the content decides.
const TENANT: &str = "203.0.113.99";

/// `RULE` runs first for each recipient.
const RULES: &str = r#"qualify_domain "y.org"
personality "all" name="mx.y.org"
acl "all" {
    connect { warn hosts="198.51.100.8" control="strict"; accept }
    helo { deny hosts="198.51.100.9"; accept }
    rcpt {
        RULE
        require verify="recipient"
        accept hosts="198.51.100.0/24"
        accept domains="y.org"
        accept hosts="203.0.113.99" { set "acl_m_relay" "yes" }
    }
    data { deny size-over=500; accept }
}
routers {
    fail "unknown" local-parts="typo" message="No such user"
    dnslookup "dns" widen="org" transport="smtp"
}
transports { smtp "smtp" }
drop_headers "Envelope-To"
"#;

fn site(client: &str, rule: &str) -> Bench {
    let dns = FixedDns::default().with_address("y.org", [192, 0, 2, 25].into()).broken("down.org");
    let mut bench = Bench::configured_with_dns(&RULES.replace("RULE", rule), dns);
    bench.client = client.parse().unwrap();
    bench
}

/// Sends everything at once after the banner, and expects replies with these codes.
async fn blurt(bench: &Bench, input: impl AsRef<[u8]>, codes: &str) -> Client {
    let mut client = bench.connect();
    client.expect("220").await;
    client.raw(input).await;
    for code in codes.split(' ') {
        client.expect(code).await;
    }
    client
}

#[tokio::test]
async fn mistakes_are_forgiven_unless_the_client_is_foreign_or_the_policy_is_strict() {
    for (input, refusal) in
        [("MAIL FROM:<a@x.org>\r\n", "503"), ("HELO a\n", "550"), ("HELO a\r\nNOOP\r\n", "554")]
    {
        blurt(&site(OWN, ""), input, "250").await;
        for client in [STRANGER, TENANT, "198.51.100.8"] {
            blurt(&site(client, ""), input, refusal).await;
        }
    }
    blurt(&site("198.51.100.9", ""), "MAIL FROM:<a@x.org>\r\n", "550").await;
}

#[tokio::test]
async fn odd_names_cannot_change_the_syntax_of_received() {
    for (name, shown) in [
        (&b"*.shop"[..], "*.shop"),
        (b"(a);<b> c", "?a???b?"),
        (b"caf\xe9", "caf"),
        (b"", "unknown"),
    ] {
        let greeting = [&b"EHLO "[..], name, b"\r\n"].concat();
        blurt(&site(STRANGER, ""), &greeting, "50").await;
        let bench = site(OWN, "");
        let mut client = blurt(&bench, &greeting, "250").await;
        client.begin().await;
        client.ask(".", "250").await;
        let trace = bench.accepted().remove(0).0.prepend;
        assert!(trace.starts_with(format!("Received: from {shown} (").as_bytes()), "{trace:?}");
    }
}

#[tokio::test]
async fn only_the_greeting_in_force_decides_whether_a_stranger_must_log_in() {
    let mut bench = Bench::configured(
        r#"personality "submit" name="mx.y.org" service="submission" role="submission"
        acl "submit" {
            helo { deny helo-matches="refused"; accept }
            rcpt { accept domains="y.org" }
        }"#,
    );
    bench.client = STRANGER.parse().unwrap();
    bench.service = Service::Submission;
    for (greetings, reply) in [
        (&[("a(b", "250")][..], "503"),
        (&[("a(b", "250"), ("a.org", "250")], "250"),
        (&[("a.org", "250"), ("a(b", "250")], "503"),
        (&[("a(b", "250"), ("refused.org", "550")], "503"),
        (&[("a.org", "250"), ("refused(b", "550")], "250"),
    ] {
        let mut client = bench.connect();
        client.expect("220").await;
        for (name, code) in greetings {
            client.ask(&format!("EHLO {name}"), code).await;
        }
        client.ask("MAIL FROM:<a@x.org>", reply).await;
    }
}

#[tokio::test]
async fn dot_after_a_bare_lf_ends_the_message_only_if_no_command_had_crlf() {
    let script = "MAIL FROM:<a@x.org>\nRCPT TO:<b@y.org>\nDATA\na: b\n\n..\n.\nQUIT\n";
    let bench = site(OWN, "");
    blurt(&bench, script, "250 250 354 250 221").await;
    blurt(&bench, format!("HELO a\r\n{script}\r\n.\r\n"), "250 250 250 354 250").await;
    let bodies: Vec<_> = bench.accepted().into_iter().map(|(_, body)| body).collect();
    assert_eq!(bodies, ["a: b\r\n\r\n.\r\n", "a: b\r\n\r\n.\r\n.\r\nQUIT\r\n\r\n"]);
    for (address, code) in
        [(OWN, "250"), (STRANGER, "550"), (TENANT, "550"), ("198.51.100.8", "550")]
    {
        let mut client = site(address, "").hello().await;
        client.begin().await;
        client.ask("a: b\n\nc\r\n.", code).await;
    }
}

#[tokio::test]
async fn content_after_a_refused_data_command_is_not_executed() {
    let bench = site(OWN, "");
    let script = "MAIL FROM:<a@x.org>\nRCPT TO:<typo@y.org>\nDATA\nRCPT TO:<b@y.org>\nDATA\nx\n.\n";
    blurt(&bench, script, "250 550 554").await.expect_end().await;
    assert!(bench.accepted().is_empty());
}

#[tokio::test]
async fn recipients_and_senders_are_verified_by_trust() {
    for (address, sender, recipient, code) in [
        (OWN, "a@down.org", "b@down.org", "250"),
        (OWN, "a@y.org", "b@missing.org", "550"),
        ("198.51.100.8", "a@y.org", "b@down.org", "451"),
        (STRANGER, "a@down.org", "b@y.org", "451"),
        (OWN, "a@y.org", "b@y", "250"),
        (OWN, "a@y", "b@y.org", "550"),
        (STRANGER, "a@y.org", "Postmaster@[127.10.1.1]", "250"),
        (STRANGER, "a@y.org", "postmaster@[127.10.1.2]", "550"),
        (STRANGER, "a@y.org", "b@[127.10.1.1]", "550"),
    ] {
        let mut client = site(address, r#"require verify="sender""#).hello().await;
        client.ask(&format!("MAIL FROM:<{sender}>"), "250").await;
        client.ask(&format!("RCPT TO:<{recipient}>"), code).await;
    }
}

#[tokio::test]
async fn only_accepted_mail_uses_up_the_quota() {
    let bench = site(OWN, r#"defer rate-over="2/1d""#);
    let envelope = "MAIL FROM:<>\nRCPT TO:<b@y.org>\nRCPT TO:<typo@y.org>\nRCPT TO:<c@y.org>\n";
    let long = format!("DATA\n\n{}\n.\n", "x".repeat(500));
    for (end, codes) in
        [("RSET\n", "250"), ("QUIT\n", "221"), (&long, "354 550"), ("DATA\n.\n", "354 250")]
    {
        blurt(&bench, format!("{envelope}{end}"), &format!("250 250 550 250 {codes}")).await;
    }
    blurt(&bench, envelope, "250 451").await;
}

#[tokio::test]
async fn rates_still_limit_guessing() {
    for (address, rule) in [
        (STRANGER, r#"defer rate-over="1/1d""#),
        (OWN, r#"defer verify="!recipient" rate-over="1/1d""#),
    ] {
        let mut client = site(address, rule).hello().await;
        client.ask("MAIL FROM:<>", "250").await;
        client.ask("RCPT TO:<typo@y.org>", "550").await;
        client.ask("RCPT TO:<typo@y.org>", "451").await;
    }
}

#[tokio::test]
async fn confidential_and_stale_fields_are_removed() {
    let own = "bcc : a,\r\n b\r\nResent-Bcc: c\r\nReturn-Path: <>\r\nContent-Length: 1\r\n";
    let signed = "DKIM-Signature: h=bcc:envelope-to\r\nEnvelope-To: d\r\n";
    for (address, more, left) in [
        (OWN, "Envelope-To: d\r\n", ""),
        (STRANGER, "Envelope-To: d\r\n", own),
        (OWN, signed, signed),
    ] {
        let bench = site(address, "");
        let mut client = bench.hello().await;
        client.begin().await;
        client.ask(&format!("{own}{more}To: e\r\n\r\nBcc: text\r\n."), "250").await;
        assert_eq!(bench.accepted()[0].1, format!("{left}To: e\r\n\r\nBcc: text\r\n"));
    }
}

#[tokio::test]
async fn listed_devices_log_in_without_tls_and_then_may_keep_an_odd_name() {
    let policy = r#"auth_plaintext_hosts "198.51.100.0/24"
        personality "submit" name="mx.y.org"
        acl "submit" { rcpt { accept authenticated="*" } }"#;
    let mut bench =
        Bench::with_files(&[(POLICY, policy), ("users/passwd", &format!("spqr1 {SECRET}\n"))]);
    for (address, login, mail) in [(OWN, "235", "250"), (STRANGER, "538", "503")] {
        bench.client = address.parse().unwrap();
        let mut client = bench.hello().await;
        assert_eq!(client.ask("EHLO scan*", "250").await.contains("PLAIN"), address == OWN);
        client.ask("AUTH PLAIN AHNwcXIxAHNlY3JldA==", login).await;
        client.ask("MAIL FROM:<a@y.org> AUTH=<>", mail).await;
    }
}

#[tokio::test]
async fn starter_lets_programs_write_as_noreply_to_the_postmaster_of_a_new_domain() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/starter");
    let mut files = ppsw_policy_dir::read_tree(&dir).unwrap();
    files.get_mut("tables/domainlist").unwrap().extend(b"new.example\n");
    files.insert("users/stores".to_owned(), b"anna 192.0.2.24\n".into());
    let bench = Bench::from_parts(
        Configuration::from_files(&files).unwrap(),
        None,
        example::eval_context(0),
    );
    let here = "127.0.0.1:25".parse().unwrap();
    let mut client = bench.connect_as(Connection::new(here, here, Service::Smtp));
    client.expect("220").await;
    client.ask("MAIL FROM:<noreply@example.edu>", "250").await;
    client.ask("RCPT TO:<postmaster@new.example>", "250").await;
    client.ask("RCPT TO:<anna@new.example>", "550").await;
}

#[tokio::test]
async fn quotes_get_no_address_past_a_rule() {
    for (rule, sender) in [
        (r#"deny senders="bad@x.org""#, r#""b\ad"@x.org"#),
        (r#"deny senders="b..d@x.org""#, r#""b..d"@x.org"#),
        (r#"deny senders="\"b..d\"@x.org""#, "b..d@x.org"),
        (r#"deny local-parts="{sender_local_part}""#, r#""b"@x.org"#),
    ] {
        let mut client = site(STRANGER, rule).hello().await;
        client.ask(&format!("MAIL FROM:<{sender}>"), "250").await;
        client.ask(r#"RCPT TO:<"b"@y.org>"#, "550").await;
    }
    let mut client = site(STRANGER, r#"deny senders="!good@x.org *""#).hello().await;
    client.ask(r#"MAIL FROM:<"good"@x.org>"#, "250").await;
    client.ask("RCPT TO:<b@y.org>", "250").await;
}
