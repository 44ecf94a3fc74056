//! Conditions on the header and the parts of a message.

use ppsw_mail::message::Parts;
use regex::Regex;

use super::rule::{Test, split_negation};
use crate::{
    acl::condition::Condition,
    language::{
        compiler::Compiler,
        list::NamePattern,
        source::{Setting, text},
        template::Scope,
    },
};

/// A condition on the content of a message.
#[derive(Debug)]
pub(crate) enum Content {
    /// A field with this name exists, and its text matches. If `single` is set, it must be the only
    /// field with this name, so that a sender cannot have added the one that matches.
    Header { name: Box<str>, text: Option<Regex>, single: bool },
    /// The name of an attached file or the type of a part matches.
    Attachments(Vec<NamePattern>),
    /// The MIME structure cannot be parsed with certainty.
    BrokenMime,
}

impl Content {
    /// Whether the parts of the message are needed.
    pub(crate) const fn needs_parts(&self) -> bool {
        !matches!(self, Self::Header { .. })
    }
}

/// Compiles `header`, `single-header`, `attachments` or `broken-mime`.
pub(crate) fn compile(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    match setting.name {
        "header" | "single-header" => compile_header(setting, compiler),
        "attachments" => compile_attachments(setting, compiler),
        // Only `broken-mime` is left.
        _ => {
            let negated = !setting.flag(&mut compiler.errors);
            Some(Test::new(negated, Condition::Content(Content::BrokenMime)))
        }
    }
}

fn compile_attachments(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let errors = &mut compiler.errors;
    let words = setting.text("names or types such as \"*.exe\"", errors)?;
    let (negated, words) = split_negation(words);
    let globs: Vec<NamePattern> = words.split_whitespace().map(NamePattern::new).collect();
    for word in words.split_whitespace() {
        if word.contains([':', ',', ';']) || word.starts_with(['.', '!']) && !word.contains('*') {
            let what = "expected patterns like *.exe, separated by spaces only";
            errors.warn(setting.span, format!("{word:?}: {what}"));
        }
    }
    if globs.is_empty() {
        errors.at(setting.span, "expected names or types such as \"*.exe\"");
    }
    Some(Test::new(negated, Condition::Content(Content::Attachments(globs))))
}

fn compile_header(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let (name, pattern) = match setting.values.as_slice() {
        [name] => (name, None),
        [name, pattern] => (name, Some(pattern)),
        _ => {
            let what = format!("expected {0}=\"NAME\", or {0} \"NAME\" \"REGEX\"", setting.name);
            compiler.errors.at(setting.span, what);
            return None;
        }
    };

    let (negated, name) = split_negation(text(name, "a field's name", &mut compiler.errors)?);
    if name.is_empty() || !name.bytes().all(|byte| matches!(byte, b'!'..=b'~') && byte != b':') {
        compiler.errors.at(setting.span, format!("{name:?} is not a valid header name"));
    }
    let text = match pattern {
        Some(entry) => {
            let pattern = text(entry, "a regular expression", &mut compiler.errors)?;
            Some(compile_regex(entry.span(), pattern, compiler)?)
        }
        None => None,
    };
    let name = name.into();
    let single = setting.name == "single-header";
    Some(Test::new(negated, Condition::Content(Content::Header { name, text, single })))
}

/// Compiles `matches "TEXT" "REGEX"`.
pub(super) fn compile_matches(setting: &Setting<'_>, compiler: &mut Compiler<'_>) -> Option<Test> {
    let [subject, pattern] = setting.values.as_slice() else {
        compiler.errors.at(setting.span, "expected a line: matches \"TEXT\" \"REGEX\"");
        return None;
    };
    let written = text(subject, "a text like \"{sender}\"", &mut compiler.errors)?;
    let template = compiler.template(subject.span(), written, Scope::Rule)?;
    let written = text(pattern, "a regular expression", &mut compiler.errors)?;
    let regex = compile_regex(pattern.span(), written, compiler)?;
    Some(Test::new(false, Condition::Matches(template, regex)))
}

pub(super) fn compile_regex(
    span: miette::SourceSpan,
    pattern: &str,
    compiler: &mut Compiler<'_>,
) -> Option<Regex> {
    let compiled = Regex::new(pattern);
    if let Err(error) = &compiled {
        let what = format!("no regular expression: {error}");
        let help = "escape a literal bracket with a backslash; see https://docs.rs/regex/#syntax";
        compiler.errors.help(span, what, help);
    }
    compiled.ok()
}

/// Returns the first file name or content type that matches one of the patterns.
pub(crate) fn matching_attachment(parts: &Parts, globs: &[NamePattern]) -> Option<String> {
    for part in parts.list.iter().chain(&parts.containers) {
        for text in part.names.iter().chain([&part.content_type]) {
            if globs.iter().any(|glob| glob.matches(text)) {
                return Some(text.clone());
            }
        }
    }
    None
}
