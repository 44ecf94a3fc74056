//! Decodes text files with the byte order marks, encodings and line ends of various editors.

use std::{borrow::Cow, fmt::Write as _};

use memchr::{memchr, memchr_iter, memchr3};

/// The characters of Windows-1252 for the bytes from 0x80 to 0x9f. The others are as in Latin-1.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

/// Errors show this many characters before an invalid byte.
const SHOWN_CHARS: usize = 20;

/// An error in the encoding of a text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct EncodingError {
    /// Line number, starting at 1.
    pub line: usize,
    pub what: String,
}

/// Decodes the text of a file: UTF-8, or UTF-16 with a byte order mark. Lines end with `\n` or
/// `\r\n`; a bare `\r`, as on old Macs, becomes `\n`. Invisible characters are removed. Returns
/// borrowed text if nothing changes.
///
/// # Errors
/// Refuses other encodings. Several may fit, and a wrong guess would change names.
pub fn text(content: &[u8]) -> Result<Cow<'_, str>, EncodingError> {
    // The byte order mark, if there is one, tells the encoding.
    let text = match content {
        [0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] => {
            return Err(EncodingError {
                line: 1,
                what: "this is UTF-32; save the file as UTF-8".into(),
            });
        }
        [0xff, 0xfe, rest @ ..] => Cow::Owned(decode_utf16(rest, u16::from_le_bytes)?),
        [0xfe, 0xff, rest @ ..] => Cow::Owned(decode_utf16(rest, u16::from_be_bytes)?),
        [0xef, 0xbb, 0xbf, rest @ ..] => Cow::Borrowed(decode_utf8(rest)?),
        _ => Cow::Borrowed(decode_utf8(content)?),
    };
    let text = if has_invisible(&text) {
        Cow::Owned(text.chars().filter(|c| !is_invisible(*c)).collect())
    } else {
        text
    };

    let bytes = text.as_bytes();
    if memchr_iter(b'\r', bytes).all(|at| bytes.get(at + 1) == Some(&b'\n')) {
        return Ok(text);
    }
    Ok(Cow::Owned(text.replace("\r\n", "\n").replace('\r', "\n")))
}

/// Invisible characters, which often come along when text is copied from a web page or a mail. An
/// address that contains one would be a different address. IDNA also removes them from domain names
/// (UTS 46).
pub(crate) fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' | '\u{feff}')
        || ('\u{202a}'..='\u{202e}').contains(&c)
        || ('\u{2066}'..='\u{2069}').contains(&c)
}

fn has_invisible(text: &str) -> bool {
    // A quick check for the first bytes of their encodings, which most texts do not contain.
    memchr3(0xc2, 0xe2, 0xef, text.as_bytes()).is_some() && text.contains(is_invisible)
}

/// Like [`text`], for owned content. Valid content is not copied.
pub fn as_utf8(content: Vec<u8>) -> Result<Vec<u8>, EncodingError> {
    let text = text(&content)?;
    // Borrowed text is shorter than the content if a byte order mark has been removed.
    if matches!(&text, Cow::Borrowed(text) if text.len() == content.len()) {
        return Ok(content);
    }
    Ok(text.into_owned().into_bytes())
}

fn decode_utf8(content: &[u8]) -> Result<&str, EncodingError> {
    std::str::from_utf8(content).map_err(|error| {
        if memchr(0, content).is_some() {
            let what = "this looks like UTF-16 without its byte order mark; save the file as UTF-8";
            return EncodingError { line: 1, what: what.to_owned() };
        }
        let (valid, invalid) = content.split_at(error.valid_up_to());
        let line = memchr_iter(b'\n', valid).count() + 1;
        let mut what = "not UTF-8".to_owned();
        if let Some(byte) = invalid.first() {
            let valid_text = String::from_utf8_lossy(valid);
            let last_line = valid_text.rsplit('\n').next().unwrap_or_default();
            let skipped = last_line.chars().count().saturating_sub(SHOWN_CHARS);
            let before: String = last_line.chars().skip(skipped).collect();
            // Writing to a `String` cannot fail.
            let _ = write!(what, ": the byte {byte:#04x} follows {before:?}");
            if let Some(c) = windows_1252(*byte) {
                let _ = write!(what, ", which is {c:?} in Windows-1252");
            }
        }
        EncodingError { line, what: what + "; save the file as UTF-8" }
    })
}

fn windows_1252(byte: u8) -> Option<char> {
    let c = match byte {
        0x80..=0x9f => WINDOWS_1252.chars().nth(usize::from(byte - 0x80))?,
        _ => char::from(byte),
    };
    if c.is_control() { None } else { Some(c) }
}

fn decode_utf16(content: &[u8], code_unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, rest) = content.as_chunks::<2>();
    let mut text = String::with_capacity(content.len() / 2);
    for c in char::decode_utf16(pairs.iter().map(|pair| code_unit(*pair))) {
        text.push(c.map_err(|_| error_after(&text, "this is damaged UTF-16"))?);
    }
    if rest.is_empty() {
        Ok(text)
    } else {
        Err(error_after(&text, "this UTF-16 file is truncated"))
    }
}

/// Returns an error for the position that follows the text decoded so far.
fn error_after(decoded: &str, what: &str) -> EncodingError {
    let line = memchr_iter(b'\n', decoded.as_bytes()).count() + 1;
    EncodingError { line, what: format!("{what}; save the file as UTF-8") }
}

/// Finds a quotation mark that a word processor has put in place of `"` or `'`.
pub fn typographic_quote(text: &str) -> Option<char> {
    if text.is_ascii() {
        None
    } else {
        text.chars().find(|c| "“”„‟«»‘’‚‛".contains(*c))
    }
}

/// Explains a control character in a line, and how to remove it.
pub fn control_character(c: char) -> String {
    match c {
        '\0' => {
            "contains the control character \"\\0\", as files in UTF-16 do; save the file as UTF-8"
                .into()
        }
        _ => format!("contains the control character {:?}; remove it", c.to_string()),
    }
}

/// Finds a control character other than a tab.
pub fn control(text: &str) -> Option<char> {
    let has_ascii_control = text.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t');
    // All control characters beyond ASCII begin with this byte.
    if !has_ascii_control && memchr(0xc2, text.as_bytes()).is_none() {
        return None;
    }
    text.chars().find(|c| c.is_control() && *c != '\t')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn marked_encodings_give_the_same_text() {
        let clean = "büro: a@x.example\nzwei: b@x.example\n";
        for content in [
            clean.as_bytes().to_vec(),
            format!("\u{feff}{clean}").into_bytes(),
            utf16_of(&format!("\u{feff}{clean}"), u16::to_le_bytes),
            utf16_of(&format!("\u{feff}{clean}"), u16::to_be_bytes),
            clean.replace('\n', "\r").into_bytes(),
            clean.replace('@', "\u{200b}@\u{202a}").into_bytes(),
        ] {
            assert_eq!(text(&content).as_deref(), Ok(clean), "{content:?}");
            assert_eq!(as_utf8(content).as_deref(), Ok(clean.as_bytes()));
        }
        let windows = clean.replace('\n', "\r\n").into_bytes();
        assert_eq!(as_utf8(windows.clone()), Ok(windows), "these line ends are read as they are");
        assert_eq!(text(b""), Ok(Cow::Borrowed("")));
    }

    #[test]
    fn other_encodings_are_named_with_their_line() {
        for (content, line, expected) in [
            (&b"a: b@x\nb\xfcro: c@x\n"[..], 2, "0xfc follows \"b\", which is 'ü' in Windows-1252"),
            (b"\x93local\x94", 1, "which is '“' in Windows-1252"),
            (b"a\xff\xfe", 1, "not UTF-8"),
            (b"b\0\xfc\0r\0o\0", 1, "UTF-16 without"),
            (b"\x81\xff", 1, "0x81 follows \"\"; save"),
            (b"\xff\xfe\0\0a\0\0\0", 1, "UTF-32"),
            (b"\xff\xfea\0\n\0b", 2, "truncated"),
            (b"\xff\xfe\0\xdca\0", 1, "damaged UTF-16"),
        ] {
            let error = text(content).unwrap_err();
            assert_eq!(error.line, line, "{error}");
            assert!(error.what.contains(expected) && error.what.contains("as UTF-8"), "{error}");
        }
    }

    #[test]
    fn control_characters_are_found() {
        assert!(!has_invisible("नमस्\u{200d}ते"), "this one joins letters");
        assert_eq!(control("a\tb é\u{a0}"), None);
        assert_eq!((control("a\u{85}"), control("a\0")), (Some('\u{85}'), Some('\0')));
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_are_text_or_an_error(content: Vec<u8>) {
            match text(&content) {
                Ok(text) => {
                    let bytes = text.as_bytes();
                    let alone = |at: usize| bytes.get(at + 1) != Some(&b'\n');
                    proptest::prop_assert!(!memchr_iter(b'\r', bytes).any(alone));
                }
                Err(error) => proptest::prop_assert!(error.line > 0),
            }
        }
    }
}
