//! SRS, the sender rewriting scheme: `SRS0=HASH=DAY=domain=local@us` stands for `local@domain`, and bounces to it come to
//! us first. If the sender is such an address of another forwarder, `SRS1=HASH=forwarder==…@us` leads back to it.
//!
//! Some servers refuse senders with `/`, which is a digit of the hash. All nodes must compute the same hash, whatever
//! their version, so the encoder avoids the digit by choosing another text to sign.

use std::{borrow::Cow, fmt::Write as _};

use aws_lc_rs::hmac;
use ppsw_mail::AddrSpec;

use super::PathSecret;

/// How long bounces are accepted, as in postsrsd.
const VALID_DAYS: u64 = 21;

/// Days are counted modulo this number.
const DAYS: u64 = 1 << 10;

/// Days by which an address may be backdated. One hash in 16 has a `/`, so all of them have one for
/// fewer than one sender in a billion.
const BACKDATED_DAYS_MAX: u64 = 7;

/// Follows the day if the local part is escaped as in RFC 3461 §4 (`+2F` for `/`).
const ESCAPED: &str = "X";

const BASE32: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const BASE64: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/// Whether a local part has the form of a rewritten sender.
pub(super) fn is_rewritten(local: &str) -> bool {
    after(local, "SRS0").or_else(|| after(local, "SRS1")).is_some()
}

/// Returns what follows a word, with its separator.
fn after<'a>(local: &'a str, word: &str) -> Option<&'a str> {
    let (start, rest) = local.split_at_checked(word.len())?;
    (start.eq_ignore_ascii_case(word) && rest.starts_with(['=', '-', '+'])).then_some(rest)
}

/// Returns the new local part. `may_escape`: all nodes can decode escaped local parts.
pub(super) fn encode(
    secret: &PathSecret,
    day: u64,
    sender: &str,
    may_escape: bool,
) -> Option<String> {
    let (local, domain) = AddrSpec::new(sender).parts()?;
    let escapes = may_escape && local.contains(['/', '"']);
    // The last forwarder must not become longer than the one before.
    let earlier = after(local, "SRS0").map(|rest| (domain, rest));
    let earlier = earlier.or_else(|| after(local, "SRS1").and_then(first_forwarder));
    // This form has no day to vary. If it has a `/`, the other form stands for any address too.
    if let Some(short) = earlier.map(|(host, rest)| further(secret, host, rest))
        && !short.contains('/')
    {
        return Some(short);
    }
    let (form, local) = if escapes { (ESCAPED, escape(local)) } else { ("", local.to_owned()) };
    let digit = |at: u64| char::from(BASE32[usize::try_from(at % 32).unwrap_or_default()]);
    let dated = |back: u64| {
        let day = (day + DAYS - back) % DAYS;
        let text = format!("{}{}{form}={domain}={local}", digit(day / 32), digit(day));
        (hash(secret, &text), text)
    };
    let clean = (0..=BACKDATED_DAYS_MAX).map(dated).find(|(hash, _)| !hash.contains('/'));
    let (hash, text) = clean.unwrap_or_else(|| dated(0));
    Some(format!("SRS0={hash}={text}"))
}

/// Escapes `/`, and the characters that only a quoted local part may contain.
fn escape(local: &str) -> String {
    local.chars().fold(String::new(), |mut text, c| {
        match c.is_ascii_alphanumeric() || !c.is_ascii() || "=-_.".contains(c) {
            true => text.push(c),
            false => _ = write!(text, "+{:02X}", u32::from(c)),
        }
        text
    })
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

fn further(secret: &PathSecret, forwarder: &str, rest: &str) -> String {
    let text = format!("{forwarder}={rest}");
    format!("SRS1={}={text}", hash(secret, &signed(&text, false)))
}

/// Returns the text that is signed. The two forms must not be interchangeable.
fn signed(text: &str, is_first: bool) -> Cow<'_, str> {
    if is_first { Cow::Borrowed(text) } else { Cow::Owned(format!("SRS1={text}")) }
}

/// Splits `=HASH=forwarder=REST` into the forwarder and its part, which begins with a separator.
fn first_forwarder(rest: &str) -> Option<(&str, &str)> {
    let (_, rest) = rest.get(1..)?.split_once('=')?;
    rest.split_once('=').filter(|(_, rest)| rest.starts_with(['=', '-', '+']))
}

/// Returns the address that a local part stands for.
pub(super) fn decode(secrets: &[PathSecret], day: u64, local: &str) -> Option<String> {
    let (rest, is_first) = match after(local, "SRS0") {
        Some(rest) => (rest, true),
        None => (after(local, "SRS1")?, false),
    };
    let (found, text) = rest.get(1..)?.split_once('=')?;
    // Some servers change the case of local parts.
    let signed = signed(text, is_first);
    if !secrets.iter().any(|secret| hash(secret, &signed).eq_ignore_ascii_case(found)) {
        return None;
    }
    if !is_first {
        let (host, rest) = text.split_once('=')?;
        return Some(format!("SRS0{rest}@{host}"));
    }
    let (when, address) = text.split_once('=')?;
    let digit = |digit: u8| BASE32.iter().position(|known| known.eq_ignore_ascii_case(&digit));
    let (when, form) = when.split_at_checked(2)?;
    let [high, low] = when.as_bytes() else { return None };
    let made = u64::try_from(digit(*high)? * 32 + digit(*low)?).ok()?;
    // A node whose clock is ahead may have made it tomorrow.
    let age = (day + 1 + DAYS - made) % DAYS;
    if age > VALID_DAYS + 1 {
        return None;
    }
    let (domain, local) = address.split_once('=')?;
    let local = match form {
        "" => local.to_owned(),
        _ if form.eq_ignore_ascii_case(ESCAPED) => unescape(local)?,
        _ => return None,
    };
    Some(format!("{local}@{domain}"))
}

/// Returns the first 24 bits of the signature, as other implementations do.
fn hash(secret: &PathSecret, text: &str) -> String {
    let tag: hmac::Tag = secret.sign(text);
    let bits =
        tag.as_ref().iter().take(3).fold(0_usize, |bits, byte| bits << 8 | usize::from(*byte));
    let digit = |shift: usize| char::from(BASE64[bits >> shift & 63]);
    [18, 12, 6, 0].map(digit).iter().collect()
}
