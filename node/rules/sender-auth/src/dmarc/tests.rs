use super::{
    DmarcResult::{Fail, Pass, TempError},
    Policy::{Quarantine, Reject},
    *,
};
use crate::testing::{Zone, sendable, signature, spf};

/// Makes a zone from records without their version, and from the words `SERVFAIL` and `SILENT`.
fn zone(records: &[(&str, &str)]) -> Zone {
    let line = |(domain, tags): &(&str, &str)| match *tags {
        "SERVFAIL" | "SILENT" => format!("_dmarc.{domain} {tags}\n"),
        _ => format!("_dmarc.{domain} TXT v=DMARC1; {tags}\n"),
    };
    Zone::new(&(records.iter().map(line).collect::<String>() + "real.x.example MX mx.example"))
}

async fn result(zone: &Zone, author: &str, spf: &Spf, signatures: &[Signature]) -> DmarcResult {
    sendable(check(zone, &[author.to_owned()], spf, signatures)).await[0].result
}

async fn forged(zone: &Zone, author: &str) -> DmarcResult {
    result(zone, author, &spf(SpfResult::Pass, "forger.example"), &[]).await
}

/// Returns the result with one identifier, which must be the same for SPF and DKIM.
async fn confirmed_by(zone: &Zone, author: &str, domain: &str, has_passed: bool) -> DmarcResult {
    let (by_spf, by_dkim) = match has_passed {
        true => (SpfResult::Pass, DkimResult::Pass),
        false => (SpfResult::TempError, DkimResult::TempError),
    };
    let found = result(zone, author, &spf(by_spf, domain), &[]).await;
    let signatures = [signature(DkimResult::Fail, author), signature(by_dkim, domain)];
    assert_eq!(result(zone, author, &spf(SpfResult::SoftFail, author), &signatures).await, found);
    found
}

#[tokio::test]
async fn faulty_tags_have_their_defaults() {
    for (tags, expected) in [
        ("p=reject; fo=1,d; fo=; adkim=strict; sp=x; rua=x; junk;; pct=x", Fail(Reject)),
        ("P = Quarantine ;", Fail(Quarantine)),
        ("p=reject; pct=50", Fail(Reject)),
        ("p=reject; pct=0", Fail(Quarantine)),
        ("p=quarantine; t=y", Fail(Policy::None)),
        ("p=monitor; rua=mailto:a@x.example", Fail(Policy::None)),
        ("p=monitor", DmarcResult::None),
    ] {
        assert_eq!(forged(&zone(&[("x.example", tags)]), "x.example").await, expected, "{tags}");
    }
    let others =
        "_dmarc.x.example TXT p=reject; v=DMARC1\n_dmarc.x.example TXT v=DMARC10; p=reject";
    assert_eq!(forged(&Zone::new(others), "x.example").await, DmarcResult::None);
}

#[tokio::test(start_paused = true)]
async fn policy_is_that_of_the_author_or_the_organization_or_the_public_suffix() {
    let (author, parent, top) = ("a.b.x.example", "b.x.example", "x.example");
    let cases: [(&[(&str, &str)], _); 12] = [
        (&[], DmarcResult::None),
        (&[(author, "p=reject; sp=none"), (parent, "SERVFAIL")], Fail(Reject)),
        (&[(author, "p=reject"), (top, "p=monitor")], Fail(Reject)),
        (&[(author, "p=reject"), (author, "p=none")], DmarcResult::None),
        (&[(author, "p=none"), (author, "p=none"), (top, "p=reject")], Fail(Reject)),
        (&[(parent, "p=none"), (top, "p=reject; sp=quarantine")], Fail(Quarantine)),
        (&[(parent, "p=quarantine; psd=n"), (top, "p=reject")], Fail(Quarantine)),
        (&[(parent, "p=quarantine"), (top, "p=reject; psd=y")], Fail(Quarantine)),
        (&[(parent, "p=none"), ("example", "p=reject; psd=y")], Fail(Reject)),
        (&[(top, "p=reject"), ("example", "SERVFAIL")], Fail(Reject)),
        (&[(parent, "p=none"), (top, "SERVFAIL")], TempError(Some(Reject))),
        (&[(author, "SILENT"), (top, "p=none")], TempError(Some(Reject))),
    ];
    for (records, expected) in cases {
        assert_eq!(forged(&zone(records), author).await, expected, "{records:?}");
    }
}

#[tokio::test]
async fn missing_subdomains_have_their_own_policy() {
    let zone = zone(&[("x.example", "p=none; sp=quarantine; np=reject; t=y")]);
    let too_long = "a.".repeat(130) + "x.example";
    for (domain, expected) in [
        ("X.example.", Policy::None),
        ("real.x.example", Quarantine),
        ("invented.x.example", Reject),
        (&too_long, Reject),
    ] {
        assert_eq!(sendable(published_policy(&zone, domain)).await, Ok(Some(expected)), "{domain}");
    }
}

#[tokio::test]
async fn walk_takes_at_most_eight_queries() {
    let zone = zone(&[("x.example", "p=reject")]);
    assert_eq!(forged(&zone, &("a.".repeat(40) + "x.example")).await, Fail(Reject));
    assert_eq!(zone.queried_names().len(), 8);
}

#[tokio::test]
async fn identifiers_align_within_an_organization() {
    let zone = zone(&[
        ("x.example", "p=reject"),
        ("own.x.example", "p=reject; psd=n"),
        ("strict.example", "p=reject; adkim=s; aspf=s"),
        ("suffix.example", "p=reject; psd=y"),
        ("one.ac.example", "p=reject"),
        ("two.ac.example", "p=reject"),
    ]);
    for (author, domain, expected) in [
        ("x.example", "x.example", Pass),
        ("x.example", "a.b.x.example", Pass),
        ("a.x.example", "x.example", Pass),
        ("a.x.example", "b.x.example", Pass),
        ("x.example", "notx.example", Fail(Reject)),
        ("x.example", "example", Fail(Reject)),
        ("x.example", "a.own.x.example", Fail(Reject)),
        ("own.x.example", "x.example", Fail(Reject)),
        ("own.x.example", "a.own.x.example", Pass),
        ("strict.example", "strict.example", Pass),
        ("a.strict.example", "strict.example", Fail(Reject)),
        ("a.suffix.example", "b.suffix.example", Fail(Reject)),
        ("suffix.example", "b.suffix.example", Fail(Reject)),
        ("a.suffix.example", "b.a.suffix.example", Pass),
        ("one.ac.example", "two.ac.example", Fail(Reject)),
        ("one.ac.example", "ac.example", Fail(Reject)),
    ] {
        assert_eq!(confirmed_by(&zone, author, domain, true).await, expected, "{author} {domain}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_aligned_identifiers_make_the_result_uncertain() {
    let author = "bank.ac.example";
    let forgers = ["forger.example", "forger.ac.example"];
    let zone = zone(&[(author, "p=reject"), (forgers[0], "SILENT"), (forgers[1], "SILENT")]);
    for forger in forgers {
        for has_passed in [true, false] {
            assert_eq!(confirmed_by(&zone, author, forger, has_passed).await, Fail(Reject));
        }
    }
    assert_eq!(
        confirmed_by(&zone, author, "mail.bank.ac.example", false).await,
        TempError(Some(Reject))
    );
    let passed = [signature(DkimResult::Pass, "mail.bank.ac.example")];
    assert_eq!(result(&zone, author, &spf(SpfResult::TempError, author), &passed).await, Pass);
}

#[tokio::test(start_paused = true)]
async fn strictest_author_decides() {
    let zone = zone(&[
        ("pass.example", "p=reject"),
        ("mild.example", "p=none"),
        ("junk.example", "p=quarantine"),
        ("slow.example", "SILENT"),
        ("bank.example", "p=reject"),
    ]);
    let authors = ["pass", "none", "mild", "junk", "slow", "bank"].map(|n| format!("{n}.example"));
    let results = check(&zone, &authors, &spf(SpfResult::Pass, "pass.example"), &[]).await;
    for (last, author) in authors.iter().enumerate() {
        assert_eq!(strictest(&results[..=last]).unwrap().domain, *author);
    }
}

#[tokio::test(start_paused = true)]
async fn temporary_error_knows_the_worst_that_an_answer_could_mean() {
    let top = "x.example";
    let sub = "real.x.example";
    for (tags, author, identifier, has_passed, at_worst) in [
        ("p=none", top, top, false, Some(Policy::None)),
        ("p=quarantine", top, top, false, Some(Quarantine)),
        ("p=reject", top, top, false, Some(Reject)),
        ("p=reject; t=y", top, top, false, Some(Quarantine)),
        ("p=reject; sp=none", sub, sub, false, Some(Policy::None)),
        ("p=none; np=reject", sub, sub, false, Some(Policy::None)),
        ("p=none; np=reject", "ghost.x.example", top, false, Some(Reject)),
        ("SERVFAIL", top, top, true, None),
        ("SILENT", sub, sub, true, None),
        // The record may demand strict alignment.
        ("SERVFAIL", top, sub, true, Some(Reject)),
        ("SERVFAIL", top, top, false, Some(Reject)),
    ] {
        let found = confirmed_by(&zone(&[(top, tags)]), author, identifier, has_passed).await;
        assert_eq!(found, TempError(at_worst), "{tags}: {author} by {identifier}");
    }
    // Whether the author's domain exists is not known.
    for (tags, at_worst) in [("np=reject", Reject), ("sp=quarantine; np=none", Quarantine)] {
        let records = format!("_dmarc.{top} TXT v=DMARC1; p=none; {tags}\n{sub} SERVFAIL");
        let zone = Zone::new(&records);
        assert_eq!(forged(&zone, sub).await, TempError(Some(at_worst)), "{tags}");
        assert_eq!(confirmed_by(&zone, sub, top, true).await, TempError(None), "{tags}");
    }
}
