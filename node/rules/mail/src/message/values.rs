//! Reads the values of header fields in linear time. No other code gives a stranger's text to the
//! parsers of `mail-parser`, because they need quadratic time for some values.
//!
//! Each value is first made safe by [`without_open_words`]. Mail programs disagree about malformed
//! parameters, so [`MediaType`] keeps a *reading* for each way in which they may be understood.

use std::borrow::Cow;

use mail_parser::HeaderForm;
use memchr::memmem;

use super::{
    flawed_words,
    parameters::{self, Parameter, unfolded},
    reader::field_values,
};

/// The most encoded words (RFC 2047) in a row that may be *open*, which means that they begin but
/// do not end. The parser searches the rest of the field for the end of each.
const OPEN_WORDS_MAX: usize = 8;

/// Longest value with parameters that is read. The parser compares each parameter with all others.
/// The longest name of a file takes half of this, with all its characters encoded.
pub(super) const PARAMETERS_BYTES_MAX: usize = 8 * 1024;

/// A name with an address. Either may be missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mailbox {
    pub name: Option<String>,
    pub address: Option<String>,
}

/// The value of `Content-Type` or `Content-Disposition`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MediaType {
    /// Such as `text` or `attachment`, in lower case.
    pub main: String,
    /// Such as `plain`, in lower case.
    pub sub: String,
    /// The parameters, in each way in which mail programs read them.
    readings: Vec<Vec<Parameter>>,
    /// The readings of the boundary as bytes, if the value is not UTF-8. Decoding replaces such
    /// bytes, and the boundary would then match no line of the body.
    pub(super) raw_boundaries: Vec<Vec<u8>>,
    /// The same for the repetitions of that parameter.
    pub(super) raw_repetitions: Vec<Vec<u8>>,
}

impl MediaType {
    /// Returns the type of a message or part with this header: `text/plain`, unless it names
    /// another.
    #[must_use]
    pub fn of(header: &[u8]) -> Self {
        Self::or_plain(field_values(header, "Content-Type").last())
    }

    /// Returns the decoded value of a parameter. `name` is in lower case.
    #[must_use]
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.readings_of(name).next()
    }

    /// Returns the value of a parameter in each reading that has it. Values may be repeated.
    pub(super) fn readings_of(&self, name: &str) -> impl Iterator<Item = &str> {
        self.readings
            .iter()
            .filter_map(move |reading| reading.iter().find(|(key, _)| key == name))
            .map(|(_, value)| value.as_str())
    }

    /// Returns the values that [`Self::readings_of`] leaves out, because they follow another one.
    pub(super) fn repetitions_of(&self, name: &str) -> impl Iterator<Item = &str> {
        self.readings
            .iter()
            .flat_map(move |reading| reading.iter().filter(move |(key, _)| key == name).skip(1))
            .map(|(_, value)| value.as_str())
    }

    /// Returns the parameters of all readings, including repeated ones.
    pub(super) fn into_parameters(self) -> impl Iterator<Item = Parameter> {
        self.readings.into_iter().flatten()
    }

    /// Reads a value. If it is missing or unreadable, the type is `text/plain`.
    pub(super) fn or_plain(value: Option<&[u8]>) -> Self {
        match value.and_then(Self::read) {
            Some(media_type) => media_type,
            None => Self { main: "text".into(), sub: "plain".into(), ..Self::default() },
        }
    }

    /// Reads a value both leniently and by the letter of the standards.
    pub(super) fn read(value: &[u8]) -> Option<Self> {
        let value = &value[..value.len().min(PARAMETERS_BYTES_MAX)];
        let mut media_type = Self::read_leniently(value)?;
        media_type.readings.extend(parameters::read(value));
        if str::from_utf8(value).is_err() {
            [media_type.raw_boundaries, media_type.raw_repetitions] =
                parameters::raw_values(value, "boundary");
        }
        Some(media_type)
    }

    /// Reads a value as programs do that forgive mistakes.
    pub(super) fn read_leniently(value: &[u8]) -> Option<Self> {
        let mut media_type = Self::read_folded(value)?;
        let unfolded = value.contains(&b'\n').then(|| unfolded(value));
        let forms = [Some(value), unfolded.as_deref()].into_iter().flatten();
        let others = forms.flat_map(with_early_ends).filter_map(|other| Self::parse(&other));
        media_type.readings.extend(others.flat_map(|other| other.readings));
        Some(media_type)
    }

    /// Some programs drop the white space of a fold, so a folded value has two readings.
    fn read_folded(value: &[u8]) -> Option<Self> {
        let as_written = Self::parse(value);
        if !value.contains(&b'\n') {
            return as_written;
        }
        let Some(unfolded) = Self::parse(&unfolded(value)) else { return as_written };
        let Some(mut media_type) = as_written else { return Some(unfolded) };
        if media_type.sub.is_empty() && !unfolded.sub.is_empty() {
            media_type.main = unfolded.main;
            media_type.sub = unfolded.sub;
        }
        media_type.readings.extend(unfolded.readings);
        Some(media_type)
    }

    fn parse(value: &[u8]) -> Option<Self> {
        let input = parser_input(value);
        let parsed = HeaderForm::ContentType.parse(&input);
        let parsed = parsed.value().as_content_type()?;
        let parameters = parsed.attributes().map(|(name, value)| (name.into(), value.into()));
        Some(Self {
            main: parsed.ctype().to_ascii_lowercase(),
            sub: parsed.subtype().unwrap_or_default().to_ascii_lowercase(),
            readings: vec![parameters.collect()],
            ..Self::default()
        })
    }
}

/// Returns a malformed value with semicolons where some programs end a parameter: at a fold, and at
/// the first or the second quote within a value that did not begin with one.
fn with_early_ends(value: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    let (mut folds, mut stray_quotes) = (Vec::new(), Vec::new());
    let (mut is_quoted, mut is_escaped) = (false, false);
    // The last byte that is not white space.
    let mut previous = b';';
    // Only the first of them in a parameter begins its value.
    let mut equals_signs = 0;
    for (at, &byte) in value.iter().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' if is_quoted => is_escaped = true,
            b'"' if is_quoted => is_quoted = false,
            b'"' if previous == b'=' && equals_signs == 1 => is_quoted = true,
            b'=' if !is_quoted => equals_signs += 1,
            b';' if !is_quoted => equals_signs = 0,
            b'"' => stray_quotes.push(at),
            b'\n' if !is_quoted && previous != b';' && at + 1 < value.len() => {
                folds.push(at);
                equals_signs = usize::from(previous == b'=');
            }
            _ => {}
        }
        if !byte.is_ascii_whitespace() {
            previous = byte;
        }
    }

    let count = if stray_quotes.is_empty() { usize::from(!folds.is_empty()) } else { 2 };
    (0..count).map(move |first| {
        let mut other = value.to_vec();
        for &at in folds.iter().chain(stray_quotes.iter().skip(first).step_by(2)) {
            other[at] = b';';
        }
        other
    })
}

/// Returns the values of the fields with this name, decoded and unfolded.
#[must_use]
pub fn field_texts(header: &[u8], name: &str) -> Vec<String> {
    field_values(header, name).map(decoded).collect()
}

/// Returns the mailboxes in the value of a field such as `From`, including the members of groups.
#[must_use]
pub fn mailboxes(value: &[u8]) -> Vec<Mailbox> {
    let input = parser_input(value);
    let parsed = HeaderForm::Addresses.parse(&input);
    let Some(list) = parsed.value().as_address() else { return Vec::new() };
    list.mailboxes()
        .map(|entry| Mailbox {
            name: entry.name().map(str::to_owned),
            address: entry.address().map(str::to_owned),
        })
        .collect()
}

/// Decodes a text with encoded words (RFC 2047).
#[must_use]
pub fn decoded(text: &[u8]) -> String {
    decoded_together(text).trim().to_owned()
}

/// Converts each encoded word by itself. That gives another text than [`decoded_together`] if a word
/// ends within a character.
pub(super) fn decoded_word_by_word(text: &[u8]) -> String {
    let starts = memmem::find_iter(text, b"=?");
    let cuts = starts.filter(|at| text[..*at].trim_ascii_end().ends_with(b"?="));
    let mut decoded = String::new();
    let mut start = 0;
    for end in cuts.chain([text.len()]) {
        decoded += &decoded_together(&text[start..end]);
        start = end;
    }
    decoded
}

/// Joins the bytes of adjacent words before it converts them. Keeps any white space that is encoded at
/// the ends of the text.
pub(super) fn decoded_together(text: &[u8]) -> String {
    let input = parser_input(text.trim_ascii());
    let mut text = HeaderForm::Text.parse(&input).value().as_text().unwrap_or_default().to_owned();
    // The parser joins the bytes of adjacent words, each of which may have a byte order mark.
    if !text.is_ascii() {
        text.retain(|character| character != '\u{feff}');
    }
    text
}

/// Prepares a value for the parser, which expects a line end.
fn parser_input(value: &[u8]) -> Vec<u8> {
    let mut input = flawed_words::repaired(&without_open_words(value));
    input.extend(b"\r\n");
    input
}

/// Makes fields safe for a parser of encoded words (RFC 2047): where many words begin (`=?`) before
/// one ends (`?=`), all but the last few begin with `=_` instead. Real mail stays as it is.
#[must_use]
pub fn without_open_words(text: &[u8]) -> Cow<'_, [u8]> {
    let mut safe = Cow::Borrowed(text);
    // The text is read backwards. This counts the words that begin between the current position and
    // the next `?=` or the end of the field.
    let mut open_words = 0;
    for at in memchr::memchr2_iter(b'?', b'\n', text).rev() {
        let next = text.get(at + 1);
        if text[at] == b'\n' {
            let is_fold = matches!(next, Some(b' ' | b'\t'));
            if !is_fold {
                open_words = 0;
            }
        } else if next == Some(&b'=') {
            open_words = 0;
        } else if text[..at].ends_with(b"=") {
            open_words += 1;
            if open_words > OPEN_WORDS_MAX {
                safe.to_mut()[at] = b'_';
            }
        }
    }
    safe
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_decoded() {
        let header = "Subject: =?utf-8?B?w5xidW5n?=\r\n =?utf-8?Q?_zwei?=\r\nsubject:  plain \r\n\
                      Subject:\r\nX: y\r\n";
        assert_eq!(field_texts(header.as_bytes(), "Subject"), ["Übung zwei", "plain", ""]);
        assert_eq!(field_texts(header.as_bytes(), "x"), ["y"]);
        assert!(field_texts(header.as_bytes(), "Date").is_empty());
    }

    #[test]
    fn shift_ends_with_its_word_but_a_character_need_not() {
        let open_shift = b"=?ISO-2022-JP?B?GyRCJDMkcw==?= =?ISO-2022-JP?Q?_offer?=";
        assert_eq!(decoded(open_shift), "こん offer");
        let text_after = b"=?ISO-2022-JP?B?GyRCRnxLXBsoQg==?= really?= =?no offer";
        assert_eq!(decoded(text_after), "日本 really?= =?no offer");
        assert_eq!(decoded(b"=?utf-8?Q?B=C3?= =?utf-8?Q?=A4r_2022-01?="), "Bär 2022-01");
    }

    #[test]
    fn stray_quote_or_fold_can_end_a_value() {
        let names = |value: &str| {
            let media_type = MediaType::read_leniently(value.as_bytes()).unwrap();
            Vec::from_iter(media_type.readings_of("name").map(str::to_owned))
        };
        for value in ["a/b; name=a.exe\"b\".txt", "a/b; =x\r\n name=a.exe"] {
            assert!(names(value).contains(&"a.exe".to_owned()), "{value}");
        }
        assert!(names("a/b; name=b\"a.exe\".txt").contains(&"b\"a.exe".to_owned()));
        assert_eq!(names("a/b; name=\"b \\\"a.exe\\\".txt\""), ["b \"a.exe\".txt"]);
    }

    #[test]
    fn real_words_stay_as_they_are() {
        let words = " =?utf-8?Q?=C3=A4?=\r\n =?utf-8?B?w6Q=?=".repeat(500);
        let header = format!("Subject:{words}\r\n{}", "X: a=?b\r\n".repeat(100));
        assert!(matches!(without_open_words(header.as_bytes()), Cow::Borrowed(_)));
        assert_eq!(field_texts(header.as_bytes(), "Subject"), ["ä".repeat(1_000)]);
    }

    /// The parser alone needs minutes for each of these values.
    #[test]
    fn words_without_an_end_take_linear_time() {
        let open = "=?aa?q?x\r\n ".repeat(90_000);
        let safe = without_open_words(open.as_bytes());
        assert_eq!(memmem::find_iter(&safe, b"=?").count(), OPEN_WORDS_MAX);
        assert!(decoded(format!("{open}=ZZ =?utf-8?q?=C3=A4?=").as_bytes()).ends_with(" ä"));
        let found = mailboxes(format!("{open}<a@x.example>").as_bytes());
        assert_eq!(found[0].address.as_deref(), Some("a@x.example"));
    }

    #[test]
    fn only_the_first_parameters_are_read() {
        let many: String = (0..90_000).map(|number| format!("; p{number}*1=x")).collect();
        let media_type = MediaType::of(format!("Content-Type: Text/HTML{many}\r\n").as_bytes());
        assert_eq!(
            (&*media_type.main, &*media_type.sub, media_type.parameter("p7")),
            ("text", "html", Some("x"))
        );
        assert_eq!(media_type.parameter("p89999"), None);
        assert_eq!(MediaType::of(b"Subject: x\r\n").sub, "plain");
    }
}
