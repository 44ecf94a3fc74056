//! Header fields and their canonical forms (RFC 6376 §3.4.1 and §3.4.2).

use std::{cmp::Ordering, ops::Range};

use ppsw_mail::message::{fields, name_and_value};

use crate::tags::{self, Tags};

pub(crate) const DKIM_SIGNATURE: &str = "DKIM-Signature";
pub(crate) const ARC_RESULTS: &str = "ARC-Authentication-Results";
pub(crate) const ARC_SIGNATURE: &str = "ARC-Message-Signature";
pub(crate) const ARC_SEAL: &str = "ARC-Seal";

/// A canonicalization algorithm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Simple,
    Relaxed,
}

/// A header field.
#[derive(Clone, Copy)]
pub(crate) struct Field<'a> {
    name: &'a [u8],
    /// The whole field without its last line end.
    raw: &'a [u8],
    /// The position after the colon.
    value_start: usize,
}

/// Returns the fields of a header from top to bottom.
pub(crate) fn split(header: &[u8]) -> impl Iterator<Item = Field<'_>> {
    fields(header).filter_map(|field| Field::parse(field.bytes))
}

impl<'a> Field<'a> {
    pub(crate) fn parse(field: &'a [u8]) -> Option<Self> {
        let raw = without_line_end(field);
        let (name, _) = name_and_value(raw)?;
        Some(Self { name, raw, value_start: memchr::memchr(b':', raw)? + 1 })
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        tags::eq_ignore_case(self.name, name)
    }

    pub(crate) fn is_arc(&self) -> bool {
        [ARC_RESULTS, ARC_SIGNATURE, ARC_SEAL].iter().any(|name| self.has_name(name))
    }

    pub(crate) fn value(&self) -> &'a [u8] {
        &self.raw[self.value_start..]
    }

    pub(crate) fn tags(&self) -> Tags<'a> {
        Tags::parse(self.value())
    }

    /// Appends the canonical form with its CRLF.
    pub(crate) fn write(&self, form: Form, text: &mut Vec<u8>) {
        self.write_with_value(self.value(), form, text);
        text.extend_from_slice(b"\r\n");
    }

    /// Appends the form in which a signature signs itself: without the value of `b=`, which is at
    /// `signature` in the value of the field, and without CRLF (RFC 6376 §3.7).
    pub(crate) fn write_unsigned(&self, signature: Range<usize>, form: Form, text: &mut Vec<u8>) {
        let value = self.value();
        self.write_with_value(
            &[&value[..signature.start], &value[signature.end..]].concat(),
            form,
            text,
        );
    }

    fn write_with_value(&self, value: &[u8], form: Form, text: &mut Vec<u8>) {
        match form {
            Form::Simple => {
                text.extend_from_slice(&self.raw[..self.value_start]);
                text.extend_from_slice(value);
            }
            Form::Relaxed => write_relaxed(self.name, value, text),
        }
    }
}

/// Appends the relaxed form of a field, without CRLF: the name in lower case, and the value
/// unfolded and trimmed, with each run of white space reduced to one space.
pub(crate) fn write_relaxed(name: &[u8], value: &[u8], text: &mut Vec<u8>) {
    text.extend(name.iter().map(u8::to_ascii_lowercase));
    text.push(b':');
    // Each line end in a field is followed by white space, so it also ends a word.
    let lines = value.split_inclusive(|byte| *byte == b'\n').map(without_line_end);
    let words = lines.flat_map(|line| line.split(|byte| matches!(byte, b' ' | b'\t')));
    for (position, word) in words.filter(|word| !word.is_empty()).enumerate() {
        if position > 0 {
            text.push(b' ');
        }
        text.extend_from_slice(word);
    }
}

fn without_line_end(line: &[u8]) -> &[u8] {
    line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line)
}

/// The fields of a header, sorted by name so that no signature has to search all of them.
pub(crate) struct Index<'a>(Vec<Field<'a>>);

impl<'a> Index<'a> {
    pub(crate) fn new(mut fields: Vec<Field<'a>>) -> Self {
        fields.sort_by(|one, other| compare_names(one.name, other.name));
        Self(fields)
    }

    /// Returns the fields with a name from top to bottom.
    pub(crate) fn named(&self, name: &[u8]) -> &[Field<'a>] {
        let start = self.0.partition_point(|field| compare_names(field.name, name).is_lt());
        let rest = &self.0[start..];
        let count = rest.partition_point(|field| compare_names(field.name, name).is_eq());
        &rest[..count]
    }

    /// Returns the canonical form of the fields in an `h=` tag. A name that is repeated selects its
    /// fields from the bottom up (RFC 6376 §5.4.2). The signature `own` cannot select itself.
    pub(crate) fn signed_text(&self, names: &[&[u8]], form: Form, own: Field<'_>) -> Vec<u8> {
        let mut text = Vec::new();
        for (position, name) in names.iter().enumerate() {
            let earlier_mentions =
                names[..position].iter().filter(|other| other.eq_ignore_ascii_case(name));
            let fields = self.named(name).iter().rev();
            let mut candidates = fields.filter(|field| !std::ptr::eq(field.raw, own.raw));
            if let Some(field) = candidates.nth(earlier_mentions.count()) {
                field.write(form, &mut text);
            }
        }
        text
    }
}

/// Orders field names by their length, which is cheap, and then without regard to case.
fn compare_names(one: &[u8], other: &[u8]) -> Ordering {
    let lower = u8::to_ascii_lowercase;
    one.len().cmp(&other.len()).then_with(|| one.iter().map(lower).cmp(other.iter().map(lower)))
}

/// Returns the canonical forms of the header and the body, unless `c=` is invalid.
pub(crate) fn canonical_forms(tags: &Tags<'_>) -> Option<(Form, Form)> {
    let Some(value) = tags.get("c") else { return Some((Form::Simple, Form::Simple)) };
    let mut words = value.splitn(2, |byte| *byte == b'/');
    let header_form = parse_form(words.next()?)?;
    let body_form = match words.next() {
        Some(word) => parse_form(word)?,
        None => Form::Simple,
    };
    Some((header_form, body_form))
}

fn parse_form(word: &[u8]) -> Option<Form> {
    if tags::eq_ignore_case(word, "relaxed") {
        Some(Form::Relaxed)
    } else if tags::eq_ignore_case(word, "simple") {
        Some(Form::Simple)
    } else {
        None
    }
}
