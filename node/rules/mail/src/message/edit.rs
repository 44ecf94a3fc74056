//! Fields that rules and filters add to a message.

use super::builder::{HeaderBuilder, WORD_BYTES_MAX};

/// Longest value of a field that is added. Longer ones are cut.
const VALUE_BYTES_MAX: usize = 4_096;

/// Returns a field with its CRLF, wrapped between words. In `value`, characters that a header cannot
/// have become question marks.
#[must_use]
pub fn field(name: &str, value: &str) -> String {
    let value: String = value.chars().take(VALUE_BYTES_MAX).map(to_printable).collect();
    let mut field = HeaderBuilder::default();
    field.begin(name);
    for word in value.split(' ').filter(|word| !word.is_empty()) {
        // Only ASCII is left, so each byte is a character.
        for chunk in word.as_bytes().chunks(WORD_BYTES_MAX) {
            field.word(&[str::from_utf8(chunk).unwrap_or_default()]);
        }
    }
    field.end().finish()
}

fn to_printable(character: char) -> char {
    match character {
        ' '..='~' => character,
        _ if character.is_whitespace() => ' ',
        _ => '?',
    }
}

/// Longest field that a filter adds, such as a signature or a list of rules.
const VERBATIM_VALUE_BYTES_MAX: usize = 64 * 1024;

/// Longest line without its CRLF (RFC 5322 §2.1.1).
const LINE_BYTES_MAX: usize = 998;

/// Returns a field with its CRLF. `value` is everything after the colon. A signature may cover it, so
/// its bytes and line breaks are kept, unless they would break the header.
#[must_use]
pub fn verbatim_field(name: &str, value: &[u8]) -> Vec<u8> {
    let mut field = format!("{name}:").into_bytes();
    let value = &value[..value.len().min(VERBATIM_VALUE_BYTES_MAX)];
    for (number, line) in value.split(|byte| *byte == b'\n').enumerate() {
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if number == 0 {
            append_folded(&mut field, 0, line);
        } else {
            append_continuation(&mut field, line);
        }
    }
    field.extend_from_slice(b"\r\n");
    field
}

/// Appends a further line of a value, in such a way that it remains part of the field.
fn append_continuation(field: &mut Vec<u8>, line: &[u8]) {
    // An empty line would end the header.
    let Some(first) = line.first() else { return };
    field.extend_from_slice(b"\r\n");
    let line_start = field.len();
    // A line that does not begin with white space would be a new field.
    if !matches!(first, b' ' | b'\t') {
        field.push(b'\t');
    }
    append_folded(field, line_start, line);
}

/// Appends to the last line of a field, which begins at `line_start`. NUL and CR become spaces.
fn append_folded(field: &mut Vec<u8>, mut line_start: usize, text: &[u8]) {
    for byte in text {
        // Fold a line that would become too long, but not within a character. In UTF-8, the
        // leading ones of a character's first byte give its length.
        let character_bytes = (byte.leading_ones() as usize).clamp(1, 4);
        if field.len() - line_start + character_bytes > LINE_BYTES_MAX {
            field.extend_from_slice(b"\r\n ");
            line_start = field.len() - 1;
        }
        field.push(if matches!(byte, 0 | b'\r') { b' ' } else { *byte });
    }
}

/// Returns the server that claims to have written this value of `Authentication-Results` (RFC 8601
/// §2.2): its first word, after any comments.
#[must_use]
pub fn claimed_server(value: &[u8]) -> &[u8] {
    let text = skip_to_first_word(value);
    if let Some(quoted) = text.strip_prefix(b"\"") {
        return &quoted[..memchr::memchr(b'"', quoted).unwrap_or(quoted.len())];
    }
    let end = text.iter().position(|byte| ends_word(*byte)).unwrap_or(text.len());
    &text[..end]
}

/// Removes leading white space, semicolons and comments, which may be nested.
fn skip_to_first_word(value: &[u8]) -> &[u8] {
    let mut comment_depth = 0_u32;
    let mut escaped = false;
    for (at, byte) in value.iter().enumerate() {
        match byte {
            _ if escaped => escaped = false,
            _ if comment_depth == 0 && !ends_word(*byte) => return &value[at..],
            b'\\' => escaped = true,
            b'(' => comment_depth = comment_depth.saturating_add(1),
            b')' => comment_depth -= 1,
            _ => {}
        }
    }
    &[]
}

const fn ends_word(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\r' | b'\n' | b';' | b'(')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_fields_cannot_break_the_header() {
        assert_eq!(field("X-Spam", "Yes"), "X-Spam: Yes\r\n");
        assert_eq!(field("X", "a\r\nBcc: é\0"), "X: a Bcc: ??\r\n");
        let long = field("X", &["word"; 100].join(" "));
        assert!(long.lines().count() > 3 && long.lines().skip(1).all(|l| l.starts_with('\t')));
        let longest = field("X", &"x".repeat(100_000));
        assert!(longest.len() < 5_000 && longest.lines().all(|line| line.len() < 998));
    }

    #[test]
    fn fields_of_filters_keep_their_bytes() {
        for (value, expected) in [
            (&b" v=1;\n\tb=abc\r\n def "[..], &b"X: v=1;\r\n\tb=abc\r\n def \r\n"[..]),
            (b"\tGr\xfc\xdfe \xe6\x97\xa5", b"X:\tGr\xfc\xdfe \xe6\x97\xa5\r\n"),
            (b"\n next\n \n line", b"X:\r\n next\r\n \r\n line\r\n"),
            (b"a\r\nBcc: b\r\n\r\nbody\0\rx\n\n", b"X:a\r\n\tBcc: b\r\n\tbody  x\r\n"),
            (b"", b"X:\r\n"),
        ] {
            assert_eq!(verbatim_field("X", value), expected, "{}", value.escape_ascii());
        }
        assert_eq!(
            verbatim_field("X", &[b'x'; 996]).len(),
            1_000,
            "the longest line is not folded"
        );
        let long = String::from_utf8(verbatim_field("X", "ü".repeat(1 << 20).as_bytes())).unwrap();
        assert!(long.len() < 70_000 && long.lines().all(|line| line.len() <= 998));
    }

    #[test]
    fn server_of_results_is_found() {
        for (value, server) in [
            ("mx.example.org; spf=pass", "mx.example.org"),
            ("(a (nested\\) one)) mx.example.org 1; none", "mx.example.org"),
            ("\"mx.example.org\"; none", "mx.example.org"),
            ("mx.example.org(comment);none", "mx.example.org"),
            ("\r\n\tmx.example.org", "mx.example.org"),
            ("", ""),
            ("(open", ""),
        ] {
            assert_eq!(claimed_server(value.as_bytes()), server.as_bytes(), "{value}");
        }
    }
}
