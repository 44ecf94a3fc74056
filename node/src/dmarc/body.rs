//! Hashes the body of a message while it arrives, as its DKIM signatures require.

use std::borrow::Cow;

use mail_auth::{
    AuthenticatedMessage,
    common::{
        crypto::{HashAlgorithm, HashContext, HashOutput},
        headers::Writer,
    },
    dkim::{Canonicalization, canonicalize::BodyHasher},
};
use ppsw_mail::message::{fields, name_and_value, without_open_words};
use ring::digest;

use crate::{blocking, limits::LONG_HEADER_BYTES};

/// More bytes at once are hashed off the async threads. A session reads fewer at a time.
const LONG_PIECE_BYTES: usize = 128 * 1024;

/// How a signature covers the body: canonical form, algorithm, and length (0: all of it).
pub(super) type Cover = (Canonicalization, HashAlgorithm, u64);

/// A hash of the body, as `mail-auth` wants it.
pub(super) type BodyHash = (Canonicalization, HashAlgorithm, u64, Vec<u8>);

/// The hashes of a body that is arriving.
pub(crate) struct BodyHashes {
    covers: Vec<(Cover, BodyHasher<Covered>)>,
    /// It has only white space so far.
    blank: bool,
    /// Bytes of white space at its end so far. Empty lines are hashed only when text follows them.
    held: usize,
}

impl BodyHashes {
    /// Reads from a header what its signatures need.
    pub(crate) fn for_header(header: &[u8]) -> Self {
        let header = prepared(header);
        let Some(message) = parse(&header) else { return Self::new(Vec::new()) };
        let covers = message.dkim_headers.iter().map(|field| cover(&field.header));
        // Of the seals, only the last one is about the message as it came.
        let seal = message.ams_headers.last().map(|field| &field.header);
        let covers = covers.chain(seal.map(|seal| (seal.cb, HashAlgorithm::from(seal.a), seal.l)));
        let mut hashes: Vec<(Cover, BodyHasher<Covered>)> = Vec::new();
        for cover in covers {
            if hashes.iter().all(|(known, _)| *known != cover) {
                let (form, algorithm, length) = cover;
                let hasher = BodyHasher::new(Covered::new(algorithm, length), form, 0);
                hashes.push((cover, hasher));
            }
        }
        Self::new(hashes)
    }

    /// Computes the one hash that our own signatures have.
    pub(crate) fn for_signing() -> Self {
        let cover = (Canonicalization::Relaxed, HashAlgorithm::Sha256, 0);
        let hasher = BodyHasher::new(Covered::new(cover.1, cover.2), cover.0, 0);
        Self::new(vec![(cover, hasher)])
    }

    const fn new(covers: Vec<(Cover, BodyHasher<Covered>)>) -> Self {
        Self { covers, blank: true, held: 0 }
    }

    /// Returns the hash of [`BodyHashes::for_signing`].
    pub(crate) fn finish_signing(self) -> Vec<u8> {
        self.finish().into_iter().next().map(|(.., hash)| hash).unwrap_or_default()
    }

    /// Takes the next bytes of the body.
    pub(crate) async fn add(&mut self, bytes: &[u8]) {
        if self.covers.is_empty() {
            return;
        }
        let is_long = self.held + bytes.len() > LONG_PIECE_BYTES;
        match bytes.iter().rposition(|byte| !matches!(byte, b' ' | b'\t' | b'\r' | b'\n')) {
            Some(last) => (self.blank, self.held) = (false, bytes.len() - 1 - last),
            None => self.held += bytes.len(),
        }
        if !is_long {
            return self.covers.iter_mut().for_each(|(_, hasher)| hasher.write(bytes));
        }
        let (mut covers, bytes) = (std::mem::take(&mut self.covers), bytes.to_vec());
        let hash = move || {
            covers.iter_mut().for_each(|(_, hasher)| hasher.write(&bytes));
            covers
        };
        self.covers = Box::pin(blocking::run(hash)).await;
    }

    pub(super) fn finish(self) -> Vec<BodyHash> {
        let hashes = self.covers.into_iter().map(|((form, algorithm, length), hasher)| {
            // Without white space, nothing is left (RFC 6376 §3.4.4). mail-auth keeps a line end.
            let hasher = if self.blank && form == Canonicalization::Relaxed {
                Covered::new(algorithm, 0)
            } else {
                hasher.finish().0
            };
            (form, algorithm, length, hasher.hash())
        });
        hashes.collect()
    }
}

/// More signatures are not verified: each costs a question to the DNS and some CPU time.
const SIGNATURES_MAX: usize = 10;

/// A signature that names more fields is not verified: `mail-auth` searches the whole header for each
/// name. Real ones name a few dozen.
pub(super) const SIGNED_FIELDS_MAX: usize = 256;

/// Signatures of a long header that are parsed: `mail-auth` compares each with all others.
const PARSED_SIGNATURES_MAX: usize = 100;

/// Returns a header that `mail-auth` parses in linear time. Real ones stay as they are.
pub(super) fn prepared(header: &[u8]) -> Cow<'_, [u8]> {
    let header = without_open_words(header);
    if header.len() <= LONG_HEADER_BYTES {
        return header;
    }
    let (mut kept, mut signatures) = (Vec::with_capacity(header.len()), 0);
    for field in fields(&header).into_iter().map(|range| &header[range]) {
        let name = name_and_value(field).unwrap_or_default().0;
        let is = |wanted: &str| name.eq_ignore_ascii_case(wanted.as_bytes());
        let is_signature = is("DKIM-Signature") || is("ARC-Message-Signature");
        signatures += usize::from(is_signature);
        if !is_signature || signatures <= PARSED_SIGNATURES_MAX {
            kept.extend_from_slice(field);
        }
    }
    Cow::Owned(kept)
}

/// Parses a [`prepared`] header. Returns only the signatures that are verified.
pub(super) fn parse(header: &[u8]) -> Option<AuthenticatedMessage<'_>> {
    let mut message = AuthenticatedMessage::parse_with_opts(header, None, false)?;
    message.dkim_headers.retain(|field| field.header.h.len() <= SIGNED_FIELDS_MAX);
    message.dkim_headers.truncate(SIGNATURES_MAX);
    message.errors.truncate(SIGNATURES_MAX);
    Some(message)
}

pub(super) fn cover(signature: &mail_auth::dkim::Signature) -> Cover {
    (signature.cb, HashAlgorithm::from(signature.a), signature.l)
}

/// Hashes the part of a body that a signature covers.
struct Covered {
    context: digest::Context,
    /// Length of that part. `None`: the whole body.
    length: Option<u64>,
    seen: u64,
}

impl Covered {
    fn new(algorithm: HashAlgorithm, length: u64) -> Self {
        let algorithm = match algorithm {
            HashAlgorithm::Sha1 => &digest::SHA1_FOR_LEGACY_USE_ONLY,
            HashAlgorithm::Sha256 => &digest::SHA256,
        };
        let length = Some(length).filter(|length| *length > 0);
        Self { context: digest::Context::new(algorithm), length, seen: 0 }
    }

    /// Returns the hash. It is empty, and so never right, if the signature leaves text uncovered to
    /// which anybody could have added something.
    fn hash(self) -> Vec<u8> {
        if self.length.is_some_and(|length| length != self.seen) {
            return Vec::new();
        }
        self.context.finish().as_ref().to_vec()
    }
}

impl Writer for Covered {
    fn write(&mut self, bytes: &[u8]) {
        let left = self.length.map_or(u64::MAX, |length| length.saturating_sub(self.seen));
        let covered = usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len());
        self.context.update(&bytes[..covered]);
        self.seen += bytes.len() as u64;
    }
}

impl HashContext for Covered {
    fn complete(self) -> HashOutput {
        HashOutput::Digest(self.context.finish())
    }
}
