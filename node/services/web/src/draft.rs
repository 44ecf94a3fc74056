//! Prepares and saves a change to the tables of a domain or list.
//!
//! A handler opens a [`Draft`] and edits its tables in memory. It then either shows
//! [`Draft::changes`] as a preview, or saves them. Saving sends only the changed lines to the
//! cluster, in one write together with their record in the history. It fails if somebody else has
//! changed the same entries since the draft was opened.

use std::borrow::Cow;

use data_encoding::HEXLOWER;
use ppsw_control::versions::{LineEdit, NewLines, Stamp, TableEdit, removes_much};
use ppsw_list_rules::membership::{self, BANS, BOUNCES, Suspended};
use ppsw_mail::AddrSpec;
use ppsw_policy::tables::line::Kind;
use sha2::{Digest as _, Sha256};

use crate::{
    cluster::WriteError,
    document::Document,
    error::PageError,
    history::{self, EntryChange, Record},
    rights::ManagedObject,
    session::User,
    site::Site,
    tokens::Token,
};

/// New contents of some tables, which are not saved yet.
pub(crate) struct Draft {
    object: ManagedObject,
    /// The cluster's state just before the tables were read, against which conflicts are detected.
    seen: Stamp,
    tables: Vec<Table>,
}

/// A table as it was read, and as it is going to be.
struct Table {
    name: String,
    old: Document,
    new: Document,
}

impl Draft {
    /// Reads tables as they are now.
    pub(crate) async fn open(
        site: &Site,
        object: &ManagedObject,
        names: &[&str],
    ) -> Result<Self, PageError> {
        let seen = site.cluster.stamp();
        let mut tables = Vec::new();
        for name in names {
            let before = site.cluster.read(&object.path(name)).await;
            let before = before.map_err(PageError::Unavailable)?;
            let text = String::from_utf8_lossy(before.as_deref().unwrap_or_default());
            let old = Document::parse(table_format(name), &text);
            tables.push(Table { name: (*name).to_owned(), new: old.clone(), old });
        }
        Ok(Self { object: object.clone(), seen, tables })
    }

    /// Returns the new content of a table that was opened.
    pub(crate) fn table(&mut self, name: &str) -> Option<&mut Document> {
        self.tables.iter_mut().find(|table| table.name == name).map(|table| &mut table.new)
    }

    /// Lists the entries that change.
    pub(crate) fn changes(&self) -> Vec<EntryChange> {
        let mut changes = Vec::new();
        for table in &self.tables {
            for difference in table.old.differences(&table.new) {
                changes.push(EntryChange::new(&table.name, difference));
            }
        }
        changes
    }

    /// Checks if so many entries would be removed that the user must confirm it.
    pub(crate) fn removes_much(&self) -> bool {
        self.tables.iter().any(|table| {
            let differences = table.old.differences(&table.new);
            let removed = differences.iter().filter(|changed| changed.after.is_none()).count();
            removes_much(table.old.entries().len() as u64, removed as u64)
        })
    }

    /// Activates the change on all nodes, and records it. Returns its number in the history.
    /// `undid` is the number of the change that this one undoes, if any.
    pub(crate) async fn save(
        self,
        site: &Site,
        user: &User,
        undid: Option<u64>,
    ) -> Result<u64, WriteError> {
        let record = Record { undid, ..record(site, &user.name, self.changes()) };
        let number = record.number;
        let reason = record.what.clone();
        self.write(site, &[record], &user.name, reason).await?;
        Ok(number)
    }

    /// Activates the change on all nodes, and adds `records` to the history. `by` and `reason` are
    /// for the cluster's audit trail. Conflicts only with another change of the same entries.
    pub(crate) async fn write(
        self,
        site: &Site,
        records: &[Record],
        by: &str,
        reason: String,
    ) -> Result<(), WriteError> {
        let mut tables = Vec::new();
        for table in &self.tables {
            let edit = table.old.edit(&table.new, self.object.path(&table.name));
            if !edit.lines.is_empty() {
                tables.push(edit);
            }
        }
        if tables.is_empty() {
            return Ok(());
        }

        if !records.is_empty() {
            let path = self.object.path(history::TABLE);
            let lines = records
                .iter()
                .map(|record| LineEdit { before: None, after: Some(record.to_line()) });
            tables.push(TableEdit { path, lines: lines.collect(), ..TableEdit::default() });
        }
        site.cluster.write(NewLines { tables, seen: self.seen, by: by.to_owned(), reason }).await
    }
}

/// Describes a change that is made now, for the history.
pub(crate) fn record(site: &Site, by: &str, entries: Vec<EntryChange>) -> Record {
    let at_ms = site.cluster.now_ms();
    let number = site.numbers().next(at_ms);
    let what = summary(&entries);
    Record { number, at_ms, by: by.to_owned(), what, entries, ..Record::default() }
}

impl membership::Tables for Draft {
    fn line(&self, table: &str, key: &str) -> Option<&str> {
        let document = &self.tables.iter().find(|opened| opened.name == table)?.new;
        document.get(&spelling_in(document, key))
    }

    fn set_line(&mut self, table: &str, key: &str, line: Option<&str>) {
        if let Some(document) = self.table(table) {
            document.set(&spelling_in(document, key), line);
        }
    }
}

/// Returns an address with the quoting that it has in a table, if it is there.
fn spelling_in<'a>(document: &Document, address: &'a str) -> Cow<'a, str> {
    let mut spellings = AddrSpec::new(address).other_spellings();
    spellings.insert(0, address.into());
    let found = spellings.into_iter().find(|spelling| document.get(spelling).is_some());
    found.unwrap_or(Cow::Borrowed(address))
}

/// Returns the format of a table.
fn table_format(table: &str) -> Kind {
    match table {
        "aliases" => Kind::Aliases,
        "settings" | "tokens" | "bounces" => Kind::Map,
        _ => Kind::List,
    }
}

/// Hashes changes. A form is saved only if it still does what its preview has shown.
pub(crate) fn fingerprint(changes: &[EntryChange]) -> String {
    // A list of texts always has a JSON form.
    let text = serde_json::to_vec(changes).unwrap_or_default();
    HEXLOWER.encode(&Sha256::digest(text)[..16])
}

/// Describes changes in a few words.
fn summary(changes: &[EntryChange]) -> String {
    // Resuming a member also removes their bounce score, which is not worth a mention.
    let changes_other_tables = changes.iter().any(|changed| changed.table != BOUNCES);
    let changes: Vec<&EntryChange> = changes
        .iter()
        .filter(|changed| !changes_other_tables || changed.table != BOUNCES)
        .collect();
    match changes.as_slice() {
        [] => "nothing changed".to_owned(),
        [change] if change.table == "tokens" => token_summary(change),
        [change] => format!("{} {}", verb(change), shorten(&change.key)),
        [first, rest @ ..] if rest.iter().all(|other| verb(other) == verb(first)) => {
            format!("{} {} and {} more", verb(first), shorten(&first.key), rest.len())
        }
        _ => format!("changed {} entries", changes.len()),
    }
}

/// Describes the change of an API token by its title, because its key is only a hash.
fn token_summary(EntryChange { before, after, .. }: &EntryChange) -> String {
    let token = Token::from_line(after.as_deref().or(before.as_deref()).unwrap_or_default());
    let verb = match (before, after) {
        (None, _) => "created",
        (_, None) => "revoked",
        _ => "changed",
    };
    format!("{verb} the API token {}", shorten(&token.title))
}

/// Returns the words that come before the key of a changed entry.
fn verb(changed: &EntryChange) -> &'static str {
    let Some(before) = &changed.before else {
        return match changed.table.as_str() {
            BANS => "banned",
            "moderators" => "added the moderator",
            "managers" => "added the manager",
            _ => "added",
        };
    };
    let Some(after) = &changed.after else {
        return match changed.table.as_str() {
            BANS => "lifted the ban on",
            "moderators" => "removed the moderator",
            "managers" => "removed the manager",
            _ => "removed",
        };
    };
    match (Suspended::read(before), Suspended::read(after)) {
        (Some(_), None) => "resumed",
        (None, Some(_)) => "suspended",
        _ => "changed",
    }
}

/// Shortens a key, so that the text fits into the cluster's audit trail.
fn shorten(key: &str) -> String {
    const CHARS_MAX: usize = 80;
    key.chars().take(CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_says_what_became_of_a_person() {
        let changed = |table: &str, before: Option<&str>, after: Option<&str>| EntryChange {
            table: table.to_owned(),
            key: "a".to_owned(),
            before: before.map(str::to_owned),
            after: after.map(str::to_owned),
        };
        assert_eq!(summary(&[changed(BANS, None, Some("a"))]), "banned a");
        assert_eq!(summary(&[changed("moderators", None, Some("a"))]), "added the moderator a");
        assert_eq!(summary(&[changed("managers", Some("a"), None)]), "removed the manager a");
        let suspended = Some("# no mail since 2027-01-02, because it bounces: a");
        let score = changed(BOUNCES, Some("a: 1 1"), None);
        assert_eq!(summary(&[changed("members", suspended, Some("a")), score]), "resumed a");
    }

    #[test]
    fn summary_names_the_first_entry() {
        let changed = |key: &str, before: bool, after: bool| EntryChange {
            table: "aliases".to_owned(),
            key: key.to_owned(),
            before: before.then(String::new),
            after: after.then(String::new),
        };
        let (added, gone) = (changed("a", false, true), changed("b", true, false));
        assert_eq!(summary(std::slice::from_ref(&added)), "added a");
        assert_eq!(summary(&[gone.clone(), changed("c", true, false)]), "removed b and 1 more");
        assert_eq!(summary(&[added.clone(), gone.clone()]), "changed 2 entries");
        assert_ne!(fingerprint(&[added]), fingerprint(&[gone]));
    }
}
