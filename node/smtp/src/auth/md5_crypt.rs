//! The crypt(3) scheme `$1$`. It is weak, but old password databases are full of it.

use md5::{Digest as _, Md5};

const ROUNDS: usize = 1_000;
const DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The bytes of the digest in the order in which they are encoded.
const GROUPS: [&[usize]; 6] =
    [&[0, 6, 12], &[1, 7, 13], &[2, 8, 14], &[3, 9, 15], &[4, 10, 5], &[11]];

/// Returns the part of a hash that follows the salt.
pub(super) fn checksum(password: &[u8], salt: &[u8]) -> Vec<u8> {
    let alternate = md5(&[password, salt, password]);
    let filler: Vec<u8> = alternate.into_iter().cycle().take(password.len()).collect();
    let first = password.first().copied().unwrap_or_default();
    let bits = (0..usize::BITS).map(|shift| password.len() >> shift).take_while(|rest| *rest > 0);
    let bits: Vec<u8> = bits.map(|rest| if rest & 1 == 1 { 0 } else { first }).collect();
    let mut digest = md5(&[password, b"$1$", salt, &filler, &bits]);
    for round in 0..ROUNDS {
        let (head, tail) =
            if round.is_multiple_of(2) { (&digest[..], password) } else { (password, &digest[..]) };
        let salt = if round.is_multiple_of(3) { &[][..] } else { salt };
        let again = if round.is_multiple_of(7) { &[][..] } else { password };
        digest = md5(&[head, salt, again, tail]);
    }
    let encode = |group: &[usize]| {
        let number = group.iter().fold(0, |number, at| (number << 8) | usize::from(digest[*at]));
        (0..=group.len()).map(move |digit| DIGITS[(number >> (6 * digit)) & 63])
    };
    GROUPS.into_iter().flat_map(encode).collect()
}

pub(super) fn md5(parts: &[&[u8]]) -> [u8; 16] {
    parts.iter().fold(Md5::new(), |md5, part| md5.chain_update(part)).finalize().into()
}
