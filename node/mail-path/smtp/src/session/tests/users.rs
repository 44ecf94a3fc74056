//! User names with any characters, and their form in headers.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ppsw_base::{Clock as _, SystemClock};
use ppsw_policy::{
    POLICY, Stage, Submission, Verdict,
    accounts::{Account, secret_hash},
};

use super::super::testing::{Bench, Client, MUA, SECRET, decision};

async fn over_tls(bench: &Bench) -> Client {
    let mut client = bench.connect();
    client.expect("220").await;
    client.ask("EHLO c", "250").await;
    client.ask("STARTTLS", "220").await;
    let mut client = client.start_tls().await;
    client.ask("EHLO c", "250").await;
    client
}

#[tokio::test(start_paused = true)]
async fn password_table_decides_about_any_user_name() {
    let bench = Bench::new("submit");
    for (user, reply) in [
        ("seán.o'brien", "235 2.7.0"),
        ("seán o'brien", "535 5.7.8"),
        ("UNIT\\\"seán\" <x>", "535 5.7.8"),
        (&"é".repeat(127), "535 5.7.8"),
        (&"é".repeat(128), "501 5.5.2"),
        ("spqr1\r\nX-Evil: yes", "501 5.5.2"),
        ("spqr1\u{85}", "501 5.5.2"),
    ] {
        let mut client = over_tls(&bench).await;
        let plain = STANDARD.encode(format!("\0{user}\0secret"));
        client.ask(&format!("AUTH PLAIN {plain}"), reply).await;
        let mut client = over_tls(&bench).await;
        let asked = if reply.starts_with("501") { reply } else { "334" };
        client.ask(&format!("AUTH LOGIN {}", STANDARD.encode(user)), asked).await;
    }
    let mut client = over_tls(&bench).await;
    let latin = STANDARD.encode(b"\0se\xe1n\0secret");
    client.ask(&format!("AUTH PLAIN {latin}"), "501 5.5.2").await;
}

/// Returns `Sender` and the user in `Received` of a message that this user submits.
async fn fields_of(user: &str) -> (String, String) {
    let mut bench = Bench::with("submit", |stage, _, _| {
        let mut decision = decision(Verdict::Accept);
        decision.submission = (stage == Stage::Rcpt)
            .then(|| Submission { sender_retain: false, domain: Some("users.example".into()) });
        decision
    });
    bench.client = MUA.parse().unwrap();
    let mut client = bench.connect();
    client.expect("220").await;
    client.ask("EHLO c", "250").await;
    client.ask(&format!("AUTH EXTERNAL {}", STANDARD.encode(user)), "235").await;
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    client.ask("RCPT TO:<b@y.org>", "250").await;
    client.ask("DATA", "354").await;
    client.raw("From: other@x.org\r\nSender: forged@x.org\r\n\r\nhi\r\n.\r\n").await;
    client.expect("250").await;
    let (envelope, body) = bench.accepted().remove(0);
    assert_eq!(envelope.origin.authenticated, user);
    assert!(!body.contains("forged"), "{body}");
    let prepend = String::from_utf8(envelope.prepend.to_vec()).unwrap();
    assert!(prepend.is_ascii(), "{prepend}");
    let prepend = prepend.replace("\r\n\t", " ");
    let sender = prepend.lines().find_map(|line| line.strip_prefix("Sender: "));
    let (_, received) = prepend.split_once("(EXTERNAL:").unwrap();
    (sender.unwrap().to_owned(), received.split_once(") id ").unwrap().0.to_owned())
}

#[tokio::test]
async fn user_names_stay_text_in_headers() {
    for (user, sender, received) in [
        ("spqr1", "spqr1@users.example", "spqr1"),
        ("spqr1@hermes.example", "spqr1@hermes.example", "spqr1@hermes.example"),
        ("sean o'brien", "\"sean o'brien\"@users.example", "sean o'brien"),
        (
            "x, victim@y.org <z@y.org>",
            "\"x, victim@y.org <z@y.org>\"@users.example",
            "x, victim@y.org <z@y.org>",
        ),
        ("UNIT\\sean", "\"UNIT\\\\sean\"@users.example", "UNIT\\\\sean"),
        ("a \"b\" (c)@x.org", "\"a \\\"b\\\" (c)\"@x.org", "a \"b\" \\(c\\)@x.org"),
        ("seán", "se%C3%A1n@users.example", "se%C3%A1n"),
        (".x", "\".x\"@users.example", ".x"),
    ] {
        assert_eq!(fields_of(user).await, (sender.to_owned(), received.to_owned()), "{user}");
    }
}

fn plain(user: &str) -> String {
    format!("AUTH PLAIN {}", STANDARD.encode(format!("\0{user}\0secret")))
}

#[tokio::test(start_paused = true)]
async fn lock_holds_for_every_spelling() {
    let mut bench = Bench::new("submit");
    bench.client = MUA.parse().unwrap();
    for user in ["\u{ff53}pqr1", "spqr1 ", "sp\u{ad}qr1"] {
        let external = format!("AUTH EXTERNAL {}", STANDARD.encode(user));
        for (locked, reply) in [("", "235"), ("spqr1", "535")] {
            locked.clone_into(&mut bench.locked.lock().unwrap());
            over_tls(&bench).await.ask(&plain(user), reply).await;
            over_tls(&bench).await.ask(&external, reply).await;
        }
    }
}

const SITE: &str = r#"qualify_domain "y.org"
    auth_plaintext_hosts "*"
    user_pages "passwords"
    acl "local" { rcpt { warn control="strict"; defer rate-over="1/1h" per="{user}"; accept } }
    routers { manualroute "all" domains="y.org" route="{table:users/stores:{local_part}}" transport="smtp" }
    transports { smtp "smtp" }"#;

const STORES: (&str, &str) = ("users/stores", "anna 203.0.113.24\n");

#[tokio::test]
async fn spellings_share_a_rate() {
    let passwords = format!("anna {SECRET}\njo\u{308}rg {SECRET}\n");
    let bench = Bench::with_files(&[(POLICY, SITE), STORES, ("users/passwd", &passwords)]);
    for (user, reply) in
        [("anna", "250"), ("ANNA", "451"), ("\u{ff41}nna", "451"), ("jo\u{308}rg", "250")]
    {
        let mut client = bench.hello().await;
        client.ask(&plain(user), "235").await;
        client.ask("MAIL FROM:<a@y.org>", "250").await;
        client.ask("RCPT TO:<b@y.org>", reply).await;
    }
}

#[tokio::test]
async fn session_ends_when_its_application_password_expires() {
    let lifetime = Duration::from_secs(3);
    let at_ms = SystemClock.now().plus(lifetime).0;
    let hash = secret_hash(b"secret");
    let record = format!("anna: limited-password=expiry={at_ms}/1/false,{hash},printer,1,9,no\n");
    let table = Account::of_record("anna").table();
    let bench = Bench::with_files(&[(POLICY, SITE), STORES, (&table, &record)]);
    let mut client = bench.hello().await;
    client.ask(&plain("anna"), "235").await;
    client.ask("NOOP", "250").await;
    tokio::time::sleep(lifetime).await;
    client.ask("MAIL FROM:<anna@y.org>", "421 4.7.0").await;
}
