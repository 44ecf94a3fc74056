//! Escapes texts of users, so that they are single words in the line of a table.

use std::fmt::Write as _;

/// Replaces by `%xx` everything that has a meaning in a table or a record, or that a table might
/// normalise.
pub(super) fn escaped(text: &str) -> String {
    let mut word = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"@.+-_".contains(&byte) {
            word.push(byte.into());
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(word, "%{byte:02x}");
        }
    }
    word
}

/// Reverses [`escaped`]. A `%` that does not begin an escape is kept.
pub(super) fn unescaped(word: &str) -> String {
    let mut parts = word.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        if let Some((digits, rest)) = part.split_at_checked(2)
            && let Ok(byte) = u8::from_str_radix(digits, 16)
        {
            bytes.push(byte);
            bytes.extend_from_slice(rest.as_bytes());
        } else {
            bytes.push(b'%');
            bytes.extend_from_slice(part.as_bytes());
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Adds the word `NAME=VALUE,VALUE`, unless there are no values.
pub(super) fn push_word(words: &mut Vec<String>, name: &str, values: &[String]) {
    if values.is_empty() {
        return;
    }
    let values: Vec<String> = values.iter().map(|value| escaped(value)).collect();
    words.push(format!("{name}={}", values.join(",")));
}
