//! BATV, bounce address tag validation (draft-levine-smtp-batv): `prvs=KDDDSSSSSS=local@domain` is `local@domain` with the
//! number of a secret, the day on which the tag expires, and a signature.

use data_encoding::HEXLOWER;
use ppsw_mail::AddrSpec;

use super::PathSecret;

/// How long bounces are accepted.
const VALID_DAYS: u64 = 7;

/// Days are counted modulo this number.
const DAYS: u64 = 1_000;

const PREFIX: &str = "prvs=";

pub(super) fn is_tagged(local: &str) -> bool {
    rest(local).is_some()
}

fn rest(local: &str) -> Option<&str> {
    let (start, rest) = local.split_at_checked(PREFIX.len())?;
    start.eq_ignore_ascii_case(PREFIX).then_some(rest)
}

pub(super) fn encode(secret: &PathSecret, day: u64, sender: &str) -> Option<String> {
    let (local, _) = AddrSpec::new(sender).parts()?;
    if is_tagged(local) {
        return None;
    }
    let tag = format!("{}{:03}", secret.number % 10, (day + VALID_DAYS) % DAYS);
    Some(format!("{PREFIX}{tag}{}={sender}", signature(secret, &tag, sender)))
}

/// Returns the address without its tag.
pub(super) fn decode(
    secrets: &[PathSecret],
    day: u64,
    local: &str,
    domain: &str,
) -> Option<String> {
    let (tag, local) = rest(local)?.split_once('=')?;
    let (tag, signed) = tag.split_at_checked(4)?;
    let (number, expires) = tag.split_at_checked(1)?;
    let (number, expires): (u32, u64) = (number.parse().ok()?, expires.parse().ok()?);
    // One more day, for a node whose clock is ahead.
    if (expires + DAYS - day % DAYS) % DAYS > VALID_DAYS + 1 {
        return None;
    }
    let address = format!("{local}@{domain}");
    let is_genuine = |secret: &PathSecret| {
        secret.number % 10 == number
            && signature(secret, tag, &address).eq_ignore_ascii_case(signed)
    };
    secrets.iter().any(is_genuine).then_some(address)
}

fn signature(secret: &PathSecret, tag: &str, address: &str) -> String {
    let signed = secret.sign(&format!("{tag}{address}"));
    HEXLOWER.encode(&signed.as_ref()[..3])
}
