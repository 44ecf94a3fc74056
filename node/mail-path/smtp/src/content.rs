//! The content of one message on its way from the connection to the spool. Memory holds the header,
//! whose size is limited, and one buffer of received bytes, but never the whole body.
//!
//! [`Content::feed`] removes dot-stuffing, and collects bytes until the header is complete. That is
//! then edited and stored, and the body streams to the spool behind it. If rules *inspect* the
//! message, the header is held back so that they can change it, and the body is hashed and scanned
//! on its way.
//!
//! After a [`Failure`], the rest is read and discarded, because SMTP allows no reply before the end
//! of the content or of its chunk.

use std::sync::Arc;

use ppsw_mail::{
    message::{HeaderEnd, HeaderScan, LongLineScan, MimeScan, scan_header},
    smtp::{
        ContentReader,
        reply::{self, Reply},
    },
};
use ppsw_policy::{
    Configuration, PartReader,
    transaction::{EditedHeader, ExceededLimit, HEADER_BYTES_MAX, HeaderEditor},
};
use ppsw_sign_and_verify::verify::{BodyHashes, Original};
use ppsw_spool::queue::AcceptError;
use ppsw_sys::{
    blocking,
    limits::{COMMIT_DEADLINE, LONG_HEADER_BYTES},
};
use tokio::time::timeout;

use super::{
    filtering::Filtering,
    intake::{Incoming, StoredBody},
    new_body::{BodyError, NewBody},
};

/// How much of the received bytes is searched for the end of the header at once. Most headers need
/// three such pieces or fewer.
const HEADER_CHUNK_BYTES: usize = 1024;

/// Why a message cannot be accepted, as far as this is known before its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    Limit(ExceededLimit),
    BareLineEnd,
    /// The spool has no space.
    NoSpace,
    /// Any other error of the spool, as a text for the log.
    Spool(String),
}

impl Failure {
    pub(super) fn reply(&self) -> Reply {
        match self {
            Self::Limit(limit) => limit.reply(),
            Self::BareLineEnd => Reply::new(
                550,
                reply::BARE_LINE_END,
                "Message has a bare CR or LF; lines must end with CRLF (RFC 5321 2.3.8)",
            ),
            Self::NoSpace => Reply::new(452, reply::SPOOL_FULL, "Spool is full, try again later"),
            Self::Spool(_) => Reply::new(
                451,
                reply::SYSTEM_LATER,
                "Message cannot be stored now, try again later",
            ),
        }
    }
}

impl From<AcceptError> for Failure {
    fn from(error: AcceptError) -> Self {
        match error {
            AcceptError::NoSpace => Self::NoSpace,
            error => Self::Spool(error.to_string()),
        }
    }
}

/// Parts of a message that are kept because rules inspect them after its end.
pub(super) struct Inspected {
    /// The header before our edits and the hashes of the body, for verifying signatures.
    pub(super) original: Original,
    /// The header ends at a malformed line, or at a bare line feed.
    ///
    /// The server before us may then have seen further fields, which we take for part of the body.
    /// The condition `single-header` must not trust a field just because we found it only once.
    pub(super) is_header_broken: bool,
    /// Set if rules need the parts of the message.
    pub(super) parts: Option<MimeScan>,
    pub(super) filtering: Filtering,
}

impl Inspected {
    /// Takes the next bytes of the body as it came.
    async fn add(&mut self, bytes: &[u8]) {
        self.original.body.add(bytes).await;
        if let Some(parts) = &mut self.parts {
            parts.add(bytes);
        }
    }
}

/// Reads and checks one message, and passes it on to the spool.
pub(super) struct Content {
    reader: ContentReader,
    /// `None` after a failure: the rest of the message is discarded.
    writer: Option<Box<dyn Incoming>>,
    /// Looks for the end of the header.
    header_scan: HeaderScan,
    /// The bytes that were collected before the end of the header was found.
    header: Vec<u8>,
    /// The buffer that [`Self::feed`] reuses for the output of the reader.
    decoded: Vec<u8>,
    /// Edits the header once it is complete. It is `Some` only while the header is being collected.
    editor: Option<HeaderEditor<Arc<Configuration>>>,
    /// Present if rules inspect the message. It moves into `inspected` at the end of the header.
    filtering: Option<Filtering>,
    /// Present from the end of the header on, if rules inspect the message.
    pub(super) inspected: Option<Inspected>,
    /// The maximum size of the content, in bytes.
    limit: u64,
    /// Bytes received, before decoding.
    received_bytes: u64,
    failure: Option<Failure>,
    ends_with_crlf: bool,
    /// The number of decoded bytes. After [`Self::finish`], it is the number of stored bytes.
    pub(super) size: u64,
    /// The number of bytes that were written to the spool.
    stored_bytes: u64,
    pub(super) nul_count: u64,
    pub(super) eight_bit: bool,
    pub(super) long_lines: LongLineScan,
    /// If rules inspect the message, its fields stay here. The spool then gets them with the
    /// envelope, so that rules can still change them.
    pub(super) edited: EditedHeader,
}

impl Content {
    /// `limit` is the maximum size in bytes. `filtering` is set if rules inspect the message.
    pub(super) fn new(
        reader: ContentReader,
        writer: Box<dyn Incoming>,
        editor: HeaderEditor<Arc<Configuration>>,
        filtering: Option<Filtering>,
        limit: u64,
    ) -> Self {
        Self {
            reader,
            writer: Some(writer),
            header_scan: HeaderScan::default(),
            header: Vec::new(),
            decoded: Vec::new(),
            editor: Some(editor),
            filtering,
            inspected: None,
            limit,
            received_bytes: 0,
            failure: None,
            ends_with_crlf: true,
            size: 0,
            stored_bytes: 0,
            nul_count: 0,
            eight_bit: false,
            long_lines: LongLineScan::default(),
            edited: EditedHeader::default(),
        }
    }

    /// Takes the part of `input` that belongs to the message, and returns its length.
    pub(super) async fn feed(&mut self, input: &[u8]) -> usize {
        let mut decoded = std::mem::take(&mut self.decoded);
        decoded.clear();
        let consumed = self.reader.read(input, &mut decoded);
        self.received_bytes = self.received_bytes.saturating_add(consumed as u64);
        self.add_decoded(&decoded).await;
        self.decoded = decoded;
        consumed
    }

    /// Frees the buffer that [`Self::feed`] reuses.
    pub(super) fn shrink(&mut self) {
        self.decoded = Vec::new();
    }

    /// Whether the final dot was read (DATA).
    pub(super) fn ended(&self) -> bool {
        self.reader.ended()
    }

    /// Whether the client is so far beyond the limit that reading on is a waste.
    ///
    /// A message that is only somewhat too large is read to its end, so that the session can go on
    /// after the refusal. At a little over twice the limit, the session is closed instead.
    pub(super) fn is_far_over_limit(&self) -> bool {
        self.received_bytes > self.limit.saturating_mul(2).saturating_add(HEADER_BYTES_MAX as u64)
    }

    /// Whether a bare CR or LF was tolerated and converted, instead of causing a refusal.
    pub(super) fn was_normalised(&self) -> bool {
        self.reader.has_bare_line_ends() && !self.reader.is_refused()
    }

    pub(super) fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// Ends the content. Afterwards the writer from [`Self::take_writer`] has everything but the
    /// envelope.
    pub(super) async fn finish(&mut self) {
        let mut rest = Vec::new();
        self.reader.finish(&mut rest);
        self.add_decoded(&rest).await;
        if !self.ends_with_crlf {
            // A message sent with BDAT need not end with CRLF (RFC 3030 §4.1). We may have to relay
            // it with DATA, where the final dot must begin a line, so the last line is completed.
            self.add_decoded(b"\r\n").await;
        }
        // If the header has not ended yet, the message has no body.
        if self.editor.is_some() {
            let end = HeaderEnd { fields: self.header.len(), separator_missing: false };
            self.end_header(end).await;
        }
        self.size = self.stored_bytes;
        if self.reader.is_refused() {
            self.fail(Failure::BareLineEnd).await;
        }
    }

    /// Replaces the content that the spool has got by a new body.
    pub(super) async fn replace_body(&mut self, body: NewBody) {
        let NewBody { writer, size, eight_bit, nul_count, .. } = body;
        self.size = size;
        self.eight_bit = eight_bit;
        self.nul_count = nul_count;
        if let Some(old_writer) = self.writer.replace(writer) {
            old_writer.abort().await;
        }
    }

    /// Returns the stored body, for the filters that rules may call.
    ///
    /// If the policy needed no filters when the content began, this returns `PolicyChanged`. That
    /// does not fail the message: the caller keeps the error in place of the body, and it matters
    /// only if a newer policy calls a filter after all.
    pub(super) async fn body_for_filters(&mut self) -> Result<Arc<dyn StoredBody>, BodyError> {
        let inspected = self.inspected.as_ref();
        if inspected.is_some_and(|inspected| inspected.filtering.has_filters()) {
            self.so_far().await
        } else {
            Err(BodyError::PolicyChanged)
        }
    }

    /// Returns everything that the spool has got.
    pub(super) async fn so_far(&mut self) -> Result<Arc<dyn StoredBody>, BodyError> {
        match &mut self.writer {
            Some(writer) => Ok(writer.so_far().await?),
            None => Err(BodyError::NotStored),
        }
    }

    /// Returns the writer, unless the message failed.
    pub(super) fn take_writer(&mut self) -> Option<Box<dyn Incoming>> {
        self.writer.take()
    }

    /// Aborts the message.
    pub(super) async fn abort(&mut self) {
        self.header = Vec::new();
        self.edited.fields = Vec::new();
        self.filtering = None;
        self.inspected = None;
        if let Some(writer) = self.writer.take() {
            writer.abort().await;
        }
    }

    /// Counts decoded bytes, and adds them to the header or the body.
    async fn add_decoded(&mut self, bytes: &[u8]) {
        let Some(last) = bytes.last() else { return };
        // The reader returns a LF only after a CR.
        self.ends_with_crlf = *last == b'\n';
        self.size = self.size.saturating_add(bytes.len() as u64);
        self.nul_count += memchr::memchr_iter(0, bytes).count() as u64;
        self.eight_bit = self.eight_bit || !bytes.is_ascii();
        if self.failure.is_some() {
            return;
        }
        if self.size > self.limit {
            return self.fail(Failure::Limit(ExceededLimit::Size)).await;
        }

        let mut rest = bytes;
        // The loop collects the header, and stops once `end_header` has taken the editor.
        while self.editor.is_some() {
            if rest.is_empty() {
                return;
            }
            // Small chunks avoid copying much of the body into the header buffer.
            let (chunk, after_chunk) = rest.split_at(rest.len().min(HEADER_CHUNK_BYTES));
            self.header.extend_from_slice(chunk);
            rest = after_chunk;
            match self.header_scan.end(&self.header) {
                Some(end) => self.end_header(end).await,
                None if self.header.len() > HEADER_BYTES_MAX => {
                    self.fail(Failure::Limit(ExceededLimit::HeaderSize)).await;
                }
                None => {}
            }
            if self.failure.is_some() {
                return;
            }
        }
        self.add_body(rest).await;
    }

    /// Handles the complete header: reads and edits its fields, and passes on everything that has
    /// arrived.
    async fn end_header(&mut self, end: HeaderEnd) {
        let Some(editor) = self.editor.take() else { return };
        if end.fields > HEADER_BYTES_MAX {
            return self.fail(Failure::Limit(ExceededLimit::HeaderSize)).await;
        }

        let mut fields = std::mem::take(&mut self.header);
        let body = fields.split_off(end.fields);
        let is_long = fields.len() > LONG_HEADER_BYTES;
        let is_inspected = self.filtering.is_some();
        let part_reader = self.filtering.as_ref().and_then(Filtering::part_reader);
        let ProcessedHeader { edited, original, parts } = blocking::run_if(is_long, move || {
            process_header(fields, editor, is_inspected, part_reader)
        })
        .await;
        self.edited = edited;
        if let Some(limit) = ExceededLimit::of_header(&self.edited.facts) {
            return self.fail(Failure::Limit(limit)).await;
        }

        // The header is held back if rules may still change it, and is stored now otherwise.
        if let Some((filtering, original)) = self.filtering.take().zip(original) {
            let is_header_broken = end.separator_missing || self.reader.may_have_cut_header();
            self.inspected = Some(Inspected { original, is_header_broken, parts, filtering });
        } else {
            let fields = std::mem::take(&mut self.edited.fields);
            self.store(&fields).await;
        }

        // The header ended at a line that is not a field, so we insert the missing empty line.
        // Otherwise `body` already begins with that CRLF, unless the message has no body at all.
        if end.separator_missing {
            self.store_body(b"\r\n").await;
        }
        if let Some(inspected) = &mut self.inspected {
            // The empty line after the header is not part of the body.
            let separator_length = if end.separator_missing { 0 } else { body.len().min(2) };
            inspected.add(&body[separator_length..]).await;
        }
        self.store_body(&body).await;
    }

    async fn add_body(&mut self, bytes: &[u8]) {
        if let Some(inspected) = &mut self.inspected {
            inspected.add(bytes).await;
        }
        self.store_body(bytes).await;
    }

    /// Passes bytes of the body on to the spool, and notes whether they need the fix-up of long lines.
    async fn store_body(&mut self, bytes: &[u8]) {
        if self.edited.wants_short_lines {
            self.long_lines.add(bytes);
        }
        self.store(bytes).await;
    }

    async fn store(&mut self, bytes: &[u8]) {
        if bytes.is_empty() || self.failure.is_some() {
            return;
        }
        let Some(writer) = &mut self.writer else { return };
        self.stored_bytes += bytes.len() as u64;
        match timeout(COMMIT_DEADLINE, writer.write(bytes)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.fail(error.into()).await,
            Err(_) => self.fail(AcceptError::NoMajority.into()).await,
        }
    }

    /// Remembers the first failure, which the client is told, and aborts the message in the spool
    /// at once.
    pub(super) async fn fail(&mut self, failure: Failure) {
        if self.failure.is_none() {
            self.failure = Some(failure);
        }
        self.abort().await;
    }
}

/// The edited header, and the state with which the inspection of the body begins.
struct ProcessedHeader {
    edited: EditedHeader,
    original: Option<Original>,
    parts: Option<MimeScan>,
}

/// Scans and edits a complete header. For a long header, this is too slow for the event loop.
fn process_header(
    fields: Vec<u8>,
    editor: HeaderEditor<Arc<Configuration>>,
    is_inspected: bool,
    part_reader: Option<PartReader>,
) -> ProcessedHeader {
    let facts = scan_header(&fields);
    let mut original = None;
    if is_inspected {
        original = Some(Original {
            header: fields.clone(),
            authors: facts.authors.clone(),
            body: BodyHashes::for_header(&fields),
        });
    }
    let parts = part_reader.map(|begin| begin(&fields));
    ProcessedHeader { edited: editor.edit(fields, facts), original, parts }
}

#[cfg(test)]
#[path = "content_tests.rs"]
mod tests;
