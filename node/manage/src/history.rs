//! The changes that managers have made to a domain or list, and how to undo them. A file next to its tables has one change
//! on each line, as JSON.

use serde::{Deserialize, Serialize};

use crate::document::{Difference, Document};

/// Older changes are forgotten when the file has more than this. The last change always stays.
const HISTORY_BYTES_MAX: usize = 256 << 10;

/// Number of changes that a page shows.
pub(crate) const HISTORY_SHOWN: usize = 100;

/// One change.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Record {
    pub(crate) number: u64,
    /// Milliseconds since 1970.
    pub(crate) at_ms: u64,
    pub(crate) by: String,
    pub(crate) what: String,
    pub(crate) entries: Vec<Changed>,
    /// Number of the change that this one undid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) undid: Option<u64>,
}

/// One entry of a table before and after a change.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(crate) struct Changed {
    pub(crate) table: String,
    pub(crate) key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) after: Option<String>,
}

impl Changed {
    pub(crate) fn of(table: &str, difference: Difference) -> Self {
        let Difference { key, before, after } = difference;
        Self { table: table.to_owned(), key, before, after }
    }

    /// Undoes the change in the table.
    ///
    /// # Errors
    /// The entry has been changed again since.
    pub(crate) fn undo(&self, document: &mut Document) -> Result<(), String> {
        if document.get(&self.key) != self.after.as_deref() {
            return Err(format!("{} has been changed again since", self.key));
        }
        document.set(&self.key, self.before.as_deref());
        Ok(())
    }
}

/// Reads a history, the oldest change first. Damaged lines are left out.
pub(crate) fn read(text: &str) -> Vec<Record> {
    text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
}

/// Adds a change, and forgets the oldest ones. Returns the new text and the number of the change.
pub(crate) fn add(text: &str, record: Record) -> (String, u64) {
    let number = read(text).last().map_or(1, |last| last.number + 1);
    // A struct of texts and numbers always has a JSON form.
    let line = serde_json::to_string(&Record { number, ..record }).unwrap_or_default();
    let room = HISTORY_BYTES_MAX.saturating_sub(line.len());
    let mut kept = text;
    while kept.len() > room {
        kept = kept.split_once('\n').map_or("", |(_, rest)| rest);
    }
    (format!("{kept}{line}\n"), number)
}

#[cfg(test)]
mod tests {
    use ppsw_policy::tables::line::Kind;

    use super::*;

    fn record(entries: Vec<Changed>) -> Record {
        let what = "x".repeat(1_000);
        Record { number: 0, at_ms: 5, by: "spqr5".to_owned(), what, entries, undid: None }
    }

    #[test]
    fn old_changes_are_forgotten() {
        let mut text = String::new();
        for expected in 1..=500 {
            let (next, number) = add(&text, record(Vec::new()));
            assert_eq!(number, expected);
            text = next;
        }
        assert!(text.len() <= HISTORY_BYTES_MAX);
        let all = read(&format!("rubbish\n{text}"));
        assert!(all.len() > 200 && all.last().unwrap().number == 500, "{}", all.len());
        let what = "y".repeat(2 * HISTORY_BYTES_MAX);
        let large = Record { what, ..record(Vec::new()) };
        assert_eq!(read(&add(&text, large).0).len(), 1, "the last one can be undone");
    }

    #[test]
    fn change_is_undone_unless_another_one_followed() {
        let old = Document::parse(Kind::Aliases, "a: b@x.example\nc: d@x.example\n");
        let mut new = old.clone();
        new.set("a", Some("a: e@x.example"));
        let changed = old.differences(&new).into_iter().map(|d| Changed::of("aliases", d));
        let changed: Vec<Changed> = changed.collect();
        let mut undone = new.clone();
        changed[0].undo(&mut undone).unwrap();
        assert_eq!(undone.to_text(), old.to_text());
        new.set("a", None);
        assert!(changed[0].undo(&mut new).unwrap_err().contains("a has been changed again"));
    }
}
