//! Replacement bodies that filters send for a message.
//!
//! Each is streamed into the spool as a message of its own, so that memory never holds a whole
//! body. It takes the place of the original message if the rules agree.

use std::{collections::BTreeMap, fmt, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use ppsw_filter::NewBodies;
use ppsw_mail::{
    message::{
        LineFolder, MimeScan,
        change::{BodyEditor, LongLineSurvey, Shortened},
    },
    smtp::{ContentReader, LineEnds},
};
use ppsw_spool::queue::AcceptError;
use ppsw_sys::limits::COMMIT_DEADLINE;
use tokio::{sync::Mutex, time::timeout};

use super::intake::{Incoming, Intake, StoredBody};

/// Why a body cannot be read from the spool or written to it.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum BodyError {
    #[error("the policy has changed while the message arrived")]
    PolicyChanged,
    #[error("the message is not stored any more")]
    NotStored,
    #[error("{filter} has sent no body")]
    NotSent { filter: String },
    #[error("the spool does not answer")]
    TimedOut,
    #[error("{0}")]
    Spool(String),
}

impl From<AcceptError> for BodyError {
    fn from(error: AcceptError) -> Self {
        Self::Spool(error.to_string())
    }
}

/// [`NewBodies`] reports errors as text.
impl From<BodyError> for String {
    fn from(error: BodyError) -> Self {
        error.to_string()
    }
}

/// The new bodies of one message, by filter.
pub(super) struct ReplacementBodies {
    intake: Arc<dyn Intake>,
    /// Maximum size of a body.
    size_limit: u64,
    bodies_by_filter: Mutex<BTreeMap<String, NewBody>>,
}

/// A body on its way to the spool.
pub(super) struct NewBody {
    pub(super) writer: Box<dyn Incoming>,
    /// Normalises the line ends of the pieces that the filter sends.
    reader: ContentReader,
    pub(super) size: u64,
    pub(super) eight_bit: bool,
    pub(super) nul_count: u64,
    ends_with_crlf: bool,
}

impl ReplacementBodies {
    pub(super) fn new(intake: Arc<dyn Intake>, size_limit: u64) -> Self {
        Self { intake, size_limit, bodies_by_filter: Mutex::default() }
    }

    /// Returns the complete body that a filter has sent.
    pub(super) async fn take(&self, filter: &str) -> Result<NewBody, BodyError> {
        let body = self.bodies_by_filter.lock().await.remove(filter);
        let mut body = body.ok_or_else(|| BodyError::NotSent { filter: filter.to_owned() })?;
        body.end().await?;
        Ok(body)
    }

    /// Copies a body that is in the spool already.
    pub(super) async fn copy(&self, source: &dyn StoredBody) -> Result<NewBody, BodyError> {
        let mut copy = self.begin().await?;
        let mut part_number = 0;
        while let Some(part) = source.part(part_number).await.map_err(BodyError::Spool)? {
            copy.store(&part).await?;
            part_number += 1;
        }
        Ok(copy)
    }

    /// Returns the header and the body of a message after its long lines have been shortened, unless
    /// that would do harm.
    pub(super) async fn with_short_lines(
        &self,
        header: &[u8],
        source: &dyn StoredBody,
    ) -> Result<Option<(Vec<u8>, NewBody)>, BodyError> {
        let mut scan = MimeScan::new(header);
        let mut body = BodyParts::of(source);
        while let Some(part) = body.next().await? {
            scan.add(&part);
        }
        let mut survey = LongLineSurvey::new(&scan.finish());
        let mut body = BodyParts::of(source);
        while let Some(part) = body.next().await? {
            survey.add(&part);
        }
        let Shortened { changed, does_harm: false } = survey.finish(header) else {
            return Ok(None);
        };

        let mut editor = BodyEditor::new(Arc::new(changed.body));
        let mut folder = LineFolder::default();
        let mut copy = self.begin().await?;
        copy.store_folded(&mut folder, b"\r\n").await?;
        let mut body = BodyParts::of(source);
        while let Some(part) = body.next().await? {
            copy.store_folded(&mut folder, &editor.add(&part)).await?;
        }
        copy.store_folded(&mut folder, &editor.finish()).await?;
        copy.store(&folder.finish()).await?;
        Ok(Some((changed.header, copy)))
    }

    /// Begins an empty message in the spool.
    async fn begin(&self) -> Result<NewBody, BodyError> {
        let begun = timeout(COMMIT_DEADLINE, self.intake.begin()).await;
        let writer = begun.map_err(|_| BodyError::TimedOut)??;
        Ok(NewBody {
            writer,
            // Programs on this machine may end lines with LF alone.
            reader: ContentReader::chunks(LineEnds::Normalise),
            size: 0,
            eight_bit: false,
            nul_count: 0,
            ends_with_crlf: true,
        })
    }

    /// Completes the body that `filter` has sent, and returns it for other filters to read. Unlike
    /// [`Self::take`], this leaves the body in place.
    pub(super) async fn so_far(&self, filter: &str) -> Result<Arc<dyn StoredBody>, BodyError> {
        let mut bodies_by_filter = self.bodies_by_filter.lock().await;
        let body = bodies_by_filter.get_mut(filter);
        let body = body.ok_or_else(|| BodyError::NotSent { filter: filter.to_owned() })?;
        body.end().await?;
        Ok(body.writer.so_far().await?)
    }
}

impl fmt::Debug for ReplacementBodies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewMessages").finish_non_exhaustive()
    }
}

#[async_trait]
impl NewBodies for ReplacementBodies {
    async fn add(&self, filter: &str, piece: Bytes) -> Result<(), String> {
        let mut bodies_by_filter = self.bodies_by_filter.lock().await;
        if !bodies_by_filter.contains_key(filter) {
            let mut body = self.begin().await?;
            // The header is stored with the envelope, so the content begins at the empty line.
            let mut empty_line = Vec::new();
            body.reader.read(b"\r\n", &mut empty_line);
            body.store(&empty_line).await?;
            bodies_by_filter.insert(filter.to_owned(), body);
        }
        let Some(body) = bodies_by_filter.get_mut(filter) else { return Ok(()) };
        if body.size + piece.len() as u64 > self.size_limit {
            return Err(format!("the new body has more than {} bytes", self.size_limit));
        }
        let mut decoded = Vec::with_capacity(piece.len());
        body.reader.read(&piece, &mut decoded);
        Ok(body.store(&decoded).await?)
    }
}

impl NewBody {
    /// Stores what is left after the last piece. It is safe to call this more than once.
    async fn end(&mut self) -> Result<(), BodyError> {
        let mut rest = Vec::new();
        self.reader.finish(&mut rest);
        self.store(&rest).await?;
        if !self.ends_with_crlf {
            self.store(b"\r\n").await?;
        }
        Ok(())
    }

    async fn store_folded(
        &mut self,
        folder: &mut LineFolder,
        bytes: &[u8],
    ) -> Result<(), BodyError> {
        let (folded, rest) = folder.feed(bytes);
        self.store(&folded).await?;
        self.store(rest).await
    }

    async fn store(&mut self, bytes: &[u8]) -> Result<(), BodyError> {
        let Some(last) = bytes.last() else { return Ok(()) };
        self.ends_with_crlf = *last == b'\n';
        self.size += bytes.len() as u64;
        self.eight_bit |= !bytes.is_ascii();
        self.nul_count += memchr::memchr_iter(0, bytes).count() as u64;
        let written = timeout(COMMIT_DEADLINE, self.writer.write(bytes)).await;
        written.map_err(|_| BodyError::TimedOut)??;
        Ok(())
    }
}

/// Reads a stored body without the empty line at its start.
struct BodyParts<'a> {
    source: &'a dyn StoredBody,
    number: usize,
    bytes_to_skip: usize,
}

impl<'a> BodyParts<'a> {
    const fn of(source: &'a dyn StoredBody) -> Self {
        Self { source, number: 0, bytes_to_skip: b"\r\n".len() }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, BodyError> {
        // Other sessions get their turn, because the parts may all be in memory.
        tokio::task::yield_now().await;
        let part = self.source.part(self.number).await.map_err(BodyError::Spool)?;
        self.number += 1;
        Ok(part.map(|part| {
            let skipped = self.bytes_to_skip.min(part.len());
            self.bytes_to_skip -= skipped;
            part.slice(skipped..)
        }))
    }
}
