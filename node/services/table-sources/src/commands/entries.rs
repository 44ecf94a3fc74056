//! The keys of a source with their values, before they become the text of a table.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
};

use ppsw_policy::tables::line::folded;
use ppsw_spreadsheets::UNTIL;

/// A key with its values. In a list table, the key is the whole line.
#[derive(Debug, Default)]
pub(super) struct Entry<'a> {
    pub(super) key: Cow<'a, str>,
    pub(super) values: Vec<Cow<'a, str>>,
    /// The text between the key and the values.
    pub(super) separator: &'a str,
    /// The end of the line, which may hold the last day of an alias.
    pub(super) comment: &'a str,
    /// Whether the source has values for this key that could not be read.
    pub(super) has_lost_values: bool,
    /// If several rows have this key, the number of values that come from the first.
    pub(super) first_row_values: Option<usize>,
    /// Whether the rows of this key disagree about its last day.
    pub(super) has_several_last_days: bool,
    /// Whether the value is not from the source, which has no usable one.
    pub(super) is_stand_in: bool,
}

/// A separator that fits any key and value.
pub(super) const SEPARATOR: &str = " : ";

/// Returns the text of a table, which has one line for each entry.
pub(super) fn text(entries: &[Entry<'_>]) -> String {
    let mut text = String::new();
    for entry in entries {
        text.push_str(&entry.key);
        if !entry.values.is_empty() {
            text.push_str(if entry.separator.is_empty() { SEPARATOR } else { entry.separator });
            text.push_str(&entry.values.join(", "));
        }
        text.extend([entry.comment, "\n"]);
    }
    text
}

/// Returns a value as one line. As in Postfix, line breaks and tabs count as blanks at its ends and
/// beside its commas. Elsewhere, they spoil the value, or only their own item if it has several.
pub(super) fn one_line(value: &str) -> Option<String> {
    if !value.contains(char::is_control) {
        return Some(value.trim().to_owned());
    }
    let line = Vec::from_iter(value.split(',').map(str::trim)).join(", ");
    if line.is_empty() || (line.contains(char::is_control) && !line.contains(',')) {
        return None;
    }
    // The check of the values skips whatever has this character.
    Some(line.trim_end().replace(char::is_control, "\u{fffd}"))
}

/// Returns the text of the date in a comment such as `# until=2027-01-31 summer intern`.
fn last_day(comment: &str) -> Option<&str> {
    comment.trim_start_matches(['#', ' ', '\t']).strip_prefix(UNTIL)?.split_whitespace().next()
}

/// Merges the rows of each key into the first. A value that is repeated counts once.
pub(super) fn merged(rows: Vec<Entry<'_>>) -> Vec<Entry<'_>> {
    let mut entries: Vec<Entry<'_>> = Vec::with_capacity(rows.len());
    let mut positions = HashMap::with_capacity(rows.len());
    for row in rows {
        // A new key gets the position after the end, and is appended there.
        let position = *positions.entry(folded(&row.key).into_owned()).or_insert(entries.len());
        let Some(first) = entries.get_mut(position) else {
            entries.push(row);
            continue;
        };
        if !first.values.is_empty() {
            first.first_row_values.get_or_insert(first.values.len());
        }
        first.has_several_last_days |= last_day(first.comment) != last_day(row.comment);
        first.values.extend(row.values);
        first.has_lost_values |= row.has_lost_values;
    }

    for entry in entries.iter_mut().filter(|entry| entry.first_row_values.is_some()) {
        let mut seen = HashSet::new();
        entry.values.retain(|value| seen.insert(value.to_lowercase()));
    }
    entries
}
