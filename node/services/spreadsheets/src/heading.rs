//! Finds the *heading*, which is the row that names the columns of a sheet.
//!
//! Exports often begin with *titles*, such as the name of a report and its date. So each of the
//! first rows is reduced to its [`Names`], and offered to a function that knows the wanted columns.
//! For a text, trying this with each separator also reveals how its cells are separated.

use crate::{
    delimited::{self, Row, SEPARATORS},
    error::ImportError,
    report::{Report, RowStatus, quoted},
    source::Text,
};

/// Rows among which the heading is looked for. Titles and details of an export come before it.
pub(crate) const HEADING_SEARCH_ROWS: usize = 50;

/// The names that a row would give to the columns: only their letters, in lower case.
/// "E-mail 1 - Value" becomes `emailvalue`.
pub(crate) struct Names(Vec<String>);

impl Names {
    fn from_row(row: &Row) -> Self {
        let mut names = Vec::new();
        for cell in &row.cells {
            // A remark may follow the name, as in "Until (optional)".
            let title = cell.split('(').next().unwrap_or_default();
            names.push(letters(title));
        }
        Self(names)
    }

    /// Returns the columns whose names pass a test.
    pub(crate) fn matching(&self, test: impl Fn(&str) -> bool) -> Vec<usize> {
        (0..self.0.len()).filter(|column| test(&self.0[*column])).collect()
    }

    /// Returns the columns that have one of these names.
    pub(crate) fn columns_named(&self, names: &[&str]) -> Vec<usize> {
        self.matching(|name| names.contains(&name))
    }

    /// Returns the column for one of `names`, which are in order of preference.
    pub(crate) fn preferred_column(&self, names: &[&str]) -> Option<usize> {
        names.iter().find_map(|wanted| self.0.iter().position(|name| name == wanted))
    }
}

/// Returns only the letters of a text, in lower case.
pub(crate) fn letters(text: &str) -> String {
    text.chars().filter(|c| c.is_alphabetic()).flat_map(char::to_lowercase).collect()
}

/// Usual names of a column with mail addresses.
pub(crate) const MAIL: [&str; 16] = [
    "email",
    "emails",
    "emailaddress",
    "emailaddresses",
    "emailvalue",
    "emailadresse",
    "mail",
    "mailaddress",
    "mailadresse",
    "primaryemail",
    "primarysmtpaddress",
    "smtpaddress",
    "adresseemail",
    "courriel",
    "correo",
    "correoelectrónico",
];

/// Returns the position of the heading and the meaning of the columns. `recognize` gets a possible
/// heading and the rows below it.
pub(crate) fn find<C>(
    rows: &[Row],
    recognize: impl Fn(&Names, &[Row]) -> Option<C>,
) -> Option<(usize, C)> {
    // A title or a row of group names can look like a heading. So the widest candidate above the
    // data wins, and the last of equally wide ones.
    let mut found = None;
    let mut widest = 0;
    for (at, row) in rows.iter().enumerate().take(HEADING_SEARCH_ROWS) {
        let is_data = row.has_at_sign();
        if is_data && found.is_some() {
            break;
        }
        if is_data || row.is_comment() {
            continue;
        }
        let Some(columns) = recognize(&Names::from_row(row), &rows[at + 1..]) else { continue };
        let width = row.filled_cells().count();
        if width >= widest {
            found = Some((at, columns));
            widest = width;
        }
    }
    found
}

/// Returns the separator that a text declares, or else the one that gives it the widest heading.
/// A heading with a single column does not count.
pub(crate) fn separator<C>(
    text: &Text,
    recognize: impl Fn(&Names, &[Row]) -> Option<C>,
) -> Result<Option<char>, ImportError> {
    if text.separator.is_some() {
        return Ok(text.separator);
    }

    let mut best = None;
    let mut widest = 1;
    for separator in SEPARATORS {
        let rows = delimited::rows(&text.content, separator, 2 * HEADING_SEARCH_ROWS)?;
        let Some((at, _)) = find(&rows, &recognize) else { continue };
        let width = rows[at].cells.len();
        if width > widest {
            best = Some(separator);
            widest = width;
        }
    }
    Ok(best)
}

/// Reports the rows above a heading.
pub(crate) fn report_titles(rows: &[Row], report: &mut Report) {
    for row in rows {
        let text = quoted(&row.text(", "));
        if row.has_at_sign() && !row.is_comment() {
            let text = format!(
                "{text} has an address, but is above the heading; move it below, or remove it"
            );
            report.add(row.number, RowStatus::Invalid, text);
        } else {
            report.add(row.number, RowStatus::Skipped, format!("{text} is above the heading"));
        }
    }
}

/// Rows without an address at the top of a file that has no known heading. They are titles only if
/// entries follow.
#[derive(Default)]
pub(crate) struct Titles {
    /// The rows that have not been reported yet.
    rows: Vec<PossibleTitle>,
    /// Whether the top of the file has ended, so that further such rows are mistakes.
    is_past_top: bool,
}

struct PossibleTitle {
    row: usize,
    /// The content of the row, quoted for the report.
    text: String,
}

impl Titles {
    /// Notes a row that has no address.
    pub(crate) fn add(&mut self, row: usize, text: &str, report: &mut Report) {
        self.rows.push(PossibleTitle { row, text: quoted(text) });
        if self.is_past_top || self.rows.len() > HEADING_SEARCH_ROWS {
            self.report_as_invalid(report);
        }
    }

    /// Reports the rows so far as titles, because the entries have begun.
    pub(crate) fn report_as_titles(&mut self, report: &mut Report) {
        self.is_past_top = true;
        for PossibleTitle { row, text } in self.rows.drain(..) {
            report.add(
                row,
                RowStatus::Skipped,
                format!("{text} has no mail address, and is taken for a title"),
            );
        }
    }

    /// Reports the rows so far as mistakes.
    pub(crate) fn report_as_invalid(&mut self, report: &mut Report) {
        self.is_past_top = true;
        for PossibleTitle { row, text } in self.rows.drain(..) {
            report.add(row, RowStatus::Invalid, format!("expected a mail address, found {text}"));
        }
    }
}
