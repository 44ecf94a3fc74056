use super::*;
use crate::{
    BodyHashes,
    testing::{NOW, TestKey, Zone, hashed, sendable},
};

const HEADER: &str = "From: a@bank.example\r\nSubject: x\r\n";
const BODY: &str = "text\r\n";
const PASSED: &str = "mx.example;\r\n\tdmarc=pass header.from=bank.example";
const FAILED: &str = "mx.example; dmarc=fail header.from=bank.example";

fn zone() -> Zone {
    Zone::new(&(TestKey("one.example").record("") + &TestKey("two.example").record("")))
}

fn sealed(by: &str, header: &str, results: &str, chain: ChainResult) -> Option<String> {
    let hashes = hashed(BodyHashes::for_signing(), BODY);
    let set = seal(&TestKey(by), header.as_bytes(), &hashes, results, chain, NOW).unwrap();
    set.map(|set| set + header)
}

fn sealed_once() -> String {
    sealed("one.example", HEADER, PASSED, ChainResult::None).unwrap()
}

/// The second host is a mailing list, which changes the subject.
fn sealed_twice() -> String {
    let changed = sealed_once().replace("Subject: x", "Subject: [list] x");
    sealed("two.example", &changed, FAILED, ChainResult::Pass).unwrap()
}

async fn verified(zone: &Zone, header: &str, body: &str) -> Chain {
    let hashes = hashed(BodyHashes::for_header(header.as_bytes()), body);
    sendable(verify(zone, header.as_bytes(), &hashes, NOW)).await
}

#[tokio::test]
async fn witness_and_all_later_sealers_must_be_trusted() {
    let zone = zone();
    assert_eq!(verified(&zone, HEADER, BODY).await.result, ChainResult::None);
    let chain = verified(&zone, &sealed_twice(), BODY).await;
    assert_eq!((chain.result, chain.sets, zone.queried_names().len()), (ChainResult::Pass, 2, 2));
    assert_eq!(chain.witness("Bank.example", &|_| true).unwrap(), "one.example");
    assert_eq!(chain.witness("other.example", &|_| true), None);
    assert_eq!(chain.witness("bank.example", &|sealer| sealer == "one.example"), None);
    assert_eq!(chain.witness("bank.example", &|sealer| sealer == "two.example"), None);
}

#[tokio::test]
async fn author_that_was_added_later_has_no_witness() {
    let header = format!("From: b@bank.example\r\nFrom: c@bank.example\r\n{}", sealed_once());
    assert_eq!(verified(&zone(), &header, BODY).await.witness("bank.example", &|_| true), None);
}

#[tokio::test]
async fn any_change_breaks_the_chain() {
    let header = sealed_twice();
    assert_eq!(verified(&zone(), &header, "other\r\n").await.result, ChainResult::Fail);
    for (old, new) in [
        ("[list]", "[other]"),
        ("dmarc=pass", "dmarc=none"),
        ("cv=none", "cv=pass"),
        ("cv=pass", "cv=fail"),
        ("i=2", "i=3"),
        ("ARC-Seal: i=1", "X: i=1"),
        ("From: ", "ARC-Seal: i=2\r\nFrom: "),
        ("d=one.example", "d=two.example"),
    ] {
        let chain = verified(&zone(), &header.replace(old, new), BODY).await;
        assert_eq!(chain.result, ChainResult::Fail, "{new}");
        assert_eq!(chain.witness("bank.example", &|_| true), None);
    }
}

#[tokio::test]
async fn valid_seal_does_not_excuse_an_invalid_one_before_it() {
    let forged = sealed_once().replace("dmarc=pass", "dmarc=none");
    let header = sealed("two.example", &forged, FAILED, ChainResult::Pass).unwrap();
    assert_eq!(verified(&zone(), &header, BODY).await.result, ChainResult::Fail);
}

#[tokio::test(start_paused = true)]
async fn silent_name_server_is_a_temporary_error() {
    let zone = Zone::new("s._domainkey.one.example SILENT");
    let chain = verified(&zone, &sealed_once(), BODY).await;
    assert_eq!(chain.result, ChainResult::TempError);
    assert_eq!(chain.witness("bank.example", &|_| true), None);
    let trusts = &|sealer: &str| sealer == "one.example";
    assert_eq!(chain.possible_witness("bank.example", trusts).unwrap(), "one.example");
    assert_eq!(chain.possible_witness("other.example", trusts), None);
}

#[tokio::test(start_paused = true)]
async fn forger_cannot_borrow_a_seal_by_signing_with_a_broken_domain() {
    let zone = Zone::new("s._domainkey.forger.example SILENT");
    let header = sealed_once();
    let (seal, rest) = header.split_once("ARC-Message-Signature").unwrap();
    let rest = rest.replacen("d=one.example", "d=forger.example", 1);
    let chain = verified(&zone, &format!("{seal}ARC-Message-Signature{rest}"), BODY).await;
    assert_eq!(chain.result, ChainResult::TempError);
    assert_eq!(chain.possible_witness("bank.example", &|sealer| sealer == "one.example"), None);
}

#[test]
fn failed_chain_is_sealed_once_and_alone() {
    let set = |header: &str| {
        let sealed = sealed("two.example", header, FAILED, ChainResult::Fail).unwrap();
        sealed.strip_suffix(header).unwrap().to_owned()
    };
    let new = set(&sealed_once());
    assert!(new.starts_with("ARC-Seal: i=2; a=ed25519-sha256; t=5000; cv=fail;"), "{new}");
    assert_eq!(set(&format!("ARC-Seal: i=1\r\n{HEADER}")), new);
    assert_eq!(sealed("one.example", &(new + &sealed_once()), FAILED, ChainResult::Fail), None);
}

#[test]
fn result_that_does_not_fit_the_header_is_not_sealed() {
    let once = sealed_once();
    for (header, chain) in [
        (HEADER, ChainResult::Pass),
        (HEADER, ChainResult::Fail),
        (&once, ChainResult::None),
        (&once, ChainResult::TempError),
        (&once.replace("ARC-Seal", "X"), ChainResult::Pass),
        ("ARC-Seal: i=99999999999999999999999\r\n", ChainResult::Fail),
    ] {
        assert_eq!(sealed("two.example", header, FAILED, chain), None, "{chain:?} {header}");
    }
}

#[tokio::test]
async fn chain_ends_at_fifty_sets() {
    let next = |header: &String| sealed("one.example", header, PASSED, ChainResult::Pass);
    let full = std::iter::successors(Some(sealed_once()), next).take(60).last().unwrap();
    let chain = verified(&zone(), &full, BODY).await;
    assert_eq!((chain.result, chain.sets), (ChainResult::Pass, 50));
}
