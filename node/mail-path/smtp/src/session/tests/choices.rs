//! Users' own choices never split a transaction.

use std::collections::BTreeMap;

use ppsw_policy::accounts::Account;

use super::super::testing::Bench;

/// More than the groups that the policy's own settings may make.
const USERS: usize = 60;

/// Each user has a threshold of their own, and refuses another shop.
fn site(data_rules: &str) -> Bench {
    let policy = format!(
        r#"qualify_domain "y.org"
        user_pages "spam"
        personality "mx" name="mx.y.org"
        acl "mx" {{
            rcpt {{ warn local-parts="u9" senders="picky@x.org" settings="a=b"; accept domains="y.org" }}
            data {{ {data_rules} accept }}
        }}
        routers {{ manualroute "boxes" domains="y.org" route="{{table:users/stores:{{local_part}}}}" transport="smtp" }}
        transports {{ smtp "smtp" }}"#
    );
    let mut files = BTreeMap::from([("policy.kdl".to_owned(), policy)]);
    for n in 0..USERS {
        let name = format!("u{n}");
        let record = format!("{name}: junk={} refuse=shop{n}.example,all.example\n", n + 1);
        *files.entry(Account::of_record(&name).table()).or_default() += &record;
        *files.entry("users/stores".to_owned()).or_default() += &format!("{name} 203.0.113.24\n");
    }
    let files: Vec<_> = files.iter().map(|(path, text)| (path.as_str(), text.as_str())).collect();
    Bench::with_files(&files)
}

/// Writes to everybody. Returns the number of recipients of each copy, and whether they may
/// release it if it is held.
async fn copies(data_rules: &str, domain: &str, reply: &str) -> Vec<(usize, Option<bool>)> {
    let bench = site(data_rules);
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    for n in 0..USERS {
        client.ask(&format!("RCPT TO:<u{n}@y.org>"), "250").await;
    }
    client.ask("DATA", "354").await;
    client.raw(&format!("From: a@{domain}\r\n\r\nbuy\r\n.\r\n")).await;
    client.expect(reply).await;
    let copies = bench.accepted().into_iter().map(|(envelope, body)| {
        assert!(body.ends_with("buy\r\n"), "{body}");
        (envelope.recipients.len(), envelope.quarantine.map(|hold| hold.is_spam))
    });
    copies.collect()
}

#[tokio::test]
async fn message_is_refused_only_if_all_recipients_refuse_it() {
    assert_eq!(copies("", "x.org", "250").await, [(USERS, None)]);
    assert_eq!(copies("", "shop0.example", "250").await, [(1, Some(true)), (USERS - 1, None)]);
    assert_eq!(copies("", "all.example", "550").await, []);
}

#[tokio::test]
async fn refusal_does_not_lift_the_hold_of_an_administrator() {
    let held = copies(r#"warn hold="review";"#, "shop0.example", "250").await;
    assert_eq!(held, [(1, Some(false)), (USERS - 1, Some(false))]);
}

#[tokio::test]
async fn message_counts_once_for_a_rate() {
    let rule = r#"defer rate-over="2/1h";"#;
    assert_eq!(copies(rule, "x.org", "250").await, [(USERS, None)]);
}

#[tokio::test]
async fn recipient_who_must_wait_is_logged() {
    let bench = site("");
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<picky@x.org>", "250").await;
    client.ask("RCPT TO:<u1@y.org>", "250").await;
    client.ask("RCPT TO:<u9@y.org>", "452").await;
    assert_eq!(bench.events(), ["rejected rcpt u9@y.org 452"]);
}
