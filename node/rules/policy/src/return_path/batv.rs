//! Bounce address tag validation (BATV, draft-levine-smtp-batv).
//!
//! The sender `local@domain` becomes `prvs=KDDDSSSSSS=local@domain`. `K` is the last digit of the
//! secret's number, `DDD` is the day on which the tag expires, and `SSSSSS` is a signature.

use data_encoding::HEXLOWER;
use ppsw_mail::AddrSpec;

use super::PathSecret;

/// How long bounces are accepted.
const VALID_DAYS: u64 = 7;

/// Days are counted modulo this number.
const DAY_MODULUS: u64 = 1_000;

const PREFIX: &str = "prvs=";

/// The length of `KDDD`.
const TAG_LENGTH: usize = 4;

/// The number of bytes of the HMAC that make up the signature.
const SIGNATURE_BYTES: usize = 3;

/// Whether a local part looks tagged. The tag is not verified.
pub(super) fn is_tagged(local: &str) -> bool {
    strip_prefix(local).is_some()
}

fn strip_prefix(local: &str) -> Option<&str> {
    let (start, rest) = local.split_at_checked(PREFIX.len())?;
    if start.eq_ignore_ascii_case(PREFIX) { Some(rest) } else { None }
}

/// Returns the tagged sender, or `None` if it has no domain or is tagged already.
pub(super) fn encode(secret: &PathSecret, today: u64, sender: &str) -> Option<String> {
    let (local, _) = AddrSpec::new(sender).parts()?;
    if is_tagged(local) {
        return None;
    }
    let tag = format!("{}{:03}", secret.number % 10, (today + VALID_DAYS) % DAY_MODULUS);
    Some(format!("{PREFIX}{tag}{}={sender}", signature(secret, &tag, sender)))
}

/// Returns the address without its tag, or `None` if the tag is malformed, expired or forged.
pub(super) fn decode(
    secrets: &[PathSecret],
    today: u64,
    local: &str,
    domain: &str,
) -> Option<String> {
    let (signed_tag, local) = strip_prefix(local)?.split_once('=')?;
    let (tag, given_signature) = signed_tag.split_at_checked(TAG_LENGTH)?;
    let (secret_digit, expiry_day) = tag.split_at_checked(1)?;
    let secret_digit: u32 = secret_digit.parse().ok()?;
    let expiry_day: u64 = expiry_day.parse().ok()?;

    // Allow one more day, in case the clock of the node that made the tag is ahead.
    let days_left = (expiry_day + DAY_MODULUS - today % DAY_MODULUS) % DAY_MODULUS;
    if days_left > VALID_DAYS + 1 {
        return None;
    }

    let address = format!("{local}@{domain}");
    for secret in secrets.iter().filter(|secret| secret.number % 10 == secret_digit) {
        if signature(secret, tag, &address).eq_ignore_ascii_case(given_signature) {
            return Some(address);
        }
    }
    None
}

fn signature(secret: &PathSecret, tag: &str, address: &str) -> String {
    let signed = secret.sign(&format!("{tag}{address}"));
    HEXLOWER.encode(&signed.as_ref()[..SIGNATURE_BYTES])
}
