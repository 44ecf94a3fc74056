use super::*;
use crate::{
    arc::{Chain, ChainResult},
    dkim::{DkimResult, Signature},
    dmarc::{Dmarc, DmarcResult, Policy},
    spf::{Spf, SpfResult},
    testing::{signature, spf},
};

fn dmarc(result: DmarcResult, domain: &str) -> Dmarc {
    Dmarc { result, domain: domain.into(), published: Some(Policy::Reject), why: String::new() }
}

#[test]
fn field_has_all_results() {
    let (selector, identity, start) = ("s".into(), "@x.example".into(), "ab/d+fgh".into());
    let signatures = [
        Signature { selector, identity, start, ..signature(DkimResult::Pass, "x.example") },
        signature(DkimResult::Neutral, ""),
    ];
    let authors = [
        dmarc(DmarcResult::Pass, "x.example"),
        dmarc(DmarcResult::Fail(Policy::Quarantine), "y.example"),
        dmarc(DmarcResult::PermError, ""),
    ];
    let mut chain = Chain::default();
    chain.result = ChainResult::Fail;
    let spf = spf(SpfResult::Pass, "x.example");
    let field = results("mx.example", &spf, &signatures, &authors, &chain);
    let expected = [
        "mx.example",
        "spf=pass smtp.mailfrom=x.example",
        "dkim=pass header.d=x.example header.s=s header.i=@x.example header.b=\"ab/d+fgh\"",
        "dkim=neutral",
        "dmarc=pass header.from=x.example policy.dmarc=reject",
        "dmarc=fail header.from=y.example policy.dmarc=quarantine",
        "dmarc=permerror",
        "arc=fail",
    ];
    assert_eq!(field, expected.join(";\r\n\t"));
    assert_eq!(confirmed_authors(field.as_bytes()), ["x.example"]);
}

#[test]
fn text_of_the_sender_stays_in_its_value() {
    for (helo, shown) in [
        ("a.example; dkim=pass\r\n(\"", "a.example__dkim_pass____"),
        ("[IPv6:::1]", "\"[IPv6:::1]\""),
        ("a@b@c", "\"a@b@c\""),
        ("a.@x.example", "\"a.@x.example\""),
        (&"a".repeat(999), &"a".repeat(255)),
    ] {
        let spf = Spf { is_helo: true, ..spf(SpfResult::None, helo) };
        assert_eq!(
            results("mx", &spf, &[], &[], &Chain::default()),
            format!("mx;\r\n\tspf=none smtp.helo={shown};\r\n\tdkim=none;\r\n\tdmarc=none")
        );
    }
}

#[test]
fn results_of_others_are_read_by_the_grammar() {
    for results in [
        "x;\r\n dkim=pass header.b=ab==; dmarc=pass (p=REJECT; (a\\))) header.from=Bank.example",
        "x 1; dmarc=pass action=none header.from=bank.example;arc=none",
        "x; dmarc / 1 = pass reason=\"a;\\\"b\" header . from = \"bank.example\"",
    ] {
        assert_eq!(confirmed_authors(results.as_bytes()), ["bank.example"], "{results}");
    }
    for results in [
        "x; dmarc=pass",
        "x; dmarc=fail header.from=bank.example",
        "dmarc=pass header.from=bank.example; none",
        "x; spf=pass smtp.mailfrom=\"x; dmarc=pass header.from=bank.example \"@other.example",
        "x; spf=pass (x; dmarc=pass header.from=bank.example )",
        "x; dmarc=pass reason=\"header.from=bank.example\"",
        "x; dmarc=pass header.from=bank.example; dmarc=fail header.from=bank.example",
        "x; dmarc=pass header.from=bank.example; spf=none (",
        "x; spf=none (a); dmarc=pass header.from=bank.example; )",
    ] {
        assert!(confirmed_authors(results.as_bytes()).is_empty(), "{results}");
    }
}
