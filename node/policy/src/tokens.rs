//! Signs what a browser or a mail brings back later, so that any node can check it.

use std::sync::{Arc, RwLock};

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use ppsw_base::RwLockExt as _;

/// Derives our keys from secrets that serve other purposes, too.
const CONTEXT: &[u8] = b"ppswitch pages";

/// The cluster's keys for web sessions, CSRF tokens and the confirmations of lists. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct TokenKeys(Arc<RwLock<Vec<Key>>>);

impl TokenKeys {
    /// Replaces the keys by those of the cluster's secrets. The last one signs, all are accepted.
    pub fn set<'a>(&self, secrets: impl Iterator<Item = &'a [u8]>) {
        let derived = |secret| {
            let tag = hmac::sign(&Key::new(HMAC_SHA256, secret), CONTEXT);
            Key::new(HMAC_SHA256, tag.as_ref())
        };
        *self.0.write_locked() = secrets.map(derived).collect();
    }

    /// Signs a text for a purpose. `None`: this node does not know the keys yet.
    pub fn sign(&self, purpose: &str, text: &str) -> Option<String> {
        let keys = self.0.read_locked();
        let tag = hmac::sign(keys.last()?, &signed(purpose, text));
        Some(format!("{}.{}", BASE64.encode(text), BASE64.encode(tag)))
    }

    /// Returns the text that was signed for this purpose. `None`: the signature is not ours.
    pub fn verify(&self, purpose: &str, token: &str) -> Option<String> {
        let (text, tag) = token.split_once('.')?;
        let text = String::from_utf8(BASE64.decode(text).ok()?).ok()?;
        let (tag, signed) = (BASE64.decode(tag).ok()?, signed(purpose, &text));
        let keys = self.0.read_locked();
        keys.iter().any(|key| hmac::verify(key, &signed, &tag).is_ok()).then_some(text)
    }

    /// Returns a truncated MAC that fits into a mail address, whose case may change. `None`: this node does not know the
    /// keys yet.
    pub fn truncated_mac(&self, purpose: &str, text: &str) -> Option<String> {
        let keys = self.0.read_locked();
        Some(truncated(keys.last()?, purpose, text))
    }

    /// Whether a truncated MAC is ours.
    pub fn verify_truncated(&self, purpose: &str, text: &str, shown: &str) -> bool {
        let keys = self.0.read_locked();
        let shown = shown.to_ascii_lowercase();
        // Each key gives another text, so the time of the comparison helps nobody who lacks the key.
        keys.iter().any(|key| {
            let made = truncated(key, purpose, text);
            made.len() == shown.len()
                && made.bytes().zip(shown.bytes()).fold(0, |all, (a, b)| all | (a ^ b)) == 0
        })
    }
}

/// Digits of truncated MACs (RFC 4648 §6, in lower case).
const DIGITS: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Characters of a truncated MAC: 80 bits.
const TRUNCATED_CHARS: usize = 16;

fn truncated(key: &Key, purpose: &str, text: &str) -> String {
    let tag = hmac::sign(key, &signed(purpose, text));
    let bits = tag
        .as_ref()
        .iter()
        .flat_map(|byte| (0..8).rev().map(move |bit| usize::from(byte >> bit & 1)));
    let bits: Vec<usize> = bits.take(TRUNCATED_CHARS * 5).collect();
    let digit = |bits: &[usize]| bits.iter().fold(0, |number, bit| number * 2 + bit);
    bits.chunks(5).map(|bits| char::from(DIGITS[digit(bits)])).collect()
}

fn signed(purpose: &str, text: &str) -> Vec<u8> {
    [purpose.as_bytes(), b"\0", text.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_mac_fits_into_an_address() {
        let keys = TokenKeys::default();
        assert_eq!(keys.truncated_mac("a", "text"), None);
        keys.set([&b"one"[..]].into_iter());
        let short = keys.truncated_mac("a", "text").unwrap();
        assert!(short.len() == TRUNCATED_CHARS && short.bytes().all(|byte| DIGITS.contains(&byte)));
        assert!(keys.verify_truncated("a", "text", &short.to_uppercase()));
        assert!(
            !keys.verify_truncated("b", "text", &short)
                && !keys.verify_truncated("a", "text", &short[1..])
        );
    }

    #[test]
    fn signature_counts_for_one_purpose() {
        let keys = TokenKeys::default();
        assert_eq!(keys.sign("a", "text"), None);
        keys.set([&b"one"[..]].into_iter());
        let token = keys.sign("a", "text").unwrap();
        assert_eq!(keys.verify("a", &token).as_deref(), Some("text"));
        assert_eq!(keys.verify("b", &token), None);
        assert_eq!(keys.verify("a", &token[1..]), None);
        keys.set([&b"one"[..], b"two"].into_iter());
        assert_eq!(keys.verify("a", &token).as_deref(), Some("text"), "after a new secret");
        assert_ne!(keys.sign("a", "text").unwrap(), token);
        keys.set([&b"two"[..]].into_iter());
        assert_eq!(keys.verify("a", &token), None);
    }
}
