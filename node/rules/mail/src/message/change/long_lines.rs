//! Shortens the lines of a body by giving their parts a transfer encoding, so that a reader decodes
//! the same bytes as before. All other parts stay as they are.
//!
//! The long lines that remain are in headers, in Base64, or between parts. The
//! [`LineFolder`] can break those without harm.

use std::ops::Range;

use super::{
    editor::{BodyEdit, Changed, TextEdit, overlap},
    recode::{densest_encoding, relabelled},
};
use crate::message::{LineFolder, LongLineScan, Part, Parts, header_and_body, transfer::Encoding};

/// Finds the parts with long lines in a body that arrives in chunks.
pub struct LongLineSurvey {
    leaves: Vec<Leaf>,
    /// The number of leaves that have been read to their end.
    finished_count: usize,
    offset: usize,
}

/// The plan for a body with long lines.
pub struct Shortened {
    pub changed: Changed,
    /// A long line is in a signed part, or in one that cannot be encoded and would be folded.
    pub does_harm: bool,
}

struct Leaf {
    header_start: usize,
    header: Vec<u8>,
    content: Range<usize>,
    encoding: Encoding,
    /// Its header is that of the whole message.
    is_root: bool,
    /// Its header is that of a message, and so needs `MIME-Version`.
    is_message: bool,
    is_faulty: bool,
    is_signed: bool,
    lines: LongLineScan,
    bytes: usize,
    non_ascii_bytes: usize,
}

/// The longest header of a part that is changed.
const HEADER_BYTES_MAX: usize = 64 * 1024;

impl LongLineSurvey {
    #[must_use]
    pub fn new(parts: &Parts) -> Self {
        // The offsets within an encoded message are those of its decoded form.
        let is_plain = |part: &&Part| {
            containers_of(parts, part).all(|it| it.body.encoding == Encoding::Identity)
                // This part consists of fields, and must not be encoded (RFC 3464 §2.1).
                && part.content_type != "message/delivery-status"
        };
        let leaves = parts.list.iter().filter(is_plain).map(|part| Leaf::new(parts, part));
        Self { leaves: leaves.collect(), finished_count: 0, offset: 0 }
    }

    /// Takes the next bytes of the body.
    pub fn add(&mut self, chunk: &[u8]) {
        let start = self.offset;
        self.offset += chunk.len();
        for leaf in &mut self.leaves[self.finished_count..] {
            if leaf.header_start >= self.offset {
                break;
            }
            leaf.add(chunk, start);
        }
        let open = self.leaves[self.finished_count..].iter();
        self.finished_count += open.take_while(|leaf| leaf.content.end <= self.offset).count();
    }

    #[must_use]
    pub fn finish(self, header: &[u8]) -> Shortened {
        let mut header = header.to_vec();
        let mut body = BodyEdit::default();
        let mut does_harm = false;
        for leaf in self.leaves {
            let has_long_lines = leaf.lines.has_found && leaf.encoding != Encoding::Base64;
            let (fields, rest) = header_and_body(&leaf.header);
            let overlaps = body.texts.last().is_some_and(|it| it.content.end > leaf.header_start);
            let is_faulty = leaf.is_faulty || overlaps || !rest.is_empty();
            does_harm |=
                leaf.is_signed && (leaf.lines.has_found || LongLineScan::finds_one_in(fields));
            if has_long_lines && is_faulty {
                does_harm = true;
            } else if has_long_lines && leaf.is_root {
                header = relabelled(&header, leaf.new_encoding(), true);
                body.texts.push(leaf.edit(Vec::new()));
            } else if has_long_lines {
                let fields = relabelled(fields, leaf.new_encoding(), leaf.is_message);
                body.texts.push(leaf.edit(folded_header(&fields)));
            } else if !is_faulty && LongLineScan::finds_one_in(fields) {
                // Only the header is replaced.
                let content = leaf.content.start..leaf.content.start;
                body.texts.push(TextEdit { content, ..leaf.edit(folded_header(fields)) });
            }
        }
        Shortened { changed: Changed { header, body, omitted: None }, does_harm }
    }
}

impl Leaf {
    fn new(parts: &Parts, part: &Part) -> Self {
        let body = &part.body;
        // The line break before a boundary belongs to that boundary (RFC 2046 §5.1.1).
        let end = body.end.map_or(usize::MAX, |end| end.saturating_sub(2).max(body.start));
        let parent = containers_of(parts, part).next();
        Self {
            header_start: body.header_start,
            header: Vec::new(),
            content: body.start..end,
            // Readers show the bytes as they are if the label is wrong, such as `8-bit`.
            encoding: if body.encoding == Encoding::Unknown {
                Encoding::Identity
            } else {
                body.encoding
            },
            is_signed: containers_of(parts, part).any(|it| it.content_type == "multipart/signed"),
            is_root: parent.is_none(),
            is_message: parent.is_none_or(|it| it.content_type.starts_with("message/")),
            // With two types, a part may be both a leaf and a container.
            is_faulty: body.fault.is_some()
                && parts.containers.iter().any(|it| it.body.start == body.start)
                || body.end.is_some_and(|end| end < body.start)
                || body.start.saturating_sub(body.header_start) > HEADER_BYTES_MAX,
            lines: LongLineScan::default(),
            bytes: 0,
            non_ascii_bytes: 0,
        }
    }

    fn add(&mut self, chunk: &[u8], offset: usize) {
        if !self.is_faulty {
            let header = overlap(chunk, offset, self.header_start..self.content.start);
            self.header.extend_from_slice(header);
        }
        let content = overlap(chunk, offset, self.content.clone());
        self.lines.add(content);
        self.bytes += content.len();
        self.non_ascii_bytes += content.iter().filter(|byte| !byte.is_ascii()).count();
    }

    fn new_encoding(&self) -> Encoding {
        match self.encoding {
            Encoding::Identity => densest_encoding(self.bytes, self.non_ascii_bytes),
            encoding => encoding,
        }
    }

    fn edit(&self, new_header: Vec<u8>) -> TextEdit {
        TextEdit {
            header_start: self.header_start,
            content: self.content.clone(),
            new_header,
            old_encoding: self.encoding,
            new_encoding: self.new_encoding(),
            old_charset: None,
            insert_at: 0,
            inserted: Vec::new(),
            base64_line_bytes: 0,
        }
    }
}

/// Returns the containers around a part, from the innermost.
fn containers_of<'p>(parts: &'p Parts, part: &Part) -> impl Iterator<Item = &'p Part> {
    let container_of = |part: &Part| parts.containers.get(part.body.parent?);
    std::iter::successors(container_of(part), move |container| container_of(container))
}

/// Returns fields with short lines, and with the empty line after them.
fn folded_header(fields: &[u8]) -> Vec<u8> {
    [&LineFolder::fold_fields(fields)[..], b"\r\n"].concat()
}
