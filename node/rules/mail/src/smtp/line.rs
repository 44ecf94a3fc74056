//! Splits the input into command lines with bounded memory. A bare CR or LF ends a line only if the
//! listener allows it. Otherwise we might execute as a command what a stricter server before us
//! took for something else.

use bytes::{Buf, BytesMut};

/// Longest command line, with CRLF. RFC 5321 §4.5.3.1.4 requires 512; extensions need more (AUTH:
/// 12288, RFC 4954 §4).
pub const COMMAND_LINE_BYTES_MAX: usize = 12_288;

/// The next line of the input.
#[derive(Debug, PartialEq, Eq)]
pub enum Line {
    /// A line, without its end.
    Whole(BytesMut),
    /// A line that ends with a bare LF or contains a bare CR (`strict` only). It must not be
    /// executed.
    BareLineEnd,
    /// A line longer than [`COMMAND_LINE_BYTES_MAX`]. It has been removed from the input.
    TooLong,
    /// A TLS handshake where plain text is expected. The client would not understand a reply.
    Tls,
}

/// First byte of a TLS handshake record (RFC 8446 §5.1); no command begins with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// Splits a buffer into lines.
#[derive(Debug, Default)]
pub struct LineReader {
    /// Length of the part of the input that was searched without finding a line end.
    scanned: usize,
    /// The current line is too long. Its bytes are dropped up to the line end.
    skipping: bool,
    has_seen_crlf: bool,
    /// The last refused line, if a bare LF at its end was its only fault.
    refused: Option<BytesMut>,
}

impl LineReader {
    /// Returns the next line, or `None` if its end has not arrived. With `strict`, only CRLF is
    /// a valid line end. Otherwise a bare CR or LF ends a line too.
    pub fn next(&mut self, input: &mut BytesMut, strict: bool) -> Option<Line> {
        if input.first() == Some(&TLS_HANDSHAKE) && !self.skipping {
            return Some(Line::Tls);
        }
        let Some(end) = self.find_end(input, strict) else {
            if input.len() > COMMAND_LINE_BYTES_MAX {
                self.skipping = true;
            }
            if self.skipping {
                // Keep a final CR: it may be the first half of a CRLF.
                let keep = usize::from(input.last() == Some(&b'\r'));
                input.advance(input.len() - keep);
                self.scanned = 0;
            }
            return None;
        };

        self.scanned = 0;
        self.has_seen_crlf |= !end.is_bare;
        let mut line = input.split_to(end.next_line);
        let was_skipping = std::mem::take(&mut self.skipping);
        if was_skipping || line.len() > COMMAND_LINE_BYTES_MAX {
            return Some(Line::TooLong);
        }

        line.truncate(end.text_length);
        if strict && (end.is_bare || memchr::memchr(b'\r', &line).is_some()) {
            self.refused = Some(line).filter(|line| !line.contains(&b'\r'));
            return Some(Line::BareLineEnd);
        }
        Some(Line::Whole(line))
    }

    /// After [`Line::BareLineEnd`], returns the line for a caller that tolerates a bare LF after
    /// all.
    pub fn take_refused(&mut self) -> Option<BytesMut> {
        self.refused.take()
    }

    pub fn has_seen_crlf(&self) -> bool {
        self.has_seen_crlf
    }

    /// Finds the end of the first line, resuming where the last search has stopped.
    fn find_end(&mut self, input: &BytesMut, strict: bool) -> Option<LineEnd> {
        let mut at = self.scanned.min(input.len());
        loop {
            let rest = input.get(at..)?;
            let found = if strict {
                memchr::memchr(b'\n', rest)
            } else {
                memchr::memchr2(b'\r', b'\n', rest)
            };
            let Some(found) = found.map(|n| at + n) else {
                self.scanned = input.len();
                return None;
            };
            if input[found] == b'\n' {
                let crlf = found > 0 && input[found - 1] == b'\r';
                let text_length = if crlf { found - 1 } else { found };
                return Some(LineEnd { text_length, next_line: found + 1, is_bare: !crlf });
            }

            // This is a CR. The next byte tells whether it is bare or begins a CRLF. If that byte
            // has not arrived, the next search starts at the CR again.
            match input.get(found + 1) {
                Some(b'\n') => at = found + 1,
                Some(_) => {
                    return Some(LineEnd {
                        text_length: found,
                        next_line: found + 1,
                        is_bare: true,
                    });
                }
                None => {
                    self.scanned = found;
                    return None;
                }
            }
        }
    }
}

/// The end of a line.
struct LineEnd {
    /// Length of the line's text.
    text_length: usize,
    /// Offset of the next line.
    next_line: usize,
    /// The line end is not CRLF.
    is_bare: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all lines of `input`, which arrives in pieces of `step` bytes.
    fn lines(input: &[u8], step: usize, strict: bool) -> Vec<String> {
        let mut reader = LineReader::default();
        let mut buffer = BytesMut::new();
        let mut out = Vec::new();
        for chunk in input.chunks(step) {
            buffer.extend_from_slice(chunk);
            while let Some(line) = reader.next(&mut buffer, strict) {
                out.push(match line {
                    Line::Whole(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
                    Line::BareLineEnd => "BARE".into(),
                    Line::TooLong => "LONG".into(),
                    Line::Tls => panic!(),
                });
            }
            assert!(buffer.len() <= COMMAND_LINE_BYTES_MAX + step);
        }
        out
    }

    #[test]
    fn strict_lines_end_with_crlf() {
        let input = b"NOOP\r\nRSET\nHELO a\rb\r\nQUIT\r\r\n\r\nNOOP\r\n";
        for step in 1..input.len() {
            assert_eq!(
                lines(input, step, true),
                ["NOOP", "BARE", "BARE", "BARE", "", "NOOP"],
                "{step}"
            );
        }
    }

    #[test]
    fn bare_line_ends_are_accepted_if_allowed() {
        let input = b"NOOP\r\nRSET\nHELO a\rQUIT\r\n";
        for step in 1..input.len() {
            assert_eq!(lines(input, step, false), ["NOOP", "RSET", "HELO a", "QUIT"], "{step}");
        }
    }

    #[test]
    fn overlong_line_is_dropped_and_the_next_one_read() {
        let mut input = vec![b'x'; 3 * COMMAND_LINE_BYTES_MAX];
        input.extend_from_slice(b"\r\nNOOP\r\n");
        for step in [1000, 4096, 20_000, input.len()] {
            assert_eq!(lines(&input, step, true), ["LONG", "NOOP"], "{step}");
            assert_eq!(lines(&input, step, false), ["LONG", "NOOP"], "{step}");
        }
    }
}
