//! Findings: the parts of a configuration that the policy does not reproduce.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fmt,
};

/// A place in the configuration of Postfix.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Origin {
    /// The path below the configuration directory.
    pub file: String,
    /// The line, from 1. It is 0 for a default value, which no line sets.
    pub line: usize,
}

impl Origin {
    pub(crate) fn new(file: &str, line: usize) -> Self {
        Self { file: file.to_owned(), line }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => f.write_str(&self.file),
            line => write!(f, "{}:{line}", self.file),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Mail is treated differently until somebody acts.
    Attention,
    /// The same mail is accepted as before, and it goes to the same places.
    Note,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    pub severity: Severity,
    pub origin: Origin,
    /// The setting, and why it was not translated.
    pub what: String,
    /// The action that the postmaster should take.
    pub advice: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Attention => "needs attention",
            Severity::Note => "note",
        };
        write!(f, "{}: {severity}: {}. {}", self.origin, self.what, self.advice)
    }
}

/// Collects findings. A setting that several services share is reported once.
#[derive(Debug, Default)]
pub(crate) struct Report {
    findings: RefCell<BTreeSet<Finding>>,
    blockers: RefCell<BTreeSet<String>>,
    needs: RefCell<BTreeSet<String>>,
    recommendation: Cell<Option<&'static str>>,
}

impl Report {
    pub(crate) fn add(&self, severity: Severity, origin: &Origin, what: &str, advice: &str) {
        self.findings.borrow_mut().insert(Finding {
            severity,
            origin: origin.clone(),
            what: what.to_owned(),
            advice: advice.to_owned(),
        });
    }

    pub(crate) fn attention(&self, origin: &Origin, what: &str, advice: &str) {
        self.add(Severity::Attention, origin, what, advice);
    }

    /// Reports something without which no decision about mail can be trusted. The policy then
    /// defers all mail that it would accept.
    pub(crate) fn blocker(&self, origin: &Origin, what: &str, advice: &str) {
        self.blockers.borrow_mut().insert(format!("{origin}: {what}"));
        let advice = format!("{advice} The policy defers all mail until you remove its TODO rule.");
        self.attention(origin, what, &advice);
    }

    pub(crate) fn blockers(&self) -> Vec<String> {
        self.blockers.borrow().iter().cloned().collect()
    }

    pub(crate) fn note(&self, origin: &Origin, what: &str, advice: &str) {
        self.add(Severity::Note, origin, what, advice);
    }

    /// Records something outside the policy without which a node cannot do what Postfix did.
    pub(crate) fn need(&self, what: &str) {
        self.needs.borrow_mut().insert(what.to_owned());
    }

    pub(crate) fn needs(&self) -> Vec<String> {
        self.needs.borrow().iter().cloned().collect()
    }

    /// Records a way that is easier than to resolve the findings.
    pub(crate) fn recommend(&self, text: &'static str) {
        self.recommendation.set(Some(text));
    }

    /// Returns the recommendation, unless nothing needs attention.
    pub(crate) fn recommendation(&self) -> Option<&'static str> {
        let findings = self.findings.borrow();
        let is_open = findings.iter().any(|finding| finding.severity == Severity::Attention);
        self.recommendation.get().filter(|_| is_open)
    }

    /// Returns the findings, those that need attention first.
    pub(crate) fn into_findings(self) -> Vec<Finding> {
        self.findings.into_inner().into_iter().collect()
    }
}

/// Writes the findings and the needs of the nodes as a page in Markdown.
pub(crate) fn document(
    recommendation: Option<&str>,
    findings: &[Finding],
    needs: &[String],
) -> String {
    let mut text = "# Import from Postfix\n\n\
        `ppswctl import postfix` wrote this directory. It translated every parameter and table line that is not listed here.\n\
        The guide \"From Postfix\" (docs/guides/from-postfix.md) describes the switch, and links to the differences that always remain.\n"
        .to_owned();
    if let Some(recommendation) = recommendation {
        text.push_str(&format!("\n{recommendation}\n"));
    }
    for (severity, title) in [(Severity::Attention, "Needs attention"), (Severity::Note, "Notes")] {
        let mut items = String::new();
        for finding in findings.iter().filter(|finding| finding.severity == severity) {
            let Finding { origin, what, advice, .. } = finding;
            items.push_str(&format!("* `{origin}`: {what}. {advice}\n"));
        }
        if !items.is_empty() {
            text.push_str(&format!("\n## {title}\n\n{items}"));
        }
    }

    text.push_str("\n## What each node needs\n\n");
    for need in needs {
        text.push_str(&format!("* {need}\n"));
    }
    text
}
