//! Random texts for sessions, sign-ins and tokens.

use aws_lc_rs::rand::{SecureRandom as _, SystemRandom};
use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD as BASE64};

/// Returns a text that nobody can guess.
pub(crate) fn random() -> String {
    BASE64.encode(bytes::<24>())
}

/// Returns a password of 100 bits that is easy to type on a printer: it has no letters that look
/// like digits.
pub(crate) fn password() -> String {
    const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";
    bytes::<20>().iter().map(|byte| char::from(ALPHABET[usize::from(byte % 32)])).collect()
}

pub(crate) fn number() -> u64 {
    u64::from_le_bytes(bytes())
}

fn bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    // To go on after a failure would hand out secrets that consist of zeros.
    let filled = SystemRandom::new().fill(&mut bytes);
    assert!(filled.is_ok(), "the system has random bytes");
    bytes
}
