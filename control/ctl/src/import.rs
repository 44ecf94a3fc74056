//! Converts files of aliases, members, moderators and managers into the text format of tables.
//!
//! The files may be plain text, CSV or Excel workbooks. [`ppsw_spreadsheets`] parses them, as it does for
//! uploads on the managers' web pages.

use std::{collections::BTreeMap, path::Path};

use ppsw_policy::tables::TableError;
use ppsw_policy_dir::FileError;
use ppsw_spreadsheets::{Author, RowStatus};

use crate::Failure;

/// Converts files, and collects the errors and warnings about their rows.
#[derive(Default)]
pub(crate) struct Import {
    /// Rows that were meant as entries, but cannot be used.
    pub(crate) errors: Vec<TableError>,
    /// Rows without an entry, and those that the operator should check.
    warnings: Vec<TableError>,
}

impl Import {
    /// Returns the content for the table at `path`. Only aliases and lists of people are converted.
    pub(crate) fn convert(&mut self, path: &str, file: Vec<u8>) -> Vec<u8> {
        let parsed = match *path.split('/').collect::<Vec<_>>().as_slice() {
            ["domains", domain, "aliases"] => {
                ppsw_spreadsheets::aliases(&file, domain, Author::Operator)
            }
            ["domains", _, "managers"] | ["lists", _, "members" | "moderators" | "managers"] => {
                ppsw_spreadsheets::people(&file, Author::Operator)
            }
            _ => return file,
        };
        let table = parsed.unwrap_or_else(|error| {
            self.errors.push(row_error(path, None, error.to_string()));
            ppsw_spreadsheets::Table::default()
        });
        self.collect_remarks(path, &table);

        let text = table.text();
        // If only the line ends differ, keep the original, which the nodes have cached by its hash.
        let is_same = std::str::from_utf8(&file).is_ok_and(|file| file.lines().eq(text.lines()));
        if is_same { file } else { text.into_bytes() }
    }

    /// Records each of the parser's remarks about a row as an error or a warning.
    fn collect_remarks(&mut self, path: &str, table: &ppsw_spreadsheets::Table) {
        let remarks = table.report.remarks();
        for remark in &remarks {
            let text = remark.text.clone();
            match remark.outcome {
                RowStatus::Invalid => self.errors.push(row_error(path, remark.row, text)),
                RowStatus::Skipped => {
                    self.warnings.push(row_error(path, remark.row, format!("skipped: {text}")))
                }
                RowStatus::Used => self.warnings.push(row_error(path, remark.row, text)),
            }
        }

        let omitted = table.report.total().saturating_sub(remarks.len());
        if omitted > 0 {
            self.warnings.push(row_error(path, None, format!("and {omitted} more")));
        }
    }

    /// Reads the policy and the tables of a directory, and returns their contents by path. Invalid
    /// rows do not make it fail, but are collected in `self.errors`.
    pub(crate) fn read_tree(
        &mut self,
        dir: &Path,
    ) -> Result<BTreeMap<String, Vec<u8>>, Vec<FileError>> {
        ppsw_policy_dir::read_tree_with(dir, &mut |path, file| self.convert(path, file))
    }

    /// Reads a directory like [`Self::read_tree`], prints the warnings, and fails on invalid rows.
    pub(crate) fn read_all(dir: &Path) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
        Self::read_all_with(dir, |_, _| {})
    }

    /// Like [`Self::read_all`], but shows `on_file` each path and content before the conversion.
    pub(crate) fn read_all_with(
        dir: &Path,
        mut on_file: impl FnMut(&str, &[u8]),
    ) -> Result<BTreeMap<String, Vec<u8>>, Failure> {
        let mut import = Self::default();
        let files = ppsw_policy_dir::read_tree_with(dir, &mut |path, file| {
            on_file(path, &file);
            import.convert(path, file)
        });
        let files = files.map_err(|errors| {
            let lines: Vec<String> = errors.iter().map(ToString::to_string).collect();
            Failure::Usage(lines.join("\n"))
        })?;
        import.finish().map(|()| files)
    }

    /// Prints the warnings on standard error, because scripts read standard output.
    pub(crate) fn print_warnings(&self) {
        self.warnings.iter().for_each(|warning| note!("ppswctl: warning: {warning}"));
    }

    /// Prints the warnings, and fails if any row is invalid. The operator gets no preview, so one
    /// invalid row is enough to refuse all files.
    pub(crate) fn finish(self) -> Result<(), Failure> {
        self.print_warnings();
        let errors: Vec<String> = self.errors.iter().map(ToString::to_string).collect();
        if errors.is_empty() { Ok(()) } else { Err(Failure::Refused(errors.join("\n"))) }
    }
}

fn row_error(path: &str, row: Option<usize>, what: String) -> TableError {
    TableError { file: path.to_owned(), line: row.unwrap_or(0), what }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_converted_by_their_place() {
        let mut import = Import::default();
        let mut convert =
            |path: &str, text: &str| String::from_utf8(import.convert(path, text.into())).unwrap();
        assert_eq!(
            convert("domains/d.example/aliases", "desk@d.example a@x.example"),
            "desk: a@x.example\n"
        );
        assert_eq!(
            convert("lists/p/members", "Email\nA <a@x.example>; b@x.example"),
            "a@x.example  # A\nb@x.example\n"
        );
        for path in ["lists/p/members", "tables/t"] {
            assert_eq!(
                convert(path, "# Ours\r\nida\r\na@x.example"),
                "# Ours\r\nida\r\na@x.example"
            );
        }
        assert!(import.errors.is_empty() && import.warnings.is_empty());
        import.convert("lists/p/members", b"Name,Email\nPlumber,\nJo,jo.x.example\n".to_vec());
        assert!(import.warnings[0].to_string().starts_with("lists/p/members:2: skipped: "));
        assert!(import.finish().unwrap_err().to_string().starts_with("lists/p/members:3: "));
    }
}
