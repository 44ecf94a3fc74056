//! Finds the row that names the columns of a sheet.

use crate::{
    delimited::{self, Row, SEPARATORS},
    error::Unreadable,
    report::{Outcome, Report, quoted},
    source::Text,
};

/// Rows among which the heading is looked for. Titles and details of an export come before it.
pub(crate) const HEAD_ROWS: usize = 50;

/// The names that a row would give to the columns: only their letters, in lower case. "E-mail 1 - Value" is `emailvalue`.
pub(crate) struct Names(Vec<String>);

impl Names {
    fn of(row: &Row) -> Self {
        let name = |cell: &String| {
            // As in "Until (optional)".
            let cell = cell.split('(').next().unwrap_or_default();
            cell.chars().filter(|c| c.is_alphabetic()).flat_map(char::to_lowercase).collect()
        };
        Self(row.cells.iter().map(name).collect())
    }

    /// Returns the columns whose names pass a test.
    pub(crate) fn matching(&self, test: impl Fn(&str) -> bool) -> Vec<usize> {
        (0..self.0.len()).filter(|column| test(&self.0[*column])).collect()
    }

    /// Returns the columns that have one of these names.
    pub(crate) fn all(&self, names: &[&str]) -> Vec<usize> {
        self.matching(|name| names.contains(&name))
    }

    /// Returns the column with the earliest of these names.
    pub(crate) fn best(&self, names: &[&str]) -> Option<usize> {
        names.iter().find_map(|wanted| self.0.iter().position(|name| name == wanted))
    }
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

/// Returns the position of the heading and the meaning of the columns. `columns` gets a possible heading and the rows below it.
pub(crate) fn find<C>(
    rows: &[Row],
    columns: impl Fn(&Names, &[Row]) -> Option<C>,
) -> Option<(usize, C)> {
    // The last candidate above the data wins, because a title or a row of group names can look like a heading.
    let mut found = None;
    for (at, row) in rows.iter().enumerate().take(HEAD_ROWS) {
        if row.has_at_sign() {
            if found.is_some() {
                break;
            }
        } else if !row.is_comment()
            && let Some(columns) = columns(&Names::of(row), &rows[at + 1..])
        {
            let width = row.filled().count();
            if found.as_ref().is_none_or(|(_, _, widest)| width >= *widest) {
                found = Some((at, columns, width));
            }
        }
    }
    found.map(|(at, columns, _)| (at, columns))
}

/// Returns the separator with which a text has the widest heading, if it has one with several columns.
pub(crate) fn separator<C>(
    text: &Text,
    columns: impl Fn(&Names, &[Row]) -> Option<C>,
) -> Result<Option<char>, Unreadable> {
    let (mut best, mut widest) = (text.separator, 1);
    for separator in SEPARATORS.into_iter().filter(|_| text.separator.is_none()) {
        let rows = delimited::rows(&text.content, separator, 2 * HEAD_ROWS)?;
        let width = find(&rows, &columns).map_or(0, |(at, _)| rows[at].cells.len());
        if width > widest {
            (best, widest) = (Some(separator), width);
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
            report.add(row.number, Outcome::Invalid, text);
        } else {
            report.add(row.number, Outcome::Skipped, format!("{text} is above the heading"));
        }
    }
}

/// Rows without an address at the top of a file that has no known heading. They are titles only if entries follow.
#[derive(Default)]
pub(crate) struct Titles {
    rows: Vec<(usize, String)>,
    are_over: bool,
}

impl Titles {
    /// Notes a row that has no address.
    pub(crate) fn add(&mut self, row: usize, text: &str, report: &mut Report) {
        self.rows.push((row, quoted(text)));
        if self.are_over || self.rows.len() > HEAD_ROWS {
            self.refuse(report);
        }
    }

    /// Notes that the entries have begun.
    pub(crate) fn end(&mut self, report: &mut Report) {
        self.are_over = true;
        for (row, text) in self.rows.drain(..) {
            report.add(
                row,
                Outcome::Skipped,
                format!("{text} has no mail address, and is taken for a title"),
            );
        }
    }

    /// Reports the rows so far as mistakes.
    pub(crate) fn refuse(&mut self, report: &mut Report) {
        self.are_over = true;
        for (row, text) in self.rows.drain(..) {
            report.add(row, Outcome::Invalid, format!("expected a mail address, found {text}"));
        }
    }
}
