//! DKIM signatures and keys, ARC sets, and the results in them. The text is used as each of these, and
//! as a body. Whatever we sign or seal must verify.
#![no_main]

use aws_lc_rs::{
    digest::{SHA256, digest},
    signature::{Ed25519KeyPair, KeyPair as _},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use ppsw_fuzz::{
    dns::{Everywhere, block_on},
    generate, without_recursion,
};
use ppsw_sender_auth::{
    BodyHashes, Hashes,
    arc::{self, ChainResult},
    dkim::{self, DkimResult, Key},
    spf::{Spf, SpfResult},
};

const PIECES: &[&str] = &[
    "\r\n",
    "\r\n ",
    "; ",
    "From: a@x.example\r\n",
    "X-#: x\r\n",
    "DKIM-Signature: v=1; ",
    "ARC-Seal: i=1; cv=none; a=ed25519-sha256; d=x.example; s=s; b=AAAA\r\n",
    "ARC-Seal: i=#; cv=pass; ",
    "ARC-Message-Signature: i=1; ",
    "ARC-Authentication-Results: i=1; x\r\n",
    "a=rsa-sha256; d=x#.example; s=s; b=AAAAAAAA; ",
    "a=ed25519-sha256; d=x.example; s=s; b=AAAAAAAA; ",
    // The hash of an empty body.
    "bh=frcCV1k9oG9oKj3dpUqdJg1PxRT2RSN/XKdLCPjaYaY=; ",
    "h=from",
    ":x-#",
    "c=relaxed/",
    "i=@",
    "=40",
    "l=",
    "x=",
    "t=s",
    "18446744073709551616",
    "k=ed25519; ",
    "p=",
    // The beginning of an RSA key.
    "MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQ",
    "AAAA",
    "dmarc=pass ",
    "header.from=x#.example",
    "(",
    ")",
    "\"",
    "\\",
    "ä",
];

const HEADER: &[u8] = b"From: a@x.example\r\n";

const RSA_SIGNED: &[u8] =
    b"DKIM-Signature: v=1; a=rsa-sha256; d=x.example; s=s; h=from; b=AAAA;\r\n \
    bh=frcCV1k9oG9oKj3dpUqdJg1PxRT2RSN/XKdLCPjaYaY=\r\n";

struct OurKey(Ed25519KeyPair);

impl Key for OurKey {
    fn domain(&self) -> &str {
        "x.example"
    }

    fn selector(&self) -> &str {
        "s"
    }

    fn algorithm(&self) -> &str {
        "ed25519-sha256"
    }

    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        Ok(self.0.sign(digest(&SHA256, text).as_ref()).as_ref().to_vec())
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, PIECES);
    let key = OurKey(Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("any seed is a key"));
    let dns =
        Everywhere::new(format!("k=ed25519; p={}", BASE64_STANDARD.encode(key.0.public_key())));
    without_recursion(|| {
        block_on(async {
            as_header(&text, &key, &dns).await;
            as_key(&text).await;
            as_body_and_results(&text, &key, &dns).await;
        });
    });
});

fn hashed(mut hashes: BodyHashes, body: &[u8], piece_bytes: usize) -> Hashes {
    body.chunks(piece_bytes).for_each(|chunk| hashes.add(chunk));
    hashes.finish()
}

async fn as_header(header: &[u8], key: &OurKey, dns: &Everywhere) {
    let hashes = BodyHashes::for_header(header).finish();
    let signatures = dkim::verify(dns, header, &hashes, &["x.example".to_owned()], 1).await;
    let chain = arc::verify(dns, header, &hashes, 1).await;
    assert!(signatures.iter().all(|signature| signature.result != DkimResult::Pass));
    assert_ne!(chain.result, ChainResult::Pass);
    let spf = Spf { result: SpfResult::None, domain: "".into(), is_helo: false, why: "".into() };
    let results = ppsw_sender_auth::results("mx.example", &spf, &signatures, &[], &chain);
    assert!(results.split(";\r\n\t").all(|line| line.len() < 990 && !line.contains([';', '\n'])));
    let hashes = BodyHashes::for_signing().finish();
    arc::seal(key, header, &hashes, &results, chain.result, 1).expect("the key signs");
}

async fn as_key(record: &[u8]) {
    let dns = Everywhere::new(String::from_utf8_lossy(record).into_owned());
    dkim::verify(&dns, RSA_SIGNED, &BodyHashes::for_header(RSA_SIGNED).finish(), &[], 1).await;
}

async fn as_body_and_results(text: &[u8], key: &OurKey, dns: &Everywhere) {
    let hashes = hashed(BodyHashes::for_signing(), text, usize::MAX);
    let results = format!("mx; {}", String::from_utf8_lossy(text).replace('\n', "\n "));
    let set = arc::seal(key, HEADER, &hashes, &results, ChainResult::None, 1).ok().flatten();
    let signature = dkim::sign(key, HEADER, &[], &hashes, 1).expect("the key signs");
    let header = [set.expect("it is the first").as_bytes(), signature.as_bytes(), HEADER].concat();
    let hashes = hashed(BodyHashes::for_header(&header), text, 1 + text.len() % 7 * 50);
    assert_eq!(dkim::verify(dns, &header, &hashes, &[], 1).await[0].result, DkimResult::Pass);
    assert_eq!(arc::verify(dns, &header, &hashes, 1).await.result, ChainResult::Pass);
}
