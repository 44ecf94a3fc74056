//! Converts names from text to DNS format and back.

use std::fmt::Write as _;

use hickory_resolver::proto::rr::{Label, Name};

/// Maximum length of a DNS name (RFC 1035 §2.3.4).
const DNS_NAME_BYTES_MAX: usize = 255;

/// Parses a text as an absolute name, with the escapes of zone files (RFC 1035 §5.1).
///
/// Labels beyond ASCII get their `xn--` form. All other characters are allowed in a label (RFC 2181
/// §11), so the DNS decides whether the name exists. Returns `None` if the text cannot be a name,
/// because a label is empty or too long, or the whole name is too long.
pub fn parse(text: &str) -> Option<Name> {
    // An octet takes up to four characters.
    if text.len() > 4 * DNS_NAME_BYTES_MAX {
        return None;
    }

    let mut name = Name::root();
    let mut label = PartialLabel::default();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            // The dot, and the characters that UTS #46 treats as dots.
            '.' | '\u{3002}' | '\u{ff0e}' | '\u{ff61}' => {
                name = name.append_label(std::mem::take(&mut label).finish()?).ok()?;
            }
            // `\DDD` is an octet in decimal, and `\X` is the character itself.
            '\\' => {
                let rest = characters.as_str();
                match rest.get(..3).filter(|digits| digits.bytes().all(|b| b.is_ascii_digit())) {
                    Some(digits) => {
                        label.octets.push(digits.parse().ok()?);
                        characters = rest[3..].chars();
                    }
                    None => label.push(characters.next()?),
                }
            }
            other => label.push(other),
        }
    }
    if !label.octets.is_empty() {
        name = name.append_label(label.finish()?).ok()?;
    }
    if name.is_root() { None } else { Some(name) }
}

/// Formats a name in lower case, without the final dot, and with `\` before all characters except
/// letters, digits, `-` and `_`. [`parse`] reads the result.
pub(super) fn text(name: &Name) -> String {
    let mut text = String::with_capacity(name.len());
    for label in name {
        if !text.is_empty() {
            text.push('.');
        }
        for octet in label {
            match octet {
                b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => {
                    text.push(char::from(octet.to_ascii_lowercase()));
                }
                b'!'..=b'~' => text.extend(['\\', char::from(*octet)]),
                _ => {
                    // Writing to a String does not fail.
                    let _ = write!(text, "\\{octet:03}");
                }
            }
        }
    }
    text
}

/// A label while it is being read.
#[derive(Default)]
struct PartialLabel {
    octets: Vec<u8>,
    /// Whether the label has characters beyond ASCII.
    unicode: bool,
}

impl PartialLabel {
    fn push(&mut self, character: char) {
        self.unicode |= !character.is_ascii();
        let character = character.to_ascii_lowercase();
        self.octets.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }

    fn finish(self) -> Option<Label> {
        if self.unicode {
            return Label::from_utf8(std::str::from_utf8(&self.octets).ok()?).ok();
        }
        Label::from_raw_bytes(&self.octets).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_contain_any_octet() {
        for (given, expected) in [
            ("Mail_GW.example", "mail_gw.example"),
            ("_dmarc.example.org.", "_dmarc.example.org"),
            ("-a-.example", "-a-.example"),
            ("xn--nothing-.example", "xn--nothing-.example"),
            ("*.3/4.example", r"\*.3\/4.example"),
            ("a b\0.example", r"a\032b\000.example"),
            (r"a\.b\\c\.", r"a\.b\\c\."),
            (r"\065\200.example", r"a\200.example"),
            ("Bücher.example", "xn--bcher-kva.example"),
            ("例。example", "xn--fsq.example"),
        ] {
            let name = parse(given).unwrap_or_else(|| panic!("{given}"));
            assert!(name.is_fqdn());
            assert_eq!(text(&name), expected, "{given}");
            assert_eq!(parse(expected), Some(name), "{expected}");
        }
    }

    #[test]
    fn rejects_invalid_names() {
        let long = ["x".repeat(64), "x.".repeat(128), "x".repeat(2_000)];
        let short = ["", ".", "..", "a..b", ".a", "a..", "a\\", r"a\256", "bü_\u{fffd}"];
        for text in long.iter().map(String::as_str).chain(short) {
            assert_eq!(parse(text), None, "{text:?}");
        }
        assert!(parse(&"x.".repeat(127)).is_some());
    }
}
