//! Tag lists (RFC 6376 §3.2): the syntax of signatures, keys and DMARC records.
//!
//! A list consists of `name=value` pairs between semicolons, as in `v=DKIM1; k=rsa; t=y:s`.

use std::ops::Range;

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use data_encoding::HEXUPPER_PERMISSIVE;

/// The standards define fewer than twenty tags for any one list.
const TAGS_MAX: usize = 64;

/// Padding is optional (RFC 6376 §2.10).
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The tags that could be read from a list. Callers decide which faults they tolerate.
pub(crate) struct Tags<'a> {
    text: &'a [u8],
    /// The name of each tag, and the range of its value including the white space around it.
    tags: Vec<(&'a [u8], Range<usize>)>,
    /// Some part of the list is not a tag.
    pub(crate) has_junk: bool,
    /// A tag occurs twice, or there are too many to tell.
    pub(crate) is_ambiguous: bool,
}

impl<'a> Tags<'a> {
    pub(crate) fn parse(text: &'a [u8]) -> Self {
        let mut list = Self { text, tags: Vec::new(), has_junk: false, is_ambiguous: false };
        // `start..end` is the range of a part in `text`. `equals_at` is relative to that part.
        let mut start = 0;
        for (index, part) in text.split(|byte| *byte == b';').enumerate() {
            if index == TAGS_MAX {
                list.is_ambiguous = true;
                break;
            }
            let end = start + part.len();
            match memchr::memchr(b'=', part)
                .map(|equals_at| (part[..equals_at].trim_ascii(), equals_at))
            {
                Some((name, equals_at)) if is_name(name) => {
                    list.is_ambiguous |= list.tags.iter().any(|(tag_name, _)| *tag_name == name);
                    list.tags.push((name, start + equals_at + 1..end));
                }
                // Only the part after the final semicolon may be empty.
                _ => list.has_junk |= end < text.len() || !part.trim_ascii().is_empty(),
            }
            start = end + 1;
        }
        list
    }

    /// Returns the range of a value in the text, including the white space around it.
    pub(crate) fn value_range(&self, name: &str) -> Option<Range<usize>> {
        let found = self.tags.iter().find(|(tag_name, _)| *tag_name == name.as_bytes());
        found.map(|(_, range)| range.clone())
    }

    pub(crate) fn get(&self, name: &str) -> Option<&'a [u8]> {
        self.value_range(name).map(|range| self.text[range].trim_ascii())
    }

    /// Returns a value as text, which is empty if the tag is missing.
    pub(crate) fn text(&self, name: &str) -> String {
        String::from_utf8_lossy(self.get(name).unwrap_or_default()).into_owned()
    }

    /// Whether a tag's colon-separated list contains a word. Returns `None` if the tag is missing.
    pub(crate) fn list_contains(&self, name: &str, word: &str) -> Option<bool> {
        Some(split_list(self.get(name)?).any(|item| eq_ignore_case(item, word)))
    }
}

fn is_name(name: &[u8]) -> bool {
    name.first().is_some_and(u8::is_ascii_alphabetic)
        && name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_')
}

/// Compares without regard to case.
pub(crate) fn eq_ignore_case(value: &[u8], word: &str) -> bool {
    value.eq_ignore_ascii_case(word.as_bytes())
}

/// Splits a value at its colons.
pub(crate) fn split_list(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b':').map(<[u8]>::trim_ascii)
}

/// Decodes base64 that may be folded.
pub(crate) fn decode_base64(value: &[u8]) -> Option<Vec<u8>> {
    let text: Vec<u8> = value.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
    BASE64.decode(text).ok()
}

/// Decodes DKIM's variant of quoted-printable (RFC 6376 §2.11).
pub(crate) fn decode_quoted_printable(value: &[u8]) -> String {
    let mut bytes = Vec::new();
    let mut rest = value;
    while let [first, tail @ ..] = rest {
        rest = tail;
        if *first == b'='
            && let [high, low, tail @ ..] = tail
            && let Ok(byte) = HEXUPPER_PERMISSIVE.decode(&[*high, *low])
        {
            bytes.extend(byte);
            rest = tail;
        } else if !first.is_ascii_whitespace() {
            bytes.push(*first);
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Parses a decimal number, and saturates at `u64::MAX`.
pub(crate) fn parse_number(value: &[u8]) -> Option<u64> {
    if value.is_empty() || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let mut number = 0_u64;
    for digit in value {
        number = number.saturating_mul(10).saturating_add(u64::from(digit - b'0'));
    }
    Some(number)
}
