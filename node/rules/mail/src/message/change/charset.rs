//! Interprets the `charset` label of a text part, and encodes added text in that character set.

use encoding_rs::{EUC_KR, Encoding as Charset, GBK, ISO_2022_JP, UTF_8};

/// Labels of character sets in which the bytes of ASCII mean something else.
const EBCDIC: [&str; 7] = ["cp037", "cp500", "cp1047", "ibm037", "ibm500", "ibm1047", "ebcdic"];

/// Labels of character sets that write other characters with the bytes of ASCII.
const SHIFTING: [&str; 4] = ["utf-7", "utf7", "iso-2022", "hz"];

/// The character set that the header of a text declares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeclaredCharset {
    /// There is no label, or one that we do not know. It is taken for a superset of ASCII.
    Ascii,
    Known {
        charset: &'static Charset,
        /// The label may name only a subset of `charset`. Like browsers, `encoding_rs` maps some
        /// labels to a superset, such as ISO 8859-1 to Windows-1252.
        is_subset: bool,
    },
    /// We cannot decode it, and it gives `+` or `~` a special meaning.
    Shifting,
    Ebcdic,
}

impl DeclaredCharset {
    pub(super) fn of(label: Option<&str>) -> Self {
        let label = label.unwrap_or_default().trim_matches(['"', '\\', '\'', ' ', '\t']);
        let label = label.to_ascii_lowercase();
        let label = match &*label {
            "" | "us-ascii" | "ascii" | "ansi_x3.4-1968" => return Self::Ascii,
            // Mail programs use these names, but browsers do not.
            "latin-1" => "iso-8859-1",
            "cp932" => "shift_jis",
            "cp936" => "gbk",
            "cp949" => "euc-kr",
            other => other,
        };
        match Charset::for_label_no_replacement(label.as_bytes()) {
            Some(charset) => {
                let is_subset = !label.starts_with("windows-") && !label.starts_with("cp");
                Self::Known { charset, is_subset }
            }
            None if EBCDIC.iter().any(|name| label.contains(name)) => Self::Ebcdic,
            None if SHIFTING.iter().any(|name| label.contains(name)) => Self::Shifting,
            None => Self::Ascii,
        }
    }

    /// Returns the character set in which the text is read. Undeclared 8-bit text that is valid as UTF-8
    /// is hardly ever anything else.
    pub(super) fn decoding_charset(self) -> Option<&'static Charset> {
        match self {
            Self::Ascii => Some(UTF_8),
            Self::Known { charset, .. } => Some(charset),
            Self::Shifting | Self::Ebcdic => None,
        }
    }

    pub(super) fn is_utf8(self) -> bool {
        matches!(self, Self::Known { charset, .. } if charset == UTF_8)
    }

    /// Returns the bytes of a text in this character set, if it has all the characters.
    pub(super) fn encode(self, text: &str) -> Option<Vec<u8>> {
        let (charset, is_subset) = match self {
            Self::Known { charset, is_subset } => (charset, is_subset),
            Self::Ascii if text.is_ascii() => return Some(text.into()),
            Self::Shifting if text.is_ascii() && !text.contains(['+', '~']) => {
                return Some(text.into());
            }
            Self::Ascii | Self::Shifting | Self::Ebcdic => return None,
        };
        if !charset.is_ascii_compatible() && charset != ISO_2022_JP {
            return None;
        }

        let (bytes, _, has_unmappable) = charset.encode(text);
        if has_unmappable || (is_subset && needs_windows_extension(charset, text, &bytes)) {
            return None;
        }
        Some(bytes.into_owned())
    }
}

/// Whether a text uses characters that Windows has added to a standard character set.
fn needs_windows_extension(charset: &'static Charset, text: &str, bytes: &[u8]) -> bool {
    if charset == GBK || charset == EUC_KR {
        // In the standard sets, each character outside ASCII has two bytes above 0xA0.
        let non_ascii_count = text.chars().filter(|character| !character.is_ascii()).count();
        return bytes.iter().filter(|byte| **byte > 0xa0).count() != 2 * non_ascii_count;
    }
    // ISO 8859 has only control characters in this range.
    charset.name().starts_with("windows-") && bytes.iter().any(|byte| (0x80..0xa0).contains(byte))
}
