//! Removes the invalid rows from a generated table, which would otherwise be refused as a whole.
//!
//! The key of such a row keeps the entry that it has now, because a typo must not make mail bounce.
//!
//! The table is checked against the running policy, the faults are traced from their lines to their
//! rows, and those rows are replaced. This is repeated until a check finds no fault.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashSet},
};

use ppsw_policy::{
    Configuration,
    tables::{
        TableError,
        line::{self, Kind, folded},
    },
};

use super::{error::OutputError, skipped::Skipped};

/// Each check of the table finds up to 200 faults. With more than 10,000, the query is wrong.
const CHECKS_MAX: usize = 50;

/// An entry of the table, which may be continued in further lines.
struct Row<'a> {
    text: Cow<'a, str>,
    /// Whether the row was taken from the active table to stand in for an invalid one.
    is_from_active_table: bool,
}

impl Row<'_> {
    fn key(&self) -> &str {
        line::split(self.text.trim_start()).0
    }
}

/// The rows of a table while the invalid ones are being removed.
struct Sieve<'a> {
    configuration: &'a Configuration,
    /// The name of the table.
    name: &'a str,
    rows: Vec<Row<'a>>,
    skipped: &'a mut Skipped,
}

/// Returns the content that the file at `path` can have, and adds the other rows to `skipped`.
///
/// # Errors
/// A fault cannot be traced to a single row, or too many rows are invalid.
pub(super) fn usable(
    configuration: &Configuration,
    path: &str,
    text: &str,
    skipped: &mut Skipped,
) -> Result<String, OutputError> {
    // In a pattern table, each rule affects those after it, so none can be left out.
    let Some((name, kind)) = line::place(path) else {
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err(OutputError::NotUtf8);
        }
        return Ok(text.to_owned());
    };

    let mut sieve = Sieve { configuration, name, rows: split_rows(text, path, kind), skipped };
    sieve.restore_skipped_keys();
    sieve.replace_garbled_rows();

    for _ in 0..CHECKS_MAX {
        let content: String = sieve.rows.iter().flat_map(|row| [&*row.text, "\n"]).collect();
        let faults = configuration.table_faults(path, content.as_bytes());
        if faults.is_empty() {
            return Ok(content);
        }

        let reasons_by_row = sieve.trace_to_rows(faults)?;
        sieve.replace_bad_rows(&reasons_by_row);
    }
    Err(OutputError::TooManyBadRows(std::mem::take(sieve.skipped)))
}

/// Splits a table into its entries. One that is repeated exactly counts once.
fn split_rows<'a>(text: &'a str, path: &str, kind: Kind) -> Vec<Row<'a>> {
    let mut rows: Vec<Cow<'a, str>> = Vec::new();
    for line in text.lines().filter(|line| line::content(line, kind) != Ok("")) {
        let may_continue = path.starts_with("tables/") && line.starts_with([' ', '\t']);
        match rows.last_mut() {
            Some(last) if may_continue && ends_with_comma(last, kind) => {
                last.to_mut().extend(["\n", line])
            }
            _ => rows.push(line.into()),
        }
    }

    let mut seen = HashSet::new();
    rows.retain(|row| seen.insert(row.clone()));
    rows.into_iter().map(|text| Row { text, is_from_active_table: false }).collect()
}

fn ends_with_comma(row: &str, kind: Kind) -> bool {
    let last_line = row.lines().next_back().unwrap_or_default().trim_start();
    line::content(last_line, kind).is_ok_and(|content| content.ends_with(','))
}

/// Whether a row was not UTF-8, or has a character that the table could read as a line break.
fn is_garbled(text: &str) -> bool {
    text.contains([char::REPLACEMENT_CHARACTER, '\r'])
}

impl<'a> Sieve<'a> {
    /// Copies entries from the active table for the keys that lost all their values while the
    /// output of the command was parsed.
    fn restore_skipped_keys(&mut self) {
        let mut missing = std::mem::take(&mut self.skipped.keys);
        for row in &self.rows {
            missing.remove(&*folded(row.key()));
        }
        let replacements: Vec<Row<'a>> =
            missing.iter().filter_map(|key| self.active_row(key)).collect();
        self.rows.extend(replacements);
    }

    fn replace_garbled_rows(&mut self) {
        let why = "expected text in UTF-8 without control characters";
        let mut reasons_by_row = BTreeMap::new();
        for (index, row) in self.rows.iter().enumerate() {
            if is_garbled(&row.text) {
                reasons_by_row.insert(index, why.to_owned());
            }
        }
        self.replace_bad_rows(&reasons_by_row);
    }

    /// Removes the rows with the given indexes, and notes the reasons. If the key of such a row has
    /// an entry in the active table, that entry replaces all rows of the key.
    fn replace_bad_rows(&mut self, reasons_by_row: &BTreeMap<usize, String>) {
        let mut replacements = BTreeMap::new();
        for (index, why) in reasons_by_row {
            let row = &self.rows[*index];
            self.skipped.note(&format!("{:?}: {why}", row.key()));
            // An old entry may not suit the present policy either.
            if !row.is_from_active_table
                && let Some(entry) = self.active_row(row.key())
            {
                replacements.insert(folded(row.key()).into_owned(), entry);
            }
        }

        let rows = std::mem::take(&mut self.rows).into_iter().enumerate();
        let good = rows.filter(|(index, row)| {
            !reasons_by_row.contains_key(index) && !replacements.contains_key(&*folded(row.key()))
        });
        self.rows = good.map(|(_, row)| row).collect();
        self.rows.extend(replacements.into_values());
    }

    /// Returns the entry that a key has in the active table.
    fn active_row(&self, key: &str) -> Option<Row<'a>> {
        let value = self.configuration.tables().get(self.name, key)?;
        // The invalid row may have been meant to withdraw a password, so `*` disables the old one.
        // Dropping the entry instead would make the user count as having left.
        let value = if self.name == "users/passwd" { "*" } else { value };
        Some(Row { text: format!("{key} : {value}").into(), is_from_active_table: true })
    }

    /// Returns the first fault of each faulty row, by its index. Faults count their lines from 1.
    fn trace_to_rows(
        &self,
        faults: Vec<TableError>,
    ) -> Result<BTreeMap<usize, String>, OutputError> {
        let row_of_line = self.row_of_each_line();
        let mut reasons_by_row = BTreeMap::new();
        for fault in faults {
            let row = fault.line.checked_sub(1).and_then(|line| row_of_line.get(line));
            let Some(row) = row else { return Err(OutputError::Table(fault)) };
            reasons_by_row.entry(*row).or_insert(fault.what);
        }
        Ok(reasons_by_row)
    }

    /// Returns, for each line of the table, the index of the row that it belongs to.
    fn row_of_each_line(&self) -> Vec<usize> {
        let rows = self.rows.iter().enumerate();
        rows.flat_map(|(index, row)| row.text.split('\n').map(move |_| index)).collect()
    }
}
