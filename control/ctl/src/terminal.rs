//! Escapes Unicode direction overrides, with which untrusted text could reorder the output.

use std::fmt::Write as _;

/// Escapes the characters that change the direction of the text after them. JSON has the same
/// escapes, so its meaning does not change.
pub(crate) fn without_overrides(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            // Writing to a `String` cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(character));
        } else {
            escaped.push(character);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_are_escaped_and_json_keeps_its_meaning() {
        let address = "a\u{202e}elpmaxe.knab@é.example";
        let json = without_overrides(&serde_json::to_string(address).unwrap());
        assert_eq!(json, "\"a\\u202eelpmaxe.knab@é.example\"");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), address);
    }
}
