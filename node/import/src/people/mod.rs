//! Reads members, moderators or managers. Each becomes a line `address  # name`.

mod collector;
mod lines;
mod records;
mod sheet;

use self::collector::Collector;
use crate::{
    delimited,
    error::Unreadable,
    heading,
    report::Report,
    source::Source,
    table::{Author, Table},
};

/// Converts a file to a table of people.
///
/// # Errors
/// The format is unknown, or the file is damaged or too large.
pub fn people(file: &[u8], author: Author) -> Result<Table, Unreadable> {
    let mut report = Report::default();
    let source = Source::read(file, author, &mut report)?;
    let mut people = Collector::new(author, report);
    match &source {
        Source::Sheet(rows) => sheet::read(rows, &mut people),
        Source::Text(text) if records::is_vcard(&text.content) => records::vcards(&text.content, &mut people),
        Source::Text(text) if records::is_sympa(&text.content) => records::sympa(&text.content, &mut people),
        Source::Text(text) => match heading::separator(text, sheet::Columns::of)? {
            Some(separator) => sheet::read(&delimited::rows(&text.content, separator, usize::MAX)?, &mut people),
            None => lines::read(&text.content, &mut people),
        },
    }
    let mut table = people.finish()?;
    if source.is_guessed() {
        table.distrust_accents();
    }
    Ok(table)
}
