//! The crypt(3) scheme `$1$`. It is weak, but old password databases are full of it.

use md5::{Digest as _, Md5};

const ROUNDS: usize = 1_000;
const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The bytes of the digest in the order in which they are encoded.
const GROUPS: [&[usize]; 6] =
    [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];

/// Returns the part of a hash that follows the salt.
pub(super) fn checksum(password: &[u8], salt: &[u8]) -> Vec<u8> {
    let mut digest = initial_digest(password, salt);
    for round in 0..ROUNDS {
        let (head, tail) =
            if round.is_multiple_of(2) { (&digest[..], password) } else { (password, &digest[..]) };
        let round_salt = if round.is_multiple_of(3) { &[][..] } else { salt };
        let round_password = if round.is_multiple_of(7) { &[][..] } else { password };
        digest = md5(&[head, round_salt, round_password, tail]);
    }
    encode(&digest)
}

/// Returns the digest with which the first round begins.
fn initial_digest(password: &[u8], salt: &[u8]) -> [u8; 16] {
    let alternate = md5(&[password, salt, password]);
    let filler: Vec<u8> = alternate.into_iter().cycle().take(password.len()).collect();

    // The scheme adds one byte for each bit of the password's length.
    let first_byte = password.first().copied().unwrap_or_default();
    let mut length_bytes = Vec::new();
    let mut length = password.len();
    while length > 0 {
        length_bytes.push(if length & 1 == 1 { 0 } else { first_byte });
        length >>= 1;
    }
    md5(&[password, b"$1$", salt, &filler, &length_bytes])
}

/// Encodes a digest in the base 64 of crypt(3), which puts the lowest six bits of a group first.
fn encode(digest: &[u8; 16]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for group in GROUPS {
        let mut bits = 0;
        for &index in group {
            bits = (bits << 8) | usize::from(digest[index]);
        }
        // Three bytes need four digits, and the final single byte needs two.
        for _ in 0..=group.len() {
            encoded.push(DIGITS[bits & 0x3f]);
            bits >>= 6;
        }
    }
    encoded
}

/// Returns the MD5 digest of the concatenated `parts`.
pub(super) fn md5(parts: &[&[u8]]) -> [u8; 16] {
    let mut hasher = Md5::new();
    for part in parts {
        hasher.update(part);
    }
    hasher.finalize().into()
}
