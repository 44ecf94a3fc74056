//! Errors in `policy.kdl`. All are reported at once, with file, line, column and a suggestion.

use std::sync::Arc;

use miette::{NamedSource, SourceSpan};

use crate::{limits, tables::TableError};

/// Maximum length of a rule or condition in an explanation, in characters.
const PLACE_CHARS_MAX: usize = 300;

/// Maximum number of known words that are listed after an unknown one.
const LISTED_WORDS_MAX: usize = 40;

/// One error of a policy.
#[derive(Clone, Debug, thiserror::Error, miette::Diagnostic)]
#[error("{file}:{line}:{column}: {what}")]
pub struct PolicyError {
    pub file: String,
    /// Line number, starting at 1.
    pub line: usize,
    /// Column in characters, starting at 1.
    pub column: usize,
    pub what: String,
    #[help]
    pub help: Option<String>,
    #[source_code]
    text: NamedSource<Arc<str>>,
    #[label("here")]
    span: SourceSpan,
}

/// An error without a position in the policy, such as one in a table or a missing policy.
#[derive(Debug, thiserror::Error, miette::Diagnostic)]
#[error("{0}")]
pub struct PlainError(pub String);

/// An error or warning about a configuration, for programs and for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// File, line and column (starting at 1) of an error in the policy.
    pub file: Option<String>,
    pub line: Option<usize>,
    pub column: Option<usize>,
    pub what: String,
    pub help: Option<String>,
    /// The whole report with an excerpt of the policy.
    pub report: String,
}

impl Problem {
    pub fn of_report(report: &miette::Report) -> Self {
        let policy_error = report.downcast_ref::<PolicyError>();
        Self {
            file: policy_error.map(|error| error.file.clone()),
            line: policy_error.map(|error| error.line),
            column: policy_error.map(|error| error.column),
            what: policy_error.map_or_else(|| report.to_string(), |error| error.what.clone()),
            help: policy_error.and_then(|error| error.help.clone()),
            report: format!("{report:?}"),
        }
    }

    /// Creates a problem that has no position.
    pub(crate) fn plain(what: String) -> Self {
        Self { file: None, line: None, column: None, report: what.clone(), what, help: None }
    }
}

/// Position and text of a statement in the policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Line number, starting at 1. 0 for built-in statements.
    pub line: u32,
    /// The statement without its block, on one line.
    pub text: Box<str>,
}

/// Collects the faults found during a compilation. An *error* keeps the policy from loading, a
/// *doubt* only fails `policy check`, and a *warning* is merely shown. A *note* says that a
/// correct statement treats some addresses differently from an earlier release.
pub(crate) struct Errors {
    file: String,
    text: Arc<str>,
    /// The built-in text that spans refer to after [`Self::enter_built_in`].
    built_in: Option<&'static str>,
    /// The errors. Only these count for `len` and `is_empty`.
    errors: Vec<PolicyError>,
    doubts: Vec<PolicyError>,
    warnings: Vec<TableError>,
    notes: Vec<TableError>,
}

impl Errors {
    pub(crate) fn new(file: &str, text: &str) -> Self {
        Self {
            file: file.to_owned(),
            text: text.into(),
            built_in: None,
            errors: Vec::new(),
            doubts: Vec::new(),
            warnings: Vec::new(),
            notes: Vec::new(),
        }
    }

    /// Reports an error.
    pub(crate) fn at(&mut self, span: SourceSpan, what: impl Into<String>) {
        self.push(span, what.into(), None);
    }

    /// Reports an error with advice on correcting it.
    pub(crate) fn help(&mut self, span: SourceSpan, what: impl Into<String>, help: &str) {
        self.push(span, what.into(), Some(help.to_owned()));
    }

    /// Reports a statement that loads, but is probably not what the author meant. `policy check`
    /// fails because of it.
    pub(crate) fn doubt(&mut self, span: SourceSpan, what: String) {
        if self.doubts.len() < limits::CONFIGURATION_ERRORS_MAX {
            let error = self.error_with_position(span, what, None);
            self.doubts.push(error);
        }
    }

    /// Like [`Self::doubt`], but `policy check` still succeeds, as it did in released versions.
    pub(crate) fn warn(&mut self, span: SourceSpan, what: String) {
        if self.warnings.len() < limits::CONFIGURATION_ERRORS_MAX {
            let (line, _) = self.line_and_column(span);
            self.warnings.push(TableError { file: self.file.clone(), line, what });
        }
    }

    pub(crate) fn take_warnings(&mut self) -> Vec<TableError> {
        std::mem::take(&mut self.warnings)
    }

    /// Says how a correction affects a statement, which need not be changed.
    pub(crate) fn note(&mut self, span: SourceSpan, what: String) {
        if self.notes.len() < limits::CONFIGURATION_ERRORS_MAX {
            let (line, _) = self.line_and_column(span);
            self.notes.push(TableError { file: self.file.clone(), line, what });
        }
    }

    pub(crate) fn take_notes(&mut self) -> Vec<TableError> {
        std::mem::take(&mut self.notes)
    }

    /// Reports an unknown word and suggests one of `known`.
    pub(crate) fn unknown<'a>(
        &mut self,
        span: SourceSpan,
        kind: &str,
        word: &str,
        known: impl IntoIterator<Item = &'a str>,
    ) {
        let help = suggestion(word, known);
        self.push(span, format!("unknown {kind} {word:?}"), help);
    }

    /// Describes the statement from the start of `span` to the byte `end`.
    pub(crate) fn place(&self, span: SourceSpan, end: usize) -> Place {
        let source = self.built_in.unwrap_or(&self.text);
        let text = source.get(span.offset()..end).unwrap_or_default();
        // A backslash at the end of a line continues it.
        let words = text.split_whitespace().filter(|word| *word != "\\");
        let text = words.collect::<Vec<_>>().join(" ");
        let text = text.chars().take(PLACE_CHARS_MAX).collect::<String>();
        let line = if self.built_in.is_some() { 0 } else { self.line_and_column(span).0 };
        Place { line: u32::try_from(line).unwrap_or(u32::MAX), text: text.into() }
    }

    /// Statements compiled after this call come from `text` instead of the policy.
    pub(crate) fn enter_built_in(&mut self, text: &'static str) {
        self.built_in = Some(text);
    }

    pub(crate) fn len(&self) -> usize {
        self.errors.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.errors.is_empty()
    }

    /// Returns errors and doubts, sorted by position.
    pub(crate) fn into_found(mut self) -> Vec<PolicyError> {
        self.errors.append(&mut self.doubts);
        self.errors.sort_by_key(|error| error.span.offset());
        self.errors
    }

    fn push(&mut self, span: SourceSpan, what: String, help: Option<String>) {
        if self.errors.len() >= limits::CONFIGURATION_ERRORS_MAX {
            return;
        }
        let error = self.error_with_position(span, what, help);
        self.errors.push(error);
    }

    fn error_with_position(
        &self,
        span: SourceSpan,
        what: String,
        help: Option<String>,
    ) -> PolicyError {
        let (line, column) = self.line_and_column(span);
        PolicyError {
            file: self.file.clone(),
            line,
            column,
            what,
            help,
            text: NamedSource::new(&self.file, Arc::clone(&self.text)),
            span,
        }
    }

    fn line_and_column(&self, span: SourceSpan) -> (usize, usize) {
        let before = self.text.get(..span.offset()).unwrap_or(&self.text);
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
    }
}

/// Suggests the most similar known word. If none is similar, lists the known words, unless they are
/// too many.
fn suggestion<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<String> {
    let mut known: Vec<&str> = known.into_iter().collect();
    known.sort_unstable();
    known.dedup();
    // One typing mistake is tolerated, and another for every four letters: two in "hosts".
    let near = known
        .iter()
        .map(|name| (strsim::damerau_levenshtein(&word.to_ascii_lowercase(), name), *name))
        .min()
        .filter(|(distance, name)| *distance <= 1 + name.len() / 4);
    match near {
        Some((_, near)) => Some(format!("did you mean {near:?}?")),
        None if !known.is_empty() && known.len() <= LISTED_WORDS_MAX => {
            Some(format!("known are: {}", known.join(", ")))
        }
        None => None,
    }
}
