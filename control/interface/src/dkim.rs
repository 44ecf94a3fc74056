//! Creates and reads the private keys that sign mail (DKIM, RFC 6376), and signs with them.
//!
//! AWS-LC generates keys and signs. The `rsa` crate converts RSA keys between encodings, and signs
//! with imported keys that are too short for AWS-LC.

use std::{fmt, ops::Range};

use aws_lc_rs::{
    digest::{SHA256, digest},
    encoding::AsDer as _,
    rand::SystemRandom,
    rsa::KeySize,
    signature::{Ed25519KeyPair, KeyPair as _, RSA_PKCS1_SHA256, RsaKeyPair},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use rsa::{
    pkcs1::DecodeRsaPrivateKey as _,
    pkcs8::{
        DecodePrivateKey as _, DecodePublicKey as _, EncodePrivateKey as _, EncodePublicKey as _,
    },
    traits::PublicKeyParts as _,
};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use x509_parser::{prelude::FromDer as _, x509::SubjectPublicKeyInfo};
use zeroize::Zeroizing;

use super::portable::is_portable;

pub const RSA: &str = "rsa";
pub const ED25519: &str = "ed25519";

/// Size of new RSA keys. Larger ones do not fit into one answer of the DNS over UDP.
const RSA_SIZE: KeySize = KeySize::Rsa2048;

/// Sizes of RSA keys that DKIM allows (RFC 8301 §3.2), but that are too short for AWS-LC.
const SHORT_RSA_BITS: Range<u32> = 1024..2048;

/// The longest string within a TXT record (RFC 1035 §3.3).
const TXT_STRING_BYTES_MAX: usize = 255;

/// Why a key cannot be made or read.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("cannot make an RSA key: {0}")]
    RsaGeneration(String),
    #[error("the system's random number generator failed while creating a key")]
    Random,
    #[error(
        "expected an unencrypted private key for DKIM in PEM form, ed25519 or RSA of 1024 to 4096 \
         bits: the file begins with -----BEGIN PRIVATE KEY----- or -----BEGIN RSA PRIVATE KEY-----"
    )]
    NotAKey,
    #[error("this RSA key cannot be used: {0}")]
    RsaEncoding(String),
    #[error(
        "this RSA key cannot sign: expected 1024 to 2048, 3072 or 4096 bits, and the usual \
         exponent 65537"
    )]
    UnsupportedRsa,
    #[error("this ed25519 key cannot sign: {0}")]
    InvalidEd25519(aws_lc_rs::error::KeyRejected),
    #[error("keys of the kind {0} are not known here: update ppswd")]
    UnknownAlgorithm(String),
    #[error("the key is already an ed25519 key: omit --ed25519")]
    AlreadyEd25519,
}

impl KeyError {
    fn rsa_generation(error: impl fmt::Display) -> Self {
        Self::RsaGeneration(error.to_string())
    }

    fn rsa_encoding(error: impl fmt::Display) -> Self {
        Self::RsaEncoding(error.to_string())
    }
}

/// A private key that signs mail now.
pub struct SigningKey {
    pub domain: String,
    pub selector: String,
    key: PrivateKey,
}

enum PrivateKey {
    Rsa(RsaKeyPair),
    ShortRsa(Box<rsa::PrivateKey>),
    Ed25519(Ed25519KeyPair),
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}._domainkey.{}", self.selector, self.domain)
    }
}

impl SigningKey {
    /// Reads a private key in DER form.
    ///
    /// # Errors
    /// Why it cannot sign.
    pub fn new(
        domain: String,
        selector: String,
        algorithm: &str,
        der: &[u8],
    ) -> Result<Self, String> {
        let key = parse(algorithm, der).map_err(|error| error.to_string())?;
        Ok(Self { domain, selector, key })
    }

    /// The algorithm, as signatures name it.
    #[must_use]
    pub const fn algorithm(&self) -> &'static str {
        match self.key {
            PrivateKey::Rsa(_) | PrivateKey::ShortRsa(_) => "rsa-sha256",
            PrivateKey::Ed25519(_) => "ed25519-sha256",
        }
    }

    /// Signs a text.
    ///
    /// # Errors
    /// If the system has no random bytes.
    pub fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        match &self.key {
            PrivateKey::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), text, &mut signature).map_err(
                    |_| "the system's random number generator failed while signing".to_owned(),
                )?;
                Ok(signature)
            }
            PrivateKey::ShortRsa(key) => key
                .pkcs1v15_sign::<sha2::Sha256>(text)
                .map_err(|error| format!("the RSA key has failed to sign: {error}")),
            // RFC 8463 §3: the hash is signed, not the text.
            PrivateKey::Ed25519(key) => {
                Ok(key.sign(digest(&SHA256, text).as_ref()).as_ref().to_vec())
            }
        }
    }
}

/// A key that is not in the control group yet.
pub struct NewKey {
    pub algorithm: &'static str,
    /// The private key in DER form.
    pub private: Zeroizing<Vec<u8>>,
    /// Text of the DNS record.
    pub value: String,
}

/// Makes an RSA key. This takes up to a second.
pub fn new_rsa() -> Result<NewKey, KeyError> {
    let pair = RsaKeyPair::generate(RSA_SIZE).map_err(KeyError::rsa_generation)?;
    let der = pair.as_der().map_err(KeyError::rsa_generation)?;
    let key = rsa::PrivateKey::from_pkcs8_der(der.as_ref()).map_err(KeyError::rsa_generation)?;
    encode_rsa(&key)
}

pub fn new_ed25519() -> Result<NewKey, KeyError> {
    let der = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).map_err(|_| KeyError::Random)?;
    encode_ed25519(der.as_ref())
}

/// Reads an existing key in PEM form.
pub fn import(pem: &str) -> Result<NewKey, KeyError> {
    let der = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| KeyError::NotAKey)?;
    let rsa = match &der {
        PrivateKeyDer::Pkcs1(der) => rsa::PrivateKey::from_pkcs1_der(der.secret_pkcs1_der()).ok(),
        PrivateKeyDer::Pkcs8(der) => rsa::PrivateKey::from_pkcs8_der(der.secret_pkcs8_der()).ok(),
        _ => None,
    };
    match rsa {
        Some(rsa) => encode_rsa(&rsa),
        None => encode_ed25519(der.secret_der()).map_err(|_| KeyError::NotAKey),
    }
}

/// Encodes an RSA key and its DNS record, and checks that nodes can sign with the key.
fn encode_rsa(key: &rsa::PrivateKey) -> Result<NewKey, KeyError> {
    let private = key.to_pkcs8_der().map_err(KeyError::rsa_encoding)?;
    let public = key.to_public_key().to_public_key_der().map_err(KeyError::rsa_encoding)?;
    parse(RSA, private.as_bytes())?;
    let (_, info) =
        SubjectPublicKeyInfo::from_der(public.as_bytes()).map_err(KeyError::rsa_encoding)?;
    if !is_short(key) && !is_portable(&info) {
        return Err(KeyError::UnsupportedRsa);
    }
    Ok(NewKey {
        algorithm: RSA,
        private: private.to_bytes(),
        value: format!("v=DKIM1; k=rsa; p={}", BASE64_STANDARD.encode(public)),
    })
}

fn encode_ed25519(der: &[u8]) -> Result<NewKey, KeyError> {
    let key = parse_ed25519(der)?;
    let public = BASE64_STANDARD.encode(key.public_key());
    let private = Zeroizing::new(der.to_vec());
    Ok(NewKey { algorithm: ED25519, private, value: format!("v=DKIM1; k=ed25519; p={public}") })
}

fn parse(algorithm: &str, der: &[u8]) -> Result<PrivateKey, KeyError> {
    match algorithm {
        RSA => parse_rsa(der),
        ED25519 => parse_ed25519(der).map(PrivateKey::Ed25519),
        _ => Err(KeyError::UnknownAlgorithm(algorithm.to_owned())),
    }
}

fn parse_rsa(der: &[u8]) -> Result<PrivateKey, KeyError> {
    if let Ok(key) = RsaKeyPair::from_pkcs8(der) {
        return Ok(PrivateKey::Rsa(key));
    }
    match rsa::PrivateKey::from_pkcs8_der(der) {
        Ok(key) if is_short(&key) => Ok(PrivateKey::ShortRsa(Box::new(key))),
        _ => Err(KeyError::UnsupportedRsa),
    }
}

fn is_short(key: &rsa::PrivateKey) -> bool {
    SHORT_RSA_BITS.contains(&key.n().bit_width())
}

/// Reads an Ed25519 key in PKCS #8. The public half is optional, because OpenSSL leaves it out.
fn parse_ed25519(der: &[u8]) -> Result<Ed25519KeyPair, KeyError> {
    Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map_err(KeyError::InvalidEd25519)
}

/// Returns the length of the key in one of our DNS records, if it is an RSA key that is shorter
/// than RFC 8301 recommends.
#[must_use]
pub fn short_rsa_bits(value: &str) -> Option<usize> {
    let (_, public_key) = value.split_once("p=")?;
    let der = BASE64_STANDARD.decode(public_key).ok()?;
    let bits = rsa::PublicKey::from_public_key_der(&der).ok()?.n().bit_width();
    if SHORT_RSA_BITS.contains(&bits) { Some(bits as usize) } else { None }
}

/// Splits the text of a TXT record into quoted strings for a zone file (RFC 1035 §3.3, §5.1).
#[must_use]
pub fn zone_text(text: &str) -> String {
    let strings: Vec<String> = text.as_bytes().chunks(TXT_STRING_BYTES_MAX).map(quote).collect();
    strings.join(" ")
}

/// Quotes one string of a zone file. Special bytes are escaped as `\DDD`, in decimal.
fn quote(bytes: &[u8]) -> String {
    let mut quoted = String::from('"');
    for &byte in bytes {
        match byte {
            b' '..=b'~' if byte != b'"' && byte != b'\\' => quoted.push(char::from(byte)),
            _ => quoted.push_str(&format!("\\{byte:03}")),
        }
    }
    quoted.push('"');
    quoted
}

/// Whether one of a selector's DNS records has the same public key as the record `value`. White
/// space and other tags do not matter.
#[must_use]
pub fn is_published(value: &str, records: &[String]) -> bool {
    let wanted = public_key_tag(value);
    wanted.is_some() && records.iter().any(|record| public_key_tag(record) == wanted)
}

/// Returns the value of a record's `p=` tag, without white space.
fn public_key_tag(record: &str) -> Option<String> {
    let tag = record.split(';').find_map(|tag| tag.trim().strip_prefix('p'))?;
    let text = tag.trim_start().strip_prefix('=')?;
    Some(text.split_whitespace().collect::<String>())
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{ED25519 as VERIFY_ED25519, UnparsedPublicKey};

    use super::*;

    /// From `openssl genpkey -algorithm ed25519`.
    const OPENSSL: &str = "-----BEGIN PRIVATE KEY-----\n\
        MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g\n\
        -----END PRIVATE KEY-----\n";

    /// From `openssl genrsa 512`.
    const TOO_SHORT: &str = "-----BEGIN PRIVATE KEY-----\n\
        MIIBVgIBADANBgkqhkiG9w0BAQEFAASCAUAwggE8AgEAAkEAzAxcSL8DPlFPwXwZ\n\
        JgTkbU+bNSEVZi+TvExAI76ey7EeCVoo0sY5bnszwPcuA675nVV6fxPYsYmMZ/t6\n\
        eNwLzQIDAQABAkA1Pyx910qzYmibpxSw9Sne1J09+gophlTZGFTMfxvVL0XMPZAm\n\
        fhNBNpbg1GjjWpQPwUkNelS3YB/wQEo/eM+JAiEA5YeJ4mbmSI7dTdnhZ9qNJZKK\n\
        DnaSO3alSdevQXmn6TMCIQDjlIjOo3dfBrAwVlhrmglRW5PBULIzX6SXlP6dpu42\n\
        /wIhAKcEYUjlJ1xU2KP1jxdK6LoWT28GyJGMW+nHkDdMluoRAiEAi9X/veCpf4Uv\n\
        i3PyvqMWaJw5jMYVyQVSsCVH0fz5UGcCIQC/aB7RoMQp7CoL8sUR1IkujjcpzCvz\n\
        Y9oudkB3WQttpw==\n\
        -----END PRIVATE KEY-----\n";

    #[test]
    fn imported_key_signs() {
        let key = import(OPENSSL).unwrap();
        // The public half is that of RFC 8463, appendix A.
        assert_eq!(key.value, "v=DKIM1; k=ed25519; p=11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo=");
        let signing =
            SigningKey::new("x.example".into(), "s".into(), key.algorithm, &key.private).unwrap();
        let signature = signing.sign(b"text").unwrap();
        let public = BASE64_STANDARD.decode(key.value.split_once("p=").unwrap().1).unwrap();
        let hash = digest(&SHA256, b"text");
        UnparsedPublicKey::new(&VERIFY_ED25519, public).verify(hash.as_ref(), &signature).unwrap();
        assert_eq!(format!("{signing:?}"), "s._domainkey.x.example");
    }

    #[test]
    fn only_keys_that_can_sign_are_imported() {
        for pem in ["", "garbage", "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"]
        {
            let why = import(pem).err().unwrap().to_string();
            assert!(why.starts_with("expected an unencrypted private key"), "{why}");
        }
        let why = import(TOO_SHORT).err().unwrap().to_string();
        assert!(why.contains("1024"), "{why}");
    }

    #[test]
    fn short_rsa_keys_make_signatures_that_aws_lc_accepts() {
        use aws_lc_rs::signature::RSA_PKCS1_1024_8192_SHA256_FOR_LEGACY_USE_ONLY as VERIFY_RSA;
        use rsa::pkcs1::{EncodeRsaPrivateKey as _, EncodeRsaPublicKey as _, LineEnding};

        for bits in [1024, 1028, 1536] {
            let made = rsa::PrivateKey::new(&mut rand::rng(), bits).unwrap();
            let key = import(&made.to_pkcs1_pem(LineEnding::LF).unwrap()).unwrap();
            assert_eq!(short_rsa_bits(&key.value), Some(bits));
            let signing =
                SigningKey::new("x.example".into(), "s".into(), RSA, &key.private).unwrap();
            let signature = signing.sign(b"text").unwrap();
            let public = made.to_public_key().to_pkcs1_der().unwrap();
            UnparsedPublicKey::new(&VERIFY_RSA, public).verify(b"text", &signature).unwrap();
        }
        assert_eq!(short_rsa_bits(&import(OPENSSL).unwrap().value), None);
    }

    #[test]
    fn published_key_is_recognized() {
        let value = "v=DKIM1; k=rsa; p=AAB=";
        let published = |record: &str| is_published(value, &[record.to_owned()]);
        assert!(published(value) && published("p = A AB= ; v=DKIM1"));
        assert!(
            !published("v=DKIM1; k=rsa; p=") && !published("v=DKIM1; p=AAC=") && !published("")
        );
        assert!(!is_published(value, &[]) && !is_published("", &[String::new()]));
    }
}
