//! Finds the end of a header, and splits it into fields. Both take linear time and allocate
//! nothing.
//!
//! No library does this for us, because edits and signatures need exact ranges, and the count of
//! `Received` fields must not depend on a liberal parser.

use std::ops::Range;

/// Searches for the end of a header block that arrives in pieces.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeaderScan {
    /// Start of the first line that is not complete yet.
    line_start: usize,
    /// Bytes that were searched for a line end already, so that a long line in small pieces is not
    /// searched repeatedly.
    searched: usize,
}

/// Where a header block ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeaderEnd {
    /// Length of the fields. The empty line follows, or the body if that line is missing.
    pub fields: usize,
    /// The empty line before the body is missing and must be inserted.
    pub separator_missing: bool,
}

impl HeaderScan {
    /// Continues the search. `header` must contain everything that has arrived so far.
    pub fn end(&mut self, header: &[u8]) -> Option<HeaderEnd> {
        while let Some(length) = memchr::memchr(b'\n', &header[self.searched..]) {
            let line = &header[self.line_start..=self.searched + length];
            if line == b"\r\n" || line == b"\n" {
                return Some(HeaderEnd { fields: self.line_start, separator_missing: false });
            }
            let is_header_line = is_field(line) || (self.line_start > 0 && is_continuation(line));
            if !is_header_line {
                return Some(HeaderEnd { fields: self.line_start, separator_missing: true });
            }
            self.line_start += line.len();
            self.searched = self.line_start;
        }
        self.searched = header.len();
        None
    }
}

/// Splits a message into its fields and its body. The empty line between them belongs to neither.
#[must_use]
pub fn header_and_body(content: &[u8]) -> (&[u8], &[u8]) {
    let end = HeaderScan::default().end(content).map_or(content.len(), |end| end.fields);
    let (header, rest) = content.split_at(end);
    (header, rest.strip_prefix(b"\r\n").or_else(|| rest.strip_prefix(b"\n")).unwrap_or(rest))
}

/// A field as it is written, with its continuation lines and its line end.
#[derive(Clone, Debug)]
pub struct RawField<'a> {
    pub bytes: &'a [u8],
    /// Its position in the header.
    pub range: Range<usize>,
}

impl<'a> RawField<'a> {
    /// Returns the value if the field has this name.
    #[must_use]
    pub fn value_of(&self, name: &str) -> Option<&'a [u8]> {
        let (field_name, value) = name_and_value(self.bytes)?;
        if field_name.eq_ignore_ascii_case(name.as_bytes()) { Some(value) } else { None }
    }
}

/// Returns the fields of a header, which must not include the body.
pub fn fields(header: &[u8]) -> impl Iterator<Item = RawField<'_>> {
    let mut start = 0;
    std::iter::from_fn(move || {
        let rest = header.get(start..).filter(|rest| !rest.is_empty())?;
        let mut ends = memchr::memchr_iter(b'\n', rest).map(|at| at + 1);
        let length = ends.find(|end| !is_continuation(&rest[*end..])).unwrap_or(rest.len());
        start += length;
        Some(RawField { bytes: &rest[..length], range: start - length..start })
    })
}

/// Returns the values of the fields with this name, as they are written.
pub fn field_values<'a>(header: &'a [u8], name: &str) -> impl Iterator<Item = &'a [u8]> {
    fields(header).filter_map(move |field| field.value_of(name))
}

/// Splits a field into name and value, without the colon and surrounding white space.
#[must_use]
pub fn name_and_value(field: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = memchr::memchr(b':', field)?;
    Some((field[..colon].trim_ascii_end(), field[colon + 1..].trim_ascii()))
}

fn is_continuation(line: &[u8]) -> bool {
    matches!(line.first(), Some(b' ' | b'\t'))
}

/// Whether the line begins with `Name:`, or `Name :` as in old mail (RFC 5322 §4.5).
fn is_field(line: &[u8]) -> bool {
    let Some(colon) = memchr::memchr(b':', line) else { return false };
    let name = line[..colon].trim_ascii_end();
    !name.is_empty() && name.iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn end(text: &str) -> Option<(usize, bool)> {
        let whole = HeaderScan::default().end(text.as_bytes());
        // Feeding the text in pieces must give the same result.
        let mut scan = HeaderScan::default();
        let chunks = (0..=text.len()).find_map(|n| scan.end(&text.as_bytes()[..n]));
        assert_eq!(whole, chunks);
        whole.map(|e| (e.fields, e.separator_missing))
    }

    #[test]
    fn header_ends_at_an_empty_line_or_a_malformed_field() {
        assert_eq!(end("A: b\r\nC :\r\n d\r\n\r\nbody\r\n"), Some((15, false)));
        assert_eq!(end("\r\nbody\r\n"), Some((0, false)));
        assert_eq!(end("A: b\r\nno field\r\n"), Some((6, true)));
        assert_eq!(end(" starts badly\r\n"), Some((0, true)));
        assert_eq!(end("A: b\r\nC: d"), None);
    }

    #[test]
    fn message_is_split_where_the_scan_ends() {
        for (content, header, body) in [
            ("A: b\r\n\r\n\r\nx", "A: b\r\n", "\r\nx"),
            ("A: b\n\nC: d\n", "A: b\n", "C: d\n"),
            ("\r\nA: b\r\n", "", "A: b\r\n"),
            ("A: b\r\nno field\r\n", "A: b\r\n", "no field\r\n"),
            ("A: b\r\nC: cut", "A: b\r\nC: cut", ""),
        ] {
            assert_eq!(header_and_body(content.as_bytes()), (header.as_bytes(), body.as_bytes()));
        }
    }

    #[test]
    fn fields_include_their_continuation_lines() {
        let header = b"A: b\r\n\tc\r\nB: x\na : d";
        let ranges: Vec<_> = fields(header).map(|field| field.range).collect();
        assert_eq!(ranges, [0..10, 10..15, 15..20]);
        assert!(field_values(header, "A").eq([b"b\r\n\tc".as_slice(), b"d"]));
    }
}
