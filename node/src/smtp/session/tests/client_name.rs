//! Rules about the name of a client, while the DNS cannot give it.

use ppsw_policy::dns::FixedDns;

use super::super::testing::Bench;

const NAME: &str = "mx.partner.example";
const DEFERRED: &str = "451 4.4.3 Your host name cannot be looked up";

const LISTS: &str = r#"
    hosts "partners" "*.partner.example"
    hosts "others" "!+partners"
    acl "is_partner" { accept hosts="+partners" }
"#;

/// Returns the reply to a recipient at `here.example`, for a client that these records describe.
async fn reply(rules: &str, records: fn(FixedDns) -> FixedDns) -> String {
    let policy = format!("{LISTS} acl \"local\" {{ rcpt {{ {rules} }} }}");
    let address = "192.0.2.9".parse().unwrap();
    let dns = records(FixedDns::default().with_pointer(address, NAME));
    let mut bench = Bench::configured_in(&policy, dns);
    bench.client = address;
    let mut client = bench.hello().await;
    client.ask("MAIL FROM:<>", "250").await;
    client.raw("RCPT TO:<anna@here.example>\r\n").await;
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
        // A client controls its own reverse DNS, so a failure must not spare it a `warn` rule.
        (r#"warn hosts="+others" { set "acl_c_x" "1" }; deny var="acl_c_x"; accept"#, "550"),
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
