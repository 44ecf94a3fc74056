//! One copy of a queued message, for a transport or for the members of a list.
//!
//! A [`MessageCopy`] holds only the differences: new header fields, which precede or replace the
//! stored ones, and perhaps an edit of the body. A [`CopyReader`] applies them while it streams the
//! stored message.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use ppsw_client::traits::BodySource;
use ppsw_mail::message::{
    Header, LongLineScan, MimeScan, SignatureScan,
    change::{Addition, AdditionError, BodyEdit, BodyEditor, Survey},
    header_and_body,
};
use ppsw_spool::{
    log::LogError,
    queue::{BodyReader, QueuedMessage, Replica},
};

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
    pub(crate) folds_long_lines: bool,
}

#[derive(Clone, Debug)]
struct ChangedBody {
    edit: Arc<BodyEdit>,
    /// The size of the body after the edit.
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
        let stored_body = Self { replaced_bytes: self.replaced_bytes, ..Self::default() };

        // The first pass over the body finds its MIME structure.
        let mut scan = MimeScan::new(header);
        stored_body.reader(replica, message).for_each(|chunk| scan.add(chunk)).await?;
        let mut survey = match Survey::new(&scan.finish(), addition) {
            Ok(survey) => survey,
            Err(obstacle) => return Ok(Err(obstacle)),
        };

        // The second pass examines the content, and yields the new header and the edit.
        stored_body.reader(replica, message).for_each(|chunk| survey.add(chunk)).await?;
        let boundary = format!("=_{:032x}", rand::random::<u128>());
        let changed = match survey.finish(header, &boundary) {
            Ok(changed) => changed,
            Err(obstacle) => return Ok(Err(obstacle)),
        };

        // The third pass measures the edited body. The next hop is told the size beforehand, and a
        // new encoding can triple it.
        let edit = Arc::new(changed.body);
        let mut editor = BodyEditor::new(Arc::clone(&edit));
        let mut size = 0;
        let reader = stored_body.reader(replica, message);
        reader.for_each(|chunk| size += editor.add(chunk).len() as u64).await?;
        size += editor.finish().len() as u64;

        *self = Self::with_header(changed.header, self.replaced_bytes);
        self.body = Some(ChangedBody { edit, size });
        Ok(Ok(changed.omitted))
    }

    /// Whether the copy has long lines, and no signature that folding them could break.
    pub(crate) async fn is_foldable(
        &self,
        replica: &Arc<Replica>,
        message: &QueuedMessage,
    ) -> Result<bool, LogError> {
        let mut lines = LongLineScan::default();
        let mut reader = self.reader(replica, message);
        while let Some(chunk) = reader.next().await? {
            lines.add(&chunk);
        }
        if !lines.has_found {
            return Ok(false);
        }
        let mut signatures = SignatureScan::default();
        self.reader(replica, message).for_each(|chunk| signatures.add(chunk)).await?;
        Ok(!signatures.has_found)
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
        CopyReader {
            fields: self.fields.clone(),
            bytes_to_skip: self.replaced_bytes,
            stored: Some(BodyReader::new(Arc::clone(replica), message)),
            editor: self.body.as_ref().map(|it| Box::new(BodyEditor::new(Arc::clone(&it.edit)))),
        }
    }
}

/// The bytes of a copy. Its new fields come in one chunk.
pub struct CopyReader {
    fields: Bytes,
    bytes_to_skip: usize,
    /// The reader of the stored message, or `None` once it is exhausted.
    stored: Option<BodyReader>,
    editor: Option<Box<BodyEditor>>,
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
            if let Some(editor) = &mut self.editor {
                bytes = editor.add(&bytes).into();
            }
            if !bytes.is_empty() {
                return Ok(Some(bytes));
            }
        }
        self.stored = None;
        let rest = self.editor.take().map(|editor| editor.finish()).unwrap_or_default();
        Ok(if rest.is_empty() { None } else { Some(rest.into()) })
    }
}
