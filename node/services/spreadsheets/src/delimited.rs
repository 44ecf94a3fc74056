//! Splits a text into rows and cells (RFC 4180).
//!
//! The `csv` crate does not fit: it takes no blank before a quoted cell, and a stray quotation mark
//! makes it swallow the following rows without an error.

use std::borrow::Cow;

use crate::error::ImportError;

/// Maximum number of cells in a file. Each takes memory, even if it is empty. Address books have
/// about a hundred in each row.
pub(crate) const CELLS_MAX: usize = 5_000_000;

/// The usual separators of cells.
pub(crate) const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];

/// A row that has at least one cell with content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Row {
    /// The number of its line, or that which a spreadsheet shows.
    pub(crate) number: usize,
    /// Without surrounding blanks.
    pub(crate) cells: Vec<String>,
}

impl Row {
    pub(crate) fn cell(&self, column: usize) -> &str {
        self.cells.get(column).map_or("", String::as_str)
    }

    /// Returns the cells with content, and their columns.
    pub(crate) fn filled_cells(&self) -> impl Iterator<Item = (usize, &str)> {
        self.cells.iter().map(String::as_str).enumerate().filter(|(_, cell)| !cell.is_empty())
    }

    pub(crate) fn has_at_sign(&self) -> bool {
        self.cells.iter().any(|cell| cell.contains('@'))
    }

    /// Whether it begins with `#`, other than as a number (`#1`) or as the heading of numbers.
    pub(crate) fn is_comment(&self) -> bool {
        let rest = self.cell(0).strip_prefix('#');
        rest.is_some_and(|rest| !rest.trim().bytes().all(|byte| byte.is_ascii_digit()))
    }

    /// Joins the cells with content.
    pub(crate) fn text(&self, separator: &str) -> String {
        self.filled_cells().map(|(_, cell)| cell).collect::<Vec<_>>().join(separator)
    }
}

/// Returns the rows with content, up to `limit` of them.
pub(crate) fn rows(text: &str, separator: char, limit: usize) -> Result<Vec<Row>, ImportError> {
    let mut rows = Vec::new();
    let mut cells = Vec::new();
    let mut rest = text;
    let mut cell_count = 0;
    // A row has several lines if a quoted cell contains line breaks.
    let mut line = 1;
    let mut first_line = 1;
    while !rest.is_empty() && rows.len() < limit {
        cell_count += 1;
        if cell_count > CELLS_MAX {
            return Err(ImportError::Cells(CELLS_MAX));
        }

        let Cell { content, length } = first_cell(rest, separator);
        cells.push(without_formula_guard(content.trim()).to_owned());
        line += rest[..length].matches('\n').count();

        let mut after = rest[length..].chars();
        let ends_row = after.next() != Some(separator) || after.as_str().is_empty();
        rest = after.as_str();
        if ends_row {
            let row = Row { number: first_line, cells: std::mem::take(&mut cells) };
            if row.filled_cells().next().is_some() {
                rows.push(row);
            }
            line += 1;
            first_line = line;
        }
    }
    Ok(rows)
}

struct Cell<'a> {
    content: Cow<'a, str>,
    /// The number of bytes that it takes in the text, up to its separator or line end.
    length: usize,
}

fn first_cell(text: &str, separator: char) -> Cell<'_> {
    let Some(quotation) = leading_quotation(text) else { return verbatim_cell(text, 0, separator) };
    let length = cell_end(text, quotation.end, separator);
    if text[quotation.end..length].trim().is_empty() {
        return Cell { content: Cow::Owned(quotation.inner.replace("\"\"", "\"")), length };
    }
    // The quotation marks belong to the content, as in `"Smith, Anna" <anna@example.org>`.
    // Separators between them are skipped. If they span lines, the first one is a stray.
    let search_start = if quotation.inner.contains('\n') { 0 } else { quotation.end };
    verbatim_cell(text, search_start, separator)
}

/// Takes the text as it is, up to the first separator or line end from `search_start` on.
fn verbatim_cell(text: &str, search_start: usize, separator: char) -> Cell<'_> {
    let length = cell_end(text, search_start, separator);
    Cell { content: Cow::Borrowed(&text[..length]), length }
}

struct Quotation<'a> {
    /// The text between the quotation marks, in which escapes are still doubled.
    inner: &'a str,
    /// The offset after the closing quotation mark.
    end: usize,
}

/// Returns the quotation with which a text begins after any spaces, provided that it is closed.
fn leading_quotation(text: &str) -> Option<Quotation<'_>> {
    let rest = text.trim_start_matches(' ').strip_prefix('"')?;
    let start = text.len() - rest.len();
    let length = quoted_length(rest)?;
    Some(Quotation { inner: &rest[..length], end: start + length + 1 })
}

/// Returns the offset of the first separator or line end from `start` on.
fn cell_end(text: &str, start: usize, separator: char) -> usize {
    text[start..].find([separator, '\n']).map_or(text.len(), |offset| start + offset)
}

/// Returns the offset of the quotation mark that closes a cell. `text` begins after the opening
/// one, and a doubled mark is an escape.
fn quoted_length(text: &str) -> Option<usize> {
    let mut at = 0;
    loop {
        at += text[at..].find('"')?;
        if !text[at + 1..].starts_with('"') {
            return Some(at);
        }
        at += 2;
    }
}

/// Removes the apostrophe that exports put before a cell that a spreadsheet would take for a
/// formula.
fn without_formula_guard(cell: &str) -> &str {
    match cell.strip_prefix('\'') {
        Some(rest) if rest.starts_with(['=', '+', '-', '@']) => rest,
        _ => cell,
    }
}

/// Removes the invisible characters that come along when text is copied from a web page or a mail.
#[must_use]
pub fn visible(text: &str) -> Cow<'_, str> {
    if !text.is_ascii() && text.contains(is_invisible) {
        Cow::Owned(text.replace(is_invisible, ""))
    } else {
        Cow::Borrowed(text)
    }
}

/// Whether a character is a soft hyphen, has no width, or controls the direction of writing.
fn is_invisible(c: char) -> bool {
    matches!(c, '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{feff}' | '\u{2060}')
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
