//! Reads the values of header fields in linear time. No other code gives a stranger's text to the
//! parsers of `mail-parser`, because they need quadratic time for some values.
//!
//! Each value is first made safe by [`without_open_words`]. Mail programs disagree about malformed
//! parameters, so [`MediaType`] keeps a *reading* for each way in which they may be understood.

use std::borrow::Cow;

use mail_parser::{HeaderValue, parsers::MessageStream};

use super::{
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
            media_type.raw_boundaries = parameters::raw_values(value, "boundary");
        }
        Some(media_type)
    }

    /// Reads a value as programs do that forgive mistakes. Some of them take a fold for a missing
    /// semicolon, or drop its white space, so a folded value has two readings.
    pub(super) fn read_leniently(value: &[u8]) -> Option<Self> {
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
        let HeaderValue::ContentType(parsed) = MessageStream::new(&input).parse_content_type()
        else {
            return None;
        };
        let parameters = parsed.attributes.into_iter().flatten();
        Some(Self {
            main: parsed.c_type.to_ascii_lowercase(),
            sub: parsed.c_subtype.unwrap_or_default().to_ascii_lowercase(),
            readings: vec![parameters.map(|pair| (pair.name.into(), pair.value.into())).collect()],
            raw_boundaries: Vec::new(),
        })
    }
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
    let HeaderValue::Address(list) = MessageStream::new(&input).parse_address() else {
        return Vec::new();
    };
    list.iter()
        .map(|entry| Mailbox {
            name: entry.name().map(str::to_owned),
            address: entry.address().map(str::to_owned),
        })
        .collect()
}

/// Decodes a text with encoded words (RFC 2047).
#[must_use]
pub fn decoded(text: &[u8]) -> String {
    match MessageStream::new(&parser_input(text.trim_ascii())).parse_unstructured() {
        HeaderValue::Text(text) => text.trim().to_owned(),
        _ => String::new(),
    }
}

/// Prepares a value for the parser, which expects a line end.
fn parser_input(value: &[u8]) -> Vec<u8> {
    [&*without_open_words(value), b"\r\n"].concat()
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
        assert_eq!(memchr::memmem::find_iter(&safe, b"=?").count(), OPEN_WORDS_MAX);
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
