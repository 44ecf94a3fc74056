//! Enhanced status codes of refusals (RFC 3463).

use ppsw_policy::example;

use super::super::testing::Bench;

const ROUTES: &str = r#"
    domains "here" "here.example"
    routers {
        redirect "gone" domains="+here" local-parts="gone*" allow-fail=#true \
            to=":fail: 550 5.1.6 {local_part} has moved"
        fail "closed" local-parts="closed" message="5.2.1 Closed"
        nexthop "tabled" domains="*.tabled.example.org" transport="mx"
        accept "known" domains="+here" local-parts="known" transport="smtp"
        manualroute "broken" domains="+here" local-parts="later" route="broken.example.org" \
            transport="smtp"
        manualroute "apps" domains="apps.example" route="{local_part}.example.org" transport="smtp"
        accept "program" domains="run.example" transport="program"
        dnslookup "remote" domains="!+here" transport="smtp" ignore-hosts="10.0.0.0/8"
    }
    transports { smtp "smtp" hosts="127.10.0.1"; smtp "mx"
        pipe "program" command="/bin/true {local_part}" }
"#;

/// Returns the reply to RCPT in a session with these rules for `rcpt`.
async fn heard(rules: &str, sender: &str, recipient: &str) -> String {
    let strict = r#"connect { accept control="strict" about="dns" }"#;
    let policy = format!("{ROUTES} acl \"local\" {{ {strict}; rcpt {{ {rules} }} }}");
    let bench = Bench::configured_with_dns(&policy, example::dns());
    let mut client = bench.hello().await;
    client.ask(&format!("MAIL FROM:<{sender}> SIZE=2000"), "250").await;
    let reply = {
        client.raw(format!("RCPT TO:<{recipient}>\r\n")).await;
        client.reply().await
    };
    reply.trim_end().replace("\r\n", " | ")
}

#[tokio::test]
async fn recipient_that_cannot_be_verified_gets_the_code_of_its_fault() {
    for (recipient, reply) in [
        ("known@here.example", "250 2.1.5 Recipient OK"),
        ("nobody@here.example", "550 5.1.1 Unrouteable address"),
        ("gone1@here.example", "550 5.1.6 gone1 has moved"),
        ("x@nosuch.example.org", "550 5.1.2 Unrouteable address"),
        ("closed@here.example", "550 5.2.1 Closed"),
        ("x@no.tabled.example.org", "550 5.1.2 no such domain"),
        ("x@nomx.example.org", "550 5.1.2 Unrouteable address"),
        ("x@null.example.org", "550 5.1.10 null.example.org does not accept mail (null MX)"),
        ("x@bogus.example.org", "550 5.1.2 all relevant MX records point to non-existent hosts"),
        ("a=b@apps.example", r#"550 5.1.3 "a=b" cannot be used as a part of a host name"#),
        ("x@run.example", "250 2.1.5 Recipient OK"),
        (
            "-x@run.example",
            r#"550 5.1.3 "-x" cannot be used as an argument, because it would be an option"#,
        ),
        ("x@broken.example.org", "451 4.4.3 host lookup: SERVFAIL"),
        ("later@here.example", "451 4.3.0 broken.example.org: SERVFAIL"),
    ] {
        let said = heard("require verify=\"recipient\"; accept", "", recipient).await;
        assert_eq!(said, reply, "{recipient}");
        // The same with a text in the rule.
        let own = heard("require verify=\"recipient\" message=\"No\"; accept", "", recipient).await;
        let (code, rest) = reply.split_at(reply.match_indices(' ').nth(1).unwrap().0);
        let text = if code.starts_with('5') { " No" } else { rest };
        assert_eq!(own, format!("{code}{text}"), "{recipient}");
    }
}

#[tokio::test]
async fn sender_that_cannot_be_verified_gets_the_code_of_its_fault() {
    for (sender, code) in [
        ("nobody@here.example", "550-5.1.7 "),
        ("x@nosuch.example.org", "550-5.1.8 "),
        ("x@no.tabled.example.org", "550-5.1.8 "),
        ("x@null.example.org", "550-5.7.27 "),
        (
            "a=b@apps.example",
            "550-5.1.8 Verification failed for <a=b@apps.example> | 550-5.1.8 \"a=b\"",
        ),
        ("x@broken.example.org", "451-4.4.3 "),
    ] {
        let said = heard("require verify=\"sender\"", sender, "known@here.example").await;
        assert!(said.starts_with(code), "{sender}: {said}");
    }
}

#[tokio::test]
async fn callout_passes_on_the_code_of_the_host() {
    for (recipient, code) in [
        // These hosts answer as in `node/rules/policy/src/example/answers.txt`.
        ("x@spam.example.org", "550-5.7.1 "),
        ("forged@example.org", "550-5.1.1 "),
    ] {
        let said = heard("require verify=\"recipient\" callout=\"30s\"", "", recipient).await;
        assert!(said.starts_with(code), "{recipient}: {said}");
    }
    let said =
        heard("require verify=\"sender\" callout=\"30s\"", "forged@example.org", "a@b").await;
    assert!(said.starts_with("550-5.1.7 "), "{said}");
}

#[tokio::test]
async fn other_refusals_have_matching_codes() {
    for (rule, code) in [
        ("deny", "550 5.7.1 "),
        ("require hosts=\"192.0.2.1\"", "550 5.7.1 "),
        ("deny size-over=1000", "550 5.3.4 "),
        ("defer load-over=1", "451 4.3.2 "),
        ("defer message=\"Busy\" { any { var \"x\"; queue-over 0; load-over 1 } }", "451 4.3.2 "),
        ("defer", "451 4.3.0 "),
        ("defer message=\"Later\"", "451 4.7.1 "),
        ("deny verify=\"!reverse-host\"", "550 5.7.25 "),
        ("require verify=\"certificate\"", "550 5.7.1 "),
    ] {
        let said = heard(rule, "", "known@here.example").await;
        assert!(said.starts_with(code), "{rule}: {said}");
    }
}

#[tokio::test]
async fn message_may_begin_with_codes_as_in_exim() {
    for (rule, reply) in [
        ("deny message=\"550 5.1.1 Who is {local_part}?\"", "550 5.1.1 Who is known?"),
        ("deny message=\"554 Blocked\\nSee page\"", "554-5.7.1 Blocked | 554 5.7.1 See page"),
        ("defer message=\"450 4.7.1 Greylisted\"", "450 4.7.1 Greylisted"),
        ("drop message=\"521 5.7.1 Go away\"", "521 5.7.1 Go away"),
        // Texts that begin with a number.
        ("deny message=\"500 is too much\"", "550 5.7.1 500 is too much"),
        ("defer message=\"550 messages an hour\"", "451 4.7.1 550 messages an hour"),
        ("deny message=\"5.1.1\"", "550 5.7.1 5.1.1"),
        // A permanent refusal must not have the code 450, so this is only text.
        ("deny message=\"450 4.7.1 Later\"", "550 5.7.1 450 4.7.1 Later"),
    ] {
        assert_eq!(heard(rule, "", "known@here.example").await, reply, "{rule}");
    }
}

#[tokio::test]
async fn rule_chooses_its_codes() {
    for (rule, reply) in [
        ("deny code=\"5.2.1\" message=\"Closed\"", "550 5.2.1 Closed"),
        ("deny code=554", "554 5.7.1 Administrative prohibition"),
        ("deny code=\"554 5.7.0\" message=\"550 5.1.1 No\"", "554 5.7.0 No"),
        ("defer code=\"450 4.2.2\" message=\"Full\"", "450 4.2.2 Full"),
        ("require code=\"5.6.0\" verify=\"recipient\"", "550 5.6.0 Unrouteable address"),
        ("accept endpass=#true code=553 domains=\"x\"", "553 5.7.1 Administrative prohibition"),
        // Codes of an auxiliary ACL are passed on, and a text in the rule replaces only the text.
        ("deny acl=\"!inner\"", "554 5.2.1 Inside"),
        ("deny acl=\"!inner\" message=\"{reason}, outside\"", "554 5.2.1 Inside, outside"),
        ("defer acl=\"!inner\"", "451 4.2.1 Inside"),
    ] {
        let inner = "acl \"inner\" { deny message=\"554 5.2.1 Inside\" }";
        let policy = format!("{rule} }} }}\n{inner}\nacl \"other\" {{ rcpt {{ accept");
        assert_eq!(heard(&policy, "", "nobody@here.example").await, reply, "{rule}");
    }
}

#[tokio::test]
async fn reply_421_ends_the_session() {
    let policy = "acl \"local\" { rcpt { defer message=\"421 4.3.2 Not now\" } }";
    let mut client = Bench::configured(policy).hello().await;
    client.ask("MAIL FROM:<a@x.org>", "250").await;
    client.ask("RCPT TO:<b@y.org>", "421 4.3.2 Not now").await;
    client.expect_end().await;
}
