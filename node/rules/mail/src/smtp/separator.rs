//! Finds out whether servers can disagree about the empty line after a header.
//!
//! A server that knows only CRLF passes on `X: a LF Trusted: forged LF LF` as one field, and may
//! add its own `Trusted` after that. Once the line feeds are converted, the header has only the
//! forged one.

/// Reads a message as it was sent, up to its first empty line.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Separator {
    /// Bytes of the current line.
    line_length: usize,
    ends_with_cr: bool,
    /// Whether the first line has ended with CRLF, once it has ended.
    first_has_crlf: Option<bool>,
    previous_has_bare_lf: bool,
    /// Whether servers can disagree about the end of the header, or `None` before the empty line.
    is_doubtful: Option<bool>,
}

impl Separator {
    /// Reads the next piece of the message. Anything after the first empty line is ignored.
    pub(super) fn add(&mut self, mut bytes: &[u8]) {
        while self.is_doubtful.is_none() {
            let end = memchr::memchr(b'\n', bytes);
            let text = &bytes[..end.unwrap_or(bytes.len())];
            self.line_length = self.line_length.saturating_add(text.len());
            if let Some(last) = text.last() {
                self.ends_with_cr = *last == b'\r';
            }
            let Some(end) = end else { return };
            self.end_line();
            bytes = &bytes[end + 1..];
        }
    }

    /// Whether the header has begun with CRLF, but has not ended with two of them.
    pub(super) fn is_doubtful(self) -> bool {
        self.is_doubtful == Some(true)
    }

    fn end_line(&mut self) {
        let is_crlf = std::mem::take(&mut self.ends_with_cr);
        let line_length = std::mem::take(&mut self.line_length);
        // The length includes the CR of a CRLF.
        let is_empty = line_length == usize::from(is_crlf);
        let first_has_crlf = *self.first_has_crlf.get_or_insert(is_crlf);
        if is_empty {
            self.is_doubtful = Some(first_has_crlf && (self.previous_has_bare_lf || !is_crlf));
        }
        self.previous_has_bare_lf = !is_crlf;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bare_line_feed_at_the_end_of_a_header_with_crlf_is_doubtful() {
        for (text, is_doubtful) in [
            ("A: a\r\nB: b\nC: c\r\n\r\nbody\n\n", false),
            ("A: a\nB: b\n\nbody\r\n", false),
            ("A: a\r\nB: b\n\nC: c\r\n\r\n", true),
            ("A: a\r\nB: b\n\r\nC: c\r\n\r\n", true),
            ("A: a\r\nB: b\r\n\nC: c\r\n\r\n", true),
        ] {
            for size in [1, 100] {
                let mut separator = Separator::default();
                text.as_bytes().chunks(size).for_each(|chunk| separator.add(chunk));
                assert_eq!(separator.is_doubtful(), is_doubtful, "{text:?}");
            }
        }
    }
}
