//! The sender rewriting scheme (SRS), which gives forwarded mail a sender in our own domain.
//! Bounces then come to us, and we decode the address to pass them on. There are two forms:
//!
//! - `SRS0=HASH=DAY=domain=local@us` stands for `local@domain`.
//! - `SRS1=HASH=forwarder=PAYLOAD@us` stands for `SRS0PAYLOAD@forwarder`, an address that another
//!   forwarder has made. The payload begins with a separator, and is opaque to us.
//!
//! The hash is in base64, but some servers refuse senders that contain `/`. The alphabet cannot
//! change, because nodes of all versions must compute the same hash. Instead, the encoder backdates
//! the address until its hash has no `/`.

use std::fmt::Write as _;

use ppsw_mail::AddrSpec;

use super::PathSecret;

/// How long bounces are accepted, as in postsrsd.
const VALID_DAYS: u64 = 21;

/// Days are counted modulo this number.
const DAY_MODULUS: u64 = 1 << 10;

/// The most days by which an address is backdated. One hash in 16 contains a `/`, so fewer than one
/// sender in a billion has no usable day.
const BACKDATED_DAYS_MAX: u64 = 7;

/// Follows the day if the local part is escaped as in RFC 3461 §4 (`+2F` for `/`).
const ESCAPE_MARKER: &str = "X";

/// The characters that may follow `SRS0` or `SRS1`.
const SEPARATORS: [char; 3] = ['=', '-', '+'];

const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";

/// The number of bytes of the signature that make up the hash, as in other implementations.
const HASH_BYTES: usize = 3;

/// Whether a local part has the form of a rewritten sender.
pub(super) fn is_rewritten(local: &str) -> bool {
    strip_prefix(local, "SRS0").is_some() || strip_prefix(local, "SRS1").is_some()
}

/// Removes a prefix, ignoring case. The rest must begin with a separator, which is kept.
fn strip_prefix<'a>(local: &'a str, prefix: &str) -> Option<&'a str> {
    let (start, rest) = local.split_at_checked(prefix.len())?;
    if start.eq_ignore_ascii_case(prefix) && rest.starts_with(SEPARATORS) {
        Some(rest)
    } else {
        None
    }
}

/// Returns the local part that stands for `sender`, or `None` if the sender has no domain.
///
/// Set `may_escape` only if all nodes can decode escaped local parts.
pub(super) fn encode(
    secret: &PathSecret,
    day: u64,
    sender: &str,
    may_escape: bool,
) -> Option<String> {
    let (local, domain) = AddrSpec::new(sender).parts()?;

    // SRS1 names only the first forwarder, so that the address does not grow with every hop.
    if let Some((forwarder, payload)) = first_forwarder(local, domain) {
        let encoded = encode_srs1(secret, forwarder, payload);
        // SRS1 cannot be backdated. To avoid a `/`, fall back on SRS0, which can wrap any address.
        if !encoded.contains('/') {
            return Some(encoded);
        }
    }

    let address = if may_escape && local.contains(['/', '"']) {
        format!("{ESCAPE_MARKER}={domain}={}", escape(local))
    } else {
        ["=", domain, "=", local].concat()
    };
    Some(encode_srs0(secret, day, &address))
}

/// Returns the first forwarder and its payload, if the sender has been rewritten before.
fn first_forwarder<'a>(local: &'a str, domain: &'a str) -> Option<(&'a str, &'a str)> {
    if let Some(payload) = strip_prefix(local, "SRS0") {
        return Some((domain, payload));
    }
    let SignedText { text, .. } = split_hash(strip_prefix(local, "SRS1")?)?;
    text.split_once('=').filter(|(_, payload)| payload.starts_with(SEPARATORS))
}

/// Dates and signs `address`, which is the whole text that follows the day.
fn encode_srs0(secret: &PathSecret, today: u64, address: &str) -> String {
    for days_back in 0..=BACKDATED_DAYS_MAX {
        let text = prepend_day(today + DAY_MODULUS - days_back, address);
        let hash = hash(secret, &text);
        if !hash.contains('/') {
            return format!("SRS0={hash}={text}");
        }
    }

    // Every day gives a hash with a `/`, so use today's in spite of it.
    let text = prepend_day(today, address);
    format!("SRS0={}={text}", hash(secret, &text))
}

fn encode_srs1(secret: &PathSecret, forwarder: &str, payload: &str) -> String {
    let text = format!("{forwarder}={payload}");
    format!("SRS1={}={text}", hash(secret, &srs1_signed_text(&text)))
}

/// Returns the text that SRS1 signs. The prefix keeps its hash from being valid for SRS0.
fn srs1_signed_text(text: &str) -> String {
    format!("SRS1={text}")
}

/// Returns the address that a local part stands for, unless it is malformed, forged or expired.
pub(super) fn decode(secrets: &[PathSecret], day: u64, local: &str) -> Option<String> {
    match strip_prefix(local, "SRS0") {
        Some(payload) => decode_srs0(secrets, day, payload),
        None => decode_srs1(secrets, strip_prefix(local, "SRS1")?),
    }
}

fn decode_srs0(secrets: &[PathSecret], today: u64, payload: &str) -> Option<String> {
    let SignedText { hash, text } = split_hash(payload)?;
    if !is_valid_hash(secrets, text, hash) {
        return None;
    }

    let (timestamp, address) = text.split_once('=')?;
    let (day, marker) = timestamp.split_at_checked(2)?;
    if has_expired(parse_day(day)?, today) {
        return None;
    }

    let (domain, local) = address.split_once('=')?;
    if marker.is_empty() {
        Some(format!("{local}@{domain}"))
    } else if marker.eq_ignore_ascii_case(ESCAPE_MARKER) {
        Some(format!("{}@{domain}", unescape(local)?))
    } else {
        None
    }
}

/// Whether an address is too old. Its `day` is known only modulo [`DAY_MODULUS`].
const fn has_expired(day: u64, today: u64) -> bool {
    // Count from tomorrow, in case the clock of the node that made the address is ahead.
    let age = (today + 1 + DAY_MODULUS - day) % DAY_MODULUS;
    age > VALID_DAYS + 1
}

fn decode_srs1(secrets: &[PathSecret], after_prefix: &str) -> Option<String> {
    let SignedText { hash, text } = split_hash(after_prefix)?;
    if !is_valid_hash(secrets, &srs1_signed_text(text), hash) {
        return None;
    }
    let (forwarder, payload) = text.split_once('=')?;
    Some(format!("SRS0{payload}@{forwarder}"))
}

/// A text and its hash, which has not been verified yet.
struct SignedText<'a> {
    hash: &'a str,
    text: &'a str,
}

/// Splits `=HASH=TEXT` into the hash and the text. It may begin with any separator.
fn split_hash(after_prefix: &str) -> Option<SignedText<'_>> {
    let (hash, text) = after_prefix.get(1..)?.split_once('=')?;
    Some(SignedText { hash, text })
}

/// Escapes all ASCII characters but letters, digits and `=-_.`. This removes `/` and everything
/// that would need quotes.
fn escape(local: &str) -> String {
    let mut escaped = String::new();
    for c in local.chars() {
        if c.is_ascii_alphanumeric() || !c.is_ascii() || "=-_.".contains(c) {
            escaped.push(c);
        } else {
            let _ = write!(escaped, "+{:02X}", u32::from(c));
        }
    }
    escaped
}

fn unescape(local: &str) -> Option<String> {
    let mut parts = local.split('+');
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        text.push(u8::from_str_radix(code, 16).ok()?.into());
        text.push_str(rest);
    }
    Some(text)
}

/// Puts a day before `address`, as two digits of base32.
fn prepend_day(day: u64, address: &str) -> String {
    let day = usize::try_from(day % DAY_MODULUS).unwrap_or_default();
    let high = char::from(BASE32[day / BASE32.len()]);
    let low = char::from(BASE32[day % BASE32.len()]);
    format!("{high}{low}{address}")
}

fn parse_day(digits: &str) -> Option<u64> {
    let [high, low] = *digits.as_bytes() else { return None };
    u64::try_from(base32_value(high)? * BASE32.len() + base32_value(low)?).ok()
}

fn base32_value(digit: u8) -> Option<usize> {
    BASE32.iter().position(|known| known.eq_ignore_ascii_case(&digit))
}

/// Whether one of the secrets has made this hash. Case is ignored, because some servers change it.
fn is_valid_hash(secrets: &[PathSecret], text: &str, given_hash: &str) -> bool {
    secrets.iter().any(|secret| hash(secret, text).eq_ignore_ascii_case(given_hash))
}

/// Returns the start of the signature in base64.
fn hash(secret: &PathSecret, text: &str) -> String {
    let signature = secret.sign(text);
    data_encoding::BASE64.encode(&signature.as_ref()[..HASH_BYTES])
}
