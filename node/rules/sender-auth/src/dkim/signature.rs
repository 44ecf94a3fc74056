//! Reads the tags that `DKIM-Signature`, `ARC-Message-Signature` and `ARC-Seal` have in common.
//!
//! All three have the tags of a [`Signer`]. The first two also cover the header and the body, and
//! have the further tags of a [`MessageSignature`]. RFC 6376 §3.5 defines the tags.

use std::ops::Range;

use super::fault::SignatureError;
use crate::{
    Hashes,
    header::{Field, Form, Index, canonical_forms},
    name,
    tags::{self, Tags},
};

/// A signature that names more fields is not verified. Real ones name a few dozen.
const SIGNED_FIELDS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    RsaSha256,
    Ed25519Sha256,
}

/// The key that a field names, and the signature that it has made.
pub(crate) struct Signer {
    pub(crate) algorithm: Algorithm,
    pub(crate) domain: String,
    /// The name of the key record.
    pub(crate) key_name: String,
    pub(crate) signature: Vec<u8>,
    /// The range of the `b=` value within the value of the field.
    pub(crate) signature_range: Range<usize>,
}

impl Signer {
    pub(crate) fn parse(tags: &Tags<'_>) -> Result<Self, SignatureError> {
        if tags.has_junk || tags.is_ambiguous {
            return Err(SignatureError::Syntax);
        }
        let algorithm = match required(tags, "a")? {
            word if tags::eq_ignore_case(word, "rsa-sha256") => Algorithm::RsaSha256,
            word if tags::eq_ignore_case(word, "ed25519-sha256") => Algorithm::Ed25519Sha256,
            word if tags::eq_ignore_case(word, "rsa-sha1") => return Err(SignatureError::Sha1),
            _ => return Err(SignatureError::InvalidTag("a")),
        };

        let domain = name::normalized(&String::from_utf8_lossy(required(tags, "d")?));
        if !name::is_plain(&domain) {
            return Err(SignatureError::InvalidTag("d"));
        }
        let selector = String::from_utf8_lossy(required(tags, "s")?).to_ascii_lowercase();
        let key_name = format!("{selector}._domainkey.{domain}");
        if !name::is_plain(&key_name) {
            return Err(SignatureError::InvalidTag("s"));
        }

        // Only the syntax of the timestamp matters here.
        optional_number(tags, "t")?;
        let signature_range = tags.value_range("b").ok_or(SignatureError::MissingTag("b"))?;
        Ok(Self {
            algorithm,
            domain,
            key_name,
            signature: required_base64(tags, "b")?,
            signature_range,
        })
    }
}

/// A signature of header fields and the body.
pub(crate) struct MessageSignature<'a> {
    field: Field<'a>,
    pub(crate) signer: Signer,
    header_form: Form,
    body_form: Form,
    /// The names of the signed fields, from the `h=` tag.
    pub(crate) signed_names: Vec<&'a [u8]>,
    body_hash: Vec<u8>,
    /// How many bytes of the canonical body are signed (`l=`). `None` means all.
    body_length: Option<u64>,
    /// The time of expiry in Unix seconds (`x=`).
    expires: Option<u64>,
}

impl<'a> MessageSignature<'a> {
    pub(crate) fn parse(field: Field<'a>, tags: &Tags<'a>) -> Result<Self, SignatureError> {
        let signer = Signer::parse(tags)?;
        let (header_form, body_form) =
            canonical_forms(tags).ok_or(SignatureError::InvalidTag("c"))?;
        let signed_names = tags::split_list(required(tags, "h")?).filter(|name| !name.is_empty());
        let signed_names: Vec<&[u8]> = signed_names.take(SIGNED_FIELDS_MAX + 1).collect();
        if signed_names.len() > SIGNED_FIELDS_MAX {
            return Err(SignatureError::TooManyFields);
        }

        // The key must be available from the DNS (`q=`), and expiry must follow signing (`t=`).
        if tags.list_contains("q", "dns/txt") == Some(false) {
            return Err(SignatureError::InvalidTag("q"));
        }
        let expires = optional_number(tags, "x")?;
        if expires.is_some() && expires <= optional_number(tags, "t")? {
            return Err(SignatureError::InvalidTag("x"));
        }

        let body_hash = required_base64(tags, "bh")?;
        let body_length = optional_number(tags, "l")?;
        Ok(Self {
            field,
            signer,
            header_form,
            body_form,
            signed_names,
            body_hash,
            body_length,
            expires,
        })
    }

    /// Checks that every `From` field is signed: readers may be shown any of them (RFC 6376 §8.15).
    pub(crate) fn check_from_is_signed(&self, index: &Index<'_>) -> Result<(), SignatureError> {
        match self.signed_names.iter().filter(|name| tags::eq_ignore_case(name, "From")).count() {
            0 => Err(SignatureError::FromNotSigned),
            signed if signed < index.named(b"From").len() => Err(SignatureError::FromAdded),
            _ => Ok(()),
        }
    }

    pub(crate) fn check_expiry(&self, now_seconds: u64) -> Result<(), SignatureError> {
        match self.expires {
            Some(expires) if expires < now_seconds => Err(SignatureError::Expired),
            _ => Ok(()),
        }
    }

    /// Checks the body hash. A body that is longer than the signed length (`l=`) is refused,
    /// because anybody could have appended the rest.
    pub(crate) fn check_body(&self, hashes: &Hashes) -> Result<(), SignatureError> {
        let hash = hashes.of(self.body_form).ok_or(SignatureError::BodyChanged)?;
        match self.body_length.unwrap_or(hash.length) {
            length if length < hash.length => Err(SignatureError::PartialBody),
            length if length == hash.length && hash.digest.as_ref() == self.body_hash => Ok(()),
            _ => Err(SignatureError::BodyChanged),
        }
    }

    /// Returns the bytes that were signed: the fields in `h=`, then this field with an empty `b=`.
    pub(crate) fn signed_text(&self, index: &Index<'_>) -> Vec<u8> {
        let mut text = index.signed_text(&self.signed_names, self.header_form, self.field);
        self.field.write_unsigned(self.signer.signature_range.clone(), self.header_form, &mut text);
        text
    }
}

fn required<'a>(tags: &Tags<'a>, name: &'static str) -> Result<&'a [u8], SignatureError> {
    tags.get(name).ok_or(SignatureError::MissingTag(name))
}

/// Decodes a required tag from base64.
fn required_base64(tags: &Tags<'_>, name: &'static str) -> Result<Vec<u8>, SignatureError> {
    let bytes = tags::decode_base64(required(tags, name)?);
    bytes.filter(|bytes| !bytes.is_empty()).ok_or(SignatureError::InvalidTag(name))
}

fn optional_number(tags: &Tags<'_>, name: &'static str) -> Result<Option<u64>, SignatureError> {
    let Some(value) = tags.get(name) else { return Ok(None) };
    let number = tags::parse_number(value).ok_or(SignatureError::InvalidTag(name))?;
    Ok(Some(number))
}
