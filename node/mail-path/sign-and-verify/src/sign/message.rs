//! Reads a queued message as the next hop will get it, and makes its DKIM signatures or its ARC seal.
//!
//! A transport may fold long lines or strip NULs, which would break a signature over the stored
//! bytes. So [`WireEncoder`] makes the same changes while the header is read and the body is
//! hashed. The signatures are then computed on a blocking thread. If that fails, the message goes
//! out unsigned.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_base::{AuthResult, Authentication, UnixMs};
use ppsw_interface::dkim::SigningKey;
use ppsw_mail::{
    message::{HeaderScan, LineFolder},
    smtp::dot::DotStuffer,
};
use ppsw_policy::transaction::HEADER_BYTES_MAX;
use ppsw_sender_auth::{
    Hashes, SignError,
    arc::{self, ChainResult},
    dkim,
};
use ppsw_spool::{log::LogError, queue::BodySource};
use ppsw_sys::blocking;
use tokio::sync::OnceCell;

use super::KeyRing;
use crate::verify::BodyHashes;

/// Longest header that is signed: the longest that is accepted, with the fields that we add.
const SIGNED_HEADER_BYTES_MAX: usize = 2 * HEADER_BYTES_MAX;

/// The domain that signs a message, in canonical form, and the kind of its signature.
#[derive(Clone, Copy)]
pub enum Signer<'a> {
    /// A DKIM signature, with the names of the extra header fields that the policy wants signed.
    Dkim(&'a str, &'a [String]),
    /// An ARC seal over the results that were computed when the message arrived.
    Arc(&'a str, &'a Authentication),
}

/// How a transport changes the content of a message.
#[derive(Clone, Copy, Debug, Default)]
pub struct Form {
    pub strip_nul: bool,
    pub fold_long_lines: bool,
}

impl Form {
    pub const COUNT: usize = 4;

    /// A number below [`Self::COUNT`] that no other form has.
    pub fn index(self) -> usize {
        usize::from(self.strip_nul) * 2 + usize::from(self.fold_long_lines)
    }
}

/// The hash of one body in each [`Form`], once a signature has needed it. Copies that differ only
/// in their headers share it.
#[derive(Debug, Default)]
pub struct SharedHash([OnceCell<Hashes>; Form::COUNT]);

/// Converts the stored content into the bytes that the next hop receives.
struct WireEncoder {
    folder: Option<LineFolder>,
    /// Runs in BDAT mode, in which it adds no dots. It strips NULs if the transport does.
    stuffer: DotStuffer,
    has_ended: bool,
}

/// The header of a message, and the bytes of the body that were read along with it.
#[derive(Default)]
struct Head {
    header: Vec<u8>,
    body_start: Vec<u8>,
}

/// Reads a message, and returns the signature fields to put before its header. The result is empty
/// if the signer's domain has no key. The body is not read if `shared` already has its hash.
pub async fn sign(
    ring: &Arc<KeyRing>,
    signer: Signer<'_>,
    body: &mut dyn BodySource,
    form: Form,
    shared: &SharedHash,
    now: UnixMs,
) -> Result<Bytes, LogError> {
    let (Signer::Dkim(domain, _) | Signer::Arc(domain, _)) = signer;
    if ring.of(domain).is_empty() {
        return Ok(Bytes::new());
    }

    let mut encoder = WireEncoder::new(form);
    let Some(Head { header, body_start }) = encoder.read_head(body).await? else {
        tracing::warn!("message sent without a DKIM signature: its header is too long");
        return Ok(Bytes::new());
    };
    let cached = &shared.0[form.index()];
    let hashes = cached.get_or_try_init(|| encoder.hash(body_start, body)).await?.clone();

    // The blocking thread needs its own copy of each input.
    let ring = Arc::clone(ring);
    let domain = domain.to_owned();
    let (extra_fields, results_to_seal) = match signer {
        Signer::Dkim(_, extra_fields) => (extra_fields.to_vec(), None),
        Signer::Arc(_, authentication) => (Vec::new(), Some(authentication.clone())),
    };
    // An RSA signature takes a millisecond or more.
    let signing = blocking::run_brief(move || {
        let message = Message { header, hashes, unix_seconds: now.0 / 1000 };
        match results_to_seal {
            Some(authentication) => message.seal(ring.of(&domain), &authentication),
            None => message.sign(ring.of(&domain), &extra_fields),
        }
    });
    match signing.await {
        Ok(fields) => Ok(fields.into()),
        Err(error) => {
            tracing::warn!("message sent without a DKIM signature: {error}");
            Ok(Bytes::new())
        }
    }
}

/// Reads the header of a message. It is empty if it is too long.
pub async fn read_header(body: &mut dyn BodySource) -> Result<Vec<u8>, LogError> {
    let head = WireEncoder::new(Form::default()).read_head(body).await?;
    Ok(head.unwrap_or_default().header)
}

/// A message that has been read.
struct Message {
    header: Vec<u8>,
    hashes: Hashes,
    /// The time of signing, in Unix seconds.
    unix_seconds: u64,
}

impl Message {
    /// Returns a `DKIM-Signature` field for each key.
    fn sign(&self, keys: &[SigningKey], extra_fields: &[String]) -> Result<String, SignError> {
        keys.iter()
            .map(|key| {
                dkim::sign(&Key(key), &self.header, extra_fields, &self.hashes, self.unix_seconds)
            })
            .collect()
    }

    /// Returns the fields of a new ARC set, or an empty text if the message cannot be sealed.
    fn seal(
        &self,
        keys: &[SigningKey],
        authentication: &Authentication,
    ) -> Result<String, SignError> {
        // RFC 8617 §4.1 knows no other algorithm.
        let Some(key) = keys.iter().find(|key| key.algorithm() == "rsa-sha256") else {
            return Ok(String::new());
        };
        let chain = match authentication.arc {
            AuthResult::None => ChainResult::None,
            AuthResult::Pass => ChainResult::Pass,
            AuthResult::Fail => ChainResult::Fail,
            _ => ChainResult::TempError,
        };
        let Self { header, hashes, unix_seconds } = self;
        arc::seal(&Key(key), header, hashes, &authentication.results, chain, *unix_seconds)
            .map(Option::unwrap_or_default)
    }
}

/// A key of the cluster, in the form that `ppsw-sender-auth` uses.
struct Key<'a>(&'a SigningKey);

impl dkim::Key for Key<'_> {
    fn domain(&self) -> &str {
        &self.0.domain
    }

    fn selector(&self) -> &str {
        &self.0.selector
    }

    fn algorithm(&self) -> &str {
        self.0.algorithm()
    }

    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        self.0.sign(text)
    }
}

impl WireEncoder {
    fn new(form: Form) -> Self {
        Self {
            folder: if form.fold_long_lines { Some(LineFolder::default()) } else { None },
            stuffer: DotStuffer::for_bdat(form.strip_nul),
            has_ended: false,
        }
    }

    /// Returns the header and the beginning of the body, unless the header is too long.
    async fn read_head(&mut self, body: &mut dyn BodySource) -> Result<Option<Head>, LogError> {
        let mut header = Vec::new();
        let mut scan = HeaderScan::default();
        while let Some(bytes) = self.next(body).await? {
            header.extend_from_slice(&bytes);
            if let Some(end) = scan.end(&header) {
                let rest = header.split_off(end.fields);
                let body_start = rest.strip_prefix(b"\r\n").unwrap_or(&rest).to_vec();
                return Ok(Some(Head { header, body_start }));
            }
            if header.len() > SIGNED_HEADER_BYTES_MAX {
                return Ok(None);
            }
        }
        // A message without an empty line has no body.
        Ok(Some(Head { header, body_start: Vec::new() }))
    }

    /// Hashes the body, whose beginning was read with the header.
    async fn hash(
        mut self,
        body_start: Vec<u8>,
        body: &mut dyn BodySource,
    ) -> Result<Hashes, LogError> {
        let mut hashes = BodyHashes::for_signing();
        hashes.add(&body_start).await;
        while let Some(bytes) = self.next(body).await? {
            hashes.add(&bytes).await;
        }
        Ok(hashes.finish())
    }

    /// Returns the next bytes as the next hop gets them, or `None` after the end.
    async fn next(&mut self, body: &mut dyn BodySource) -> Result<Option<Vec<u8>>, LogError> {
        if self.has_ended {
            return Ok(None);
        }
        let mut out = Vec::new();
        match body.next().await? {
            Some(chunk) => self.encode(&chunk, &mut out),
            None => self.finish(&mut out),
        }
        Ok(Some(out))
    }

    /// Appends what the next hop gets for a chunk.
    fn encode(&mut self, chunk: &[u8], out: &mut Vec<u8>) {
        if let Some(folder) = &mut self.folder {
            let (folded, rest) = folder.feed(chunk);
            self.stuffer.encode(&folded, out);
            self.stuffer.encode(rest, out);
        } else {
            self.stuffer.encode(chunk, out);
        }
    }

    /// Appends the bytes that were held back until the end of the message.
    fn finish(&mut self, out: &mut Vec<u8>) {
        self.has_ended = true;
        if let Some(folder) = &mut self.folder {
            self.stuffer.encode(&folder.finish(), out);
        }
        self.stuffer.finish(out);
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use base64::{Engine as _, prelude::BASE64_STANDARD};

    use super::*;

    /// Hands out a text in pieces of this size.
    struct Pieces(&'static [u8], usize);

    #[async_trait]
    impl BodySource for Pieces {
        async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
            let (piece, rest) = self.0.split_at(self.1.min(self.0.len()));
            self.0 = rest;
            Ok(Some(Bytes::from_static(piece)).filter(|piece| !piece.is_empty()))
        }
    }

    /// The key of RFC 8463, appendix A.
    fn ring() -> Arc<KeyRing> {
        let der = BASE64_STANDARD
            .decode("MC4CAQAwBQYDK2VwBCIEIJ1hsZ3v/VpguoRK9JLsLMREScVpezJpGXA7rAMcrn9g");
        let key =
            SigningKey::new("x.example".into(), "s".into(), "ed25519", &der.unwrap()).unwrap();
        Arc::new(KeyRing::new(vec![key]))
    }

    async fn signed(text: &'static [u8], size: usize, form: Form) -> String {
        signed_sharing(&mut Pieces(text, size), form, &SharedHash::default()).await
    }

    async fn signed_sharing(body: &mut Pieces, form: Form, shared: &SharedHash) -> String {
        let signer = Signer::Dkim("sub.x.example", &[]);
        let fields = sign(&ring(), signer, body, form, shared, UnixMs(5_000)).await.unwrap();
        String::from_utf8(fields.to_vec()).unwrap()
    }

    const MESSAGE: &[u8] =
        b"Received: x\r\nfrom: A <a@Sub.X.example>\r\nSubject: x\r\n y\r\n\r\na  b \r\n\r\n";

    #[tokio::test]
    async fn signature_does_not_depend_on_the_pieces() {
        let whole = signed(MESSAGE, 1_000, Form::default()).await;
        let unfolded = whole.replace("\r\n\t", " ");
        assert!(
            unfolded
                .contains(" d=x.example; s=s; t=5; h=From:From:Reply-To:Subject:Subject:To:Cc;")
        );
        assert!(whole.lines().all(|line| line.len() < 80), "{whole}");
        for size in 1..MESSAGE.len() {
            assert_eq!(signed(MESSAGE, size, Form::default()).await, whole);
        }
        let folding = Form { fold_long_lines: true, strip_nul: true };
        assert_eq!(signed(MESSAGE, 7, folding).await, whole);
    }

    #[tokio::test]
    async fn copies_with_other_headers_share_the_hash_of_each_form() {
        let first = b"From: a@x.example\r\nTo: a@y.example\r\n\r\nbody with a \0 in it\r\n";
        let second = b"From: a@x.example\r\nTo: b@y.example\r\n\r\nbody with a \0 in it\r\n";
        let shared = SharedHash::default();
        for form in [Form::default(), Form { strip_nul: true, fold_long_lines: false }] {
            signed_sharing(&mut Pieces(first, 4), form, &shared).await;
            let mut copy = Pieces(second, 4);
            assert_eq!(
                signed_sharing(&mut copy, form, &shared).await,
                signed(second, 4, form).await
            );
            assert!(!copy.0.is_empty(), "the body was read again");
        }
    }

    #[tokio::test]
    async fn only_domains_with_a_key_sign() {
        for domain in ["y.example", "example", "xx.example", ""] {
            let (mut body, form) = (Pieces(MESSAGE, 9), Form::default());
            let signer = Signer::Dkim(domain, &[]);
            let shared = SharedHash::default();
            let fields = sign(&ring(), signer, &mut body, form, &shared, UnixMs(0)).await;
            assert_eq!(fields.unwrap(), "");
        }
        assert!(signed(b"From: a@x.example\r\n", 9, Form::default()).await.contains("d=x.example"));
    }

    #[tokio::test]
    async fn blank_body_counts_as_empty() {
        let empty =
            BASE64_STANDARD.encode(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, b""));
        for text in [
            b"From: a@x.example\r\n\r\n".as_slice(),
            b"From: a@x.example\r\n\r\n\r\n",
            b"From: a@x.example\r\n\r\n \t\r\n \r\n",
        ] {
            let field = signed(text, 1_000, Form::default()).await;
            assert!(field.contains(&format!("bh={empty};")), "{field}");
        }
    }
}
