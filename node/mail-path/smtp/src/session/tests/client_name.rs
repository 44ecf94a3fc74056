//! Rules about the name of a client, while the DNS cannot give it.

use std::sync::Arc;

use ppsw_policy::{Service, dns::FixedDns};

use super::super::testing::{Bench, Client, SECRET};

const NAME: &str = "mx.partner.example";
const DEFERRED: &str = "451 4.4.3 Your host name cannot be looked up";

const LISTS: &str = r#"
    hosts "partners" "*.partner.example"
    hosts "others" "!+partners"
    acl "is_partner" { accept hosts="+partners" }
    acl "has_name" { require verify="reverse-host"; accept }
    acl "discards_old" { check local-parts="old" action="DISCARD"; accept }
    acl "discards_others" { accept hosts="+partners"; check action="DISCARD" }
"#;

const TABLES: [(&str, &str); 4] = [
    ("tables/no_nameless", "unknown REJECT\n"),
    ("tables/nameless", "unknown OK\n"),
    ("tables/by_name", "partner.example OK\n"),
    ("tables/by_address", "198.51.100 OK\n2001:db8::/32 OK\nspam.example REJECT\n"),
];

/// Begins a transaction under the rules of some stages, for a client that these records describe.
async fn begin(stages: &str, records: fn(FixedDns) -> FixedDns) -> (Bench, Client) {
    let policy = format!("{LISTS} acl \"local\" {{ {stages} }}");
    let address = "192.0.2.9".parse().unwrap();
    let dns = records(FixedDns::default().with_pointer(address, NAME));
    let files = [&[("policy.kdl", &*policy)], &TABLES[..]].concat();
    let mut bench = Bench::with_files_and_dns(&files, Arc::new(dns));
    bench.client = address;
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<>", "250").await;
    (bench, client)
}

/// Returns the reply to a recipient at `here.example`.
async fn reply(rules: &str, records: fn(FixedDns) -> FixedDns) -> String {
    let (_bench, mut client) = begin(&format!("rcpt {{ {rules} }}"), records).await;
    client.raw("RCPT TO:<anna@here.example>\r\n").await;
    client.reply().await
}

/// Offers a message for Anna, and returns the reply to its content.
async fn finish(client: &mut Client) -> String {
    client.ask("RCPT TO:<anna@here.example>", "250").await;
    client.ask("DATA", "354").await;
    client.raw("Subject: Hello\r\n\r\nText\r\n.\r\n").await;
    client.reply().await
}

#[tokio::test]
async fn mail_is_deferred_only_if_the_name_could_change_the_verdict() {
    for (rules, expected) in [
        (r#"deny hosts="+partners"; accept"#, DEFERRED),
        (r#"deny hosts="+others"; accept"#, DEFERRED),
        (r#"deny hosts="^mx"; accept"#, DEFERRED),
        (r#"deny acl="is_partner"; accept"#, DEFERRED),
        (r#"require hosts="+partners"; accept"#, DEFERRED),
        (r#"accept hosts="+partners""#, DEFERRED),
        (r#"accept acl="is_partner"; deny"#, DEFERRED),
        (r#"accept hosts="+partners"; discard"#, DEFERRED),
        (r#"accept hosts="+others" delay="1s"; accept"#, DEFERRED),
        (r#"accept hosts="!+partners 192.0.2.0/24""#, DEFERRED),
        (r#"accept hosts="+partners"; accept domains="here.example""#, "250"),
        (r#"accept acl="is_partner"; accept domains="here.example""#, "250"),
        (r#"accept hosts="+partners 192.0.2.0/24""#, "250"),
        (r#"accept { any { hosts "+partners"; domains "here.example" } }"#, "250"),
        (r#"deny hosts="+others" domains="!here.example"; accept"#, "250"),
        (r#"deny hosts="198.51.100.0/24"; accept"#, "250"),
        (r#"accept hosts="+partners" domains="there.example""#, "550"),
        (r#"deny hosts="*""#, "550"),
        (r#"accept { not { lookup "{table:by_name:{client_name}}" } }"#, DEFERRED),
        (r#"deny lookup="{table:by_name:{client_name}}"; accept"#, "250"),
        (r#"check client-access="by_name"; deny"#, DEFERRED),
        (r#"check client-access="by_name"; check action="DISCARD""#, DEFERRED),
        (r#"check client-access="by_name"; accept"#, "250"),
        (r#"check client-access="by_address"; deny"#, "550"),
        (r#"check client-access="nameless"; deny"#, DEFERRED),
        (r#"check client-access="no_nameless"; accept"#, DEFERRED),
        (r#"warn hosts="+others" log="stranger"; deny"#, "550"),
        (r#"warn hosts="+partners" { set "acl_c_x" "1" }; accept var="acl_c_x""#, DEFERRED),
        (r#"warn hosts="+others" { set "acl_c_x" "1" }; accept var="acl_c_x""#, DEFERRED),
        (r#"warn hosts="+partners" { set "acl_c_x" "1" }; accept var="!acl_c_x""#, DEFERRED),
        // A client controls its own reverse DNS, so a failure must not spare it a `warn` rule.
        (r#"warn hosts="+others" { set "acl_c_x" "1" }; deny var="acl_c_x"; accept"#, DEFERRED),
    ] {
        let said = reply(rules, |dns| dns.broken(NAME)).await;
        assert!(said.starts_with(expected), "{rules}: {said}");
    }
}

#[tokio::test]
async fn name_that_does_not_exist_is_no_reason_to_wait() {
    let said = reply(r#"accept hosts="+partners""#, |dns| dns).await;
    assert!(said.starts_with("550"), "{said}");
}

#[tokio::test]
async fn deferred_recipient_does_not_divert_the_message_of_the_others() {
    for rule in [
        r#"check local-parts="old" action="DISCARD""#,
        r#"check local-parts="old" action="REDIRECT junk@here.example""#,
        r#"warn acl="discards_old""#,
    ] {
        let stages = format!(r#"rcpt {{ accept hosts="+partners"; {rule}; accept }}"#);
        let (bench, mut client) = begin(&stages, |dns| dns.broken(NAME)).await;
        client.ask("RCPT TO:<old@here.example>", DEFERRED).await;
        assert!(finish(&mut client).await.starts_with("250"), "{rule}");
        let accepted = bench.accepted();
        let recipients = accepted.iter().flat_map(|(envelope, _)| &envelope.recipients);
        let addresses: Vec<_> = recipients.map(|recipient| recipient.address.as_str()).collect();
        assert_eq!(addresses, ["anna@here.example"], "{rule}");
    }
}

#[tokio::test]
async fn rules_after_a_skipped_one_do_nothing_that_cannot_be_undone() {
    let skipped = r#"accept hosts="+partners""#;
    let marks = format!(r#"{skipped}; warn {{ set "acl_m_stranger" "1" }}; accept"#);
    let marks_partners = r#"warn hosts="+partners" { set "acl_m_partner" "1" }; accept"#;
    let plain = format!("{skipped}; accept");
    let redirects = r#"accept redirect="junk@here.example""#;
    for (rcpt, data, expected) in [
        (&*marks, r#"discard var="acl_m_stranger"; accept"#, DEFERRED),
        (&marks, r#"deny var="acl_m_stranger"; accept"#, DEFERRED),
        (&marks, r#"warn var="acl_m_stranger" redirect="junk@here.example"; accept"#, DEFERRED),
        (&marks, "accept", "250"),
        ("accept", &format!("{skipped}; {redirects}"), DEFERRED),
        ("accept", &format!(r#"{skipped}; accept hold="stranger""#), "250"),
        ("accept", r#"warn hosts="+others" redirect="junk@here.example"; accept"#, DEFERRED),
        ("accept", r#"warn acl="!is_partner" redirect="junk@here.example"; accept"#, DEFERRED),
        ("accept", r#"warn acl="discards_others"; accept"#, DEFERRED),
        (marks_partners, r#"accept var="acl_m_partner"; discard"#, DEFERRED),
        // The name makes no difference to these.
        ("accept", &format!(r#"warn hosts="+others" log="stranger"; {redirects}"#), "250"),
        (&plain, "deny", "550"),
        (&plain, redirects, "250"),
        ("accept", &format!(r#"deny acl="is_partner" senders="a@b.example"; {redirects}"#), "250"),
    ] {
        let stages = format!("rcpt {{ {rcpt} }}; data {{ {data} }}");
        let (_bench, mut client) = begin(&stages, |dns| dns.broken(NAME)).await;
        let said = finish(&mut client).await;
        assert!(said.starts_with(expected), "{stages}: {said}");
    }
}

const PRINTER: &str = "198.51.100.7";
const OUTSIDE: &str = "203.0.113.7";
const LOGIN: &str = "AUTH PLAIN AHNwcXIxAHNlY3JldA==";

/// Returns a site that relays for its network and its users, after these stages and rules. The name
/// of the client is not available.
fn site(client: &str, stages: &str, rules: &str, plaintext_hosts: &str) -> Bench {
    let policy = format!(
        r#"{LISTS} auth_plaintext_hosts "{plaintext_hosts}"
        acl "local" {{
            {stages}
            rcpt {{
                {rules}
                accept hosts="198.51.100.0/24"
                accept authenticated="*"
                accept domains="here.example"
            }}
        }}"#
    );
    let passwords = format!("spqr1 {SECRET}\n");
    let files = [("policy.kdl", &*policy), ("users/passwd", &*passwords)];
    let address = client.parse().unwrap();
    let dns = FixedDns::default().with_pointer(address, NAME).broken(NAME);
    let mut bench = Bench::with_files_and_dns(&files, Arc::new(dns));
    bench.client = address;
    bench
}

#[tokio::test]
#[ignore = "slow"]
async fn own_clients_need_their_name_only_where_it_grants_something() {
    let unless_accepted = |rule| format!(r#"{rule}; deny local-parts="anna""#);
    for (rules, expected) in [
        (r#"deny hosts="+partners""#, "250"),
        (r#"defer acl="is_partner""#, "250"),
        (r#"discard hosts="^mx""#, "250"),
        (r#"require hosts="+others""#, "250"),
        (r#"require verify="reverse-host""#, "250"),
        (r#"check action="reject_unknown_client_hostname""#, "250"),
        (r#"check hosts="+partners" action="REJECT""#, "250"),
        (r#"accept hosts="+partners" delay="1s""#, "250"),
        (r#"deny hosts="+partners"; deny local-parts="anna""#, "550"),
        (r#"deny hosts="+partners" control="strict" about="dns""#, DEFERRED),
        (r#"warn control="strict"; deny hosts="+partners""#, DEFERRED),
        (r#"require hosts="+partners""#, DEFERRED),
        (r#"deny hosts="+others""#, DEFERRED),
        (r#"deny acl="!is_partner""#, DEFERRED),
        (r#"discard hosts="+others""#, DEFERRED),
        (&unless_accepted(r#"accept hosts="+partners""#), DEFERRED),
        (&unless_accepted(r#"accept hosts="+others""#), DEFERRED),
        (&unless_accepted(r#"accept acl="!is_partner""#), DEFERRED),
        (&unless_accepted(r#"accept acl="has_name""#), "451 4.4.3"),
        (
            &unless_accepted(r#"accept authenticated="*" hosts="+partners"; accept hosts="^x""#),
            DEFERRED,
        ),
    ] {
        for address in [PRINTER, OUTSIDE] {
            let bench = site(address, "", rules, "*");
            let mut client = bench.hello().await;
            if address == OUTSIDE {
                client.ask(LOGIN, "235").await;
            }
            client.ask("MAIL FROM:<a@here.example>", "250").await;
            client.raw("RCPT TO:<anna@there.example>\r\n").await;
            let said = client.reply().await;
            assert!(said.starts_with(expected), "{address}, {rules}: {said}");
        }
    }
}

#[tokio::test]
async fn users_can_log_in_without_a_name_but_strangers_gain_nothing() {
    let connect = r#"connect { deny hosts="+partners"; accept }"#;
    let rules = r#"accept authenticated="*" hosts="+others"; deny local-parts="anna""#;
    let mut bench = site(OUTSIDE, connect, rules, "*");
    bench.connect().expect("421").await;
    bench.service = Service::Submission;
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<a@here.example>", DEFERRED).await;
    client.ask(LOGIN, "235").await;
    client.ask("MAIL FROM:<a@here.example>", "250").await;
    client.ask("RCPT TO:<anna@there.example>", "250").await;

    let bench = site(OUTSIDE, "", r#"deny hosts="+partners""#, "+others");
    let mut client = bench.hello().await;
    client.ask(LOGIN, "538").await;
    client.ask("MAIL FROM:<a@here.example>", "250").await;
    client.ask("RCPT TO:<anna@here.example>", DEFERRED).await;
}
