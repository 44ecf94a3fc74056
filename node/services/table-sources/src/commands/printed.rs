//! Reads the entries of a command that prints the table itself.

use ppsw_policy::tables::line::{self, Kind};

use super::{
    entries::{self, Entry},
    skipped::Skipped,
    values::Table,
};

/// Returns the entries of a table, and the lines that were skipped.
pub(super) fn table<'a>(text: &'a str, table: Table<'_>) -> (Vec<Entry<'a>>, Skipped) {
    let Table { configuration, path, name, kind } = table;
    let mut rows: Vec<Entry<'a>> = Vec::new();
    let mut skipped = Skipped::default();
    for line in text.lines() {
        let unindented = line.trim_start();
        let content = line::content(unindented, kind).unwrap_or_default();
        if content.is_empty() {
            continue;
        }

        if path.starts_with("tables/")
            && line.starts_with([' ', '\t'])
            && let Some(value) = rows.last_mut().and_then(|row| row.values.last_mut())
            && value.ends_with(',')
        {
            value.to_mut().extend([" ", content]);
            continue;
        }

        let mut row = row(unindented, content, kind);
        if let Err(why) = line::content(line, kind) {
            skipped.note(&format!("{:?}: {why}", row.key));
            // The line may be meant as a continuation, so its first word does not become a new key.
            if configuration.tables().get(name, &row.key).is_none() {
                continue;
            }
            row.values.clear();
            row.has_lost_values = true;
        }
        rows.push(row);
    }
    (entries::merged(rows), skipped)
}

/// Splits a line, which begins with its `content`.
fn row<'a>(line: &'a str, content: &'a str, kind: Kind) -> Entry<'a> {
    let (key, value) = match kind {
        Kind::List | Kind::History => (content, ""),
        Kind::Map | Kind::Aliases => line::split(content),
    };
    let comment = line[content.len()..].trim_end();
    Entry {
        key: key.into(),
        values: if value.is_empty() { Vec::new() } else { vec![value.into()] },
        separator: &content[key.len()..content.len() - value.len()],
        // The table would read a carriage return as the end of the line.
        comment: if comment.contains('\r') { "" } else { comment },
        ..Entry::default()
    }
}
