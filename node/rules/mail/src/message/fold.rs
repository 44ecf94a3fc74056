//! Breaks lines that are longer than SMTP allows, where it does the least harm. Without this,
//! servers such as Exim with its stock configuration refuse the message.
//!
//! This would alter the content of a part, so a [`LongLineSurvey`](super::change::LongLineSurvey)
//! comes first.
//!
//! A line is broken before white space, which is kept. This does not change the meaning of a header
//! field (RFC 5322 §2.2.3). A line without white space is broken between
//! two characters; in quoted-printable, by a soft line break.
//!
//! Runs of short lines pass through unchanged. A line that is incomplete or too long is *held* in a
//! buffer, and whenever that is full, as much as fits on a line is written out.

/// Longest line without its CRLF (RFC 5322 §2.1.1).
const LINE_BYTES_MAX: usize = 998;
/// Longest line with its CRLF.
pub(super) const WHOLE_LINE_BYTES_MAX: usize = LINE_BYTES_MAX + 2;
/// If a line has no white space, the search for a good position goes back this far from the limit.
const SEARCH_BYTES: usize = 100;

/// Folds a message that arrives in chunks, with CRLF at the end of each line. The result does not
/// depend on the sizes of the chunks.
#[derive(Debug, Default)]
pub struct LineFolder {
    section: Section,
    /// The start of an incomplete line, shorter than [`WHOLE_LINE_BYTES_MAX`].
    held: Vec<u8>,
    /// `held` continues a line that was broken.
    is_continuation: bool,
}

/// The section of the message that is being read, which decides how its lines may be broken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Section {
    #[default]
    Header,
    /// A header field has announced a quoted-printable body.
    QuotedPrintableHeader,
    Body,
    QuotedPrintableBody,
}

/// Position and form of a line break.
struct Break {
    at: usize,
    /// Bytes to insert between the two lines.
    line_end: &'static [u8],
    /// Insert a space at the start of the next line.
    adds_space: bool,
}

impl Break {
    fn plain(at: usize) -> Self {
        Self { at, line_end: b"\r\n", adds_space: false }
    }

    fn with_space(at: usize) -> Self {
        Self { at, line_end: b"\r\n", adds_space: true }
    }
}

impl LineFolder {
    /// Folds whole header fields.
    #[must_use]
    pub fn fold_fields(fields: &[u8]) -> Vec<u8> {
        let mut folder = Self::default();
        let (mut folded, rest) = folder.feed(fields);
        folded.extend_from_slice(rest);
        folded.extend(folder.finish());
        folded
    }

    /// Takes the next chunk and returns the output: first the new bytes, then an unchanged part of
    /// the chunk.
    pub fn feed<'a>(&mut self, chunk: &'a [u8]) -> (Vec<u8>, &'a [u8]) {
        let mut out = Vec::new();
        let header_length = self.skip_short_header_lines(chunk);
        let (fields, rest) = chunk.split_at(header_length);

        // In the usual case nothing changes, and only an incomplete last line is copied.
        if !self.is_header() && self.held.is_empty() {
            let lines_length = short_lines_length(rest);
            if rest.len() - lines_length < WHOLE_LINE_BYTES_MAX {
                self.held.extend_from_slice(&rest[lines_length..]);
                return (out, &chunk[..header_length + lines_length]);
            }
        }

        out.extend_from_slice(fields);
        let unchanged = self.fold_lines(rest, &mut out);
        (out, unchanged)
    }

    /// Sends the rest of the header, the held line and each long line through the buffer. Returns
    /// the short lines after the last of these, which need not be copied to `out`.
    fn fold_lines<'a>(&mut self, mut rest: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        while self.is_header() && !rest.is_empty() {
            rest = self.buffer_line(rest, out);
        }
        if !self.held.is_empty() {
            rest = self.buffer_line(rest, out);
        }
        loop {
            let (lines, remainder) = rest.split_at(short_lines_length(rest));
            if remainder.len() < WHOLE_LINE_BYTES_MAX {
                self.held.extend_from_slice(remainder);
                return lines;
            }
            out.extend_from_slice(lines);
            rest = self.buffer_line(remainder, out);
        }
    }

    /// Returns the remaining bytes of a message whose last line has no line end.
    pub fn finish(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.held)
    }

    fn is_header(&self) -> bool {
        matches!(self.section, Section::Header | Section::QuotedPrintableHeader)
    }

    /// Reads the lines of the header at the start of `chunk` that need no change. Returns their
    /// length.
    fn skip_short_header_lines(&mut self, chunk: &[u8]) -> usize {
        let mut length = 0;
        while self.is_header()
            && self.held.is_empty()
            && let rest = &chunk[length..]
            && let Some(end) = memchr::memchr(b'\n', &rest[..rest.len().min(WHOLE_LINE_BYTES_MAX)])
        {
            self.note_header_line(&rest[..=end]);
            length += end + 1;
        }
        length
    }

    /// Reads a line of the header, which may be the one that ends it.
    fn note_header_line(&mut self, line: &[u8]) {
        if line == b"\r\n" {
            let is_quoted_printable = self.section == Section::QuotedPrintableHeader;
            self.section =
                if is_quoted_printable { Section::QuotedPrintableBody } else { Section::Body };
        } else if says_quoted_printable(line) {
            self.section = Section::QuotedPrintableHeader;
        }
    }

    /// Appends to the held line until its end or the end of the chunk. Returns the rest of the
    /// chunk.
    fn buffer_line<'a>(&mut self, mut chunk: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
        loop {
            let room = WHOLE_LINE_BYTES_MAX - self.held.len();
            let (piece, rest) = chunk.split_at(chunk.len().min(room));
            if let Some(end) = memchr::memchr(b'\n', piece) {
                let (piece, rest) = chunk.split_at(end + 1);
                self.held.extend_from_slice(piece);
                self.end_line(out);
                return rest;
            }
            self.held.extend_from_slice(piece);
            if self.held.len() < WHOLE_LINE_BYTES_MAX {
                return rest;
            }
            self.break_line(out);
            chunk = rest;
        }
    }

    /// Passes on the held line, which is complete and short enough.
    fn end_line(&mut self, out: &mut Vec<u8>) {
        let is_blank = self.held.iter().all(u8::is_ascii_whitespace);
        let is_continuation = std::mem::take(&mut self.is_continuation);
        if self.is_header() {
            // The line is moved out and back, because `note_header_line` borrows all of `self`.
            let line = std::mem::take(&mut self.held);
            self.note_header_line(&line);
            self.held = line;
            if is_blank && is_continuation {
                // Drop the line: some programs treat a line of spaces as the end of the header.
                return self.held.clear();
            }
        }
        out.append(&mut self.held);
    }

    /// Passes on as much of a long line as fits on one line.
    fn break_line(&mut self, out: &mut Vec<u8>) {
        let Some(Break { at, line_end, adds_space }) = self.find_break() else {
            // The header line is only white space: shorten it to one character.
            return self.held.truncate(1);
        };
        out.extend_from_slice(&self.held[..at]);
        out.extend_from_slice(line_end);
        self.held.drain(..at);
        if adds_space {
            self.held.insert(0, b' ');
        }
        self.is_continuation = true;
    }

    /// Chooses where to break the held line. Returns `None` for a header line without any text.
    fn find_break(&self) -> Option<Break> {
        let line = &self.held[..];
        match self.section {
            Section::Header | Section::QuotedPrintableHeader => header_break(line),
            Section::Body => Some(body_break(line)),
            Section::QuotedPrintableBody => {
                let at = break_within_word(line, LINE_BYTES_MAX - 1);
                Some(Break { at, line_end: b"=\r\n", adds_space: false })
            }
        }
    }
}

fn header_break(line: &[u8]) -> Option<Break> {
    if let Some(at) = last_space_after_text(line) {
        return Some(Break::plain(at));
    }
    // There is no white space here, so a space must be added. Prefer a position between two items.
    let start = text_start(line)?;
    let at = match memchr::memrchr2(b',', b';', &line[start..LINE_BYTES_MAX]) {
        Some(separator) => start + separator + 1,
        None => break_within_word(line, LINE_BYTES_MAX),
    };
    Some(Break::with_space(at))
}

fn body_break(line: &[u8]) -> Break {
    if let Some(at) = last_space_after_text(line) {
        return Break::plain(at);
    }
    let at = break_within_word(line, LINE_BYTES_MAX);
    // Add a space only if the next line would begin with a character that may be misread.
    if is_unsafe_line_start(line[at]) { Break::with_space(at) } else { Break::plain(at) }
}

/// Finds the last space or tab before which a long line can end without being blank or too long.
fn last_space_after_text(line: &[u8]) -> Option<usize> {
    let search_start = text_start(line)? + 1;
    let offset = memchr::memrchr2(b' ', b'\t', &line[search_start..=LINE_BYTES_MAX])?;
    Some(search_start + offset)
}

/// Returns the offset after the indentation, unless that fills a whole line.
fn text_start(line: &[u8]) -> Option<usize> {
    line.iter().take(LINE_BYTES_MAX).position(|byte| !matches!(byte, b' ' | b'\t'))
}

/// Returns the length of the complete lines at the start of `text`, up to the first that is too
/// long. To be fast, it searches backwards from the limit: all lines before a line end within the
/// limit are short enough.
pub(super) fn short_lines_length(text: &[u8]) -> usize {
    let mut length = 0;
    while let Some(end) =
        memchr::memrchr(b'\n', &text[length..text.len().min(length + WHOLE_LINE_BYTES_MAX)])
    {
        length += end + 1;
    }
    length
}

/// The last good position up to `last` to break a line within a word.
fn break_within_word(line: &[u8], last: usize) -> usize {
    let mut candidates = last - SEARCH_BYTES..=last;
    candidates.rfind(|at| can_break_before(line, *at)).unwrap_or(last)
}

fn can_break_before(line: &[u8], at: usize) -> bool {
    let splits_escape = starts_with_escape(&line[at - 1..]) || starts_with_escape(&line[at - 2..]);
    let is_utf8_continuation = matches!(line[at], 0x80..=0xBF);
    !splits_escape && !is_utf8_continuation && !is_unsafe_line_start(line[at])
}

/// Whether a text begins with `=XX`, an escape of quoted-printable.
fn starts_with_escape(text: &[u8]) -> bool {
    matches!(text, [b'=', high, low, ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit())
}

/// Whether this byte at the start of a line may look like the end of the message or of a MIME part.
fn is_unsafe_line_start(byte: u8) -> bool {
    matches!(byte, b'.' | b'-' | b'\r')
}

fn says_quoted_printable(field: &[u8]) -> bool {
    let Some(colon) = memchr::memchr(b':', field) else { return false };
    let name = field[..colon].trim_ascii_end();
    let value = field[colon + 1..].trim_ascii();
    name.eq_ignore_ascii_case(b"Content-Transfer-Encoding")
        && value.eq_ignore_ascii_case(b"quoted-printable")
}

#[cfg(test)]
#[path = "fold_tests.rs"]
mod tests;
