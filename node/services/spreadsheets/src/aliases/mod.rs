//! Reads the aliases of a domain. Each becomes a line `alias: address, address  # until=DATE note`.

mod collector;
mod lines;
mod sheet;

use self::collector::Collector;
pub use self::collector::{UNTIL, alias_line};
use crate::{
    delimited,
    error::ImportError,
    heading,
    report::Report,
    source::Source,
    table::{Author, Table},
};

/// Converts a file to the table of aliases of `domain`.
///
/// # Errors
/// The format is unknown, or the file is damaged or too large.
pub fn aliases(file: &[u8], domain: &str, author: Author) -> Result<Table, ImportError> {
    let mut report = Report::default();
    let source = Source::read(file, author, &mut report)?;
    let mut aliases = Collector::new(domain, report);
    match &source {
        Source::Sheet(rows) => sheet::read(rows, &mut aliases),
        Source::Text(text) => {
            let separator = heading::separator(text, sheet::Columns::recognize)?;
            match separator.or_else(|| lines::separator(&text.content)) {
                Some(separator) => sheet::read(
                    &delimited::rows(&text.content, separator, usize::MAX)?,
                    &mut aliases,
                ),
                None => lines::read(&text.content, author, &mut aliases),
            }
        }
    }
    let mut table = aliases.finish();
    if source.is_encoding_guessed() {
        table.refuse_non_ascii_addresses();
    }
    Ok(table)
}
