//! Hidden extensions, and other settings that adapt a session to its client.

use super::super::testing::Bench;

fn bench(settings: &str, statements: &str) -> Bench {
    Bench::configured(&format!(
        r#"qualify_domain "d.example"
        personality "all" name="submit.example" {settings}
        acl "all" {{ rcpt {{ accept }} }}
        {statements}"#
    ))
}

#[tokio::test]
async fn hidden_extensions_are_neither_offered_nor_accepted() {
    let words = "STARTTLS CHUNKING DSN SMTPUTF8 8BITMIME SIZE";
    let mut bench =
        bench("", &format!(r#"smtp_hide_extensions "{words} AUTH" hosts="10.0.0.0/8""#));
    let offered = bench.hello().await.ask("EHLO c", "250").await;
    assert!(words.split(' ').all(|word| offered.contains(word)), "{offered}");

    bench.client = "10.1.2.3".parse().unwrap();
    let mut client = bench.hello().await;
    let offered = client.ask("EHLO c", "250").await;
    assert!(!words.split(' ').any(|word| offered.contains(word)), "{offered}");
    client.ask("STARTTLS", "502 5.5.1").await;
    client.ask("AUTH LOGIN", "502 5.5.1").await;
    for parameter in ["RET=HDRS", "ENVID=e", "SMTPUTF8", "BODY=8BITMIME", "SIZE=1"] {
        client.ask(&format!("MAIL FROM:<a@x.org> {parameter}"), "555").await;
    }
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    client.ask("RCPT TO:<b@y.org> NOTIFY=NEVER", "555").await;
    client.ask("RCPT TO:<b@y.org>", "250").await;
    client.ask("BDAT 6 LAST\r\nQUIT", "502 5.5.1").await;
    client.ask("NOOP", "250").await;
    assert!(bench.accepted().is_empty());
}

#[tokio::test]
async fn personality_says_which_addresses_of_strangers_are_completed() {
    for (qualify, to_mail, to_rcpt) in
        [("none", "501", "501"), ("senders", "250", "501"), ("recipients", "501", "250")]
    {
        let bench = bench(&format!("qualify=\"{qualify}\""), "");
        let mut client = bench.hello().await;
        client.ask("MAIL FROM:<root>", to_mail).await;
        client.ask("RSET", "250").await;
        client.ask("MAIL FROM:<a@x.org>", "250").await;
        client.ask("RCPT TO:<root>", to_rcpt).await;
    }
}

#[tokio::test]
async fn login_is_deferred_while_dovecot_is_away() {
    let dir = tempfile::tempdir().unwrap();
    let bench = bench("", &format!("dovecot_auth \"{}/auth\"", dir.path().display()));
    let mut client = bench.hello().await;
    client.ask("STARTTLS", "220").await;
    let mut client = client.start_tls().await;
    client.ask("EHLO c", "250").await;
    // Three wrong passwords would end the session.
    for _ in 0..4 {
        client.ask("AUTH PLAIN AHNwcXIxAHNlY3JldA==", "454 4.7.0").await;
    }
}
