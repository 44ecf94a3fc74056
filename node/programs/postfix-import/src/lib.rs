//! Translates the configuration of Postfix into a policy directory, for `ppswctl import postfix`.
//! Files come through the trait [`Directory`], and the result is a set of texts.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! `read` understands the files of Postfix, and `translate` writes the policy. `review` compiles
//! the result as a node would, so the importer needs no second opinion on what a valid table is.

mod choices;
mod read;
mod report;
mod review;
#[cfg(test)]
mod tests;
mod translate;

use std::collections::BTreeMap;

pub use choices::Choices;
pub use read::source::{Directory, Unreadable};
pub use report::{Finding, Origin, Severity};

/// The file of the policy directory that lists the findings.
pub const REPORT: &str = "IMPORT.md";

/// A policy directory.
#[derive(Debug)]
pub struct Imported {
    /// The contents of its files, by their relative paths.
    pub files: BTreeMap<String, Vec<u8>>,
    /// The files for [`Choices::node_directory`], by their names. They may contain secrets.
    pub node_files: BTreeMap<String, Vec<u8>>,
    /// A way that is easier than to resolve the findings, if there is one.
    pub recommendation: Option<&'static str>,
    /// Everything that was not translated, beginning with what needs attention.
    pub findings: Vec<Finding>,
    /// The listeners, files and servers that each node needs.
    pub needs: Vec<String>,
}

impl Imported {
    /// Whether the policy does all that Postfix did.
    pub fn is_complete(&self) -> bool {
        self.findings.iter().all(|finding| finding.severity != Severity::Attention)
    }
}

/// Translates a configuration.
///
/// # Errors
/// Fails only if `main.cf` cannot be read. All other problems are findings.
pub async fn import(
    directory: &dyn Directory,
    choices: Choices<'_>,
) -> Result<Imported, Unreadable> {
    let review::Translation { mut files, node_files, report } =
        review::translate(directory, choices).await?;
    let needs = report.needs();
    let recommendation = report.recommendation();
    let findings = report.into_findings();
    files.insert(
        REPORT.to_owned(),
        report::document(recommendation, &findings, &needs).into_bytes(),
    );
    Ok(Imported { files, node_files, recommendation, findings, needs })
}
