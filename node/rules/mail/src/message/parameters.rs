//! Reads the parameters of `Content-Type` and `Content-Disposition` by the letter of RFC 2045 §5.1
//! and RFC 2231: the value is unfolded first, and sections are joined before they are decoded.
//!
//! The value is split into [`Token`]s, and these at each `;` and `=`. A name with `*` marks a
//! *section* of a long or encoded value, as in `name*0*=utf-8''a; name*1=b`. Where mail programs
//! disagree about a value, all readings are returned, so that a file name cannot hide from rules.

use std::collections::BTreeMap;

use mail_parser::Charset;

/// A name in lower case, and a decoded value.
pub(super) type Parameter = (String, String);

/// A piece of a structured value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token<'a> {
    /// A comment with its parentheses, or one character of white space.
    Gap(&'a [u8]),
    /// The text between two quotation marks, still escaped.
    Quoted(&'a [u8]),
    Byte(u8),
}

/// A part of a continued value (RFC 2231 §3).
#[derive(Clone)]
struct Section {
    /// `None` for `name*=`, which is a whole value.
    number: Option<u32>,
    /// Whether the text is percent-encoded, as a `*` at the end of the name announces.
    is_encoded: bool,
    text: Vec<u8>,
}

impl Section {
    /// `suffix` follows the first `*` of the parameter's name. For `name*0*`, it is `0*`.
    fn new(suffix: &str, text: Vec<u8>) -> Self {
        let number = suffix.trim_end_matches('*').parse().ok();
        let is_encoded = suffix.is_empty() || suffix.ends_with('*');
        Self { number, is_encoded, text }
    }
}

/// Removes the line breaks from a value, and keeps the white space after them (RFC 5322 §2.2.3).
pub(super) fn unfolded(value: &[u8]) -> Vec<u8> {
    value.iter().copied().filter(|byte| !matches!(byte, b'\r' | b'\n')).collect()
}

/// Removes the comments and the white space around a value.
pub(super) fn without_comments(value: &[u8]) -> Vec<u8> {
    unquoted_text(&tokenize(&unfolded(value)))
}

/// Reads the parameters of a field's value, and returns three lists:
///
/// 1. The plain parameters, such as `name=a`.
/// 2. The parameters in the form of RFC 2231, with their sections joined. A name can be in both of
///    these lists, and programs then disagree about which value counts.
/// 3. The other readings of malformed parameters (see [`python_reading`], [`up_to_closing_quote`],
///    [`decode_each_section`] and [`readings_of_repeated_sections`]).
pub(super) fn read(value: &[u8]) -> [Vec<Parameter>; 3] {
    let value = unfolded(value);
    let mut plain = Vec::new();
    let mut variants = Vec::new();
    let mut extended: BTreeMap<String, Vec<Section>> = BTreeMap::new();
    for parameter in tokenize(&value).split(|token| *token == Token::Byte(b';')) {
        let Some(at) = parameter.iter().position(|token| *token == Token::Byte(b'=')) else {
            continue;
        };
        let name = parameter_name(&parameter[..at]);
        let tokens = &parameter[at + 1..];
        let text = unquoted_text(tokens);
        let (name, suffix) = match name.split_once('*') {
            Some((name, suffix)) => (name.to_owned(), Some(suffix)),
            None => (name.clone(), None),
        };
        let others = [python_reading(&name, tokens, &text), up_to_closing_quote(tokens)];
        for variant in others.into_iter().flatten() {
            variants.push((name.clone(), String::from_utf8_lossy(&variant).into_owned()));
        }
        match suffix {
            Some(suffix) => extended.entry(name).or_default().push(Section::new(suffix, text)),
            None => plain.push((name, String::from_utf8_lossy(&text).into_owned())),
        }
    }

    let mut joined = Vec::new();
    for (name, mut sections) in extended {
        sections.sort_by_key(|section| section.number);
        for sections in values_among(&sections) {
            let value = join_sections(sections);
            let mut others = readings_of_repeated_sections(sections);
            others.push(decode_each_section(sections));
            others.retain(|other| *other != value);
            variants.extend(others.into_iter().map(|other| (name.clone(), other)));
            joined.push((name.clone(), value));
        }
    }
    [plain, joined, variants]
}

/// Returns the readings of one parameter with the bytes that the sender has written: the first value
/// of each reading, and their repetitions.
pub(super) fn raw_values(value: &[u8], name: &str) -> [Vec<Vec<u8>>; 2] {
    // In Latin-1, each byte is a character, so none is lost on the way through `read`.
    let text: String = value.iter().copied().map(char::from).collect();
    let (mut firsts, mut repetitions) = (Vec::new(), Vec::new());
    for reading in read(text.as_bytes()) {
        let mut values = reading
            .iter()
            .filter(|(key, _)| key == name)
            .map(|(_, value)| value.chars().map(u8::try_from).collect::<Result<Vec<u8>, _>>().ok());
        firsts.extend(values.next().flatten());
        repetitions.extend(values.flatten());
    }
    [firsts, repetitions]
}

/// Returns a value for programs that ignore what follows its first quoted string, if anything does.
fn up_to_closing_quote(tokens: &[Token<'_>]) -> Option<Vec<u8>> {
    let tokens = trim_gaps(tokens);
    let end = tokens.iter().position(|token| matches!(token, Token::Quoted(_)))? + 1;
    (end < tokens.len()).then(|| unquoted_text(&tokens[..end]))
}

/// Returns what Python's `email`, which Mailman and many filters use, may make of a malformed
/// value. Returns `None` if that is the same as our own reading, `standard`.
fn python_reading(name: &str, tokens: &[Token<'_>], standard: &[u8]) -> Option<Vec<u8>> {
    if let Some(inner) = standard.strip_prefix(b"<").and_then(|rest| rest.strip_suffix(b">")) {
        return Some(inner.to_vec());
    }
    let variant = if name == "boundary" {
        if tokens.iter().any(|token| matches!(token, Token::Quoted(_))) {
            return None;
        }
        // A comment at the end counts as text. The empty token keeps it from being trimmed.
        unquoted_text(&[tokens, &[Token::Quoted(b"")]].concat()).trim_ascii_end().to_vec()
    } else {
        let first_word = trim_gaps(tokens).iter().map_while(|token| match token {
            Token::Byte(byte) if !b"()<>@,:\\/[]?=".contains(byte) => Some(*byte),
            _ => None,
        });
        first_word.collect()
    };
    if variant.is_empty() || variant == standard { None } else { Some(variant) }
}

/// Groups the sorted sections of one name into values: one for each section without a number, and
/// one for all numbered sections together.
fn values_among(sections: &[Section]) -> impl Iterator<Item = &[Section]> {
    let unnumbered_count = sections.partition_point(|section| section.number.is_none());
    // Some programs write `name*` for `name*0*`, so the last section without a number can also
    // begin the numbered ones.
    let lacks_section_zero =
        sections.get(unnumbered_count).is_some_and(|section| section.number != Some(0));
    let start =
        if lacks_section_zero { unnumbered_count.saturating_sub(1) } else { unnumbered_count };

    let groups = sections[..unnumbered_count].chunks(1).chain([&sections[start..]]);
    groups.filter(|group| !group.is_empty())
}

/// Joins sections, and only then decodes them, because a character may span two.
fn join_sections(sections: &[Section]) -> String {
    let mut bytes = Vec::new();
    for Section { is_encoded, text, .. } in sections {
        if *is_encoded {
            percent_decode(text, &mut bytes);
        } else {
            bytes.extend_from_slice(text);
        }
    }

    let has_charset = sections.first().is_some_and(|first| first.is_encoded);
    if has_charset && let Some(text) = decode_with_charset(&bytes) {
        return text;
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns a value for programs that apply a charset only to the section that names it.
fn decode_each_section(sections: &[Section]) -> String {
    sections.chunks(1).map(join_sections).collect()
}

/// Returns further values if sections share a number. Programs keep the first of them, or the last,
/// and Python's older parser joins them in the order of their texts.
fn readings_of_repeated_sections(sections: &[Section]) -> Vec<String> {
    let groups = || sections.chunk_by(|one, next| one.number == next.number);
    if groups().count() == sections.len() {
        return Vec::new();
    }
    let firsts = Vec::from_iter(groups().filter_map(<[_]>::first).cloned());
    let lasts = Vec::from_iter(groups().filter_map(<[_]>::last).cloned());
    let mut sorted = sections.to_vec();
    sorted.sort_by(|one, other| (one.number, &one.text).cmp(&(other.number, &other.text)));
    Vec::from([firsts, lasts, sorted].map(|sections| join_sections(&sections)))
}

/// Decodes a value if it has the form `charset'language'text`.
fn decode_with_charset(value: &[u8]) -> Option<String> {
    let mut pieces = value.splitn(3, |byte| *byte == b'\'');
    let charset = pieces.next()?;
    let _language = pieces.next()?;
    let text = pieces.next()?;
    Some(Charset::from_label(charset).unwrap_or(Charset::Utf8).decode(text).into_owned())
}

/// Decodes `%41`. Any other percent sign stays.
fn percent_decode(mut text: &[u8], bytes: &mut Vec<u8>) {
    while let Some((first, rest)) = text.split_first() {
        if let [b'%', high, low, after_escape @ ..] = text
            && let Some(high) = char::from(*high).to_digit(16)
            && let Some(low) = char::from(*low).to_digit(16)
        {
            bytes.push((high * 16 + low) as u8);
            text = after_escape;
        } else {
            bytes.push(*first);
            text = rest;
        }
    }
}

/// Returns the name of a parameter in lower case, without gaps and quoted strings.
fn parameter_name(tokens: &[Token<'_>]) -> String {
    let mut name = String::new();
    for token in tokens {
        if let Token::Byte(byte) = token {
            name.push(char::from(byte.to_ascii_lowercase()));
        }
    }
    name
}

/// Returns a value without its quotes. Gaps within it stay, because programs that forget the quotes
/// mean them, as in `name=setup (1).exe`.
fn unquoted_text(tokens: &[Token<'_>]) -> Vec<u8> {
    let mut text = Vec::new();
    for token in trim_gaps(tokens) {
        match token {
            Token::Gap(gap) => text.extend_from_slice(gap),
            Token::Byte(byte) => text.push(*byte),
            Token::Quoted(quoted) => append_unescaped(quoted, &mut text),
        }
    }
    text
}

const fn trim_gaps<'a>(mut tokens: &'a [Token<'a>]) -> &'a [Token<'a>] {
    while let [Token::Gap(_), rest @ ..] = tokens {
        tokens = rest;
    }
    while let [rest @ .., Token::Gap(_)] = tokens {
        tokens = rest;
    }
    tokens
}

/// Appends the content of a quoted string, without the backslashes that escape the next byte.
fn append_unescaped(quoted: &[u8], text: &mut Vec<u8>) {
    let mut bytes = quoted.iter();
    while let Some(byte) = bytes.next() {
        text.extend(if *byte == b'\\' { bytes.next() } else { Some(byte) });
    }
}

/// Splits a value into tokens. A quoted string that is not closed takes the rest.
fn tokenize(mut value: &[u8]) -> Vec<Token<'_>> {
    let mut tokens = Vec::with_capacity(value.len());
    // After a comment without an end, no other is searched for. That keeps the time linear.
    let mut looks_for_comments = true;
    while let Some(first) = value.first() {
        let (token, length) = match first {
            b' ' | b'\t' => (Token::Gap(&value[..1]), 1),
            b'"' => {
                let end = unescaped_bytes(value).skip(1).find(|(_, byte)| *byte == b'"');
                let end = end.map_or(value.len(), |(at, _)| at);
                (Token::Quoted(&value[1..end]), value.len().min(end + 1))
            }
            b'(' if looks_for_comments => match comment_length(value) {
                Some(length) => (Token::Gap(&value[..length]), length),
                None => {
                    looks_for_comments = false;
                    continue;
                }
            },
            byte => (Token::Byte(*byte), 1),
        };
        tokens.push(token);
        value = &value[length..];
    }
    tokens
}

/// Returns the length of the comment with which a text begins, if it has an end.
fn comment_length(text: &[u8]) -> Option<usize> {
    let mut depth = 0_isize;
    for (at, byte) in unescaped_bytes(text) {
        match byte {
            b'(' => depth += 1,
            b')' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return Some(at + 1);
        }
    }
    None
}

/// Returns the bytes that follow no backslash, with their offsets.
fn unescaped_bytes(text: &[u8]) -> impl Iterator<Item = (usize, u8)> {
    let mut is_escaped = false;
    text.iter().copied().enumerate().filter(move |(_, byte)| {
        let was_escaped = is_escaped;
        is_escaped = !was_escaped && *byte == b'\\';
        !was_escaped
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_unfolded_and_joined_before_they_are_decoded() {
        for (text, expected) in [
            ("n\r\n =\r\n (a;\\)(b)) \"x\r\n \\\"y;\" (c)", "x \"y;"),
            ("N=a (1).exe", "a (1).exe"),
            ("n=a(.exe", "a(.exe"),
            ("n=\"a", "a"),
            ("n*1*=%A4%; n*0*=utf-8'de'%C3", "ä%"),
            ("n*0*=utf-16be''%00a%00; n*1*=b", "ab"),
            ("n*10=%41; n*2=it's'", "it's'%41"),
        ] {
            let found = read(format!("a; {text}").as_bytes())[..2].concat();
            assert_eq!(found, [("n".to_owned(), expected.to_owned())], "{text}");
        }
    }

    #[test]
    fn malformed_values_also_have_the_readings_of_other_programs() {
        for (text, expected) in [
            ("n*1*=a.exe\\\")n*0*=;b", "a.exe"),
            ("n=a.exe\"b.pdf\"", "a.exe"),
            ("n*0=a; n*1=.exe; n*1=.pdf", "a.exe"),
            ("n*0=a; n*1=.pdf; n*1=.exe", "a.exe"),
            ("n*1=x.exe; n*1=z; n*1=a; n*2=", "ax.exez"),
        ] {
            let [_, _, variants] = read(format!("a; {text}").as_bytes());
            assert!(variants.iter().any(|(_, value)| value == expected), "{text}: {variants:?}");
        }
        for text in ["n=\"a.exe b.pdf\"", "n*0=a.exe; n*1=.pdf"] {
            assert_eq!(read(format!("a; {text}").as_bytes())[2], [], "{text}");
        }
    }

    #[test]
    fn open_comments_take_linear_time() {
        assert_eq!(tokenize(&vec![b'('; 1_000_000]).len(), 1_000_000);
    }
}
