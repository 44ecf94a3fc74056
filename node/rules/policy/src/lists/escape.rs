//! Writes any text as the value of a table entry, and reads it again.
//!
//! `\n` is a line break, and `\u{23}` is the character with that hexadecimal number. Any other
//! backslash stands for itself, as it did in earlier versions.

use std::fmt::Write as _;

use crate::files::is_invisible;

/// Escapes only the characters that a table would drop or misread.
pub(super) fn escaped(text: &str) -> String {
    let mut value = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        let before = &text[..at];
        let after = &text[at + c.len_utf8()..];
        let needs_escape = match c {
            '\\' => after.starts_with('n') || after.starts_with("u{"),
            // A `#` that stands alone as a word would begin a comment.
            '#' => {
                before.chars().next_back().is_none_or(char::is_whitespace)
                    && after.chars().next().is_none_or(char::is_whitespace)
            }
            ' ' => before.is_empty() || after.is_empty(),
            _ => c.is_control() || c.is_whitespace() || is_invisible(c),
        };
        if c == '\n' {
            value.push_str("\\n");
        } else if needs_escape {
            // Writing to a `String` cannot fail.
            let _ = write!(value, "{}", c.escape_unicode());
        } else {
            value.push(c);
        }
    }
    value
}

/// Restores the text that [`escaped`] has encoded.
pub(super) fn unescaped(mut value: &str) -> String {
    let mut text = String::with_capacity(value.len());
    while let Some((before, after)) = value.split_once('\\') {
        let (c, rest) = parse_escape(after).unwrap_or(('\\', after));
        text.push_str(before);
        text.push(c);
        value = rest;
    }
    text + value
}

/// Reads the text after a backslash. Returns the character that it stands for, and the rest.
fn parse_escape(text: &str) -> Option<(char, &str)> {
    if let Some(rest) = text.strip_prefix('n') {
        return Some(('\n', rest));
    }
    let digits = text.strip_prefix("u{")?;
    let (number, rest) = digits.split_at(digits.find(|c: char| !c.is_ascii_hexdigit())?);
    let code_point = u32::from_str_radix(number, 16).ok()?;
    Some((char::from_u32(code_point)?, rest.strip_prefix('}')?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_text_is_stored_as_earlier_versions_stored_it() {
        for (text, value) in [
            ("Room #5\nC:\\temp \\\\host", r"Room #5\nC:\temp \\host"),
            (r"Room # 5 \\host\notes", r"Room \u{23} 5 \\host\u{5c}notes"),
        ] {
            assert_eq!((&*escaped(text), &*unescaped(value)), (value, text));
        }
        assert_eq!(unescaped(r"\u{} \u{d800} \u{23 \"), r"\u{} \u{d800} \u{23 \");
    }
}
