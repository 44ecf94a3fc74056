//! The result of reading a file.

use crate::report::{Report, RowStatus, quoted};

/// The kind of person who provides a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Author {
    /// Uploads the file to a node, which limits its size.
    Manager,
    /// Gives the file to `ppswctl`, and may name local users without their domain.
    Operator,
}

impl Author {
    /// Returns the limit on the rows and on the entries of a file. A whole university has fewer
    /// people than a manager may upload.
    pub(crate) const fn rows_max(self) -> usize {
        match self {
            Self::Manager => 500_000,
            // The nodes limit the size of tables.
            Self::Operator => usize::MAX,
        }
    }
}

/// One line of a table: an entry, a comment or an empty line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The row of the file from which it comes.
    pub row: usize,
    pub text: String,
}

/// A file in the form of a table. The caller decides whether its author may use all entries, such
/// as those without a domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub lines: Vec<Line>,
    pub report: Report,
    /// The aliases of the rows that have mistakes. An import must not remove or shorten them.
    pub refused: Vec<String>,
}

impl Table {
    /// Returns the content of the table's file.
    #[must_use]
    pub fn text(&self) -> String {
        self.lines.iter().flat_map(|line| [line.text.as_str(), "\n"]).collect()
    }

    /// Removes the entries whose addresses depend on a guessed encoding. A wrong guess would send
    /// mail to somebody else.
    pub(crate) fn refuse_non_ascii_addresses(&mut self) {
        let advice = "save the file as UTF-8 (in Excel: CSV UTF-8)";
        let text = format!(
            "the file is not in UTF-8, so it was read as Windows-1252; if names or notes look wrong, {advice}"
        );
        let Self { lines, report, refused } = self;
        report.add(None, RowStatus::Used, text);
        // Each removed line is reported, and its first word is recorded as a refused alias.
        lines.retain(|line| {
            let Some(address) = non_ascii_address(&line.text) else { return true };
            let text =
                format!("the letters of {} depend on the encoding; {advice}", quoted(address));
            report.add(line.row, RowStatus::Invalid, text);
            refused.extend(line.text.split([':', ' ', '\t']).next().map(str::to_owned));
            false
        });
    }
}

/// Returns the first key or address in a line that has characters beyond ASCII.
fn non_ascii_address(line: &str) -> Option<&str> {
    let words = line.split_whitespace().take_while(|word| !word.starts_with('#'));
    for (index, word) in words.enumerate() {
        if (index == 0 || word.contains('@')) && !word.is_ascii() {
            return Some(word);
        }
    }
    None
}

/// Reports a comment that a manager may have meant as an entry.
pub(crate) fn report_comment(report: &mut Report, author: Author, row: usize, line: &str) {
    if author == Author::Manager && line.contains('@') {
        report.add(
            row,
            RowStatus::Skipped,
            format!("{} is a comment, because it begins with #", quoted(line)),
        );
    }
}

/// Puts a name or a note on one line, so that it can be the comment of an entry.
pub(crate) fn one_line(text: &str) -> String {
    let parts = text.split(|c: char| c.is_control() || c.is_whitespace() && c != ' ');
    let parts = parts.map(str::trim).filter(|part| !part.is_empty());
    parts.collect::<Vec<_>>().join(" ")
}
