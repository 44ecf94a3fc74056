//! Encrypts backups with a passphrase in the format of age (c2sp.org/age), so that they can be
//! opened without ppswitch.
//!
//! Each file has a random *file key*. The text header holds that key, encrypted with a key that
//! scrypt derives from the passphrase, and ends with an HMAC. The payload is a nonce followed by
//! chunks that are encrypted with ChaCha20-Poly1305. HKDF derives the keys for the HMAC and for the
//! payload from the file key.
//!
//! The `age` crate would add 75 crates to the build, for kinds of keys and translations that we do
//! not use. A test compares this implementation with the `age` program.

use aws_lc_rs::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf, hmac,
    rand::{SecureRandom as _, SystemRandom},
};
use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD as BASE64};
use zeroize::Zeroizing;

const FIRST_LINE: &str = "age-encryption.org/v1";

/// The work factor of scrypt as a power of two: 256 MiB and about a second, as in age itself.
pub(super) const WORK_FACTOR: u8 = 18;

/// Highest work factor that is read. It needs 4 GiB.
const WORK_FACTOR_MAX: u8 = 22;

const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;

/// The size of the salt, of the key of a file, and of the nonce of its payload.
const RANDOM_BYTES: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CryptError {
    #[error("expected a file that `ppswctl backup` has written")]
    Format,
    #[error("the passphrase is wrong, or the beginning of the file is damaged")]
    Passphrase,
    #[error("the file is damaged or incomplete")]
    Damaged,
    #[error("the system has no random bytes")]
    Random,
}

/// Encrypts `plain` with a random file key. The header stores that key, wrapped with a key that
/// scrypt derives from the passphrase with the work factor `work`.
pub(super) fn encrypt(passphrase: &str, work: u8, plain: &[u8]) -> Result<Vec<u8>, CryptError> {
    let salt = random_bytes()?;
    let file_key = Zeroizing::new(random_bytes()?);
    let nonce = random_bytes()?;
    let mut wrapped = Vec::new();
    seal(&wrapping_key(passphrase, &salt, work)?, [0; NONCE_LEN], &*file_key, &mut wrapped)?;

    let salt = BASE64.encode(salt);
    let wrapped = BASE64.encode(wrapped);
    let header = format!("{FIRST_LINE}\n-> scrypt {salt} {work}\n{wrapped}\n---");
    let mac = BASE64.encode(hmac::sign(&header_key(&*file_key)?, header.as_bytes()));
    let mut file = [format!("{header} {mac}\n").as_bytes(), &nonce].concat();

    // Even an empty input gets one chunk, which marks the end of the file.
    let key = payload_key(&*file_key, &nonce)?;
    let chunk_count = plain.len().div_ceil(CHUNK_BYTES).max(1);
    for index in 0..chunk_count {
        let chunk = &plain[index * CHUNK_BYTES..plain.len().min((index + 1) * CHUNK_BYTES)];
        seal(&key, chunk_nonce(index, chunk_count), chunk, &mut file)?;
    }
    Ok(file)
}

/// Decrypts a file, which consists of four header lines and the payload.
pub(super) fn decrypt(passphrase: &str, file: &[u8]) -> Result<Vec<u8>, CryptError> {
    let parts: Vec<&[u8]> = file.splitn(5, |byte| *byte == b'\n').collect();
    let [first, stanza, wrapped, mac, payload] = parts[..] else { return Err(CryptError::Format) };
    if first != FIRST_LINE.as_bytes() {
        return Err(CryptError::Format);
    }
    let (salt, work) = parse_stanza(stanza).ok_or(CryptError::Format)?;
    let wrapped_key = BASE64.decode(wrapped).map_err(|_| CryptError::Format)?;
    let mac = mac.strip_prefix(b"--- ").ok_or(CryptError::Format)?;
    let mac = BASE64.decode(mac).map_err(|_| CryptError::Format)?;

    let mut file_key = Zeroizing::new(Vec::new());
    open(&wrapping_key(passphrase, &salt, work)?, [0; NONCE_LEN], &wrapped_key, &mut file_key)
        .map_err(|_| CryptError::Passphrase)?;
    let header = [first, stanza, wrapped, b"---"].join(&b'\n');
    hmac::verify(&header_key(&file_key)?, &header, &mac).map_err(|_| CryptError::Damaged)?;

    let (nonce, chunks) = payload.split_at_checked(RANDOM_BYTES).ok_or(CryptError::Damaged)?;
    let key = payload_key(&file_key, nonce)?;
    let chunks = chunks.chunks(CHUNK_BYTES + TAG_BYTES);
    let chunk_count = chunks.len();
    let mut plain = Vec::with_capacity(payload.len());
    for (index, chunk) in chunks.enumerate() {
        open(&key, chunk_nonce(index, chunk_count), chunk, &mut plain)?;
    }
    // Even an empty input has one chunk, so a file without any was truncated.
    if chunk_count == 0 { Err(CryptError::Damaged) } else { Ok(plain) }
}

/// Returns the salt and the work factor of the line `-> scrypt SALT WORK`.
fn parse_stanza(line: &[u8]) -> Option<(Vec<u8>, u8)> {
    let arguments = line.strip_prefix(b"-> scrypt ")?;
    let (salt, work) = str::from_utf8(arguments).ok()?.split_once(' ')?;
    let work = work.parse().ok().filter(|work| *work <= WORK_FACTOR_MAX)?;
    let salt = BASE64.decode(salt).ok()?;
    Some((salt, work))
}

fn random_bytes() -> Result<[u8; RANDOM_BYTES], CryptError> {
    let mut bytes = [0; RANDOM_BYTES];
    SystemRandom::new().fill(&mut bytes).map(|()| bytes).map_err(|_| CryptError::Random)
}

/// Derives the key that encrypts the file key. The format fixes scrypt's `r` at 8 and `p` at 1.
fn wrapping_key(passphrase: &str, salt: &[u8], work: u8) -> Result<LessSafeKey, CryptError> {
    let salt = [format!("{FIRST_LINE}/scrypt").as_bytes(), salt].concat();
    let parameters = scrypt::Params::new(work, 8, 1).map_err(|_| CryptError::Format)?;
    let mut key = Zeroizing::new([0; 32]);
    scrypt::scrypt(passphrase.as_bytes(), &salt, &parameters, &mut *key)
        .map_err(|_| CryptError::Format)?;
    UnboundKey::new(&CHACHA20_POLY1305, &*key).map(LessSafeKey::new).map_err(|_| CryptError::Format)
}

fn header_key(file_key: &[u8]) -> Result<hmac::Key, CryptError> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, b"").extract(file_key);
    Ok(secret.expand(&[b"header"], hmac::HMAC_SHA256).map_err(|_| CryptError::Format)?.into())
}

fn payload_key(file_key: &[u8], nonce: &[u8]) -> Result<LessSafeKey, CryptError> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, nonce).extract(file_key);
    let key = secret.expand(&[b"payload"], &CHACHA20_POLY1305).map_err(|_| CryptError::Format)?;
    Ok(LessSafeKey::new(key.into()))
}

/// Returns the nonce for the chunk at `index`. It is an 11-byte big-endian counter, followed
/// by a byte that marks the last chunk, so that a truncated file is noticed.
fn chunk_nonce(index: usize, chunk_count: usize) -> [u8; NONCE_LEN] {
    let mut nonce = [0; NONCE_LEN];
    nonce[3..11].copy_from_slice(&(index as u64).to_be_bytes());
    nonce[11] = u8::from(index + 1 == chunk_count);
    nonce
}

/// Appends the encrypted form of a chunk.
fn seal(
    key: &LessSafeKey,
    nonce: [u8; NONCE_LEN],
    plain: &[u8],
    output: &mut Vec<u8>,
) -> Result<(), CryptError> {
    let begin = output.len();
    let nonce = Nonce::assume_unique_for_key(nonce);
    output.extend_from_slice(plain);
    let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut output[begin..]);
    output.extend_from_slice(tag.map_err(|_| CryptError::Format)?.as_ref());
    Ok(())
}

/// Appends the decrypted form of a chunk.
fn open(
    key: &LessSafeKey,
    nonce: [u8; NONCE_LEN],
    sealed: &[u8],
    output: &mut Vec<u8>,
) -> Result<(), CryptError> {
    let begin = output.len();
    let nonce = Nonce::assume_unique_for_key(nonce);
    output.extend_from_slice(sealed);
    let plain = key.open_in_place(nonce, Aad::empty(), &mut output[begin..]);
    let length = plain.map_err(|_| CryptError::Damaged)?.len();
    output.truncate(begin + length);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_damage_is_noticed() {
        for length in [0, 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 1] {
            let plain = vec![7; length];
            let file = encrypt("secret", 2, &plain).unwrap();
            assert_eq!(decrypt("secret", &file), Ok(plain));
            assert_eq!(decrypt("Secret", &file), Err(CryptError::Passphrase));
            // Damage the header, the nonce and the last bytes. With the longest input, one of the
            // cuts falls exactly between two chunks.
            let ends = (0..170).chain(file.len().saturating_sub(20)..file.len());
            for at in ends.filter(|at| *at < file.len()) {
                let mut changed = file.clone();
                changed[at] ^= 1;
                assert!(decrypt("secret", &file[..at]).is_err(), "cut at {at} of {length}");
                assert!(decrypt("secret", &changed).is_err(), "changed at {at} of {length}");
            }
        }
    }
}
