//! Writes the changed body while the original one is read.
//!
//! A first pass, the survey, has planned where the addition goes. [`BodyEditor`] copies everything
//! outside the planned text parts. Within each, a [`TextWriter`] decodes the content, inserts the
//! addition, and encodes it again.

use std::{ops::Range, sync::Arc};

use encoding_rs::Encoding as Charset;

use super::{
    addition::AdditionError,
    recode::{Decoder, Encoder},
};
use crate::message::transfer::Encoding;

/// A longer line of quoted-printable text is encoded again instead of being kept in memory.
const RAW_LINE_BYTES_MAX: usize = 64 * 1024;

/// A message with an addition.
#[derive(Debug)]
pub struct Changed {
    /// The new fields, without the empty line after them.
    pub header: Vec<u8>,
    pub body: BodyEdit,
    /// Why one form of the body, such as its HTML alternative, lacks the addition.
    pub omitted: Option<AdditionError>,
}

/// The changes to one body. They are valid only for the body that was surveyed.
#[derive(Debug, Default)]
pub struct BodyEdit {
    /// Bytes that go before the old body, if the addition is a part of its own.
    pub(super) before: Vec<u8>,
    /// The changes to text parts, in the order of the body.
    pub(super) texts: Vec<TextEdit>,
    /// Bytes that follow the old body, if the addition is a part of its own.
    pub(super) after: Vec<u8>,
}

impl BodyEdit {
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.before.is_empty() && self.texts.is_empty() && self.after.is_empty()
    }
}

/// The change to one text part.
#[derive(Debug)]
pub(super) struct TextEdit {
    /// The part's old header ends where its content begins. Both are offsets in the body.
    pub(super) header_start: usize,
    pub(super) content: Range<usize>,
    pub(super) new_header: Vec<u8>,
    pub(super) old_encoding: Encoding,
    pub(super) new_encoding: Encoding,
    /// Set if the text is converted to UTF-8.
    pub(super) old_charset: Option<&'static Charset>,
    /// The offset of the addition in the decoded text.
    pub(super) insert_at: usize,
    /// The addition in the character set of the new text, without a transfer encoding.
    pub(super) inserted: Vec<u8>,
    pub(super) base64_line_bytes: usize,
}

/// Applies a [`BodyEdit`] to a body that arrives in chunks.
pub struct BodyEditor {
    edit: Arc<BodyEdit>,
    /// The output that has not been returned yet.
    out: Vec<u8>,
    /// The number of bytes of the old body that were read.
    offset: usize,
    finished_text_count: usize,
    /// The writer for the text part that is being read, if there is one.
    writer: Option<TextWriter>,
}

impl BodyEditor {
    #[must_use]
    pub fn new(edit: Arc<BodyEdit>) -> Self {
        Self { out: edit.before.clone(), edit, offset: 0, finished_text_count: 0, writer: None }
    }

    /// Takes the next bytes of the old body, and returns the next ones of the new body, if any.
    pub fn add(&mut self, chunk: &[u8]) -> Vec<u8> {
        self.write(chunk, false);
        std::mem::take(&mut self.out)
    }

    /// Returns the rest of the new body.
    #[must_use]
    pub fn finish(mut self) -> Vec<u8> {
        self.write(&[], true);
        self.out.extend_from_slice(&self.edit.after);
        self.out
    }

    /// Copies a chunk to the output, and replaces the pieces of it that belong to changed texts.
    fn write(&mut self, chunk: &[u8], is_last: bool) {
        let start = self.offset;
        self.offset += chunk.len();
        let mut copied_up_to = start;
        while let Some(text) = self.edit.texts.get(self.finished_text_count) {
            self.out.extend_from_slice(overlap(chunk, start, copied_up_to..text.header_start));
            if self.offset < text.content.start {
                return;
            }
            let writer = self.writer.get_or_insert_with(|| TextWriter::begin(text, &mut self.out));
            let has_ended = is_last || self.offset >= text.content.end;
            let content = overlap(chunk, start, text.content.clone());
            writer.write(text, content, has_ended, &mut self.out);
            if !has_ended {
                return;
            }
            self.writer = None;
            self.finished_text_count += 1;
            copied_up_to = text.content.end;
        }
        self.out.extend_from_slice(overlap(chunk, start, copied_up_to..usize::MAX));
    }
}

/// Returns the bytes of a chunk that lie within a range of the body. The chunk begins at `offset`.
pub(super) fn overlap(chunk: &[u8], offset: usize, range: Range<usize>) -> &[u8] {
    let start = range.start.saturating_sub(offset);
    let end = range.end.saturating_sub(offset).min(chunk.len());
    chunk.get(start..end).unwrap_or_default()
}

/// Writes the content of one text part, with the addition inserted.
struct TextWriter {
    decoder: Decoder,
    encoder: Encoder,
    /// The number of decoded bytes still to come before the addition, until that is written.
    bytes_before_addition: Option<usize>,
    /// The text stays quoted-printable, so only the line with the addition needs to be encoded again.
    keeps_lines: bool,
    /// The beginning of the current line, as it was received.
    raw_line: Vec<u8>,
    /// Decoded bytes that have not been written yet.
    decoded: Vec<u8>,
    /// The current line is being encoded again.
    is_recoding: bool,
}

impl TextWriter {
    fn begin(text: &TextEdit, out: &mut Vec<u8>) -> Self {
        out.extend_from_slice(&text.new_header);
        let encodings = [text.old_encoding, text.new_encoding];
        Self {
            decoder: Decoder::new(text.old_encoding, text.old_charset),
            encoder: Encoder::new(text.new_encoding).with_base64_lines(text.base64_line_bytes),
            bytes_before_addition: Some(text.insert_at),
            // A text without an addition is changed for the sake of its long lines.
            keeps_lines: text.old_charset.is_none()
                && !text.inserted.is_empty()
                && encodings == [Encoding::QuotedPrintable; 2],
            raw_line: Vec::new(),
            decoded: Vec::new(),
            is_recoding: false,
        }
    }

    fn write(&mut self, text: &TextEdit, chunk: &[u8], is_last: bool, out: &mut Vec<u8>) {
        if !self.keeps_lines {
            self.decoded = self.decoder.decode(chunk, is_last);
            return self.recode(text, is_last, out);
        }
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.write_line(text, piece, false, out);
        }
        if is_last {
            self.write_line(text, &[], true, out);
        }
    }

    /// Takes a piece of one line of quoted-printable text.
    fn write_line(&mut self, text: &TextEdit, piece: &[u8], is_last: bool, out: &mut Vec<u8>) {
        let is_between_lines = self.raw_line.is_empty() && !self.is_recoding;
        // An addition between two lines changes neither, and all lines after it are just copied.
        if is_between_lines && self.bytes_before_addition == Some(0) {
            self.recode(text, true, out);
        }
        if is_between_lines && self.bytes_before_addition.is_none() {
            return out.extend_from_slice(piece);
        }

        self.raw_line.extend_from_slice(piece);
        self.decoded.extend(self.decoder.decode(piece, is_last));
        let has_ended = is_last || piece.ends_with(b"\n");
        self.is_recoding |= self.raw_line.len() > RAW_LINE_BYTES_MAX;
        if !has_ended && !self.is_recoding {
            return;
        }

        match self.bytes_before_addition {
            // The addition comes after this line, which is therefore copied unchanged.
            Some(at) if !self.is_recoding && !is_last && at >= self.decoded.len() => {
                self.bytes_before_addition = Some(at - self.decoded.len());
                self.decoded.clear();
                out.append(&mut self.raw_line);
            }
            _ => {
                self.raw_line.clear();
                self.is_recoding = !has_ended;
                self.recode(text, has_ended, out);
            }
        }
    }

    /// Encodes the decoded bytes, with the addition if it belongs among them. If `ends_line` is
    /// set, the encoder also writes its pending bytes and completes its line.
    fn recode(&mut self, text: &TextEdit, ends_line: bool, out: &mut Vec<u8>) {
        let mut decoded = std::mem::take(&mut self.decoded);
        match self.bytes_before_addition.take() {
            Some(at) if at <= decoded.len() => {
                decoded.splice(at..at, text.inserted.iter().copied());
            }
            Some(at) => self.bytes_before_addition = Some(at - decoded.len()),
            None => {}
        }
        self.encoder.encode(&decoded, ends_line, out);
    }
}
