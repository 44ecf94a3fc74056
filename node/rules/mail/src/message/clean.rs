//! Makes text from outside safe for logs and traces.

use std::{borrow::Cow, fmt::Write as _};

use ppsw_base::ascii;

/// Longest field of a log line. An address has at most 320 bytes and a reply 1 KiB; a long list of
/// recipients is cut.
const LOG_FIELD_BYTES_MAX: usize = 4_096;

/// Escapes control characters and unusual white space, and limits the length.
pub fn clean(text: &str) -> Cow<'_, str> {
    // Almost every logged text needs no change, so it is not copied.
    if text.len() <= LOG_FIELD_BYTES_MAX && ascii::is_quotable(text) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\\' => out.push_str("\\\\"),
            // Line and paragraph separators, and marks that change the direction of the text after
            // them.
            '\u{2028}' | '\u{2029}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' => {
                let _ = write!(out, "\\x{{{:x}}}", u32::from(character));
            }
            _ if character.is_control() => {
                let _ = write!(out, "\\{:03o}", u32::from(character));
            }
            _ => out.push(character),
        }
        if out.len() > LOG_FIELD_BYTES_MAX {
            out.push_str(" ...");
            break;
        }
    }
    Cow::Owned(out)
}
