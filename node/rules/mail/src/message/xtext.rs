//! Encodes and decodes values of SMTP parameters: xtext (RFC 3461 §4), and its counterpart in
//! addresses of type `utf-8` (RFC 6533 §3). Invalid encodings are kept as they are. A decoded text
//! may contain control characters.

use std::fmt::Write as _;

/// The longest value of `ORCPT` (RFC 3461 §4.2), without its keyword.
const ORCPT_BYTES_MAX: usize = 494;

/// The number of hexadecimal digits of the highest Unicode code point.
const CODE_POINT_DIGITS_MAX: usize = 6;

/// Returns the value of `ORCPT` for an address, in ASCII. It is empty if the address is too long.
#[must_use]
pub fn orcpt(address: &str) -> String {
    let is_ascii = address.is_ascii();
    let mut out = String::from(if is_ascii { "rfc822;" } else { "utf-8;" });
    for character in address.chars() {
        let is_plain = character.is_ascii_graphic() && !matches!(character, '+' | '=');
        let code = u32::from(character);
        // Writing to a `String` cannot fail.
        let _ = if is_plain && (is_ascii || character != '\\') {
            out.write_char(character)
        } else if is_ascii {
            write!(out, "+{code:02X}")
        } else {
            write!(out, "\\x{{{code:02X}}}")
        };
    }
    if out.len() > ORCPT_BYTES_MAX { String::new() } else { out }
}

/// Decodes xtext, such as `+2B`.
pub(crate) fn decode(text: &str) -> String {
    if !text.contains('+') {
        return text.to_owned();
    }
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((byte, after)) = rest.split_first() {
        match escaped_byte(rest) {
            Some(code) => {
                bytes.push(code);
                rest = &after[2..];
            }
            None => {
                bytes.push(*byte);
                rest = after;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Decodes escapes such as `\x{E5}`.
pub(crate) fn decode_utf8(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once(r"\x{") {
        out.push_str(before);
        match escaped_character(after) {
            Some((character, after_escape)) => {
                out.push(character);
                rest = after_escape;
            }
            None => {
                out.push_str(r"\x{");
                rest = after;
            }
        }
    }
    out.push_str(rest);
    out
}

/// Decodes the `+XX` at the start of `text`.
fn escaped_byte(text: &[u8]) -> Option<u8> {
    let digits = text.strip_prefix(b"+")?.get(..2)?;
    u8::try_from(parse_hexadecimal(digits)?).ok()
}

/// Decodes what follows `\x{`. Returns the character and the text after the closing brace.
fn escaped_character(text: &str) -> Option<(char, &str)> {
    let (digits, rest) = text.split_once('}')?;
    if digits.len() > CODE_POINT_DIGITS_MAX {
        return None;
    }
    let character = char::from_u32(parse_hexadecimal(digits.as_bytes())?)?;
    Some((character, rest))
}

fn parse_hexadecimal(digits: &[u8]) -> Option<u32> {
    // `from_str_radix` alone would accept a sign.
    if !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_characters_are_decoded() {
        for (text, decoded) in [
            ("", ""),
            ("a+2Bb+20c", "a+b c"),
            ("+C3+A5", "\u{e5}"),
            ("a+zz+2", "a+zz+2"),
            ("+2+2B", "+2+"),
            ("+\u{e5}x", "+\u{e5}x"),
        ] {
            assert_eq!(decode(text), decoded, "{text}");
        }
        for (text, decoded) in [
            (r"gr\x{E5}@b", "gr\u{e5}@b"),
            (r"\x{5C}x{41}", r"\x{41}"),
            (r"\x{}\x{110000}\x{D800}\x{1234567}\x{41", r"\x{}\x{110000}\x{D800}\x{1234567}\x{41"),
            (r"a+2Bb\x{\x{41}", r"a+2Bb\x{A"),
        ] {
            assert_eq!(decode_utf8(text), decoded, "{text}");
        }
    }
}
