use ppsw_policy::dns::FixedDns;

use super::*;

fn check(header: &str) -> SenderCheck {
    check_from("x@Own.Example", header)
}

fn check_from(sender: &str, header: &str) -> SenderCheck {
    check_for("reject", sender, header)
}

/// `tested` is the result that the rules ask for.
fn check_for(tested: &'static str, sender: &str, header: &str) -> SenderCheck {
    let dns: Arc<dyn Dns> = Arc::new(
        FixedDns::default()
            .with_text("_dmarc.bank.example", "v=DMARC1; p=reject")
            .with_text("_dmarc.xn--bcher-kva.example", "v=DMARC1; p=quarantine")
            .with_text("_dmarc.own.example", "v=DMARC1; p=reject")
            .with_text("own.example", "v=spf1 ip4:192.0.2.1 -all")
            .with_text("broken.example", "v=spf1 ip4:192.0.2.1 -all")
            .with_text("_dmarc.mild.example", "v=DMARC1; p=none")
            .with_text("mild.example", "v=spf1 include:gone.example")
            .with_text("bank.example", "v=spf1 include:gone.example")
            .with_text("xn--bcher-kva.example", "v=spf1 include:gone.example")
            .broken("gone.example")
            .broken("s._domainkey.gone.example")
            .broken("_dmarc.broken.example"),
    );
    let server = "mx.example".to_owned();
    let sender = Sender {
        client: "::ffff:192.0.2.1".parse().unwrap(),
        helo: "[192.0.2.1]".into(),
        address: sender.into(),
    };
    let spf = SpfCheck::start(Arc::clone(&dns), sender);
    let is_tested = Arc::new(move |result: &str| result == tested);
    let site = Site {
        dns,
        server,
        trusts: Arc::new(|sealer| sealer == "gone.example"),
        is_tested,
        now: UnixMs(0),
        reports: false,
    };
    let header = header.as_bytes().to_vec();
    let (authors, body) = (Authors::of(&header), BodyHashes::for_header(&header));
    SenderCheck::new(site, spf, Original { header, authors, body })
}

#[tokio::test]
async fn strictest_policy_of_all_claimed_domains_applies() {
    let many: String = (0..20).map(|number| format!("a@d{number}.example, ")).collect();
    for (from, words) in [
        ("x@own.example", &["pass"][..]),
        ("x@other.example", &["none"]),
        ("a@Bücher.example", &["fail", "quarantine"]),
        ("a@bank.example.", &["fail", "reject"]),
        ("x@own.example, a@bank.example", &["fail", "reject"]),
        ("x@own.example\r\nFrom: a@bank.example", &["fail", "reject"]),
        ("a@broken.example, a@bank.example", &["fail", "reject"]),
        ("x@own.example, x@other.example", &["none"]),
        ("a@bank.example <x@own.example>", &["fail", "reject"]),
        ("a@broken.example", &["temperror"]),
        ("MAILER-DAEMON", &["permerror"]),
        ("<x@own.example> <y>", &["pass"]),
        ("<a@bank.example> <y>", &["fail", "reject"]),
        ("<a@bank.example> <x@own.example>", &["permerror", "fail", "reject"]),
        ("a@pay!.bank.example", &["permerror", "fail", "reject"]),
        (&format!("{many}a@bank.example"), &["permerror", "fail", "reject"]),
    ] {
        let check = check(&format!("From: {from}\r\n"));
        assert_eq!(check.finding(Check::Dmarc).await.result_keywords, words, "{from}");
        let field = check.field().await;
        assert!(field.contains(&format!("dmarc={}", words[0])), "{field}");
    }
}

#[tokio::test]
async fn message_without_a_header_has_results() {
    let check = check("");
    assert_eq!(check.authentication(true), None);
    assert_eq!(check.finding(Check::Dkim).await.result_keywords, ["none"]);
    assert_eq!(check.finding(Check::Dmarc).await.result_keywords, ["none"]);
    let field = check.field().await;
    assert!(field.starts_with("Authentication-Results: mx.example;"), "{field}");
    assert!(field.ends_with("dmarc=none\r\n"), "{field}");
    let stored = check.authentication(false).unwrap();
    assert_eq!((stored.spf, stored.results.as_str()), (AuthResult::Pass, ""));
}

#[tokio::test]
async fn bounce_needs_no_address_in_from() {
    for (from, word) in
        [("MAILER-DAEMON", "none"), ("<>", "none"), ("<a@x.example <b@y.example", "permerror")]
    {
        let check = check_from("", &format!("From: {from}\r\n"));
        assert_eq!(check.finding(Check::Dmarc).await.result_keywords, [word], "{from}");
    }
}

#[tokio::test]
async fn rules_see_a_dns_error_only_if_an_answer_could_matter_to_them() {
    for (domain, tested, matters) in [
        ("bank.example", "permerror", true),
        ("bücher.example", "reject", false),
        ("bücher.example", "quarantine", true),
        ("mild.example", "quarantine", false),
        ("mild.example", "fail", true),
        ("broken.example", "fail", false),
        ("broken.example", "pass", true),
    ] {
        let check = check_for(tested, &format!("a@{domain}"), &format!("From: a@{domain}\r\n"));
        let expected: &[&str] = if matters { &["temperror"] } else { &[] };
        assert_eq!(
            check.finding(Check::Dmarc).await.result_keywords,
            expected,
            "{domain} {tested}"
        );
        let field = check.field().await;
        assert!(field.contains("dmarc=temperror"), "{field}");
        assert_eq!(field.contains("policy.dmarc"), domain != "broken.example", "{field}");
    }
}

#[tokio::test]
async fn missing_key_of_a_trusted_sealer_is_a_temporary_error_if_a_rule_asks_for_one() {
    let header = "ARC-Seal: i=1; a=rsa-sha256; cv=none; d=gone.example; s=s; b=AAAA\r\n\
        ARC-Message-Signature: i=1; a=rsa-sha256; c=relaxed/relaxed; d=gone.example; s=s; h=from;\r\n \
        bh=47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=; b=AAAA\r\n\
        ARC-Authentication-Results: i=1; gone.example; dmarc=pass header.from=own.example\r\n\
        From: a@own.example\r\n";
    for (tested, words) in [("temperror", &["temperror"][..]), ("reject", &["fail", "reject"])] {
        let check = check_for(tested, "list@other.example", header);
        assert_eq!(check.finding(Check::Dmarc).await.result_keywords, words, "{tested}");
    }
}
