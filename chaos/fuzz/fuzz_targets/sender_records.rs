//! SPF and DMARC records. Every name has the same one, so `include` and `redirect` nest without end.
#![no_main]

use ppsw_fuzz::{
    dns::{Everywhere, block_on},
    generate, without_recursion,
};
use ppsw_sender_auth::{
    arc::Chain,
    dmarc,
    spf::{self, Query, SpfResult},
};

const PIECES: &[&str] = &[
    " ",
    "; ",
    " -all",
    " include:",
    " redirect=",
    " exp=",
    " exists:",
    " a:",
    " mx",
    " ptr",
    " ip4:192.0.2.1",
    " ip6:2001:db8::",
    "/24",
    "//64",
    "d#.example",
    "%{",
    "%{s}",
    "%{ir}",
    "%{l1r+-}",
    "%{D2}",
    "%{p}",
    "%{t}",
    "}",
    "%_",
    "4294967296",
    "p=reject",
    "sp=none",
    "np=quarantine",
    "adkim=s",
    "pct=",
    "psd=y",
    "t=y",
    "fo=0:1",
    "rua=mailto:a@x.example!10m,",
    "ä",
];

/// Longest record that fits into an answer.
const RECORD_BYTES_MAX: usize = 65_000;

/// Ten terms with ten hosts each, and the names of the client (RFC 7208 §4.6.4).
const SPF_QUERIES_MAX: usize = 1 + 10 * 11 + 11;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut text = generate(data, PIECES);
    text.truncate(RECORD_BYTES_MAX);
    without_recursion(|| block_on(check(&String::from_utf8_lossy(&text))));
});

async fn check(text: &str) {
    let client = if text.len().is_multiple_of(2) { "192.0.2.1" } else { "2001:db8::1" };
    let client = client.parse().expect("it is an address");
    let query = Query { client, helo: "h.example", sender: "a+b@x.example" };
    let dns = Everywhere::new(format!("v=spf1 {text}"));
    let spf = spf::check(&dns, query).await;
    assert!(dns.queries() <= SPF_QUERIES_MAX);
    assert_ne!(spf.result, SpfResult::TempError, "no query has failed");

    let dns = Everywhere::new(format!("v=DMARC1; {text}"));
    let spf = spf::Spf { result: SpfResult::Pass, ..spf };
    let authors = dmarc::check(&dns, &["sub.x.example".to_owned()], &spf, &[]).await;
    assert!(!matches!(authors[0].result, dmarc::DmarcResult::TempError(_)), "no query has failed");
    assert!(
        ppsw_sender_auth::results("mx.example", &spf, &[], &authors, &Chain::default()).is_ascii()
    );
}
