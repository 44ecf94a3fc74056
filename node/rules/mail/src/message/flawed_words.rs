//! Repairs encoded words (RFC 2047) that mail programs decode although `mail-parser` does not. A
//! rule must see the subject and the file name that the reader will see.

use memchr::memmem;

/// The most bytes of data in a repaired word. The parser ignores words of more than 998 bytes. This
/// is a multiple of four, so that Base64 is cut between its groups.
const DATA_BYTES_MAX: usize = 900;

/// No charset has a longer name. The name is repeated in each piece of a long word.
const CHARSET_BYTES_MAX: usize = 64;

/// Returns a value whose words have no white space in their charset, do not end within an escape,
/// are not too long, and do not pass on a shift. This takes linear time only for a value
/// [without open words](super::without_open_words).
pub(super) fn repaired(value: &[u8]) -> Vec<u8> {
    // The caller adds a line end.
    let mut out = Vec::with_capacity(value.len() + 2);
    let mut rest = value;
    while let Some(at) = memchr::memchr(b'?', rest) {
        let (before, after) = rest.split_at(at + 1);
        out.extend_from_slice(before);
        rest = after;
        if before.ends_with(b"=?")
            && let Some((word, after)) = Word::read(rest)
        {
            out.truncate(out.len() - 2);
            word.write(&mut out);
            rest = after;
        }
    }
    out.extend_from_slice(rest);
    out
}

struct Word {
    charset: Vec<u8>,
    /// `B` or `Q`, in either case.
    encoding: u8,
    data: Vec<u8>,
}

impl Word {
    /// Reads what follows `=?`, and also returns the text after the word.
    fn read(text: &[u8]) -> Option<(Self, &[u8])> {
        let (charset, rest) = text.split_at(memchr::memchr(b'?', text)?);
        let [b'?', encoding @ (b'B' | b'b' | b'Q' | b'q'), b'?', rest @ ..] = rest else {
            return None;
        };
        let (data, rest) = rest.split_at(memmem::find(rest, b"?=")?);
        // This end belongs to a later word.
        if memmem::find(data, b"=?").is_some() {
            return None;
        }

        let charset = charset.iter().copied().filter(u8::is_ascii_graphic).take(CHARSET_BYTES_MAX);
        let mut word = Self { charset: charset.collect(), encoding: *encoding, data: Vec::new() };
        if word.charset.is_empty() {
            word.charset.extend(b"utf-8");
        }
        if word.is_base64() {
            word.data.extend(data.iter().filter(|byte| !byte.is_ascii_whitespace()));
        } else {
            for (number, line) in data.split(|byte| *byte == b'\n').enumerate() {
                let line = line.strip_suffix(b"\r").unwrap_or(line);
                word.data.extend(if number == 0 { line } else { line.trim_ascii_start() });
            }
            word.data.truncate(without_cut_escape(&word.data).len());
        }
        Some((word, &rest[2..]))
    }

    fn is_base64(&self) -> bool {
        self.encoding.eq_ignore_ascii_case(&b'b')
    }

    /// Writes the word in as many pieces as it needs. The parser joins their bytes again.
    fn write(&self, out: &mut Vec<u8>) {
        let mut rest = &self.data[..];
        loop {
            let mut piece = &rest[..rest.len().min(DATA_BYTES_MAX)];
            if piece.len() < rest.len() && !self.is_base64() {
                piece = without_cut_escape(piece);
            }
            for part in [b"=?", &self.charset[..], &[b'?', self.encoding, b'?'], piece, b"?="] {
                out.extend_from_slice(part);
            }
            rest = &rest[piece.len()..];
            if rest.is_empty() {
                break;
            }
        }
        // Each word in ISO 2022 begins in ASCII, even if the one before it has not shifted back. The
        // parser joins only words of the same charset.
        if self.charset.get(..8).is_some_and(|start| start.eq_ignore_ascii_case(b"iso-2022")) {
            out.extend_from_slice(b"=?us-ascii?Q??=");
        }
    }
}

/// Removes the beginning of an escape such as `=E4` from the end of some data.
fn without_cut_escape(data: &[u8]) -> &[u8] {
    match data {
        [whole @ .., b'='] => whole,
        [whole @ .., b'=', digit] if digit.is_ascii_hexdigit() => whole,
        whole => whole,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{decoded, mailboxes};

    #[test]
    fn flawed_words_are_decoded() {
        for word in [
            "=?utf-8 ?B?YS5leGU=?=",
            "=?\r\n utf-8?B?YS5l\r\n eGU=?=",
            "=?iso 8859-1?Q?a.exe?=",
            "=?  ?q?a.exe?=",
            "=?utf-8?q?a.exe=?=",
            "=?utf-8?q?a.exe=0?=",
            "=?utf-8?Q?a.e\r\n xe=\r\n ?=",
            "=?utf-8?Q?a.exe?= =?utf-8?Q?=?=",
            "=?utf-16?B?//5hAC4A?= =?utf-16?B?//5lAHgAZQA=?=",
        ] {
            assert_eq!(decoded(word.as_bytes()), "a.exe", "{word}");
        }
        let found = mailboxes(b"=?utf 8?q?B=C3=A4r?= <a@x.example>");
        assert_eq!(found[0].name.as_deref(), Some("Bär"));
    }

    #[test]
    fn long_words_are_decoded() {
        for start in ["", "x", "xx"] {
            let word = format!("=?utf-8?q?{start}{}?=", "=E2=82=AC".repeat(500));
            assert_eq!(decoded(word.as_bytes()), format!("{start}{}", "€".repeat(500)));
        }
        let word = format!("=?utf-8?b?{}?=", "w6TDpMOk\r\n ".repeat(500));
        assert_eq!(decoded(word.as_bytes()), "ä".repeat(1_500));
    }

    #[test]
    fn correct_words_and_other_text_stay() {
        for text in [
            "a? =?utf-8*de?Q?B=C3=A4r_?=\r\n =?utf-8?b?w6Q=?==?utf-8?B??= b",
            "x=? y ?z? ?= =?utf-8?q?open",
            "=?=?utf-8?q?=41?=",
            "is x=? or?q? no =?utf-8?B?b2ZmZXI=?=",
        ] {
            assert_eq!(repaired(text.as_bytes()), text.as_bytes());
        }
    }
}
