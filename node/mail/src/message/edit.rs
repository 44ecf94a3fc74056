//! Fields that rules and filters add to a message. They are always ASCII.

use super::builder::{HeaderBuilder, WORD_BYTES_MAX};

/// Longest value of a field that is added. Longer ones are cut.
const VALUE_BYTES_MAX: usize = 4_096;

/// Returns a field with its CRLF, wrapped between words. In `value`, characters that a header cannot
/// have become question marks.
#[must_use]
pub fn field(name: &str, value: &str) -> String {
    let shown = |character: char| match character {
        ' '..='~' => character,
        _ if character.is_whitespace() => ' ',
        _ => '?',
    };
    let value: String = value.chars().take(VALUE_BYTES_MAX).map(shown).collect();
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

/// Longest field that a filter adds, such as a signature or a list of rules.
const FOREIGN_VALUE_BYTES_MAX: usize = 64 * 1024;

/// Returns a field with its CRLF and with the line breaks of `value`, which may be a signature that
/// covers them. What a header cannot have is replaced.
#[must_use]
pub fn verbatim_field(name: &str, value: &str) -> String {
    let mut field = format!("{name}: ");
    let value = value.trim_end().lines().filter(|line| !line.trim().is_empty());
    for (number, line) in value.enumerate() {
        if number > 0 {
            // A line that does not begin with white space would be a new field.
            field.push_str(if line.starts_with([' ', '\t']) { "\r\n" } else { "\r\n\t" });
        }
        let shown = |character| match character {
            ' '..='~' | '\t' => character,
            _ => '?',
        };
        for (at, character) in line.chars().map(shown).enumerate() {
            if at > 0 && at % WORD_BYTES_MAX == 0 {
                field.push_str("\r\n ");
            }
            field.push(character);
        }
        if field.len() > FOREIGN_VALUE_BYTES_MAX {
            field.truncate(FOREIGN_VALUE_BYTES_MAX);
            break;
        }
    }
    field.truncate(field.trim_end().len());
    field.push_str("\r\n");
    field
}

/// Returns the server that claims to have written this value of `Authentication-Results` (RFC 8601
/// §2.2): its first word, after any comments.
#[must_use]
pub fn claimed_server(value: &[u8]) -> &[u8] {
    let (mut depth, mut start) = (0_u32, None);
    let mut escaped = false;
    for (at, byte) in value.iter().enumerate() {
        match byte {
            _ if std::mem::take(&mut escaped) => {}
            b'\\' if depth > 0 => escaped = true,
            b'(' if start.is_none() => depth = depth.saturating_add(1),
            b')' if depth > 0 => depth -= 1,
            _ if depth > 0 => {}
            b'"' if start.is_none() => {
                let rest = &value[at + 1..];
                return &rest[..memchr::memchr(b'"', rest).unwrap_or(rest.len())];
            }
            b' ' | b'\t' | b'\r' | b'\n' | b';' | b'(' => {
                if let Some(start) = start {
                    return &value[start..at];
                }
            }
            _ => {
                start.get_or_insert(at);
            }
        }
    }
    start.map_or(b"", |start| &value[start..])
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
    fn fields_of_filters_keep_their_lines() {
        let signature = "v=1; a=rsa-sha256;\n\tb=abc\n def";
        let field = verbatim_field("DKIM-Signature", signature);
        assert_eq!(field, "DKIM-Signature: v=1; a=rsa-sha256;\r\n\tb=abc\r\n def\r\n");
        let forged = verbatim_field("X", "a\r\nBcc: b\r\n\r\nbody \0é\n\n");
        assert_eq!(forged, "X: a\r\n\tBcc: b\r\n\tbody ??\r\n");
        let long = verbatim_field("X", &"x".repeat(1 << 20));
        assert!(long.len() < 70_000 && long.lines().all(|line| line.len() < 998));
        assert_eq!(verbatim_field("X", ""), "X:\r\n");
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
