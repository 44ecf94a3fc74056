//! The DNS records and the policy file of MTA-STS.
#![no_main]

use ppsw_fuzz::generate;

#[path = "../../../node/mail-path/client/src/sts/policy.rs"]
mod policy;

const PIECES: &[&str] = &[
    "version: STSv1\r\nmode: enforce\r\nmax_age: 86400\r\n",
    "version: STSv1\n",
    "mode: testing\n",
    "mode: none\n",
    "max_age: ",
    "18446744073709551615",
    "mx: mx#.example\n",
    "mx: *.",
    "example",
    "\r\n",
    "v=STSv1; ",
    "id=",
    "ä",
];

/// The longest time for which a policy may be kept (RFC 8461 §3.2).
const AGE_SECONDS_MAX: u64 = 31_557_600;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let text = generate(data, PIECES);
    let text = String::from_utf8_lossy(&text);
    let records: Vec<String> = text.lines().map(str::to_owned).collect();
    if let Some(id) = policy::id(&records) {
        assert!(id.len() <= 32 && id.is_ascii());
    }
    let Some(policy) = policy::Policy::parse(&text) else { return };
    assert!(policy.max_age.as_secs() <= AGE_SECONDS_MAX);
    assert!(policy.hosts.len() <= 100);
    assert!(policy.mode == policy::Mode::None || !policy.hosts.is_empty());
    for pattern in &policy.hosts {
        let Some(parent) = pattern.strip_prefix("*.") else { continue };
        assert!(policy.allows(&format!("mx.{parent}")), "{pattern} allows no host");
    }
});
