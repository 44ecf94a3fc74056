//! Makes the signature fields of a message.

use std::{fmt::Write as _, iter, sync::Arc};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use mail_auth::dkim::Canonicalization;
use ppsw_control::{dkim::SigningKey, state::canonical_address};
use ppsw_mail::message::{LineFolder, field_values, fields, mailboxes, name_and_value};
use ppsw_spool::{env::UnixMs, log::LogError};

use super::{
    KeyRing,
    seal::{has_results, seal},
};
use crate::{
    blocking,
    client::{dot::DotStuffer, traits::BodySource},
    dmarc::BodyHashes,
    limits::{HEADER_BYTES_MAX, LONG_HEADER_BYTES},
};

/// Whether a field is named once more than it occurs, so that nobody can add another one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sealed {
    Always,
    /// Only if there is one: the next hop may add a missing one.
    Present,
    /// Mailing lists may add them.
    Never,
}

/// The fields that are signed (RFC 6376 §5.4.1).
const SIGNED: [(&str, Sealed); 20] = [
    ("From", Sealed::Always),
    ("Reply-To", Sealed::Always),
    ("Subject", Sealed::Always),
    ("To", Sealed::Always),
    ("Cc", Sealed::Always),
    ("Date", Sealed::Present),
    ("Message-ID", Sealed::Present),
    ("MIME-Version", Sealed::Present),
    ("Content-Type", Sealed::Present),
    ("Content-Transfer-Encoding", Sealed::Present),
    ("In-Reply-To", Sealed::Never),
    ("References", Sealed::Never),
    ("List-Id", Sealed::Never),
    ("List-Help", Sealed::Never),
    ("List-Unsubscribe", Sealed::Never),
    ("List-Unsubscribe-Post", Sealed::Never),
    ("List-Subscribe", Sealed::Never),
    ("List-Post", Sealed::Never),
    ("List-Owner", Sealed::Never),
    ("List-Archive", Sealed::Never),
];

/// Width of the lines of a signature.
const LINE_BYTES: usize = 72;

/// Signer of a message.
#[derive(Clone, Copy)]
pub(crate) enum Signer<'a> {
    /// The domain of the author, if it has a key and the policy agrees.
    Author(&'a (dyn Fn(&str) -> bool + Sync)),
    /// This domain of ours, whoever the author is.
    Domain(&'a str),
    /// This domain of ours, which forwards the message (ARC).
    Forwarder(&'a str),
}

/// How a transport changes the content of a message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Form {
    pub(crate) strip_nul: bool,
    pub(crate) fold_long_lines: bool,
}

/// The content as it goes to the next hop.
struct Wire {
    folder: Option<LineFolder>,
    stuffer: DotStuffer,
}

/// A message that is being read.
struct Reading {
    header: Vec<u8>,
    /// Set when the header is complete, and there is a key for its author.
    body: Option<BodyHashes>,
}

/// Reads a message, and returns the fields that sign it. They come before all others. Empty if there
/// is no key for the domain of the signer, or the policy does not want a signature.
pub(crate) async fn sign(
    ring: &Arc<KeyRing>,
    signer: Signer<'_>,
    body: &mut dyn BodySource,
    form: Form,
    now: UnixMs,
) -> Result<Bytes, LogError> {
    let mut wire = Wire::new(form);
    let mut reading = Reading { header: Vec::new(), body: None };
    let mut domain = String::new();
    // For a seal: the first piece, which consists of the fields that this cluster has added.
    let mut added = None;
    loop {
        let chunk = body.next().await?;
        let bytes = wire.encode(chunk.as_deref());
        if matches!(signer, Signer::Forwarder(_)) && added.is_none() {
            if !has_results(&bytes) {
                return Ok(Bytes::new());
            }
            added = Some(bytes.clone());
        }
        if let Some(hashes) = &mut reading.body {
            hashes.add(&bytes).await;
        } else {
            let seen = reading.header.len().saturating_sub(3);
            reading.header.extend_from_slice(&bytes);
            let end = header_end(&reading.header, seen);
            // A message without an empty line has no body.
            if end.is_none() && chunk.is_some() {
                if reading.header.len() > HEADER_BYTES_MAX {
                    return Ok(Bytes::new());
                }
                continue;
            }
            let rest = reading.header.split_off(end.unwrap_or(reading.header.len()));
            let is_wanted = match signer {
                Signer::Author(wanted) => {
                    let header = std::mem::take(&mut reading.header);
                    let is_long = header.len() > LONG_HEADER_BYTES;
                    let read = move || (author_domain(&header).unwrap_or_default(), header);
                    (domain, reading.header) = blocking::run_if(is_long, read).await;
                    wanted(&domain)
                }
                Signer::Domain(own) | Signer::Forwarder(own) => {
                    own.clone_into(&mut domain);
                    true
                }
            };
            if ring.of(&domain).is_empty() || !is_wanted {
                return Ok(Bytes::new());
            }
            let mut hashes = BodyHashes::for_signing();
            hashes.add(&rest).await;
            reading.body = Some(hashes);
        }
        if chunk.is_none() {
            break;
        }
    }
    let hash = reading.body.map(BodyHashes::finish_signing).unwrap_or_default();
    let (ring, header) = (Arc::clone(ring), reading.header);
    // An RSA signature takes a millisecond or more.
    let made = blocking::run_at_once(move || {
        let mut keys = ring.of(&domain).iter();
        if let Some(added) = added {
            // RFC 8617 §4.1 knows no other algorithm.
            let key = keys.find(|key| key.algorithm() == "rsa-sha256");
            return key.map_or(Ok(String::new()), |key| seal(key, &header, &added, &hash, now));
        }
        let signed = |key| signature(("DKIM-Signature", "v=1"), key, &header, &hash, now);
        keys.map(signed).collect::<Result<String, String>>()
    });
    match made.await {
        Ok(fields) => Ok(fields.into()),
        Err(error) => {
            tracing::warn!("a message goes on without a signature: {error}");
            Ok(Bytes::new())
        }
    }
}

impl Wire {
    fn new(form: Form) -> Self {
        Self {
            folder: form.fold_long_lines.then(LineFolder::default),
            stuffer: DotStuffer::undotted(form.strip_nul),
        }
    }

    /// Returns what the next hop gets for a chunk; `None` is the end.
    fn encode(&mut self, chunk: Option<&[u8]>) -> Vec<u8> {
        let mut out = Vec::new();
        match (&mut self.folder, chunk) {
            (Some(folder), Some(chunk)) => {
                let (made, rest) = folder.feed(chunk);
                self.stuffer.encode(&made, &mut out);
                self.stuffer.encode(rest, &mut out);
            }
            (Some(folder), None) => self.stuffer.encode(&folder.finish(), &mut out),
            (None, Some(chunk)) => self.stuffer.encode(chunk, &mut out),
            (None, None) => {}
        }
        if chunk.is_none() {
            self.stuffer.finish(&mut out);
        }
        out
    }
}

/// Returns the end of the empty line after the header, searching from `from`.
fn header_end(text: &[u8], from: usize) -> Option<usize> {
    if text.starts_with(b"\r\n") {
        return Some(2);
    }
    let found = memchr::memmem::find(text.get(from..)?, b"\r\n\r\n")?;
    Some(from + found + 4)
}

/// Returns the domain of the first address in `From`.
fn author_domain(header: &[u8]) -> Option<String> {
    let mut authors = field_values(header, "From").flat_map(mailboxes);
    let address = &authors.find_map(|author| author.address)?.to_lowercase();
    let domain = canonical_address(address).rsplit_once('@')?.1.to_ascii_lowercase();
    Some(domain)
}

/// Makes one field. It has this name, and begins with this tag.
pub(super) fn signature(
    (name, tag): (&str, &str),
    key: &SigningKey,
    header: &[u8],
    body_hash: &[u8],
    now: UnixMs,
) -> Result<String, String> {
    let all: Vec<(&[u8], &[u8])> =
        fields(header).into_iter().filter_map(|at| name_and_value(header.get(at)?)).collect();
    let (mut names, mut signed) = (Vec::new(), Vec::new());
    for (wanted, sealed) in SIGNED {
        let is_same = |(other, _): &&(&[u8], &[u8])| other.eq_ignore_ascii_case(wanted.as_bytes());
        let before = names.len();
        // The last one comes first (RFC 6376 §5.4.2).
        for field in all.iter().rev().filter(is_same) {
            names.push(wanted);
            signed.push(*field);
        }
        let found = names.len() > before;
        if sealed == Sealed::Always || found && sealed == Sealed::Present {
            names.push(wanted);
        }
    }
    let mut value = format!(
        "{tag}; a={}; c=relaxed/relaxed; d={};\r\n\ts={}; t={};\r\n\th=",
        key.algorithm(),
        key.domain,
        key.selector,
        now.0 / 1000
    );
    let mut width = 0;
    for (number, signed) in names.iter().enumerate() {
        width += signed.len() + 1;
        if width > LINE_BYTES {
            value.push_str("\r\n\t ");
            width = signed.len() + 1;
        }
        let colon = if number + 1 < names.len() { ":" } else { ";" };
        _ = write!(value, "{signed}{colon}");
    }
    _ = write!(value, "\r\n\tbh={};\r\n\tb=", BASE64_STANDARD.encode(body_hash));
    let mut text = Vec::new();
    for field in signed {
        Canonicalization::Relaxed.canonicalize_headers(iter::once(field), &mut text);
        text.extend_from_slice(b"\r\n");
    }
    // The signature field itself has no line end here (RFC 6376 §3.7).
    let own: (&[u8], &[u8]) = (name.as_bytes(), value.as_bytes());
    Canonicalization::Relaxed.canonicalize_headers(iter::once(own), &mut text);
    fold(&BASE64_STANDARD.encode(key.sign(&text)?), &mut value);
    Ok(format!("{name}: {value}\r\n"))
}

/// Adds a signature in several lines.
pub(super) fn fold(made: &str, value: &mut String) {
    for (number, line) in made.as_bytes().chunks(LINE_BYTES).enumerate() {
        let fold = if number == 0 { "" } else { "\r\n\t " };
        _ = write!(value, "{fold}{}", String::from_utf8_lossy(line));
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;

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
        let wanted = |domain: &str| domain != "no.x.example";
        let mut body = Pieces(text, size);
        let signer = Signer::Author(&wanted);
        let fields = sign(&ring(), signer, &mut body, form, UnixMs(5_000)).await.unwrap();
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
    async fn only_mail_of_authors_with_a_key_is_signed() {
        for unsigned in [
            b"From: a@y.example\r\n\r\nx\r\n".as_slice(),
            b"From: a@no.x.example\r\n\r\nx\r\n",
            b"From: a@example\r\n\r\nx\r\n",
            b"Subject: x\r\n\r\nFrom: a@x.example\r\n",
            b"\r\nx\r\n",
            b"",
        ] {
            assert_eq!(signed(unsigned, 9, Form::default()).await, "");
        }
        assert!(signed(b"From: a@x.example\r\n", 9, Form::default()).await.contains("d=x.example"));
    }

    #[tokio::test]
    async fn blank_body_counts_as_empty() {
        let empty = BASE64_STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, b""));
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
