//! The changes that managers and members have made to a domain or list, and how to undo them. A
//! file next to its tables has one change on each line, as JSON.

use std::sync::Mutex;

use ppsw_base::MutexExt as _;
use serde::{Deserialize, Serialize};

use crate::{
    document::{Difference, Document},
    random,
};

/// The name of the file.
pub(crate) const TABLE: &str = "history";

const DAY_MS: u64 = 24 * 3_600 * 1_000;

/// How long a change is kept.
const RETENTION_MS: u64 = 366 * DAY_MS;

/// How long a change of any size can be undone.
pub(crate) const UNDO_MS: u64 = 31 * DAY_MS;

/// How many entries of a large change remain once it is older than [`UNDO_MS`].
const ENTRIES_KEPT: usize = 20;

/// Above this size, large changes are shortened early, the oldest first. It takes a daily
/// replacement of 20,000 members to reach it.
const SHORTEN_ABOVE_BYTES: usize = 128 << 20;

/// The most changes by members that are kept. Strangers can cause any number of them, and must not
/// push out the changes of managers.
const MEMBER_CHANGES_MAX: usize = 50_000;

/// Number of changes that a page shows.
const CHANGES_PER_PAGE: usize = 100;

/// One change.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Record {
    /// Identifies the change. It must stay the first field, because [`find`] recognises a line by
    /// its beginning.
    pub(crate) number: u64,
    /// Milliseconds since 1970.
    pub(crate) at_ms: u64,
    /// The author of the change.
    pub(crate) by: String,
    /// A summary in a few words, such as "added anna@example.org".
    pub(crate) what: String,
    pub(crate) entries: Vec<EntryChange>,
    /// Number of the change that this one undid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) undid: Option<u64>,
    /// Whether the change was made by somebody who joined or left a list.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) by_member: bool,
    /// Only the first entries are left, so the change cannot be undone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) shortened: bool,
}

impl Record {
    pub(crate) fn to_line(&self) -> String {
        // A struct of texts and numbers always has a JSON form.
        serde_json::to_string(self).unwrap_or_default()
    }
}

/// Generates the numbers of changes from the time and some random bits. A counter in the history
/// would make all changes of a list conflict with each other. The mutex holds the last number.
#[derive(Default)]
pub(crate) struct ChangeNumbers(Mutex<u64>);

impl ChangeNumbers {
    pub(crate) fn next(&self, now_ms: u64) -> u64 {
        const RANDOM_BITS: u32 = 20;

        let mut last = self.0.locked();
        let candidate = (now_ms << RANDOM_BITS) + random::number() % (1 << RANDOM_BITS);
        *last = candidate.max(*last + 1);
        *last
    }
}

/// One entry of a table before and after a change.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct EntryChange {
    pub(crate) table: String,
    pub(crate) key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) after: Option<String>,
}

/// A later change of the same entry prevents an undo.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key} has been changed again since")]
pub(crate) struct UndoConflict {
    key: String,
}

impl EntryChange {
    pub(crate) fn new(table: &str, difference: Difference) -> Self {
        let Difference { key, before, after } = difference;
        Self { table: table.to_owned(), key, before, after }
    }

    /// Undoes the change in the table.
    ///
    /// # Errors
    /// The entry has been changed again since.
    pub(crate) fn undo(&self, document: &mut Document) -> Result<(), UndoConflict> {
        if document.get(&self.key) != self.after.as_deref() {
            return Err(UndoConflict { key: self.key.clone() });
        }
        document.set(&self.key, self.before.as_deref());
        Ok(())
    }
}

/// Finds a change by its number.
pub(crate) fn find(text: &str, number: u64) -> Option<Record> {
    let line_prefix = format!("{{\"number\":{number},");
    serde_json::from_str(text.lines().rfind(|line| line.starts_with(&line_prefix))?).ok()
}

/// Returns a page of changes, the newest first, and whether there are older ones. Damaged lines are
/// left out.
pub(crate) fn page(text: &str, page: usize) -> (Vec<Record>, bool) {
    let mut lines = text.lines().rev().skip(page.saturating_mul(CHANGES_PER_PAGE));
    let shown = lines.by_ref().take(CHANGES_PER_PAGE);
    let records = shown.filter_map(|line| serde_json::from_str(line).ok()).collect();
    let has_older = lines.next().is_some();
    (records, has_older)
}

/// Removes the changes that are older than a year, and shortens large ones that are older than a
/// month.
#[must_use]
pub fn trim(text: &str, now_ms: u64) -> String {
    /// The fields of a [`Record`] that decide whether it is kept. The entries are only counted.
    #[derive(Deserialize)]
    struct Head {
        at_ms: u64,
        #[serde(default)]
        by_member: bool,
        entries: Vec<serde::de::IgnoredAny>,
    }

    let mut retained = Vec::new();
    let mut retained_bytes = 0;
    let mut member_changes = 0;
    // The newest changes are visited first, so that the limits affect the oldest.
    for line in text.lines().rev() {
        let Ok(head) = serde_json::from_str::<Head>(line) else { continue };
        let age_ms = now_ms.saturating_sub(head.at_ms);
        member_changes += usize::from(head.by_member);
        if age_ms > RETENTION_MS || (head.by_member && member_changes > MEMBER_CHANGES_MAX) {
            continue;
        }

        let must_shorten = head.entries.len() > ENTRIES_KEPT
            && (age_ms > UNDO_MS || retained_bytes > SHORTEN_ABOVE_BYTES);
        let line = if must_shorten { shorten(line) } else { line.to_owned() };
        retained_bytes += line.len();
        // A program that changes a table every second for months must not make the file too large
        // to store.
        if retained_bytes > 3 * SHORTEN_ABOVE_BYTES {
            break;
        }
        retained.push(line);
    }
    retained.iter().rev().flat_map(|line| [line, "\n"]).collect()
}

/// Returns the line of a change with only its first entries.
fn shorten(line: &str) -> String {
    let Ok(mut record) = serde_json::from_str::<Record>(line) else { return line.to_owned() };
    record.entries.truncate(ENTRIES_KEPT);
    record.shortened = true;
    record.to_line()
}

#[cfg(test)]
mod tests {
    use ppsw_policy::tables::line::Kind;

    use super::*;

    fn line(number: u64, day: u64, entries: usize, by_member: bool) -> String {
        let (table, key) = ("members".to_owned(), "a".to_owned());
        let entries = vec![EntryChange { table, key, before: None, after: None }; entries];
        let at_ms = day * DAY_MS;
        Record { number, at_ms, entries, by_member, ..Record::default() }.to_line() + "\n"
    }

    #[test]
    fn changes_are_kept_for_a_year_and_complete_for_a_month() {
        let days = [(1, 10, 1), (2, 100, 1), (3, 100, 5_000), (4, 370, 5_000)];
        let text: String = days.map(|(n, day, entries)| line(n, day, entries, false)).concat();
        let text = trim(&text, 400 * DAY_MS);
        let found = |number| find(&text, number).map(|it| (it.entries.len(), it.shortened));
        let expected = [None, Some((1, false)), Some((ENTRIES_KEPT, true)), Some((5_000, false))];
        assert_eq!([1, 2, 3, 4].map(found), expected);
        assert_eq!(trim(&text, 400 * DAY_MS), text);
    }

    #[test]
    fn subscriptions_do_not_push_out_other_changes() {
        let text = line(1, 1, 1, false) + &line(2, 1, 0, true).repeat(MEMBER_CHANGES_MAX + 5);
        let text = trim(&text, DAY_MS);
        assert!(find(&text, 1).is_some());
        let (last, has_more) = page(&text, MEMBER_CHANGES_MAX / CHANGES_PER_PAGE);
        assert_eq!((last.len(), has_more, page(&text, 0).1), (1, false, true));
    }

    #[test]
    fn change_is_undone_unless_another_one_followed() {
        let old = Document::parse(Kind::Aliases, "a: b@x.example\nc: d@x.example\n");
        let mut new = old.clone();
        new.set("a", Some("a: e@x.example"));
        let changed = old.differences(&new).into_iter().map(|d| EntryChange::new("aliases", d));
        let changed: Vec<EntryChange> = changed.collect();
        let mut undone = new.clone();
        changed[0].undo(&mut undone).unwrap();
        assert_eq!(undone.to_text(), old.to_text());
        new.set("a", None);
        assert!(
            changed[0].undo(&mut new).unwrap_err().to_string().contains("a has been changed again")
        );
    }
}
