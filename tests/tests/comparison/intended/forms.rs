//! The forms in which an entry describes the differences that it covers.

use std::sync::OnceLock;

use regex::Regex;
use serde::Deserialize;

use crate::transcript::Place;

/// Copies have gained header fields. This can hide nothing else, so it may select any amount of work.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Field {
    work: Vec<Pattern>,
    names: Vec<String>,
}

/// These banners, disclaimers and footers are written into a body in another way.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Addition {
    pub(super) texts: Vec<String>,
}

/// A fixed text has become another. This can hide nothing else, so it may apply to all work.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Replacement {
    pub(super) place: Place,
    pub(super) old: String,
    pub(super) new: String,
}

/// Some work has another result.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Change {
    /// Each of these must occur in the description of the step.
    work: Vec<Pattern>,
    pub(super) places: Vec<Place>,
    /// Each line that has gone or come must match one of these.
    pub(super) old: Vec<Pattern>,
    pub(super) new: Vec<Pattern>,
    /// One line of fate may take the place of several.
    #[serde(default)]
    pub(super) fewer: bool,
}

/// A whole line, in which `…` stands for any text.
#[derive(Deserialize)]
#[serde(from = "String")]
pub(super) struct Pattern {
    text: String,
    /// Compiling all patterns takes seconds, and a comparison needs few of them.
    regex: OnceLock<Regex>,
}

impl From<String> for Pattern {
    fn from(text: String) -> Self {
        Self { text, regex: OnceLock::new() }
    }
}

impl Pattern {
    fn matches(&self, lines: &str) -> bool {
        let regex = self.regex.get_or_init(|| {
            let expression = regex::escape(&self.text).replace('…', ".*");
            Regex::new(&format!("(?mi)^{expression}$")).unwrap()
        });
        regex.is_match(lines)
    }
}

impl Field {
    /// Removes these fields from the lines that a copy has gained.
    pub(super) fn remove_from(&self, lines: &mut Vec<String>, causes: &[String]) {
        if !causes.iter().any(|step| self.work.iter().all(|pattern| pattern.matches(step))) {
            return;
        }
        let mut is_named = false;
        lines.retain(|line| {
            if !line.starts_with('\t') {
                is_named = self.names.iter().any(|name| line.starts_with(&format!("{name}:")));
            }
            !is_named
        });
    }
}

impl Change {
    pub(super) fn selects(&self, step: &str) -> bool {
        self.work.iter().all(|pattern| pattern.matches(step))
    }
}

pub(super) fn all_match(lines: &[String], patterns: &[&Pattern]) -> bool {
    lines.iter().all(|line| patterns.iter().any(|pattern| pattern.matches(line)))
}
