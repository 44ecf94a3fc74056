//! Signs tokens that come back later from a browser or in a mail, so that any node can verify them.

use std::sync::{Arc, RwLock};

use aws_lc_rs::hmac::{self, HMAC_SHA256, Key};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};
use data_encoding::BASE32_NOPAD;
use ppsw_base::RwLockExt as _;

/// The cluster's secrets serve other purposes too, so this label derives separate keys from them.
const DERIVATION_CONTEXT: &[u8] = b"ppswitch pages";

/// The cluster's keys for web sessions, CSRF tokens and the confirmations of lists. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct TokenKeys(Arc<RwLock<Vec<Key>>>);

impl TokenKeys {
    /// Replaces the keys by those of the cluster's secrets. The last one signs, all are accepted.
    pub fn set<'a>(&self, secrets: impl Iterator<Item = &'a [u8]>) {
        *self.0.write_locked() = secrets.map(derive_key).collect();
    }

    /// Signs a text for a purpose. Returns `None` if this node does not know the keys yet.
    pub fn sign(&self, purpose: &str, text: &str) -> Option<String> {
        let keys = self.0.read_locked();
        let tag = hmac::sign(keys.last()?, &signing_input(purpose, text));
        Some(format!("{}.{}", BASE64.encode(text), BASE64.encode(tag)))
    }

    /// Returns the text that was signed for this purpose, or `None` if the signature is not ours.
    pub fn verify(&self, purpose: &str, token: &str) -> Option<String> {
        let (text, tag) = token.split_once('.')?;
        let text = String::from_utf8(BASE64.decode(text).ok()?).ok()?;
        let tag = BASE64.decode(tag).ok()?;
        let signing_input = signing_input(purpose, &text);

        let keys = self.0.read_locked();
        let is_ours = keys.iter().any(|key| hmac::verify(key, &signing_input, &tag).is_ok());
        if is_ours { Some(text) } else { None }
    }

    /// Returns a MAC that is short enough for a mail address, and survives changes of case. Returns
    /// `None` if this node does not know the keys yet.
    pub fn truncated_mac(&self, purpose: &str, text: &str) -> Option<String> {
        let keys = self.0.read_locked();
        Some(truncated_mac_with_key(keys.last()?, purpose, text))
    }

    /// Whether a truncated MAC is ours.
    pub fn verify_truncated(&self, purpose: &str, text: &str, mac: &str) -> bool {
        let keys = self.0.read_locked();
        let mac = mac.to_ascii_lowercase();
        keys.iter().any(|key| constant_time_eq(&truncated_mac_with_key(key, purpose, text), &mac))
    }
}

/// The length of a truncated MAC: 80 bits, which are 16 digits of base32.
const TRUNCATED_BYTES: usize = 10;

fn derive_key(secret: &[u8]) -> Key {
    let tag = hmac::sign(&Key::new(HMAC_SHA256, secret), DERIVATION_CONTEXT);
    Key::new(HMAC_SHA256, tag.as_ref())
}

/// Returns the start of the MAC in lower-case base32 (RFC 4648 §6).
fn truncated_mac_with_key(key: &Key, purpose: &str, text: &str) -> String {
    let tag = hmac::sign(key, &signing_input(purpose, text));
    BASE32_NOPAD.encode(&tag.as_ref()[..TRUNCATED_BYTES]).to_ascii_lowercase()
}

/// Compares two texts in a time that does not reveal where they differ.
fn constant_time_eq(one: &str, other: &str) -> bool {
    one.len() == other.len()
        && one.bytes().zip(other.bytes()).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}

/// Returns the bytes to sign. They include the purpose, so that a token is useless for any other.
fn signing_input(purpose: &str, text: &str) -> Vec<u8> {
    [purpose.as_bytes(), b"\0", text.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGITS: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    const TRUNCATED_CHARS: usize = 16;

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
