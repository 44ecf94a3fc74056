//! Public keys in the DNS (RFC 6376 §3.6).

use std::time::Duration;

use aws_lc_rs::{
    digest::{SHA256, digest},
    signature::{
        ED25519, ED25519_PUBLIC_KEY_LEN, RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY,
        RsaPublicKeyComponents, UnparsedPublicKey,
    },
};

use super::{
    fault::SignatureError,
    signature::{Algorithm, Signer},
};
use crate::{
    Lookup, LookupError,
    lookup::with_timeout,
    tags::{self, Tags},
};

/// Time for fetching one key.
const FETCH_TIME_MAX: Duration = Duration::from_secs(10);

/// Verifiers must not accept shorter keys (RFC 8301 §3.2).
const RSA_BITS_MIN: usize = 1024;

const DER_INTEGER: u8 = 0x02;
const DER_BIT_STRING: u8 = 0x03;
const DER_SEQUENCE: u8 = 0x30;

/// The object identifier `rsaEncryption` in DER.
const RSA_ENCRYPTION: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x01";

pub(crate) struct PublicKey {
    material: Material,
    /// The flag `t=s`: the identity in `i=` must have the signing domain itself.
    pub(crate) forbids_subdomains: bool,
}

enum Material {
    Rsa(RsaPublicKeyComponents<Vec<u8>>),
    Ed25519(Vec<u8>),
}

/// Fetches the key that a signature names. Of several records, the first usable one counts.
pub(crate) async fn fetch(dns: &dyn Lookup, signer: &Signer) -> Result<PublicKey, SignatureError> {
    let records = match with_timeout(FETCH_TIME_MAX, dns.texts(&signer.key_name)).await {
        Ok(records) => records,
        Err(LookupError::NoName | LookupError::NoRecord) => Vec::new(),
        Err(LookupError::Temporary(why)) => return Err(SignatureError::KeyUnavailable(why)),
    };

    let mut last_error = SignatureError::NoKey;
    for record in records {
        match PublicKey::parse(record.as_bytes(), signer.algorithm) {
            Ok(key) => return Ok(key),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Reads a key record as a verifier does. `key_type` is `rsa` or `ed25519`.
///
/// # Errors
/// Gives the reason why no signature can be verified with this record.
pub fn check_record(record: &str, key_type: &str) -> Result<(), String> {
    let algorithm = if key_type == "rsa" { Algorithm::RsaSha256 } else { Algorithm::Ed25519Sha256 };
    PublicKey::parse(record.as_bytes(), algorithm).map(drop).map_err(|fault| fault.to_string())
}

impl PublicKey {
    /// Parses a key record (RFC 6376 §3.6.1), and checks that its key may be used with `algorithm`.
    fn parse(record: &[u8], algorithm: Algorithm) -> Result<Self, SignatureError> {
        // People write these records by hand, so a stray semicolon or word is tolerated.
        let tags = Tags::parse(record);
        if tags.is_ambiguous || tags.get("v").is_some_and(|version| version != b"DKIM1") {
            return Err(SignatureError::InvalidKey);
        }
        let bytes =
            tags.get("p").and_then(tags::decode_base64).ok_or(SignatureError::InvalidKey)?;
        if bytes.is_empty() {
            return Err(SignatureError::RevokedKey);
        }

        // `s=` lists the allowed services and `h=` the allowed hashes. A missing tag allows all.
        let is_for_mail = tags.list_contains("s", "email") != Some(false)
            || tags.list_contains("s", "*") == Some(true);
        if !is_for_mail || tags.list_contains("h", "sha256") == Some(false) {
            return Err(SignatureError::KeyForOtherUse);
        }

        let key_type = tags.get("k").unwrap_or(b"rsa");
        let material = match algorithm {
            Algorithm::RsaSha256 if tags::eq_ignore_case(key_type, "rsa") => {
                Material::Rsa(parse_rsa_key(&bytes)?)
            }
            Algorithm::Ed25519Sha256 if tags::eq_ignore_case(key_type, "ed25519") => {
                if bytes.len() != ED25519_PUBLIC_KEY_LEN {
                    return Err(SignatureError::InvalidKey);
                }
                Material::Ed25519(bytes)
            }
            _ => return Err(SignatureError::KeyForOtherUse),
        };
        Ok(Self { material, forbids_subdomains: tags.list_contains("t", "s") == Some(true) })
    }

    pub(crate) fn verify(&self, text: &[u8], signer: &Signer) -> Result<(), SignatureError> {
        let signature = &signer.signature;
        let outcome = match &self.material {
            Material::Rsa(key) => {
                key.verify(&RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY, text, signature)
            }
            // RFC 8463 §3: the hash is signed, not the text.
            Material::Ed25519(key) => UnparsedPublicKey::new(&ED25519, key)
                .verify(digest(&SHA256, text).as_ref(), signature),
        };
        outcome.map_err(|_| SignatureError::Mismatch)
    }
}

fn parse_rsa_key(der: &[u8]) -> Result<RsaPublicKeyComponents<Vec<u8>>, SignatureError> {
    let (modulus, exponent) = parse_rsa_components(der).ok_or(SignatureError::InvalidKey)?;
    let leading_zero_bits = modulus.first().map_or(0, |byte| byte.leading_zeros() as usize);
    if modulus.len() * 8 - leading_zero_bits < RSA_BITS_MIN {
        return Err(SignatureError::ShortKey);
    }
    Ok(RsaPublicKeyComponents { n: modulus.to_vec(), e: exponent.to_vec() })
}

/// Returns the modulus and the exponent. RFC 6376 prescribes an `RSAPublicKey`, but its example and
/// nearly all domains wrap that in a `SubjectPublicKeyInfo`.
fn parse_rsa_components(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (mut key, _) = split_der_element(der, DER_SEQUENCE)?;
    // A `SubjectPublicKeyInfo` begins with a nested sequence, which names the algorithm. The key
    // follows in a bit string, whose first byte counts the unused bits.
    if let Some((algorithm, rest)) = split_der_element(key, DER_SEQUENCE) {
        if !algorithm.starts_with(RSA_ENCRYPTION) {
            return None;
        }
        let (bits, _) = split_der_element(rest, DER_BIT_STRING)?;
        (key, _) = split_der_element(bits.strip_prefix(&[0])?, DER_SEQUENCE)?;
    }
    let (modulus, rest) = split_der_element(key, DER_INTEGER)?;
    let (exponent, _) = split_der_element(rest, DER_INTEGER)?;
    Some((without_leading_zeros(modulus), without_leading_zeros(exponent)))
}

/// Returns the content of the first DER element if it has this tag, and the bytes after it.
fn split_der_element(der: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    // A length below 0x80 is one byte. Otherwise the first byte counts the bytes of the length.
    let (length, rest) = match der.strip_prefix(&[tag])? {
        [short @ 0..=0x7f, rest @ ..] | [0x81, short, rest @ ..] => (u16::from(*short), rest),
        [0x82, high, low, rest @ ..] => (u16::from_be_bytes([*high, *low]), rest),
        _ => return None,
    };
    rest.split_at_checked(usize::from(length))
}

fn without_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One key of 1024 bits in both encodings, and its signature of `text`.
    const WRAPPED: &str = "MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDNY0w/yV5DdjFI/f1E+1TihGvhYtRBQ5XA\
        WWUHy+J+IjmyZGiX4DM4XRV22qIjCYdpxwdL2SP8VXAZ/2zVteWq7rjZQm8oLr6VMC6iWuD7\
        WodzKbkXq8lAGHafYDvmq+Tq/Ucw7sD0eZMaBP7G64/UenaUL6HMEzQXlQim9u2tuQIDAQAB";
    const BARE: &str = "MIGJAoGBAM1jTD/JXkN2MUj9/UT7VOKEa+Fi1EFDlcBZZQfL4n4iObJkaJfgMzhdFXbaoiMJ\
        h2nHB0vZI/xVcBn/bNW15aruuNlCbyguvpUwLqJa4Ptah3MpuReryUAYdp9gO+ar5Or9RzDu\
        wPR5kxoE/sbrj9R6dpQvocwTNBeVCKb27a25AgMBAAE=";
    const SIGNATURE: &str = "qP1Cu8HZfHxCdDsFvaiw5JnD0C1uOp489kXwscSjhiciV8MBx2EdYfCC/+3GfNP6cbBYIjAW\
        wHIhJ6ZG64TTaHeY5ToRIve/7QDgl19YztwjAWSatG3GeasuUl+A/YWUzposEzoKqHSJcZ/R\
        FN8MG3YCbi2FrZHavgXaLZr15ng=";

    /// A key of 1016 bits.
    const SHORT: &str = "MIGeMA0GCSqGSIb3DQEBAQUAA4GMADCBiAKBgAC5TSLJ0ytMY+6OLSRzo4bcyu1ZPzWdFxV8\
        R+LdnhuR/v15PnrnbF8O30Ukt9hqCYjgkcAiCByKSJ5AE43u0lb/zsqYtwdy9p/KSuD4Ieog\
        I/hyrWQrDz6JV+qSUAsfnDfFGw07ViivEDSvb73OZ4kHVF07yW3ViBEjcJ5iJDz5AgMBAAE=";

    fn verify(key: &str, text: &[u8]) -> Result<(), SignatureError> {
        let tags = format!("a=rsa-sha256; d=x.example; s=s; b={SIGNATURE}");
        let signer = Signer::parse(&Tags::parse(tags.as_bytes()))?;
        PublicKey::parse(format!("p={key}").as_bytes(), signer.algorithm)?.verify(text, &signer)
    }

    #[test]
    fn rsa_keys_have_two_encodings_and_a_minimum_size() {
        assert_eq!(verify(WRAPPED, b"text"), Ok(()));
        assert_eq!(verify(BARE, b"text"), Ok(()));
        assert_eq!(verify(BARE, b"other"), Err(SignatureError::Mismatch));
        assert_eq!(verify(SHORT, b"text"), Err(SignatureError::ShortKey));
    }

    #[test]
    fn truncated_keys_are_invalid() {
        for length in 1..WRAPPED.len() {
            assert_eq!(
                verify(&WRAPPED[..length], b"text"),
                Err(SignatureError::InvalidKey),
                "{length}"
            );
        }
    }
}
