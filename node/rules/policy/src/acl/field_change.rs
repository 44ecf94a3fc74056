//! Changes of header fields that depend on their content.

use std::collections::HashMap;

use ppsw_mail::message::{
    Header, HeaderBuilder, RawField, change::tag_subject, field_texts, verbatim_field,
};
use regex::bytes::Regex;

use crate::language::{
    compiler::Compiler,
    source::{Setting, text},
};

/// A subject counts as tagged only if the tag begins this early, where mail programs still show it.
const TAG_OFFSET_MAX: usize = 40;

/// Longest word that marks a reply or a forwarded message, such as `Re:`, `Fwd:` or `Antw[2]:`.
const REPLY_MARK_CHARS_MAX: usize = 8;

/// Longest value that replacements may produce: the size of a whole header.
const VALUE_BYTES_MAX: usize = 1024 * 1024;

/// A change of the fields that a message came with. It reads the header once, however many fields
/// it changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldChange {
    /// Replaces each field that has exactly the bytes of a key by any number of complete fields.
    Exact(HashMap<Vec<u8>, Vec<u8>>),
    Matching(FieldPattern),
    PrefixSubject(String),
}

/// Selects fields by name and content, and says what becomes of them.
#[derive(Clone, Debug)]
pub struct FieldPattern {
    name: Box<str>,
    pattern: Regex,
    /// The text that replaces each match, or `None` to remove the field.
    replacement: Option<Box<str>>,
}

impl PartialEq for FieldPattern {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, self.pattern.as_str(), &self.replacement)
            == (&other.name, other.pattern.as_str(), &other.replacement)
    }
}

impl Eq for FieldPattern {}

impl FieldChange {
    pub fn apply(&self, header: &mut Header) {
        match self {
            Self::Exact(replacements) => {
                header.edit(|field| replacements.get(field.bytes).cloned());
            }
            Self::Matching(pattern) => header.edit(|field| pattern.changed_field(field)),
            Self::PrefixSubject(tag) => tag_subject(header, tag, |subject| is_tagged(subject, tag)),
        }
    }
}

impl FieldPattern {
    /// Compiles `remove-header "NAME" "REGEX"` or `replace-header "NAME" "REGEX" "TEXT"`.
    pub(crate) fn compile(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Self> {
        let errors = &mut compiler.errors;
        let (name, pattern, replacement) = match (setting.name, setting.values.as_slice()) {
            ("remove-header", [name, pattern]) => (name, pattern, None),
            ("replace-header", [name, pattern, new]) => (name, pattern, Some(new)),
            (word, _) => {
                let text_argument = if word == "replace-header" { " \"TEXT\"" } else { "" };
                errors.at(
                    setting.span,
                    format!("expected a line: {word} \"NAME\" \"REGEX\"{text_argument}"),
                );
                return None;
            }
        };
        let name = text(name, "a field's name", errors)?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':') {
            errors.at(setting.span, format!("{name:?} is not a valid header name"));
        }
        let compiled = Regex::new(text(pattern, "a regular expression", errors)?);
        let pattern = match compiled {
            Ok(regex) => regex,
            Err(error) => {
                errors.at(pattern.span(), format!("no regular expression: {error}"));
                return None;
            }
        };
        let replacement = match replacement {
            Some(entry) => Some(text(entry, "the new text", errors)?),
            None => None,
        };
        if let Some(replacement) = replacement
            && let Some(group) = unknown_group(&pattern, replacement)
        {
            let help = "write ${1} if letters or digits follow, and $$ for a dollar sign";
            errors.help(setting.span, format!("the expression has no group {group:?}"), help);
        }
        Some(Self { name: name.into(), pattern, replacement: replacement.map(Box::from) })
    }

    /// Describes the change for an explanation.
    pub(crate) fn describe(&self) -> String {
        let Self { name, pattern, replacement } = self;
        match replacement {
            Some(text) => format!("replace {pattern} by {text:?} in {name}"),
            None => format!("remove {name} where it matches {pattern}"),
        }
    }

    /// Returns the bytes that take the place of a field, or `None` if it stays.
    fn changed_field(&self, field: &RawField<'_>) -> Option<Vec<u8>> {
        let value = field.value_of(&self.name)?;
        let Some(replacement) = &self.replacement else {
            let decoded = field_texts(field.bytes, &self.name).concat();
            return if self.pattern.is_match(decoded.as_bytes()) { Some(Vec::new()) } else { None };
        };
        if self.name.eq_ignore_ascii_case("Subject") {
            let decoded = field_texts(field.bytes, &self.name).concat();
            let new_value = self.replace_matches(decoded.as_bytes(), replacement)?;
            let text = String::from_utf8_lossy(&new_value);
            return Some(HeaderBuilder::default().text(&self.name, text.trim()).finish().into());
        }
        // Other fields are not decoded, because a decoded display name could pass for an address.
        let unfolded: Vec<u8> = value.iter().copied().filter(|b| !b"\r\n".contains(b)).collect();
        let new_value = self.replace_matches(&unfolded, replacement)?;
        Some(verbatim_field(&self.name, &[b" ", new_value.trim_ascii()].concat()))
    }

    /// Replaces as many matches as [`VALUE_BYTES_MAX`] allows. Returns `None` if nothing matches.
    fn replace_matches(&self, text: &[u8], replacement: &str) -> Option<Vec<u8>> {
        if !self.pattern.is_match(text) {
            return None;
        }
        let replacements_max = (VALUE_BYTES_MAX / replacement.len().max(1)).max(1);
        Some(self.pattern.replacen(text, replacements_max, replacement.as_bytes()).into_owned())
    }
}

/// Finds a `$1` or `${name}` in `replacement` for which the pattern has no capture group. Such a
/// reference would silently expand to nothing.
fn unknown_group(pattern: &Regex, replacement: &str) -> Option<String> {
    for piece in replacement.split("$$") {
        for reference in piece.split('$').skip(1) {
            let group = match reference.strip_prefix('{') {
                Some(braced) => braced.split('}').next(),
                None => reference.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next(),
            };
            if let Some(group) = group
                && !group.is_empty()
                && !has_group(pattern, group)
            {
                return Some(group.to_owned());
            }
        }
    }
    None
}

fn has_group(pattern: &Regex, group: &str) -> bool {
    match group.parse::<usize>() {
        Ok(number) => number < pattern.captures_len(),
        Err(_) => pattern.capture_names().any(|name| name == Some(group)),
    }
}

/// Whether a subject begins with the tag, apart from marks of replies and other tags in brackets.
fn is_tagged(subject: &str, tag: &str) -> bool {
    let subject = subject.to_lowercase();
    let tag = tag.trim().to_lowercase();
    let Some((before, _)) = subject.split_once(&tag) else { return false };
    // French has a space before the colon, and Chinese has a colon of its own.
    let marks = before.replace(" :", ":").replace("\u{a0}:", ":").replace('：', ": ");
    // Anything up to a colon is a mark too, such as "Automatic reply:".
    let marks = marks.rsplit_once(": ").map_or(&*marks, |(_, rest)| rest);
    before.chars().count() <= TAG_OFFSET_MAX && marks.split_whitespace().all(is_reply_mark_or_tag)
}

fn is_reply_mark_or_tag(word: &str) -> bool {
    word.ends_with(':') && word.chars().count() <= REPLY_MARK_CHARS_MAX
        || word.starts_with('[') && word.ends_with(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(change: &FieldChange, header: &str) -> String {
        let mut header = Header::new(header.into());
        change.apply(&mut header);
        String::from_utf8(header.into_bytes()).unwrap()
    }

    #[test]
    fn subjects_are_prefixed_once() {
        let prefix = FieldChange::PrefixSubject("[EXT]".to_owned());
        for (header, expected) in [
            ("subject: a\r\n b\r\n", "Subject: [EXT] a\r\n b\r\n"),
            ("Subject:\r\n", "Subject: [EXT]\r\n"),
            ("To: x\r\n", "Subject: [EXT]\r\nTo: x\r\n"),
            ("Subject: =?utf-8?q?B=C3=A4r?=\r\n", "Subject: [EXT] =?utf-8?q?B=C3=A4r?=\r\n"),
            ("Subject: Pay now [EXT]\r\n", "Subject: [EXT] Pay now [EXT]\r\n"),
            ("Subject: [EXT] a\r\nSubject: b\r\n", "Subject: [EXT] a\r\nSubject: [EXT] b\r\n"),
        ] {
            assert_eq!(changed(&prefix, header), expected);
            assert_eq!(changed(&prefix, expected), expected);
        }
        for tagged in [
            "Re: AW: [list] [ext] a",
            "Re : [EXT] a",
            "回复：[EXT] a",
            "=?utf-8?q?Re=3A_=5BEXT=5D_B=C3=A4r?=",
        ] {
            let header = format!("Subject: {tagged}\r\n");
            assert_eq!(changed(&prefix, &header), header);
        }
        let prefix = FieldChange::PrefixSubject("[外部]".to_owned());
        let once = changed(&prefix, "Subject: =?utf-8?q?B=C3=A4r?=\r\n");
        assert_eq!(field_texts(once.as_bytes(), "Subject"), ["[外部] Bär"]);
        assert!(once.is_ascii() && changed(&prefix, &once) == once, "{once}");
    }

    #[test]
    fn fields_are_changed_by_their_content() {
        let matching = |name: &str, pattern, replacement: Option<&str>| {
            let pattern = Regex::new(pattern).unwrap();
            let replacement = replacement.map(Box::from);
            FieldChange::Matching(FieldPattern { name: name.into(), pattern, replacement })
        };
        let header = "X: a\r\n b\r\nY: a b\r\nx: c\r\n";
        assert_eq!(changed(&matching("X", "a b", None), header), "Y: a b\r\nx: c\r\n");
        let swapped = changed(&matching("X", "(a) (b)", Some("$2\n$1")), header);
        assert_eq!(swapped, "X: b\r\n\ta\r\nY: a b\r\nx: c\r\n");
        let subject = "Subject: =?utf-8?q?=5BSPAM=5D_B=C3=A4r=0D=0ABcc:_x?=\r\n";
        let cleaned = changed(&matching("Subject", r"^\[SPAM\]", Some("")), subject);
        assert_eq!(ppsw_mail::message::fields(cleaned.as_bytes()).count(), 1, "{cleaned}");
        assert!(field_texts(cleaned.as_bytes(), "Subject")[0].starts_with("Bär"), "{cleaned}");
    }

    #[test]
    fn unknown_groups_are_found() {
        let pattern = Regex::new("(a)(?<b>b)").unwrap();
        assert_eq!(unknown_group(&pattern, "$0 ${1}x $b $$3 $"), None);
        assert_eq!(unknown_group(&pattern, "$3").as_deref(), Some("3"));
        assert_eq!(unknown_group(&pattern, "$1x").as_deref(), Some("1x"));
    }
}
