//! Changes the entries of a live table.

use std::collections::{BTreeMap, HashMap};

use ppsw_control::{
    Plane,
    versions::{NewLines, VersionError},
};
use ppsw_interface::parts::HookError;
use ppsw_policy::tables::line;
use ppsw_proto::control as pb;

/// How often a change is tried if the same entries change meanwhile.
const ATTEMPTS_MAX: usize = 5;

/// The newest entries of a table, with the changes that are not saved yet.
pub(crate) struct Entries<'a> {
    /// The stored lines, by their keys.
    lines: HashMap<&'a str, &'a str>,
    changes: BTreeMap<String, Option<String>>,
}

impl Entries<'_> {
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        match self.changes.get(key) {
            Some(changed) => changed.as_deref(),
            None => self.lines.get(key).map(|stored| line::split(stored).1),
        }
    }

    /// Gives an entry a value, or removes it.
    pub(crate) fn set(&mut self, key: String, value: Option<String>) {
        self.changes.insert(key, value);
    }

    /// The number of entries before the changes.
    pub(crate) fn stored_count(&self) -> usize {
        self.lines.len()
    }

    fn into_edit(self, path: &str) -> pb::TableEdit {
        let mut edit = pb::TableEdit { path: path.to_owned(), ..pb::TableEdit::default() };
        for (key, value) in self.changes {
            let before = self.lines.get(&*key).map(|stored| (*stored).to_owned());
            let after = value.map(|value| format!("{key}: {value}"));
            if before != after {
                edit.keys.push(key);
                edit.lines.push(pb::LineEdit { before, after });
            }
        }
        edit
    }
}

/// Applies `change` to the newest content of a table, and returns when the nodes use the result.
/// `by` and `reason` are for the cluster's audit trail.
pub(crate) async fn edit<T>(
    plane: &Plane,
    path: &str,
    (by, reason): (&str, &str),
    change: impl Fn(&mut Entries<'_>) -> Result<T, HookError>,
) -> Result<T, HookError> {
    if !plane.versions().any() {
        let text = "the cluster has no tables yet: push them first with `ppswctl policy push`";
        return Err(HookError::Refused(text.to_owned()));
    }
    for _ in 0..ATTEMPTS_MAX {
        let seen = plane.stamp();
        let content = plane.file(path).await.map_err(to_hook_error)?.map(|file| file.content);
        let text = String::from_utf8_lossy(content.as_deref().unwrap_or_default());
        let lines = text.lines().map(|stored| (line::split(stored).0, stored)).collect();
        let mut entries = Entries { lines, changes: BTreeMap::new() };
        let result = change(&mut entries)?;
        let edit = entries.into_edit(path);
        if edit.lines.is_empty() {
            return Ok(result);
        }
        let new =
            NewLines { tables: vec![edit], seen, by: by.to_owned(), reason: reason.to_owned() };
        match plane.edit(new).await {
            Err(VersionError::Changed(_)) => {}
            saved => return saved.map(|()| result).map_err(to_hook_error),
        }
    }
    Err(HookError::Unavailable("somebody else keeps changing the same entries: try again".into()))
}

pub(crate) fn to_hook_error(error: VersionError) -> HookError {
    match error {
        VersionError::Refused { .. } => HookError::Refused(error.to_string()),
        _ => HookError::Unavailable(error.to_string()),
    }
}
