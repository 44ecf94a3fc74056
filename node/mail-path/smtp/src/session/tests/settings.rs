//! Recipients with different personal settings.

use super::super::testing::{Bench, Client};

/// `marks` wants spam to be marked, `plain` wants it as it is, and all others refuse it.
const POLICY: &str = r#"acl "local" {
    rcpt {
        warn local-parts="marks marks2" settings="spam=ok mark=Yes"
        warn local-parts="plain" settings="spam=ok"
        discard local-parts="nobody"
        accept
    }
    data {
        warn lookup="{setting:mark}" add-header="X-Spam: {setting:mark}"
        accept lookup="{setting:spam}"
        deny message="No spam, please" { header "Subject" "spam"; }
        accept
    }
}"#;

async fn begin(bench: &Bench, parameters: &str, recipients: &[(&str, &str)]) -> Client {
    let mut client = bench.hello().await;
    client.ask(&format!("MAIL FROM:<a@x.org>{parameters}"), "250").await;
    for (recipient, reply) in recipients {
        client.ask(&format!("RCPT TO:<{recipient}@y.org>"), reply).await;
    }
    client.ask("DATA", "354").await;
    client.raw("Subject: spam\r\n\r\nbuy\r\n.\r\n").await;
    client
}

/// Recipients of each accepted message, and whether it is marked.
fn accepted(bench: &Bench) -> Vec<(Vec<String>, bool)> {
    let shown = bench.accepted().into_iter().map(|(envelope, body)| {
        assert!(body.ends_with("\r\n\r\nbuy\r\n") || body == "\r\nbuy\r\n", "{body:?}");
        let to = envelope.recipients.iter().map(|to| to.address.replace("@y.org", ""));
        let header = String::from_utf8(envelope.prepend.to_vec()).unwrap();
        (to.collect(), header.contains("X-Spam: Yes"))
    });
    shown.collect()
}

#[tokio::test]
async fn recipient_with_other_settings_gets_its_own_transaction() {
    let bench = Bench::configured(POLICY);
    let other = "452 4.5.3 Recipient has different filter settings";
    let recipients = [("marks", "250"), ("strict", other), ("marks2", "250"), ("plain", other)];
    let mut client = begin(&bench, "", &recipients).await;
    client.expect("250 2.0.0 OK id=").await;
    let marked = vec!["marks".to_owned(), "marks2".to_owned()];
    assert_eq!(accepted(&bench), [(marked, true)]);
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    client.ask("RCPT TO:<strict@y.org>", "250").await;
    client.ask("DATA", "354").await;
    client.raw("Subject: spam\r\n\r\nbuy\r\n.\r\n").await;
    client.expect("550 5.7.1 No spam, please").await;
}

#[tokio::test]
async fn client_with_prdr_hears_of_each_recipient() {
    let bench = Bench::configured(POLICY);
    let all = ["marks", "strict", "nobody", "plain", "marks2"].map(|to| (to, "250"));
    let mut client = begin(&bench, " PRDR", &all).await;
    client.expect("353 ").await;
    for reply in ["250 2.0.0", "550 5.7.1 No spam", "250 2.0.0", "250 2.0.0", "250 2.0.0"] {
        client.expect(reply).await;
    }
    client.expect("250 2.0.0 OK id=").await;
    let mut got = accepted(&bench);
    got.sort();
    let marked = vec!["marks".to_owned(), "marks2".to_owned()];
    assert_eq!(got, [(marked, true), (vec!["plain".to_owned()], false)]);
    client.ask("NOOP", "250").await;

    // One reply is enough if all recipients agree.
    let mut client = begin(&bench, " PRDR", &[("strict", "250"), ("other", "250")]).await;
    client.expect("550 5.7.1 No spam, please").await;
    client.ask("NOOP", "250").await;
}

#[tokio::test]
async fn prdr_is_offered_only_where_it_matters() {
    let mut client = Bench::configured(POLICY).connect();
    client.expect("220").await;
    assert!(client.ask("EHLO x", "250").await.contains("250-PRDR\r\n"));
    let bench = Bench::configured(r#"acl "local" { rcpt { accept } }"#);
    let mut client = bench.connect();
    client.expect("220").await;
    assert!(!client.ask("EHLO x", "250").await.contains("PRDR"));
    client.ask("MAIL FROM:<a@x.org> PRDR", "555").await;
}

#[tokio::test]
async fn user_hears_later_who_refuses_a_message() {
    let mut bench = Bench::configured(POLICY);
    bench.service = ppsw_policy::Service::Submission;
    let all = ["strict", "marks", "plain"].map(|to| (to, "250"));
    let mut client = begin(&bench, "", &all).await;
    client.expect("250 2.0.0 OK id=").await;
    let got = bench.accepted();
    assert_eq!(got.len(), 3, "{got:?}");
    let (envelope, report) = &got[2];
    assert_eq!((&*envelope.sender, &*envelope.recipients[0].address), ("", "a@x.org"));
    for text in ["Final-Recipient: rfc822; strict@y.org", "Status: 5.7.1", "No spam, please"] {
        assert!(report.contains(text), "{text}: {report}");
    }
    assert!(report.contains("Subject: spam") && !report.contains("marks@"), "{report}");

    // If nobody takes it, the user hears that at once.
    let mut client = begin(&bench, "", &[("strict", "250")]).await;
    client.expect("550 5.7.1 No spam, please").await;
}

/// Sends a message with PRDR to three recipients who all have different settings.
async fn send_to_three_groups(bench: &Bench, reply: &str) {
    let all = ["a", "b", "c"].map(|to| (to, "250"));
    begin(bench, " PRDR", &all).await.expect(reply).await;
}

fn site_with_data_rule(rule: &str) -> Bench {
    Bench::configured(&format!(
        r#"acl "local" {{
            rcpt {{ accept settings="name={{local_part}}" }}
            data {{ {rule}; accept }}
        }}"#
    ))
}

#[tokio::test]
async fn message_counts_once_for_a_rate_although_its_rules_run_for_each_group() {
    let bench = site_with_data_rule(r#"defer rate-over="2/1h""#);
    for reply in ["250", "250", "451"] {
        send_to_three_groups(&bench, reply).await;
    }

    // Two rules with one counter charge it twice, as they do without groups.
    let bench = site_with_data_rule(r#"defer rate-over="4/1h"; defer rate-over="4/1h""#);
    for reply in ["250", "250", "451"] {
        send_to_three_groups(&bench, reply).await;
    }

    // A rate for each group still counts the message for each of them.
    let bench = site_with_data_rule(r#"defer rate-over="1/1h" per="{setting:name}""#);
    send_to_three_groups(&bench, "250").await;
    begin(&bench, "", &[("c", "250")]).await.expect("451").await;
}

#[tokio::test(start_paused = true)]
async fn delays_of_the_groups_do_not_add_up() {
    let bench = site_with_data_rule(r#"warn delay="2s""#);
    let start = tokio::time::Instant::now();
    send_to_three_groups(&bench, "250").await;
    assert_eq!(start.elapsed().as_secs(), 2);
}
