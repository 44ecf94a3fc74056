//! DKIM (RFC 6376), with the algorithms of RFC 8301 and RFC 8463.
//!
//! A signature covers a hash of the body and some header fields, and names a public key in the DNS.
//! [`verify`] gets the body's hashes from its caller, and checks the signatures concurrently: first
//! everything that needs no key, and then the signature over the fields.

pub(crate) mod fault;
pub(crate) mod key;
pub(crate) mod sign;
pub(crate) mod signature;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures::future::join_all;
use ppsw_mail::AddrSpec;

pub use key::check_record;
pub use sign::{Key, SignError, sign};

use self::{fault::SignatureError, signature::MessageSignature};
use crate::{
    Hashes, Lookup,
    header::{self, DKIM_SIGNATURE, Field, Index},
    name,
    tags::{self, Tags},
};

/// The most signatures that are verified per message. Each costs a DNS query and some CPU time.
const SIGNATURES_MAX: usize = 10;

/// Longest text from a signature that a result repeats. Domains are shorter.
const SHOWN_CHARS_MAX: usize = 255;

/// Bytes of a signature that identify it in a result: eight characters of base64 (RFC 6008).
const SIGNATURE_START_BYTES: usize = 6;

/// The result of one signature (RFC 8601 §2.7.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DkimResult {
    Pass,
    /// The message has changed, or the signature is forged.
    Fail,
    /// The signature cannot be read, or has expired.
    Neutral,
    /// The signature does not protect the message well enough.
    Policy,
    /// The key could not be fetched.
    TempError,
    /// There is no usable key, or a required tag is missing.
    PermError,
}

impl DkimResult {
    /// Returns the keyword in `Authentication-Results`.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Fail => "fail",
            Self::Neutral => "neutral",
            Self::Policy => "policy",
            Self::TempError => "temperror",
            Self::PermError => "permerror",
        }
    }
}

/// A signature that has been checked. Its texts are printable ASCII, and empty if a tag is missing.
#[derive(Clone, Debug)]
pub struct Signature {
    pub result: DkimResult,
    /// The `d=` tag in lower case.
    pub domain: String,
    /// The `s=` tag.
    pub selector: String,
    /// The `i=` tag.
    pub identity: String,
    /// The beginning of the `b=` tag, which tells the signatures of a domain apart (RFC 6008).
    pub start: String,
    /// The reason for the result, for people. Empty for a pass.
    pub why: String,
}

/// Tells whether a header has a DKIM signature or an ARC field.
#[must_use]
pub fn is_signed(header: &[u8]) -> bool {
    header::split(header).any(|field| field.has_name(DKIM_SIGNATURE) || field.is_arc())
}

/// Verifies the signatures of a message, and returns their results from top to bottom.
///
/// If there are too many, those closest to the `authors` domains are chosen. Each key has its own time
/// limit, so a silent name server affects only its own signature.
pub async fn verify(
    dns: &dyn Lookup,
    header: &[u8],
    hashes: &Hashes,
    authors: &[String],
    now_seconds: u64,
) -> Vec<Signature> {
    let fields: Vec<Field<'_>> = header::split(header).collect();
    let chosen = choose_signatures(&fields, authors);
    if chosen.is_empty() {
        return Vec::new();
    }
    let index = &Index::new(fields);
    let checks = chosen.into_iter().map(|field| async move {
        let tags = field.tags();
        describe_outcome(
            &tags,
            verify_signature(dns, field, &tags, index, hashes, now_seconds).await,
        )
    });
    join_all(checks).await
}

/// How closely a signing domain is related to an author's. Greater is closer.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Closeness {
    is_same: bool,
    is_parent: bool,
    /// They share more than the top-level domain.
    is_related: bool,
}

impl Closeness {
    fn between(signer: &str, author: &str) -> Self {
        let is_related = name::shared_label_count(author, signer) > 1;
        let is_parent = is_related && name::is_within(author, signer);
        Self { is_same: author == signer, is_parent, is_related }
    }
}

/// Returns the signature fields to verify, in the order of the header.
fn choose_signatures<'a>(fields: &[Field<'a>], authors: &[String]) -> Vec<Field<'a>> {
    let signatures = fields.iter().copied().filter(|field| field.has_name(DKIM_SIGNATURE));
    let mut numbered: Vec<(usize, Field<'_>)> = signatures.enumerate().collect();
    if numbered.len() > SIGNATURES_MAX {
        // Keep the signatures that are closest to an author, and then restore the header's order.
        numbered.sort_by_cached_key(|(_, field)| {
            let domain = name::normalized(&field.tags().text("d"));
            Reverse(authors.iter().map(|author| Closeness::between(&domain, author)).max())
        });
        numbered.truncate(SIGNATURES_MAX);
        numbered.sort_by_key(|(number, _)| *number);
    }
    numbered.into_iter().map(|(_, field)| field).collect()
}

/// Verifies one `DKIM-Signature` field (RFC 6376 §6.1).
async fn verify_signature(
    dns: &dyn Lookup,
    field: Field<'_>,
    tags: &Tags<'_>,
    index: &Index<'_>,
    hashes: &Hashes,
    now_seconds: u64,
) -> Result<(), SignatureError> {
    let signature = MessageSignature::parse(field, tags)?;
    if tags.get("v").ok_or(SignatureError::MissingTag("v"))? != b"1" {
        return Err(SignatureError::InvalidTag("v"));
    }
    let is_for_subdomain = is_for_subdomain(tags, &signature.signer.domain)?;
    signature.check_from_is_signed(index)?;

    // These checks precede the key lookup, so that a signature that cannot pass costs no query, and
    // a DNS failure cannot turn its result into `temperror`.
    signature.check_expiry(now_seconds)?;
    signature.check_body(hashes)?;

    let key = key::fetch(dns, &signature.signer).await?;
    if is_for_subdomain && key.forbids_subdomains {
        return Err(SignatureError::KeyForOtherUse);
    }
    key.verify(&signature.signed_text(index), &signature.signer)
}

/// Tells whether the identity in `i=` is below the signing domain. It must not be outside of it.
fn is_for_subdomain(tags: &Tags<'_>, domain: &str) -> Result<bool, SignatureError> {
    let Some(identity) = tags.get("i") else { return Ok(false) };
    let identity = tags::decode_quoted_printable(identity);
    let (_, identity_domain) =
        AddrSpec::new(&identity).parts().ok_or(SignatureError::InvalidTag("i"))?;
    let identity_domain = name::normalized(identity_domain);
    if !name::is_within(&identity_domain, domain) {
        return Err(SignatureError::InvalidTag("i"));
    }
    Ok(identity_domain != domain)
}

/// Combines the outcome of a check with the tags that identify its signature.
fn describe_outcome(tags: &Tags<'_>, outcome: Result<(), SignatureError>) -> Signature {
    let signature = tags.get("b").and_then(tags::decode_base64).unwrap_or_default();
    let start = signature.get(..SIGNATURE_START_BYTES).unwrap_or_default();
    let (result, why) = match outcome {
        Ok(()) => (DkimResult::Pass, String::new()),
        Err(fault) => (fault.result(), fault.to_string()),
    };
    Signature {
        result,
        domain: name::normalized(&printable_tag(tags, "d")),
        selector: printable_tag(tags, "s"),
        identity: printable_tag(tags, "i"),
        start: BASE64_STANDARD.encode(start),
        why,
    }
}

/// Returns the value of a tag in a form that is safe to repeat in logs and header fields.
fn printable_tag(tags: &Tags<'_>, name: &str) -> String {
    let bytes = tags.get(name).unwrap_or_default().iter().take(SHOWN_CHARS_MAX);
    bytes.map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { '_' }).collect()
}
