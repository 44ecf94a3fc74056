//! Collects aliases, and merges the rows of each.
//!
//! Spreadsheets often have one row for each target, so a repeated alias adds to its first row. The
//! aliases of unusable rows are noted too, so that the caller can leave their old entries in place.

use std::collections::{HashMap, HashSet};

use jiff::civil::Date;
use ppsw_mail::{AddrSpec, smtp::mailbox_fault};

use crate::{
    report::{Report, RowStatus, quoted},
    table::{Line, Table},
};

/// Begins the last day of an alias in the comment of its line.
pub const UNTIL: &str = "until=";

/// The notes of further rows are added to that of an alias up to this length.
const NOTE_BYTES_MAX: usize = 1_000;

/// The number of a row's mistakes that its remark names.
const FAULTS_SHOWN_MAX: usize = 3;

/// The reason why a text cannot be the name of an alias.
#[derive(Debug, thiserror::Error)]
pub(super) enum NameError {
    #[error("{} cannot be an alias: it is not in the domain {domain}", quoted(.text))]
    OtherDomain { text: String, domain: String },
    #[error(
        "{} cannot be an alias: it has no part before the @, and addresses that catch all mail are not supported",
        quoted(.0)
    )]
    CatchAll(String),
    #[error("{} cannot be an alias: use letters, digits, dots and hyphens, without blanks", quoted(.0))]
    Characters(String),
}

/// Formats the line of an alias.
#[must_use]
pub fn alias_line(alias: &str, targets: &str, note: &str, until: Option<Date>) -> String {
    let until = until.map(|date| format!("{UNTIL}{date}")).unwrap_or_default();
    match format!("{until} {note}").trim() {
        "" => format!("{alias}: {targets}"),
        comment => format!("{alias}: {targets}  # {comment}"),
    }
}

/// An alias, or a line without one if the name is empty.
#[derive(Default)]
pub(super) struct Alias {
    pub(super) row: usize,
    pub(super) name: String,
    /// Empty if the line has something other than addresses.
    pub(super) targets: Vec<String>,
    pub(super) note: String,
    /// The last day on which the alias is valid.
    pub(super) until: Option<Date>,
    /// The line of the file, if the table can have it as it is.
    pub(super) line: Option<String>,
}

impl Alias {
    fn into_line(mut self) -> Line {
        if let Some(text) = self.line {
            return Line { row: self.row, text };
        }
        let mut seen = HashSet::new();
        self.targets.retain(|target| seen.insert(target.clone()));
        let text = alias_line(&self.name, &self.targets.join(", "), &self.note, self.until);
        Line { row: self.row, text }
    }
}

pub(super) struct Collector<'a> {
    pub(super) domain: &'a str,
    pub(super) report: Report,
    entries: Vec<Alias>,
    /// Positions in `entries` by name, in lower case.
    index_by_name: HashMap<String, usize>,
    /// The aliases of unusable rows, whose old entries an import must leave in place.
    refused: Vec<String>,
}

impl<'a> Collector<'a> {
    pub(super) fn new(domain: &'a str, report: Report) -> Self {
        Self {
            domain,
            report,
            entries: Vec::new(),
            index_by_name: HashMap::new(),
            refused: Vec::new(),
        }
    }

    /// Returns the name of an alias, which may be written as a whole address of the domain.
    pub(super) fn parse_name(&self, text: &str) -> Result<String, NameError> {
        let (name, domain) = AddrSpec::new(text).parts_or(self.domain);
        // The dummy local part lets the domains be compared in any spelling.
        if !AddrSpec::new(&format!("x@{domain}")).is_same(&format!("x@{}", self.domain)) {
            return Err(NameError::OtherDomain {
                text: text.to_owned(),
                domain: self.domain.to_owned(),
            });
        }
        if name.is_empty() {
            return Err(NameError::CatchAll(text.to_owned()));
        }
        if name.starts_with('#')
            || name.contains(['"', '|'])
            || mailbox_fault(&format!("{name}@alias.invalid")).is_some()
        {
            return Err(NameError::Characters(text.to_owned()));
        }
        Ok(name.to_owned())
    }

    /// Notes that a row which is not used may be about this alias.
    pub(super) fn record_refused_alias(&mut self, alias: &str) {
        let name = self.parse_name(alias).unwrap_or_else(|_| alias.to_owned());
        self.refused.push(name);
    }

    /// Leaves a row out, and reports its mistakes.
    pub(super) fn refuse(&mut self, row: usize, alias: &str, faults: Vec<String>) {
        self.record_refused_alias(alias);

        // Each row gets a single remark, so that the number of remarks is that of the rows.
        let shown = faults.len().min(FAULTS_SHOWN_MAX);
        let mut text = faults[..shown].join("; ");
        if faults.len() > shown {
            text += &format!("; and {} more", faults.len() - shown);
        }
        self.report.add(row, RowStatus::Invalid, text);
    }

    /// Keeps a comment or an empty line.
    pub(super) fn keep(&mut self, row: usize, line: &str) {
        self.entries.push(Alias { row, line: Some(line.to_owned()), ..Alias::default() });
    }

    /// Adds an alias, or merges it into an earlier one with the same name.
    pub(super) fn add(&mut self, new: Alias) {
        if new.line.is_none() && (!new.name.is_ascii() || new.name.ends_with('.')) {
            let text =
                format!("{} has unusual characters; check that it is right", quoted(&new.name));
            self.report.add(new.row, RowStatus::Used, text);
        }

        // A new name gets the position after the end, and is appended there.
        let index =
            *self.index_by_name.entry(new.name.to_lowercase()).or_insert(self.entries.len());
        let Some(existing) = self.entries.get_mut(index) else { return self.entries.push(new) };
        let duplicate_remark = format!("{} is already in row {}", quoted(&new.name), existing.row);
        if existing.targets.is_empty() || new.targets.is_empty() {
            return self.refuse(
                new.row,
                &new.name,
                vec![format!("{duplicate_remark}; remove one of them")],
            );
        }
        if existing.until != new.until {
            let fault = format!("{duplicate_remark}, with another last day; give both the same");
            return self.refuse(new.row, &new.name, vec![fault]);
        }

        existing.line = None;
        existing.targets.extend(new.targets);
        if existing.note.len() < NOTE_BYTES_MAX && !existing.note.contains(&new.note) {
            if !existing.note.is_empty() {
                existing.note.push_str("; ");
            }
            existing.note.push_str(&new.note);
        }
        self.report.add(
            new.row,
            RowStatus::Used,
            format!("{duplicate_remark}, so its mail goes to the addresses of both rows"),
        );
    }

    pub(super) fn finish(self) -> Table {
        Table {
            lines: self.entries.into_iter().map(Alias::into_line).collect(),
            report: self.report,
            refused: self.refused,
        }
    }
}
