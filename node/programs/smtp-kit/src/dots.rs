//! The dots that clients add to lines for transparency (RFC 5321 §4.5.2), and the final dot.
//!
//! Only `CRLF . CRLF` ends a message, so that a server never takes a message for shorter than its
//! sender meant.

/// Adds a dot to each line that begins with one.
pub fn stuff(content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(content.len() + content.len() / 64 + 8);
    let mut line_start = true;
    for (index, &byte) in content.iter().enumerate() {
        if line_start && byte == b'.' {
            out.push(b'.');
        }
        out.push(byte);
        line_start = byte == b'\n' && index > 0 && content[index - 1] == b'\r';
    }
    out
}

/// Position of the reader within a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Position {
    /// After CRLF, or at the beginning.
    LineStart,
    /// After a dot at the beginning of a line. The dot is not in the output yet.
    Dot,
    /// After such a dot and a CR.
    DotCr,
    /// After a CR.
    Cr,
    /// Elsewhere.
    Text,
}

/// Removes transparency dots from a stream that arrives in pieces.
#[derive(Debug)]
pub(super) struct Unstuffer {
    position: Position,
}

impl Unstuffer {
    pub(super) fn new() -> Self {
        Self { position: Position::LineStart }
    }

    /// Reads `input`, and appends the content to `out`. When the message ends, returns how many
    /// bytes of `input` belonged to it.
    pub(super) fn feed(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut position = self.position;
        for (index, &byte) in input.iter().enumerate() {
            position = match (position, byte) {
                (Position::LineStart, b'.') => Position::Dot,
                (Position::Dot, b'\r') => Position::DotCr,
                (Position::DotCr, b'\n') => return Some(index + 1),
                (Position::DotCr, _) => {
                    // The line has more than a dot and a CR: the dot is transparency, and the CR is
                    // content.
                    out.extend_from_slice(&[b'\r', byte]);
                    if byte == b'\r' { Position::Cr } else { Position::Text }
                }
                (Position::Cr, b'\n') => {
                    out.push(byte);
                    Position::LineStart
                }
                (_, b'\r') => {
                    out.push(byte);
                    Position::Cr
                }
                _ => {
                    out.push(byte);
                    Position::Text
                }
            };
        }
        self.position = position;
        None
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn restores_the_original_content(
            chunks in proptest::collection::vec(
                prop::sample::select(vec![&b"."[..], b"\r\n", b"\r", b"\n", b"x", b"\0"]),
                0..40,
            ),
            cut in 1_usize..7,
        ) {
            let mut body = chunks.concat();
            body.extend_from_slice(b"\r\n");
            let mut sent = [&stuff(&body)[..], b".\r\n"].concat();
            let length = sent.len();
            sent.extend_from_slice(b"QUIT\r\n");
            let mut unstuffer = Unstuffer::new();
            let mut out = Vec::new();
            let mut taken = 0;
            for chunk in sent.chunks(cut) {
                if let Some(more) = unstuffer.feed(chunk, &mut out) {
                    taken += more;
                    break;
                }
                taken += chunk.len();
            }
            prop_assert_eq!(taken, length);
            prop_assert_eq!(out, body);
        }
    }
}
