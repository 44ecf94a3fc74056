use aws_lc_rs::digest::{SHA256, digest};

use super::{DkimResult::*, *};
use crate::{
    BodyHashes,
    testing::{NOW, TestKey, Zone, hashed, sendable},
};

const KEY: TestKey<'_> = TestKey("x.example");
const HEADER: &str = "From: a@x.example\r\nSubject: one\r\n two\r\n";
const BODY: &str = "text\r\n";

fn signed_by(domain: &str, header: &str) -> String {
    let hashes = hashed(BodyHashes::for_signing(), BODY);
    sign(&TestKey(domain), header.as_bytes(), &[], &hashes, NOW).unwrap()
}

/// Returns a header with a correct signature that has these tags. They must name `From` once.
fn with_tags(tags: &str) -> String {
    let hash = BASE64_STANDARD.encode(digest(&SHA256, BODY.as_bytes()));
    let field = format!("DKIM-Signature: {tags}; bh={hash}; b=");
    let made = KEY.sign(format!("From: a@x.example\r\n{field}").as_bytes()).unwrap();
    format!("{field}{}\r\n{HEADER}", BASE64_STANDARD.encode(made))
}

const TAGS: &str = "v=1; a=ed25519-sha256; d=x.example; s=s; h=from";

async fn verified(zone: &Zone, header: &str, body: &str) -> Vec<Signature> {
    let hashes = hashed(BodyHashes::for_header(header.as_bytes()), body);
    sendable(verify(zone, header.as_bytes(), &hashes, &["x.example".into()], NOW)).await
}

async fn assert_outcome(
    zone: &str,
    header: &str,
    body: &str,
    expected: Result<(), SignatureError>,
) {
    let found = verified(&Zone::new(zone), header, body).await.remove(0);
    let expected = expected.map_or_else(|e| (e.result(), e.to_string()), |()| (Pass, "".into()));
    assert_eq!((found.result, found.why), expected, "{zone}{header}");
}

#[test]
fn signature_names_its_fields() {
    let field = signed_by("x.example", HEADER);
    let start = "DKIM-Signature: v=1; a=ed25519-sha256; c=relaxed/relaxed; d=x.example;\r\n\
        \ts=s; t=5000;\r\n\th=From:From:Reply-To:Subject:Subject:To:Cc;\r\n\tbh=";
    assert!(field.starts_with(start), "{field}");
    let more =
        "Sender: a\r\nAuto-Submitted: b\r\nTLS-Report-Domain: c\r\nTLS-Report-Submitter: d\r\n";
    let field = signed_by("x.example", more);
    assert!(more.lines().all(|line| field.contains(line.split(' ').next().unwrap())), "{field}");
    assert!(field.lines().all(|line| line.len() < 80), "{field}");
    assert_eq!(sign(&KEY, b"", &[], &Hashes::default(), NOW), Err(SignError::NoBodyHash));
    assert!(is_signed(field.as_bytes()) && is_signed(b"arc-seal : x\r\n"));
    assert!(!is_signed(b"Subject: x\r\n DKIM-Signature: x\r\n"));
}

#[tokio::test]
async fn only_harmless_changes_keep_our_signature() {
    let field = signed_by("x.example", HEADER);
    for (header, body, expected) in [
        (HEADER, BODY, Ok(())),
        ("SUBJECT :one \t two \r\nX: y\r\nfrom:a@x.example\r\n\r\n", "text \r\n \r\n", Ok(())),
        (HEADER, "text\r\nmore\r\n", Err(SignatureError::BodyChanged)),
        ("From: a@x.example\r\nSubject: one two\x0c\r\n", BODY, Err(SignatureError::Mismatch)),
        (&format!("Subject: new\r\n{HEADER}"), BODY, Err(SignatureError::Mismatch)),
        (&format!("{HEADER}Cc: b@x.example\r\n"), BODY, Err(SignatureError::Mismatch)),
    ] {
        assert_outcome(&KEY.record(""), &format!("{field}{header}"), body, expected).await;
    }
}

#[tokio::test]
async fn tags_of_a_signature_are_checked() {
    let many = format!("h=from{}", ":x".repeat(256));
    for (old, new, expected) in [
        ("d=x.example", "d = X.Example ; new=1; q=other:dns/txt", Ok(())),
        ("h=from", "h=From : dkim-signature", Ok(())),
        ("s=s", "s=s; i=a=40sub.x=2Eexample; t=1; x=5000; l=6", Ok(())),
        ("v=1", "v=2", Err(SignatureError::InvalidTag("v"))),
        ("v=1; ", "", Err(SignatureError::MissingTag("v"))),
        ("s=s; ", "", Err(SignatureError::MissingTag("s"))),
        ("s=s", "s=s; s=s", Err(SignatureError::Syntax)),
        ("s=s", "s=s;", Err(SignatureError::Syntax)),
        ("s=s", "s=a\\b", Err(SignatureError::InvalidTag("s"))),
        ("d=x", "d=.x", Err(SignatureError::InvalidTag("d"))),
        ("ed25519-sha256", "rsa-sha1", Err(SignatureError::Sha1)),
        ("ed25519-sha256", "rsa-sha256", Err(SignatureError::KeyForOtherUse)),
        ("h=from", "h=subject", Err(SignatureError::FromNotSigned)),
        ("h=from", &many, Err(SignatureError::TooManyFields)),
        ("s=s", "s=s; c=simple/new", Err(SignatureError::InvalidTag("c"))),
        ("s=s", "s=s; q=http", Err(SignatureError::InvalidTag("q"))),
        ("s=s", "s=s; i=@notx.example", Err(SignatureError::InvalidTag("i"))),
        ("s=s", "s=s; x=4999", Err(SignatureError::Expired)),
        ("s=s", "s=s; t=7000; x=6000", Err(SignatureError::InvalidTag("x"))),
        ("s=s", "s=s; l=0", Err(SignatureError::PartialBody)),
        ("s=s", "s=s; l=99999999999999999999999", Err(SignatureError::BodyChanged)),
    ] {
        assert_outcome(&KEY.record(""), &with_tags(&TAGS.replace(old, new)), BODY, expected).await;
    }
}

#[tokio::test]
async fn nothing_can_be_added_to_a_weakly_signed_message() {
    let (zone, header) = (KEY.record(""), with_tags(&format!("{TAGS}; l=6")));
    assert_outcome(&zone, &header, "text\r\nmore\r\n", Err(SignatureError::PartialBody)).await;
    let forged = format!("From: boss@x.example\r\n{header}");
    assert_outcome(&zone, &forged, BODY, Err(SignatureError::FromAdded)).await;
}

#[tokio::test]
async fn tags_of_a_key_are_checked() {
    let header = with_tags(&format!("{TAGS}; i=@sub.x.example"));
    let other = "s._domainkey.x.example TXT v=spf1 -all\n";
    for (zone, expected) in [
        (KEY.record("v=DKIM1;; h=sha1 : sha256; s=tlsrpt:email; t=y; "), Ok(())),
        (other.to_owned() + &KEY.record("s=*; "), Ok(())),
        (KEY.record("h=sha1; "), Err(SignatureError::KeyForOtherUse)),
        (KEY.record("s=tlsrpt; "), Err(SignatureError::KeyForOtherUse)),
        (KEY.record("t=y:s; "), Err(SignatureError::KeyForOtherUse)),
        (KEY.record("v=DKIM2; "), Err(SignatureError::InvalidKey)),
        (KEY.record("p=; "), Err(SignatureError::InvalidKey)),
        ("s._domainkey.x.example TXT v=DKIM1; p=".into(), Err(SignatureError::RevokedKey)),
        (
            "s._domainkey.x.example SERVFAIL".into(),
            Err(SignatureError::KeyUnavailable("SERVFAIL".into())),
        ),
        (String::new(), Err(SignatureError::NoKey)),
    ] {
        assert_outcome(&zone, &header, BODY, expected).await;
    }
    assert_outcome(&KEY.record("t=s; "), &with_tags(TAGS), BODY, Ok(())).await;
}

#[tokio::test(start_paused = true)]
async fn junk_signatures_neither_displace_nor_delay_that_of_the_author() {
    let zone = Zone::new(&(KEY.record("") + "s._domainkey.junk.example SILENT"));
    let junk = signed_by("junk.example", HEADER).repeat(30);
    let header = format!("{junk}{}{junk}{HEADER}", signed_by("x.example", HEADER));
    let start = tokio::time::Instant::now();
    let results: Vec<_> = verified(&zone, &header, BODY).await.iter().map(|s| s.result).collect();
    assert_eq!(results, [[TempError; 9].as_slice(), &[Pass]].concat());
    assert_eq!((zone.queried_names().len(), start.elapsed().as_secs()), (SIGNATURES_MAX, 10));
}

#[tokio::test]
async fn hopeless_signatures_are_reported_without_a_query() {
    let zone = Zone::new("");
    assert!(verified(&zone, HEADER, BODY).await.is_empty());
    let header = format!("DKIM-Signature: d=Y.example\r\nDKIM-Signature: ?\r\n{}", with_tags(TAGS));
    let found = verified(&zone, &header, "other\r\n").await;
    let found: Vec<_> = found.iter().map(|one| (one.result, one.domain.as_str())).collect();
    assert_eq!(found, [(PermError, "y.example"), (Neutral, ""), (Fail, "x.example")]);
    assert!(zone.queried_names().is_empty());
}

#[tokio::test]
async fn fields_of_feedback_loops_and_of_the_policy_are_signed() {
    let names = ["Feedback-ID", "CFBL-Address", "CFBL-Feedback-ID", "X-Campaign"];
    let header = HEADER.to_owned() + &names.map(|name| format!("{name}: old\r\n")).concat();
    let more = ["x-campaign", "X-Campaign", "feedback-id", "X-Missing"].map(str::to_owned);
    let hashes = hashed(BodyHashes::for_signing(), BODY);
    let signed = sign(&KEY, header.as_bytes(), &more, &hashes, NOW).unwrap() + &header;
    let zone = Zone::new(&KEY.record(""));
    assert_eq!(verified(&zone, &signed, BODY).await[0].result, Pass);
    for name in names {
        let changed = signed.replace(&format!("{name}: old"), &format!("{name}: new"));
        assert_eq!(verified(&zone, &changed, BODY).await[0].result, Fail, "{name}");
    }
}
