//! Finds out whether a message has long lines, and whether folding them could break a signature.

use memchr::memmem;

use super::fold::{WHOLE_LINE_BYTES_MAX, short_lines_length};

/// Texts in lower case that announce a signature: DKIM, ARC, S/MIME or PGP/MIME, and inline PGP. They
/// also count in the body, which may enclose a signed message.
const SIGNATURE_MARKS: [&str; 4] = [
    "\ndkim-signature",
    "\narc-message-signature",
    "multipart/signed",
    "-----begin pgp signed message",
];

/// How much of a chunk is kept for the next search. It exceeds each of the [`SIGNATURE_MARKS`].
const MARK_BYTES_MAX: usize = 32;

/// Searches a message for a line that is too long for SMTP.
#[derive(Debug, Default)]
pub struct LongLineScan {
    /// The length of the incomplete line at the end.
    line_length: usize,
    pub has_found: bool,
}

impl LongLineScan {
    #[must_use]
    pub fn finds_one_in(text: &[u8]) -> bool {
        let mut scan = Self::default();
        scan.add(text);
        scan.has_found
    }

    pub fn add(&mut self, chunk: &[u8]) {
        let Some(end) = memchr::memchr(b'\n', chunk) else {
            self.line_length += chunk.len();
            self.has_found |= self.line_length >= WHOLE_LINE_BYTES_MAX;
            return;
        };
        self.has_found |= self.line_length + end >= WHOLE_LINE_BYTES_MAX;
        let rest = &chunk[end + 1..];
        // After the short lines comes either an incomplete last line or one that is too long.
        self.line_length = rest.len() - short_lines_length(rest);
        self.has_found |= self.line_length >= WHOLE_LINE_BYTES_MAX;
    }
}

/// Searches a message for any sign of a signature.
#[derive(Debug)]
pub struct SignatureScan {
    /// The end of the text so far, in lower case.
    window: Vec<u8>,
    pub has_found: bool,
}

impl Default for SignatureScan {
    fn default() -> Self {
        // The initial line end lets a mark match the very first field of the header.
        Self { window: b"\n".to_vec(), has_found: false }
    }
}

impl SignatureScan {
    pub fn add(&mut self, chunk: &[u8]) {
        self.window.extend(chunk.iter().map(u8::to_ascii_lowercase));
        for mark in SIGNATURE_MARKS {
            self.has_found |= memmem::find(&self.window, mark.as_bytes()).is_some();
        }
        self.window.drain(..self.window.len().saturating_sub(MARK_BYTES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_is_long_from_999_bytes_on_in_chunks_of_any_size() {
        for length in [998, 999] {
            let text = format!("To: a@b\r\n\r\n{}\r\nend\r\n", "x".repeat(length));
            for size in [1, 7, 999, 1_005, 5_000] {
                let mut scan = LongLineScan::default();
                text.as_bytes().chunks(size).for_each(|chunk| scan.add(chunk));
                assert_eq!(scan.has_found, length == 999, "{length} in chunks of {size}");
            }
        }
    }

    #[test]
    fn signatures_are_found_across_chunks() {
        for (text, is_signed) in [
            ("DKIM-Signature: v=1\r\n", true),
            ("To: a@b\r\nDKIM-Signature: v=1\r\n", true),
            ("--b\r\nContent-Type:\r\n Multipart/Signed; boundary=c\r\n", true),
            ("\r\nHello\r\n-----BEGIN PGP SIGNED MESSAGE-----\r\n", true),
            ("Subject: signed\r\n\r\nThe DKIM-Signature field.\r\n", false),
        ] {
            let mut scan = SignatureScan::default();
            text.as_bytes().chunks(5).for_each(|chunk| scan.add(chunk));
            assert_eq!(scan.has_found, is_signed, "{text}");
        }
    }
}
