//! Edits the file of a table line by line, so that comments and the order of the lines stay as
//! people wrote them.

use std::collections::{BTreeSet, HashMap};

use ppsw_control::versions::{LineEdit, TableEdit};
use ppsw_list_rules::membership::Suspended;
use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_policy::{
    route::redirect::{Item, items},
    tables::line::{self, Kind, folded},
};

/// The lines of a table file, found by their keys.
#[derive(Clone, Debug)]
pub(crate) struct Document {
    kind: Kind,
    /// A removed line becomes `None`, so that the other lines keep their indices.
    lines: Vec<Option<String>>,
    /// The indices of the lines with each key. A well-formed table has one line for a key.
    indices: HashMap<String, Vec<usize>>,
}

/// An entry that differs between two versions of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(crate) key: String,
    /// The whole line before the change, or `None` if the entry is new.
    pub(crate) before: Option<String>,
    pub(crate) after: Option<String>,
}

impl Document {
    /// Reads a file. Lines without an entry are kept, too.
    pub(crate) fn parse(kind: Kind, text: &str) -> Self {
        let mut document = Self { kind, lines: Vec::new(), indices: HashMap::new() };
        text.lines().for_each(|line| document.push(line.to_owned()));
        document
    }

    fn push(&mut self, line: String) {
        if let Some(key) = key(self.kind, &line) {
            self.indices.entry(key).or_default().push(self.lines.len());
        }
        self.lines.push(Some(line));
    }

    /// Returns the line of an entry.
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        let indices = self.indices.get(key)?;
        indices.iter().find_map(|index| self.lines.get(*index)?.as_deref())
    }

    /// Returns the keys and lines of all entries, sorted by key.
    pub(crate) fn entries(&self) -> Vec<(&str, &str)> {
        let keys = self.indices.keys().map(String::as_str);
        let mut entries: Vec<_> = keys.filter_map(|key| Some((key, self.get(key)?))).collect();
        entries.sort_unstable();
        entries
    }

    /// Replaces the line of an entry, adds it at the end, or removes it.
    pub(crate) fn set(&mut self, key: &str, line: Option<&str>) {
        let mut unplaced = line;
        if let Some(indices) = self.indices.get_mut(key) {
            // The first line with this key takes the new text, and any duplicates are removed. The
            // indices of removed lines are dropped, so that no later call has to skip them.
            for index in &*indices {
                if let Some(old) = self.lines.get_mut(*index) {
                    *old = unplaced.take().map(str::to_owned);
                }
            }
            indices.retain(|index| self.lines.get(*index).is_some_and(Option::is_some));
        }
        if let Some(line) = unplaced {
            self.push(line.to_owned());
        }
    }

    /// Replaces each line by the result of a function, or removes it.
    pub(crate) fn rewrite(&mut self, mut replacement: impl FnMut(&str) -> Option<String>) {
        self.indices.clear();
        for line in std::mem::take(&mut self.lines) {
            match line.and_then(|line| replacement(&line)) {
                Some(line) => self.push(line),
                None => self.lines.push(None),
            }
        }
    }

    /// Returns the text of the file.
    pub(crate) fn to_text(&self) -> String {
        self.lines.iter().flatten().flat_map(|line| [line, "\n"]).collect()
    }

    /// Returns the edit that turns this document into `new`, a changed copy of it.
    pub(crate) fn edit(&self, new: &Self, path: String) -> TableEdit {
        // Lines keep their indices through all changes, so they can be compared by position.
        let mut lines = Vec::new();
        for index in 0..self.lines.len().max(new.lines.len()) {
            let before = self.line_at(index);
            let after = new.line_at(index);
            if before != after {
                lines.push(LineEdit { before: before.cloned(), after: after.cloned() });
            }
        }

        let changed = lines.iter().flat_map(|edit| edit.before.iter().chain(&edit.after));
        let keys: BTreeSet<String> = changed.map(|line| self.conflict_key(line)).collect();
        TableEdit { path, keys: keys.into_iter().collect(), lines, ..TableEdit::default() }
    }

    fn line_at(&self, index: usize) -> Option<&String> {
        self.lines.get(index)?.as_ref()
    }

    /// Returns the key by which concurrent edits of a line are detected. Two spellings of one key
    /// must conflict, because a table cannot have both.
    fn conflict_key(&self, line: &str) -> String {
        match key(self.kind, line) {
            Some(key) => canonical_user(&key),
            None => line.to_owned(),
        }
    }

    /// Lists the entries that differ in `new`, by key.
    pub(crate) fn differences(&self, new: &Self) -> Vec<Difference> {
        let keys: BTreeSet<&String> = self.indices.keys().chain(new.indices.keys()).collect();
        let mut differences = Vec::new();
        for key in keys {
            let before = self.get(key);
            let after = new.get(key);
            if before != after {
                differences.push(Difference {
                    key: key.clone(),
                    before: before.map(str::to_owned),
                    after: after.map(str::to_owned),
                });
            }
        }
        differences
    }
}

/// Returns the key of the entry in a line, or `None` for a blank line or a comment.
pub(crate) fn key(kind: Kind, line: &str) -> Option<String> {
    let content = line::content(line, kind).unwrap_or_else(|_| line.trim());
    if content.is_empty() {
        // The line of a suspended member is a comment. It still needs a key, so that it can be
        // replaced when the member resumes or leaves.
        return Suspended::read(line).filter(|_| kind == Kind::List).map(|member| member.address);
    }
    if kind != Kind::List {
        return Some(folded(line::split(content).0).into_owned());
    }
    let address = match items(content).first() {
        Some(Item::Address(address)) => AddrSpec::new(address).key(),
        _ => content.to_owned(),
    };
    Some(address.to_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "# Saint Botolph's\nporters: a@x.example # lodge\n\nFellows: b@x.example\n";

    #[test]
    fn changes_keep_comments_and_order() {
        let old = Document::parse(Kind::Aliases, FILE);
        assert_eq!(old.to_text(), FILE);
        let mut new = old.clone();
        new.set("porters", Some("porters: c@x.example"));
        new.set("fellows", None);
        new.set("bursar", Some("bursar: d@x.example"));
        assert_eq!(
            new.to_text(),
            "# Saint Botolph's\nporters: c@x.example\n\nbursar: d@x.example\n"
        );
        let keys: Vec<String> = old.differences(&new).into_iter().map(|d| d.key).collect();
        assert_eq!(keys, ["bursar", "fellows", "porters"]);
        let edit = old.edit(&new, String::new());
        assert_eq!(edit.keys, keys);
        assert_eq!(ppsw_control::versions::apply_edits(FILE, &[&edit]), new.to_text());
        new.set("fellows", Some("Fellows: b@x.example"));
        assert_eq!(new.get("fellows"), Some("Fellows: b@x.example"), "added again");
        assert!(old.differences(&old).is_empty());
    }

    #[test]
    fn second_line_of_an_entry_goes_with_the_first() {
        let mut document =
            Document::parse(Kind::List, "Anna <a@X.example>\nb@x.example\nA@x.example\n");
        assert_eq!(document.entries().len(), 2);
        document.set("a@x.example", None);
        assert_eq!(document.to_text(), "b@x.example\n");
    }
}
