//! Reads members, moderators or managers. Each becomes a line `address  # name`.

mod collector;
mod lines;
mod records;
mod sheet;
mod status;
mod torn;

use self::collector::Collector;
use crate::{
    delimited,
    error::ImportError,
    heading,
    report::Report,
    source::Source,
    table::{Author, Line, Table, one_line},
};

/// Converts a file to a table of people.
///
/// # Errors
/// The format is unknown, or the file is damaged or too large.
pub fn people(file: &[u8], author: Author) -> Result<Table, ImportError> {
    let mut report = Report::default();
    let source = Source::read(file, author, &mut report)?;
    let mut people = Collector::new(author, report);
    match &source {
        Source::Sheet(rows) => sheet::read(rows, &mut people),
        Source::Text(text) if records::is_vcard(&text.content) => {
            records::read_vcards(&text.content, &mut people)
        }
        Source::Text(text) if records::is_sympa(&text.content) => {
            records::read_sympa(&text.content, &mut people)
        }
        Source::Text(text) => match heading::separator(text, sheet::Columns::recognize)? {
            Some(separator) => {
                sheet::read(&delimited::rows(&text.content, separator, usize::MAX)?, &mut people)
            }
            None => lines::read(&text.content, &mut people),
        },
    }
    let mut table = people.finish()?;
    if source.is_encoding_guessed() {
        table.refuse_non_ascii_addresses();
    }
    Ok(table)
}

/// Converts a file to a table whose entries are single words, such as addresses and domains. Each
/// line or cell is one entry, and the caller checks them.
///
/// # Errors
/// The format is unknown, or the file is damaged or too large.
pub fn words(file: &[u8], author: Author) -> Result<Table, ImportError> {
    let mut report = Report::default();
    let rows = match Source::read(file, author, &mut report)? {
        Source::Sheet(rows) => rows,
        Source::Text(text) => {
            delimited::rows(&text.content, text.separator.unwrap_or(','), usize::MAX)?
        }
    };

    let mut lines = Vec::new();
    for row in &rows {
        if row.is_comment() {
            lines.push(Line { row: row.number, text: one_line(&row.text(", ")) });
            continue;
        }
        for (_, cell) in row.filled_cells() {
            lines.push(Line { row: row.number, text: one_line(cell) });
        }
    }
    Ok(Table { lines, report, ..Table::default() })
}
