//! Encodes the content of a message for the wire: CRLF line ends, leading dots doubled (RFC 5321
//! §4.5.2), one final CRLF.
//!
//! This is our own code because the client crates need the whole message in memory, and add a line
//! to content that ends in CRLF.

use super::plain_length;

/// Room for the final dot or a `BDAT` command, so that adding it does not reallocate the buffer.
const FRAMING_BYTES: usize = 32;

/// Turns chunks of a message into the data of an SMTP transaction.
///
/// Every line end becomes CRLF, because a bare LF or CR could smuggle a second message past the
/// next hop (RFC 5321 §2.3.8).
///
/// If a line begins with a NUL and otherwise contains only NULs and one dot, it gets a second dot:
/// for a server that removes NULs, the lone dot would end the message. This applies to `BDAT`, too:
/// the next hop may pass the line on with `DATA`, and doubles only dots that begin a line.
#[derive(Debug)]
pub struct DotStuffer {
    /// The next byte begins a line.
    is_at_line_start: bool,
    nul_line_state: NulLineState,
    /// The last byte was a CR, and an LF may follow.
    has_pending_cr: bool,
    strip_nul: bool,
    /// Whether leading dots are doubled.
    doubles_dots: bool,
}

/// State of the current line, if it began with a NUL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NulLineState {
    /// The line contains something else, or did not begin with a NUL.
    Harmless,
    /// Only NULs so far.
    OnlyNuls,
    /// NULs and one dot.
    NulsAndDot,
}

impl NulLineState {
    fn followed_by(mut self, text: &[u8]) -> Self {
        for byte in text {
            self = match (self, byte) {
                (Self::OnlyNuls, 0) => Self::OnlyNuls,
                (Self::OnlyNuls, b'.') | (Self::NulsAndDot, 0) => Self::NulsAndDot,
                _ => return Self::Harmless,
            };
        }
        self
    }
}

impl DotStuffer {
    /// Creates an encoder for `DATA`. With `strip_nul`, it removes NUL bytes.
    pub fn new(strip_nul: bool) -> Self {
        Self {
            is_at_line_start: true,
            nul_line_state: NulLineState::Harmless,
            has_pending_cr: false,
            strip_nul,
            doubles_dots: true,
        }
    }

    /// Creates an encoder for `BDAT` (RFC 3030 §2), which does not double dots.
    pub fn for_bdat(strip_nul: bool) -> Self {
        Self { doubles_dots: false, ..Self::new(strip_nul) }
    }

    /// Appends the wire form of the next chunk to `out`.
    pub fn encode(&mut self, mut chunk: &[u8], out: &mut Vec<u8>) {
        // Most chunks have CRLF line ends and no leading dots, so they keep their length.
        out.reserve(chunk.len() + FRAMING_BYTES);
        while let Some(&first) = chunk.first() {
            // A CR ends the line in any case. If an LF follows, it belongs to the same line end.
            if self.has_pending_cr {
                self.has_pending_cr = false;
                self.end_line(out);
                if first == b'\n' {
                    chunk = &chunk[1..];
                    continue;
                }
            }

            // Fast path: copy the prefix that needs no changes, which may span many lines.
            if !self.strip_nul
                && self.nul_line_state == NulLineState::Harmless
                && !matches!(first, b'\n' | b'.' | 0)
            {
                let (plain, rest) = chunk.split_at(plain_length(chunk));
                chunk = rest;
                out.extend_from_slice(plain);
                if let Some(&last) = plain.last() {
                    self.is_at_line_start = last == b'\n';
                }
            }

            // Slow path: encode the text up to the next CR or LF, and consume that byte.
            let length = memchr::memchr2(b'\r', b'\n', chunk).unwrap_or(chunk.len());
            let (text, rest) = chunk.split_at(length);
            self.encode_text(text, out);
            match rest.split_first() {
                Some((b'\r', rest)) => {
                    self.has_pending_cr = true;
                    chunk = rest;
                }
                Some((_, rest)) => {
                    self.end_line(out);
                    chunk = rest;
                }
                None => chunk = rest,
            }
        }
    }

    /// Ends the last line if it has no end. The caller adds the final dot.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.has_pending_cr) || !self.is_at_line_start {
            self.end_line(out);
        }
    }

    fn end_line(&mut self, out: &mut Vec<u8>) {
        if self.nul_line_state == NulLineState::NulsAndDot {
            // A server that removes NULs now sees two dots, which mean a line with one dot, not the
            // end.
            out.push(b'.');
        }
        self.nul_line_state = NulLineState::Harmless;
        out.extend_from_slice(b"\r\n");
        self.is_at_line_start = true;
    }

    /// Encodes a part of a line, which contains neither CR nor LF.
    fn encode_text(&mut self, text: &[u8], out: &mut Vec<u8>) {
        if self.strip_nul {
            for piece in text.split(|b| *b == 0).filter(|piece| !piece.is_empty()) {
                self.encode_plain_text(piece, out);
            }
        } else if !text.is_empty() {
            self.encode_plain_text(text, out);
        }
    }

    /// Appends a non-empty part of a line. Doubles a leading dot, and tracks lines of NULs.
    fn encode_plain_text(&mut self, text: &[u8], out: &mut Vec<u8>) {
        if self.is_at_line_start {
            match text.first() {
                Some(b'.') if self.doubles_dots => out.push(b'.'),
                Some(0) => self.nul_line_state = NulLineState::OnlyNuls,
                _ => {}
            }
            self.is_at_line_start = false;
        }
        if self.nul_line_state != NulLineState::Harmless {
            self.nul_line_state = self.nul_line_state.followed_by(text);
        }
        out.extend_from_slice(text);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(chunks: &[&[u8]], strip_nul: bool) -> Vec<u8> {
        let mut stuffer = DotStuffer::new(strip_nul);
        let mut out = Vec::new();
        for chunk in chunks {
            stuffer.encode(chunk, &mut out);
        }
        stuffer.finish(&mut out);
        out
    }

    /// Decodes data like a receiver that follows RFC 5321: only CRLF ends a line, and one leading
    /// dot is removed.
    fn received(wire: &[u8]) -> Vec<Vec<u8>> {
        let text = wire.to_vec();
        let mut lines = Vec::new();
        let mut line = Vec::new();
        let mut bytes = text.iter().copied().peekable();
        while let Some(byte) = bytes.next() {
            if byte == b'\r' && bytes.peek() == Some(&b'\n') {
                bytes.next();
                let done = std::mem::take(&mut line);
                assert_ne!(done, b".", "a lone dot inside the data");
                lines.push(done.strip_prefix(b".").map(<[u8]>::to_vec).unwrap_or(done));
            } else {
                assert!(!matches!(byte, b'\r' | b'\n'), "bare CR or LF on the wire");
                line.push(byte);
            }
        }
        assert!(line.is_empty(), "the last line has no end");
        lines
    }

    /// Splits a body into lines, at CRLF, CR or LF.
    fn lines(body: &[u8]) -> Vec<Vec<u8>> {
        let text: Vec<u8> = body.to_vec();
        let mut out = vec![Vec::new()];
        let mut index = 0;
        while let Some(byte) = text.get(index) {
            index += 1;
            if matches!(byte, b'\r' | b'\n') {
                if *byte == b'\r' && text.get(index) == Some(&b'\n') {
                    index += 1;
                }
                out.push(Vec::new());
            } else if let Some(last) = out.last_mut() {
                last.push(*byte);
            }
        }
        if out.last().is_some_and(Vec::is_empty) {
            out.pop();
        }
        out
    }

    #[test]
    fn bodies_keep_their_bytes() {
        assert_eq!(encoded(&[b"a\r\n.\r\n..b\r\n"], false), b"a\r\n..\r\n...b\r\n");
        assert_eq!(encoded(&[b"no end"], false), b"no end\r\n");
        assert_eq!(encoded(&[b"a\r", b"\n.b\r\n"], false), b"a\r\n..b\r\n");
        assert_eq!(encoded(&[b"a\n.\nb\r.\r"], false), b"a\r\n..\r\nb\r\n..\r\n");
        assert_eq!(encoded(&[b"\0.a\0b\r\n\0"], true), b"..ab\r\n");
        assert_eq!(encoded(&[], false), b"");
        let mut plain = Vec::new();
        let mut stuffer = DotStuffer::for_bdat(false);
        stuffer.encode(b"a\n.\r..b", &mut plain);
        stuffer.finish(&mut plain);
        assert_eq!(plain, b"a\r\n.\r\n..b\r\n");
    }

    /// Whether a line begins with a NUL, and otherwise contains only NULs and one dot.
    fn hides_a_dot(line: &[u8]) -> bool {
        line.first() == Some(&0) && without_nuls(line) == b"."
    }

    fn without_nuls(text: &[u8]) -> Vec<u8> {
        text.iter().copied().filter(|byte| *byte != 0).collect()
    }

    #[test]
    fn dot_between_nuls_does_not_end_the_message() {
        for (body, wire) in [
            (&b"a\r\n\0.\r\nMAIL FROM:<x@y>\r\n"[..], &b"a\r\n\0..\r\nMAIL FROM:<x@y>\r\n"[..]),
            (b"\0\0.\0", b"\0\0.\0.\r\n"),
            (b".\0\n", b"..\0\r\n"),
            (b"\0.a\n\0..\n\0\n", b"\0.a\r\n\0..\r\n\0\r\n"),
        ] {
            assert_eq!(encoded(&[body], false), wire, "{body:?}");
        }
    }

    proptest! {
        /// Single bytes never take the path for whole blocks.
        #[test]
        fn long_lines_are_encoded_like_single_bytes(
            parts in prop::collection::vec((0_usize..90, prop::sample::select(&["\r\n", "\r\n", "\r\n", "\r", "\n", ".", "\0"][..])), 0..24),
            cut in 0_usize..400,
        ) {
            // Half of the special bytes follow each other directly.
            let text = |length: usize| "x".repeat(length.saturating_sub(40));
            let body = String::from_iter(parts.into_iter().map(|(length, end)| text(length) + end));
            let (head, tail) = body.as_bytes().split_at(cut.min(body.len()));
            let single = Vec::from_iter(body.as_bytes().chunks(1));
            prop_assert_eq!(encoded(&[head, tail], false), encoded(&single, false));
        }

        /// The wire form has no line that becomes a lone dot when its NULs are removed.
        #[test]
        fn no_line_is_a_lone_dot_without_its_nuls(
            body in prop::collection::vec(prop::sample::select(b"a..\r\n\0\0".to_vec()), 0..64),
            cut in 0_usize..64,
            strip_nul: bool,
        ) {
            let (head, tail) = body.split_at(cut.min(body.len()));
            let wire = without_nuls(&encoded(&[head, tail], strip_nul));
            for line in wire.split(|byte| *byte == b'\n') {
                prop_assert_ne!(line, b".\r");
            }
            // With `BDAT`, the next hop gets the content as it is. It may pass it on with dots
            // doubled only where they begin a line.
            let mut chunk = DotStuffer::for_bdat(strip_nul);
            let mut content = Vec::new();
            chunk.encode(head, &mut content);
            chunk.encode(tail, &mut content);
            chunk.finish(&mut content);
            for line in content.split(|byte| *byte == b'\n') {
                prop_assert!(line.first() != Some(&0) || without_nuls(line) != b".\r");
            }
        }

        #[test]
        fn lines_arrive_unchanged(
            body in prop::collection::vec(prop::sample::select(b"a.\r\n\0\xff".to_vec()), 0..64),
            cut in 0_usize..64,
        ) {
            let cut = cut.min(body.len());
            let (head, tail) = body.split_at(cut);
            let mut expected = lines(&body);
            for line in expected.iter_mut().filter(|line| hides_a_dot(line)) {
                line.push(b'.');
            }
            prop_assert_eq!(received(&encoded(&[head, tail], false)), expected);
            let without: Vec<u8> = body.iter().copied().filter(|b| *b != 0).collect();
            // If a NUL was between CR and LF, each of them ends a line, as for a reader that sees
            // the NUL.
            if !body.windows(2).any(|w| w == b"\r\0") {
                prop_assert_eq!(received(&encoded(&[head, tail], true)), lines(&without));
            }
        }
    }
}
