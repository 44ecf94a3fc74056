//! One copy of a queued message, for a transport or for the members of a list.
//!
//! A [`MessageCopy`] holds only the differences: new header fields, which precede or replace the
//! stored ones, and perhaps an edit of the body. A [`CopyReader`] applies them while it streams the
//! stored message.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use ppsw_mail::message::{
    Header, LongLineScan, MimeScan, SignatureScan,
    change::{Addition, AdditionError, BodyEdit, BodyEditor, LongLineSurvey, Shortened, Survey},
    header_and_body,
};
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, BodySource, QueuedMessage, Replica},
};

use super::rewriting::read_stored_header;

/// Bytes that are recoded before other tasks get their turn.
const BYTES_BETWEEN_YIELDS: usize = 64 * 1024;

/// How a copy differs from the stored message.
#[derive(Clone, Debug, Default)]
pub struct MessageCopy {
    /// The new header fields, which are sent before any stored bytes.
    pub fields: Bytes,
    /// The number of stored bytes that the fields replace.
    replaced_bytes: usize,
    body: Option<ChangedBody>,
    /// The SMTP client folds its long lines.
    pub folds_long_lines: bool,
}

/// How much a next hop needs short lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// Any sign of a signature, even in an attached message, prevents the change.
    UnlessSigned,
    /// The message had no signature of its own when it was submitted.
    Submitted,
    /// Even at the cost of a signature, or of a part that cannot be encoded.
    Always,
}

#[derive(Clone, Debug)]
struct ChangedBody {
    /// Each edit applies to the result of the one before it.
    edits: Vec<Arc<BodyEdit>>,
    /// The size of the body after the edits.
    size: u64,
}

impl MessageCopy {
    /// Describes a copy with another header. The stored body begins at `body_start`.
    pub fn with_header(mut header: Vec<u8>, body_start: usize) -> Self {
        header.extend_from_slice(b"\r\n");
        Self { fields: header.into(), replaced_bytes: body_start, ..Self::default() }
    }

    /// Puts other fields before these.
    pub fn with_fields_before(self, first: Bytes) -> Self {
        let fields =
            if self.fields.is_empty() { first } else { [first, self.fields].concat().into() };
        Self { fields, ..self }
    }

    /// Changes the header of a copy from [`Self::with_header`].
    pub(crate) fn edit_header(&mut self, edit: impl FnOnce(&mut Header)) {
        let mut header = Header::new(header_and_body(&self.fields).0.to_vec());
        edit(&mut header);
        self.fields = [header.as_bytes(), b"\r\n"].concat().into();
    }

    /// Adds a text to the body of a copy from [`Self::with_header`].
    ///
    /// The outer error means that the stored message cannot be read, and the inner one that the
    /// text cannot be added. Both leave the copy unchanged. On success, `Some` tells why one of the
    /// MIME alternatives lacks the text.
    pub async fn add_to_body(
        &mut self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        addition: Addition<'_>,
    ) -> Result<Result<Option<AdditionError>, AdditionError>, LogError> {
        let (header, _) = header_and_body(&self.fields);
        let old_body = Self { fields: Bytes::new(), ..self.clone() };

        // The first pass over the body finds its MIME structure.
        let mut scan = MimeScan::new(header);
        old_body.reader(replica, message).for_each(|chunk| scan.add(chunk)).await?;
        let mut survey = match Survey::new(&scan.finish(), addition) {
            Ok(survey) => survey,
            Err(obstacle) => return Ok(Err(obstacle)),
        };

        // The second pass examines the content, and yields the new header and the edit.
        old_body.reader(replica, message).for_each(|chunk| survey.add(chunk)).await?;
        let boundary = format!("=_{:032x}", rand::random::<u128>());
        let changed = match survey.finish(header, &boundary) {
            Ok(changed) => changed,
            Err(obstacle) => return Ok(Err(obstacle)),
        };

        self.apply(replica, message, changed.header, changed.body).await?;
        Ok(Ok(changed.omitted))
    }

    /// Takes a new header and a further edit of the body.
    async fn apply(
        &mut self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        header: Vec<u8>,
        edit: BodyEdit,
    ) -> Result<(), LogError> {
        let mut edits = self.body.as_ref().map(|body| body.edits.clone()).unwrap_or_default();
        edits.push(Arc::new(edit));
        // The next hop is told the size beforehand, and a new encoding can triple it.
        let mut size = 0;
        let body = Some(ChangedBody { edits: edits.clone(), size });
        let new_body = Self { fields: Bytes::new(), body, ..self.clone() };
        new_body.reader(replica, message).for_each(|chunk| size += chunk.len() as u64).await?;

        *self = Self::with_header(header, self.replaced_bytes);
        self.body = Some(ChangedBody { edits, size });
        Ok(())
    }

    /// Encodes the parts that have long lines, and has the SMTP client fold the remaining ones.
    /// The copy stays as it is if that would do harm which the `urgency` does not allow.
    pub async fn shorten_lines(
        &mut self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
        urgency: Urgency,
    ) -> Result<(), LogError> {
        let mut lines = LongLineScan::default();
        let mut reader = self.reader(replica, message);
        while let Some(chunk) = reader.next().await? {
            lines.add(&chunk);
        }
        if !lines.has_found {
            return Ok(());
        }
        if urgency == Urgency::UnlessSigned {
            let mut signatures = SignatureScan::default();
            self.reader(replica, message).for_each(|chunk| signatures.add(chunk)).await?;
            if signatures.has_found {
                return Ok(());
            }
        }

        let mut copy = self.clone();
        if !copy.replaces_header() {
            let (fields, body_start) =
                read_stored_header(BodyReader::new(Arc::clone(replica), message)).await?;
            copy = Self::with_header(fields, body_start);
        }
        let (header, _) = header_and_body(&copy.fields);
        let old_body = Self { fields: Bytes::new(), ..copy.clone() };
        let mut scan = MimeScan::new(header);
        old_body.reader(replica, message).for_each(|chunk| scan.add(chunk)).await?;
        let parts = scan.finish();
        let mut survey = LongLineSurvey::new(&parts);
        old_body.reader(replica, message).for_each(|chunk| survey.add(chunk)).await?;
        let Shortened { changed, does_harm } = survey.finish(header);

        if urgency != Urgency::Always && does_harm {
            return Ok(());
        }
        if !changed.body.is_empty() {
            copy.apply(replica, message, changed.header, changed.body).await?;
            *self = copy;
        }
        self.folds_long_lines = true;
        Ok(())
    }

    pub(crate) const fn replaces_header(&self) -> bool {
        self.replaced_bytes > 0
    }

    pub(crate) const fn changes_body(&self) -> bool {
        self.body.is_some()
    }

    pub fn size(&self, message: &QueuedMessage) -> u64 {
        let rest = match &self.body {
            Some(body) => body.size,
            None => message.size.saturating_sub(self.replaced_bytes as u64),
        };
        self.fields.len() as u64 + rest
    }

    pub fn reader(&self, replica: &Arc<Replica>, message: &QueuedMessage) -> CopyReader {
        let edits = self.body.iter().flat_map(|body| &body.edits);
        CopyReader {
            fields: self.fields.clone(),
            bytes_to_skip: self.replaced_bytes,
            stored: Some(BodyReader::new(Arc::clone(replica), message)),
            editors: edits.map(|edit| BodyEditor::new(Arc::clone(edit))).collect(),
        }
    }
}

/// The bytes of a copy. Its new fields come in one chunk.
pub struct CopyReader {
    fields: Bytes,
    bytes_to_skip: usize,
    /// The reader of the stored message, or `None` once it is exhausted.
    stored: Option<BodyReader>,
    editors: Vec<BodyEditor>,
}

impl CopyReader {
    async fn for_each(mut self, mut consume: impl FnMut(&[u8])) -> Result<(), LogError> {
        while let Some(bytes) = self.next().await? {
            for chunk in bytes.chunks(BYTES_BETWEEN_YIELDS) {
                consume(chunk);
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl BodySource for CopyReader {
    async fn next(&mut self) -> Result<Option<Bytes>, LogError> {
        if !self.fields.is_empty() {
            return Ok(Some(std::mem::take(&mut self.fields)));
        }
        let Some(stored) = &mut self.stored else { return Ok(None) };
        while let Some(mut bytes) = stored.next().await? {
            let skipped = self.bytes_to_skip.min(bytes.len());
            self.bytes_to_skip -= skipped;
            bytes.advance(skipped);
            for editor in &mut self.editors {
                bytes = editor.add(&bytes).into();
            }
            if !bytes.is_empty() {
                return Ok(Some(bytes));
            }
        }
        self.stored = None;
        let mut rest = Vec::new();
        for mut editor in self.editors.drain(..) {
            rest = editor.add(&rest);
            rest.extend(editor.finish());
        }
        Ok(if rest.is_empty() { None } else { Some(rest.into()) })
    }
}
