//! Remarks about the rows that were left out, or that may not mean what their author intended.

use std::fmt;

/// Remarks of each kind that are kept. The others are only counted.
const REMARKS_MAX: usize = 1_000;

/// Characters of a file that a remark quotes.
const QUOTED_CHARS_MAX: usize = 80;

/// The outcome of a row. The worst case comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowStatus {
    /// It was meant as an entry, but has a mistake. Without a preview, the file should be refused.
    Invalid,
    /// It has no entry, like a title or a contact without an address.
    Skipped,
    /// It is used, but its author should check how.
    Used,
}

/// A remark about one row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remark {
    /// The number of the row or line, from 1, or `None` if the remark is about the whole file.
    pub row: Option<usize>,
    pub outcome: RowStatus,
    pub text: String,
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.row {
            Some(row) => write!(f, "row {row}: {}", self.text),
            None => f.write_str(&self.text),
        }
    }
}

/// All remarks about a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    remarks: Vec<Remark>,
    /// The number of remarks for each outcome, including those that were not kept.
    counts: [usize; 3],
}

impl Report {
    /// Counts a remark, and keeps it unless there are too many with this outcome.
    pub fn add(
        &mut self,
        row: impl Into<Option<usize>>,
        outcome: RowStatus,
        text: impl Into<String>,
    ) {
        self.counts[outcome as usize] += 1;
        if self.count(outcome) <= REMARKS_MAX {
            self.remarks.push(Remark { row: row.into(), outcome, text: text.into() });
        }
    }

    /// Adds the remarks about another file.
    pub fn append(&mut self, other: Self) {
        self.remarks.extend(other.remarks);
        for (count, other_count) in self.counts.iter_mut().zip(other.counts) {
            *count += other_count;
        }
    }

    #[must_use]
    pub fn count(&self, outcome: RowStatus) -> usize {
        self.counts[outcome as usize]
    }

    /// Returns the number of remarks, including those that were not kept.
    #[must_use]
    pub fn total(&self) -> usize {
        self.counts.iter().sum()
    }

    /// Returns the remarks that were kept: the worst ones first, and otherwise in the order of the
    /// file.
    #[must_use]
    pub fn remarks(&self) -> Vec<&Remark> {
        let mut remarks: Vec<&Remark> = self.remarks.iter().collect();
        remarks.sort_by_key(|remark| (remark.outcome, remark.row));
        remarks
    }
}

/// Quotes a piece of a file, on one line and with limited length.
pub(crate) fn quoted(text: &str) -> String {
    let cut: String = text.chars().take(QUOTED_CHARS_MAX).collect();
    let more = if cut.len() < text.len() { "…" } else { "" };
    format!("{cut:?}{more}")
}
