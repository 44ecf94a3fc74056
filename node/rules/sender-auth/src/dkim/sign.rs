//! Writes `DKIM-Signature` and `ARC-Message-Signature` fields, always in the relaxed form.
//!
//! The signed text consists of the fields that the `h=` tag lists, and then of the new field itself
//! with an empty `b=` tag. A field is *oversigned* if `h=` lists it once more than it occurs, so
//! that adding another one breaks the signature.

use std::fmt::Write as _;

use base64::{Engine as _, prelude::BASE64_STANDARD};

use crate::{
    Hashes,
    header::{self, DKIM_SIGNATURE, Form, Index},
};

/// A private key of one of our domains.
pub trait Key {
    fn domain(&self) -> &str;

    fn selector(&self) -> &str;

    /// Returns `rsa-sha256` or `ed25519-sha256`.
    fn algorithm(&self) -> &str;

    /// Hashes a canonical text, and signs the hash.
    ///
    /// # Errors
    /// The key cannot sign.
    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String>;
}

/// The reason why a signature or a seal could not be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignError {
    /// The hashes do not come from [`crate::BodyHashes::for_signing`].
    #[error("the body has not been hashed for signing")]
    NoBodyHash,
    #[error("{0}")]
    Key(String),
}

/// Decides when a header is oversigned, so that nobody can add another instance.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Oversign {
    Always,
    /// The next hop may add the field if it is missing.
    IfPresent,
    /// Mailing lists and providers may add the field.
    Never,
}

/// The fields that are signed: those of RFC 6376 §5.4.1, and those that receivers ignore unless
/// they are signed.
const DEFAULT_SIGNED_FIELDS: [(&str, Oversign); 34] = [
    ("From", Oversign::Always),
    ("Reply-To", Oversign::Always),
    ("Subject", Oversign::Always),
    ("To", Oversign::Always),
    ("Cc", Oversign::Always),
    ("Date", Oversign::IfPresent),
    ("Message-ID", Oversign::IfPresent),
    ("MIME-Version", Oversign::IfPresent),
    ("Content-Type", Oversign::IfPresent),
    ("Content-Transfer-Encoding", Oversign::IfPresent),
    ("In-Reply-To", Oversign::Never),
    ("References", Oversign::Never),
    ("List-Id", Oversign::Never),
    ("List-Help", Oversign::Never),
    ("List-Unsubscribe", Oversign::Never),
    ("List-Unsubscribe-Post", Oversign::Never),
    ("List-Subscribe", Oversign::Never),
    ("List-Post", Oversign::Never),
    ("List-Owner", Oversign::Never),
    ("List-Archive", Oversign::Never),
    ("Sender", Oversign::Never),
    ("Auto-Submitted", Oversign::Never),
    ("Resent-Date", Oversign::Never),
    ("Resent-From", Oversign::Never),
    ("Resent-To", Oversign::Never),
    ("Resent-Cc", Oversign::Never),
    // The feedback loops of Gmail and of RFC 9477.
    ("Feedback-ID", Oversign::Never),
    ("CFBL-Address", Oversign::Never),
    ("CFBL-Feedback-ID", Oversign::Never),
    ("Author", Oversign::Never),
    ("Autocrypt", Oversign::Never),
    ("BIMI-Selector", Oversign::Never),
    // RFC 8460 §5.3.
    ("TLS-Report-Domain", Oversign::IfPresent),
    ("TLS-Report-Submitter", Oversign::IfPresent),
];

/// Width of the lines of a signature.
const LINE_BYTES: usize = 72;

/// Returns a `DKIM-Signature` field with its CRLF. It covers the usual fields and `extra_fields`.
///
/// # Errors
/// The key cannot sign, or the hashes were not computed for signing.
pub fn sign(
    key: &dyn Key,
    header: &[u8],
    extra_fields: &[String],
    hashes: &Hashes,
    now_seconds: u64,
) -> Result<String, SignError> {
    sign_message(DKIM_SIGNATURE, "v=1", key, header, extra_fields, hashes, now_seconds)
}

/// Returns a field that signs the header and the body, and whose value begins with `first_tag`.
pub(crate) fn sign_message(
    name: &str,
    first_tag: &str,
    key: &dyn Key,
    header: &[u8],
    extra_fields: &[String],
    hashes: &Hashes,
    now_seconds: u64,
) -> Result<String, SignError> {
    let body_hash = hashes.of(Form::Relaxed).ok_or(SignError::NoBodyHash)?;
    let index = Index::new(header::split(header).collect());

    let mut names = Vec::new();
    let mut text = Vec::new();
    for (field_name, oversign) in signed_fields(extra_fields) {
        let fields = index.named(field_name.as_bytes());
        // The last one comes first (RFC 6376 §5.4.2).
        for field in fields.iter().rev() {
            names.push(field_name);
            field.write(Form::Relaxed, &mut text);
        }
        if oversign == Oversign::Always || (oversign == Oversign::IfPresent && !fields.is_empty()) {
            names.push(field_name);
        }
    }

    let mut value = format!(
        "{first_tag}; a={}; c=relaxed/relaxed; d={};\r\n\ts={}; t={now_seconds};\r\n\th=",
        key.algorithm(),
        key.domain(),
        key.selector(),
    );
    write_names(&names, &mut value);
    _ = write!(value, "\r\n\tbh={};\r\n\tb=", BASE64_STANDARD.encode(body_hash.digest));
    finish_signature_field(name, &value, key, text)
}

/// Appends the folded value of the `h=` tag, with the semicolon that ends it.
fn write_names(names: &[&str], value: &mut String) {
    let mut width = 0;
    for (number, name) in names.iter().enumerate() {
        width += name.len() + 1;
        if width > LINE_BYTES {
            value.push_str("\r\n\t ");
            width = name.len() + 1;
        }
        let separator = if number + 1 < names.len() { ":" } else { ";" };
        _ = write!(value, "{name}{separator}");
    }
}

/// Returns the default and the extra fields to sign. Duplicates are left out, because a repeated
/// name in `h=` would select another instance of its field.
fn signed_fields(extra_fields: &[String]) -> Vec<(&str, Oversign)> {
    let mut all = DEFAULT_SIGNED_FIELDS.to_vec();
    for name in extra_fields {
        if !all.iter().any(|(known, _)| known.eq_ignore_ascii_case(name)) {
            all.push((name, Oversign::Never));
        }
    }
    all
}

/// Returns the whole field for a `value` that ends with `b=`. The appended signature covers the
/// canonical `text`, followed by this field without its signature.
pub(crate) fn finish_signature_field(
    name: &str,
    value: &str,
    key: &dyn Key,
    mut text: Vec<u8>,
) -> Result<String, SignError> {
    header::write_relaxed(name.as_bytes(), value.as_bytes(), &mut text);
    let signature = BASE64_STANDARD.encode(key.sign(&text).map_err(SignError::Key)?);
    let lines: Vec<_> =
        signature.as_bytes().chunks(LINE_BYTES).map(String::from_utf8_lossy).collect();
    Ok(format!("{name}: {value}{}\r\n", lines.join("\r\n\t ")))
}
