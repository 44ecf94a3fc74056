//! The pieces of a message's body that header checks and body checks read.

use super::reader::header_and_body;

/// Bytes that are kept in all: enough for a digest of some hundred messages.
const BYTES_MAX: usize = 4 * 1024 * 1024;

/// Lines of bodies that are kept in all. Each is compared with every pattern.
const LINES_MAX: usize = 200_000;

/// The bytes at the beginning of each body whose lines are kept. It is the default of Postfix's
/// `body_checks_size_limit`.
pub const EXCERPT_BODY_BYTES: usize = 51_200;

/// The place that an excerpt comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    PartHeader,
    /// The header of an attached message.
    NestedHeader,
    /// Lines outside of all headers, without the empty ones.
    Body,
}

/// The headers of all parts and attached messages and, on request, the beginnings of their bodies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Excerpts {
    /// In the order of the message.
    pub list: Vec<(Section, Vec<u8>)>,
    /// Something is missing, because a limit was reached.
    pub is_incomplete: bool,
    keeps_bodies: bool,
    kept_bytes: usize,
    line_count: usize,
    /// Offset in the current body. As in Postfix, a line end counts as one byte, and so does the
    /// empty line after the header.
    body_offset: usize,
}

impl Excerpts {
    pub(super) fn with_bodies() -> Self {
        Self { keeps_bodies: true, body_offset: 1, ..Self::default() }
    }

    pub(super) fn add_header(&mut self, section: Section, header: &[u8]) {
        if !header.is_empty() && self.try_reserve(header.len()) {
            self.list.push((section, [header.trim_ascii(), b"\r\n"].concat()));
        }
        self.body_offset = 1;
        // Mail programs may show everything after a malformed line as text.
        let (_, rest) = header_and_body(header);
        rest.split_inclusive(|byte| *byte == b'\n').for_each(|line| self.add_line(line));
    }

    /// Keeps a MIME boundary line, which starts a new allowance of [`EXCERPT_BODY_BYTES`].
    pub(super) fn add_boundary(&mut self, line: &[u8]) {
        self.body_offset = 0;
        self.add_line(line);
    }

    pub(super) fn add_line(&mut self, line: &[u8]) {
        if !self.wants_lines() {
            return;
        }
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        self.body_offset += line.len() + 1;
        if line.is_empty() {
            return;
        }
        self.line_count += 1;
        if !self.try_reserve(line.len() + 1) {
            return;
        }
        match self.list.last_mut() {
            Some((Section::Body, text)) => {
                text.push(b'\n');
                text.extend_from_slice(line);
            }
            _ => self.list.push((Section::Body, line.to_vec())),
        }
    }

    /// Whether the next line of the current body would be kept.
    pub(super) const fn wants_lines(&self) -> bool {
        self.keeps_bodies && self.body_offset < EXCERPT_BODY_BYTES
    }

    /// Counts `bytes` as kept if the limits allow it. Otherwise marks the excerpts as incomplete,
    /// and returns false.
    fn try_reserve(&mut self, bytes: usize) -> bool {
        let fits = self.kept_bytes + bytes <= BYTES_MAX && self.line_count <= LINES_MAX;
        if fits {
            self.kept_bytes += bytes;
        } else {
            self.is_incomplete = true;
        }
        fits
    }
}
