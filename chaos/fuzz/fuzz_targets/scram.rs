//! The two messages of a client that logs in with SCRAM, but does not know the password.
#![no_main]

use base64::{Engine as _, engine::general_purpose::STANDARD};
use ppsw_fuzz::generate;
use ppsw_policy::Decoy;

#[allow(dead_code, reason = "only the exchange is needed")]
#[path = "../../../node/mail-path/smtp/src/auth/scram.rs"]
mod scram;

const PIECES: &[&str] = &[
    "n,,n=anna,r=nonce",
    "n,",
    "y,",
    "p=tls-unique,",
    "a=anna,",
    ",n=",
    ",r=",
    ",m=",
    "=2C",
    "=3D",
    "ä",
    "\n",
    "c=biws",
    ",p=AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=",
];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, PIECES);
    let mut lines = text.splitn(2, |byte| *byte == b'\n');
    let Some(first) = lines.next().and_then(scram::ClientFirst::parse) else { return };
    let answer = lines.next().unwrap_or_default();
    let key = STANDARD.encode([7; 32]);
    let hash = format!("{{SCRAM-SHA-256}}4096,c2FsdHNhbHRzYWx0c2FsdA==,{key},{key}");
    assert!(scram::StoredKeys::parse(&hash).is_some(), "the user has no keys");
    exchange(first.clone(), Some(hash), answer);
    exchange(first, None, answer);
});

fn exchange(first: scram::ClientFirst, hash: Option<String>, answer: &[u8]) {
    let (client, challenge) = first.challenge(hash, &Decoy::default()).expect("a challenge");
    let fields: Vec<&str> = challenge.split(',').collect();
    assert_eq!(fields.len(), 3, "the client has added a field to {challenge}");
    // The nonce is random, so an answer reaches the check of its proof only if it is given the right one.
    let with_nonce = [b"c=biws,", fields[0].as_bytes(), answer].concat();
    assert_eq!(client.check(answer), None);
    assert_eq!(client.check(&with_nonce), None);
}
