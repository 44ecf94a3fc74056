//! Compares two versions of a file of the configuration, to show an operator what has changed.

use std::collections::{BTreeMap, BTreeSet};

use ppsw_policy::{
    POLICY,
    tables::{Parsed, Tables},
};
use ppsw_proto::control as pb;

/// This file has password hashes, so its values are not shown.
const PASSWORDS: &str = "users/passwd";

/// Compares the entries of a table, or the lines of any other file. All differences are counted,
/// and the first `limit` of them are shown.
pub(in crate::run) fn diff(
    path: &str,
    before: Option<&[u8]>,
    after: Option<&[u8]>,
    limit: usize,
) -> pb::FileDiff {
    let before = FileContent::parse(path, before);
    let after = FileContent::parse(path, after);

    let mut diff = pb::FileDiff { path: path.to_owned(), ..pb::FileDiff::default() };
    compare_entries(&before.entries, &after.entries, limit, &mut diff);
    compare_lines(&before.lines, &after.lines, limit, &mut diff);

    if path == PASSWORDS {
        for entry in &mut diff.shown {
            for value in [&mut entry.before, &mut entry.after].into_iter().flatten() {
                "(not shown)".clone_into(value);
            }
        }
    }
    diff
}

fn compare_entries(
    before: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
    limit: usize,
    diff: &mut pb::FileDiff,
) {
    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for key in keys {
        let old = before.get(key);
        let new = after.get(key);
        if old == new {
            continue;
        }

        if old.is_none() {
            diff.added += 1;
        } else if new.is_none() {
            diff.removed += 1;
        } else {
            diff.changed += 1;
        }
        if diff.shown.len() < limit {
            diff.shown.push(pb::EntryDiff {
                key: key.clone(),
                before: old.cloned(),
                after: new.cloned(),
            });
        }
    }
}

/// Compares lines without regard to their order. Shows the removed ones first.
fn compare_lines(before: &[String], after: &[String], limit: usize, diff: &mut pb::FileDiff) {
    for line in surplus_lines(before, after) {
        diff.removed += 1;
        if diff.shown.len() < limit {
            diff.shown.push(pb::EntryDiff { before: Some(line.clone()), ..Default::default() });
        }
    }
    for line in surplus_lines(after, before) {
        diff.added += 1;
        if diff.shown.len() < limit {
            diff.shown.push(pb::EntryDiff { after: Some(line.clone()), ..Default::default() });
        }
    }
}

/// Returns each copy of a line that `lines` has more often than `other`, in the order of `lines`.
fn surplus_lines<'a>(lines: &'a [String], other: &[String]) -> Vec<&'a String> {
    // The balance of a line is its count in `lines` minus its count in `other`.
    let mut balance: BTreeMap<&String, i64> = BTreeMap::new();
    for line in lines {
        *balance.entry(line).or_default() += 1;
    }
    for line in other {
        *balance.entry(line).or_default() -= 1;
    }

    let mut surplus = Vec::new();
    for line in lines {
        if let Some(count) = balance.get_mut(line)
            && *count > 0
        {
            *count -= 1;
            surplus.push(line);
        }
    }
    surplus
}

/// One side of a comparison.
#[derive(Default)]
struct FileContent {
    entries: BTreeMap<String, String>,
    lines: Vec<String>,
}

impl FileContent {
    /// Reads a table's entries. Other files, patterns, and tables with errors are compared by line.
    fn parse(path: &str, content: Option<&[u8]>) -> Self {
        let Some(content) = content else { return Self::default() };
        if path != POLICY
            && let Ok(parsed) = Parsed::of(path, content)
        {
            let tables = Tables::from_parsed([parsed]);
            if let Some(name) = tables.names().find(|name| !tables.is_patterns(name)) {
                let entries = tables.entries(name);
                return Self {
                    entries: entries
                        .map(|(key, value, _)| (key.to_owned(), value.to_owned()))
                        .collect(),
                    lines: tables.lines(name).map(<[String]>::to_vec).unwrap_or_default(),
                };
            }
        }
        let text = String::from_utf8_lossy(content);
        Self { lines: text.lines().map(str::to_owned).collect(), ..Self::default() }
    }
}
