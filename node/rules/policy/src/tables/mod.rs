//! Tables: maps, networks, patterns and lists, loaded from text files of administrators.
//!
//! A *map* has keys with values, where a key may also be a wildcard domain or a network. A
//! *pattern table* has rules that are tried in order. A *list* has only lines.
//!
//! All tables of a version are in memory. A lookup compares names with those of loaded tables and
//! never accesses a file, so a domain or local part with `/` or `..` from outside cannot select
//! another file.
//!
//! The lookups differ in the entries that they consider:
//!
//! - [`Tables::get`] finds only the exact key in a map.
//! - [`Tables::get_partial`] falls back to wildcards such as `*.example`.
//! - [`Tables::lookup`] falls back to networks instead, and also reads pattern tables.
//! - [`Tables::find`] returns a match of each kind, without choosing between them.
//! - A [`Search`] tries ever less specific keys in several tables, as Postfix does.
//!
//! A key that is missing from a table with a source may be unknown instead of absent. Each lookup
//! records that, as the module `sources` explains.

mod comparison;
mod expression;
pub mod line;
pub(crate) mod local_part;
mod map;
mod parse;
mod patterns;
mod plain;
mod search;
mod shards;
mod sources;
pub(crate) mod spellings;

use std::{
    borrow::Cow,
    collections::BTreeMap,
    net::IpAddr,
    ops::Range,
    sync::{Arc, OnceLock},
};

use ppsw_base::ascii;
use ppsw_mail::{AddrSpec, canonical_address, canonical_path};

use line::folded;
use map::Map;
use patterns::Patterns;
use shards::Shards;
use sources::Sources;

pub use expression::{BadExpression, Expression};
pub(crate) use patterns::PatternRule;
pub use plain::is_plain;
pub(crate) use search::{Conventions, NULL_SENDER};
pub use search::{Hit, Order, Parents, Search};
pub use sources::{Awaited, Lookup, Misses, TableSource};

/// All tables of one version. Immutable, so readers share it.
#[derive(Debug, Default)]
pub struct Tables {
    tables: Shards<Table>,
    /// The policy's settings from which a [`Search`] derives its keys: the characters that begin a
    /// suffix such as `+x`, and the domains in which a bare local part is tried too. This is `None`
    /// until the policy has been compiled.
    conventions: Option<Arc<dyn Conventions>>,
    /// Set before the tables are used for mail, if a missing key can be other than absent.
    sources: OnceLock<Arc<Sources>>,
}

/// A parsed file. All versions with the same file share it.
#[derive(Clone, Debug)]
pub struct Parsed {
    name: Box<str>,
    table: Arc<Table>,
}

impl Parsed {
    /// Parses a file. `path` is relative to the configuration directory.
    ///
    /// # Errors
    /// Returns all errors of the file, with their lines.
    pub fn of(path: &str, content: &[u8]) -> Result<Self, Vec<TableError>> {
        parse::file(path, content).map(|(name, table)| Self { name, table: Arc::new(table) })
    }

    /// Returns a weak reference to the file.
    pub fn downgrade(&self) -> SharedTable {
        SharedTable { name: self.name.clone(), table: Arc::downgrade(&self.table) }
    }
}

/// A weak reference to a parsed file. The file is dropped with the last version that uses it.
///
/// A node caches these by path and content, so that it need not parse the unchanged files of a new
/// version again.
#[derive(Clone, Debug)]
pub struct SharedTable {
    name: Box<str>,
    table: std::sync::Weak<Table>,
}

impl SharedTable {
    /// Returns the file if a version still uses it.
    pub fn upgrade(&self) -> Option<Parsed> {
        Some(Parsed { name: self.name.clone(), table: self.table.upgrade()? })
    }
}

/// A result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableMatch<'a> {
    /// The kind of match: `exact`, `wildcard`, `network`, `pattern` or `line`.
    pub how: &'static str,
    /// The key or the pattern of the entry.
    pub key: &'a str,
    /// The value, with the captures of a pattern filled in. Captures may be client input, so code
    /// that parses the value must use `captures` to keep them from acting as syntax.
    pub value: Cow<'a, str>,
    /// Line number, or 0 if it is unknown.
    pub line: u32,
    /// The parts of the value that come from the key, in their order.
    pub(crate) captures: Vec<Capture>,
}

/// A part of a key that a pattern has captured.
///
/// For example, the rule `/^bug-([0-9]+)@/ help+$1` turns the key `bug-42@a.example` into the value
/// `help+42`. The capture `42` then has the `start` 5, and `in_key` is `4..6`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Capture {
    /// The offset at which the captured text begins in the value.
    pub(crate) start: usize,
    /// The range of the captured text in the key that was looked up.
    pub(crate) in_key: Range<usize>,
    /// The pattern spells out this text, as `(north|south)` does.
    pub(crate) is_spelled_out: bool,
}

impl<'a> TableMatch<'a> {
    fn new(how: &'static str, entry: map::EntryRef<'a>) -> Self {
        Self::plain(how, entry.key, entry.value, entry.line)
    }

    fn plain(how: &'static str, key: &'a str, value: &'a str, line: u32) -> Self {
        Self { how, key, value: value.into(), line, captures: Vec::new() }
    }

    /// Whether the entry is a rule of a pattern table.
    #[must_use]
    pub fn is_pattern(&self) -> bool {
        self.how == patterns::HOW
    }
}

impl Tables {
    /// Parses the contents of files. The keys are paths relative to the configuration directory.
    /// Ignores the policy.
    pub fn from_files(files: &BTreeMap<String, Vec<u8>>) -> Result<Self, Vec<TableError>> {
        parse::tables(files).map(Self::from_parsed)
    }

    /// Combines files that are parsed already.
    pub fn from_parsed(parsed: impl IntoIterator<Item = Parsed>) -> Self {
        Self::default().with(parsed)
    }

    /// Returns a copy in which these files are added or replaced. It shares the other tables.
    pub(crate) fn with(&self, parsed: impl IntoIterator<Item = Parsed>) -> Self {
        let mut tables = self.tables.clone();
        parsed.into_iter().for_each(|file| tables.insert(file.name, file.table));
        Self { tables, conventions: self.conventions.clone(), sources: self.sources.clone() }
    }

    pub(crate) fn with_conventions(self, conventions: Arc<dyn Conventions>) -> Self {
        Self { conventions: Some(conventions), ..self }
    }

    /// Memory that the tables use.
    pub fn bytes(&self) -> u64 {
        self.tables.iter().map(|(_, table)| table.bytes()).sum()
    }

    /// Finds all entries that a key could match: the exact one, the most specific wildcard, the
    /// longest prefix, the first pattern, or the line of a list. Returns `None` if the table does
    /// not exist.
    pub fn find(&self, table: &str, key: &str) -> Option<Vec<TableMatch<'_>>> {
        let found = self.matches(table, key);
        if found.as_ref().is_none_or(Vec::is_empty) {
            self.note_miss(table);
        }
        found
    }

    fn matches(&self, table: &str, key: &str) -> Option<Vec<TableMatch<'_>>> {
        let map = match &self.table(table)?.entries {
            Entries::Map(map) => map,
            Entries::Patterns(patterns) => return Some(patterns.find(key).into_iter().collect()),
            Entries::List(list) => {
                let found =
                    list.find(key).map(|(key, line)| TableMatch::plain("line", key, "", line));
                return Some(found.into_iter().collect());
            }
        };

        let key = map.form(key);
        let exact = map.entry(&key).map(|entry| TableMatch::new("exact", entry));
        let wildcard = best_wildcard(map, &key).map(|entry| TableMatch::new("wildcard", entry));
        let address: Option<IpAddr> = key.parse().ok();
        let net =
            address.and_then(|address| map.net(address)).map(|net| TableMatch::new("network", net));
        Some(exact.into_iter().chain(wildcard).chain(net).collect())
    }

    /// Name and number of entries of each table.
    pub fn sizes(&self) -> impl Iterator<Item = (&str, usize)> {
        self.tables.iter().map(|(name, table)| (name, table.len()))
    }

    /// Returns the value of `key`, which may be in any case and in either form of a domain. A table
    /// is named like its path without `tables/`: `special_routes`,
    /// `domains/botolph.cam.ac.uk/aliases`, `users/cyrus`. For an entry without a value, returns
    /// `Some("")`.
    pub fn get(&self, table: &str, key: &str) -> Option<&str> {
        self.noted(table, self.map(table).and_then(|map| map.get(&map.form(key))))
    }

    /// Looks up a whole key in a map or a pattern table. In a map, an IP address also matches the
    /// longest prefix.
    pub fn lookup(&self, table: &str, key: &str) -> Option<TableMatch<'_>> {
        self.noted(table, self.best_match(table, key))
    }

    fn best_match(&self, table: &str, key: &str) -> Option<TableMatch<'_>> {
        match &self.table(table)?.entries {
            Entries::Map(map) => match map.entry(&map.form(key)) {
                Some(entry) => Some(TableMatch::new("exact", entry)),
                None if map.has_nets() => {
                    Some(TableMatch::new("network", map.net(key.parse().ok()?)?))
                }
                None => None,
            },
            Entries::Patterns(patterns) => patterns.find(key),
            Entries::List(_) => None,
        }
    }

    pub fn is_patterns(&self, table: &str) -> bool {
        self.patterns(table).is_some()
    }

    /// Returns the key or pattern, the value and the line number of each entry of a map or a
    /// pattern table. References to captures are not filled in.
    pub fn values(&self, table: &str) -> impl Iterator<Item = (&str, &str, usize)> {
        self.entries(table).chain(self.patterns(table).into_iter().flat_map(Patterns::values))
    }

    /// Returns the expressions that a key has matched in order to find this entry of a pattern table.
    pub(crate) fn expressions_of(&self, table: &str, entry: &TableMatch<'_>) -> Vec<&Expression> {
        let rule = self.pattern_rules(table).into_iter().find(|it| it.line == entry.line as usize);
        let expressions = rule.into_iter().flat_map(|rule| rule.expressions);
        expressions
            .filter_map(|(expression, must_match)| must_match.then_some(expression))
            .collect()
    }

    /// Returns the rules of a pattern table.
    pub(crate) fn pattern_rules(&self, table: &str) -> Vec<PatternRule<'_>> {
        self.patterns(table).map(Patterns::rules).unwrap_or_default()
    }

    /// Returns a key in the form in which a table compares it.
    pub(crate) fn key<'k>(&self, table: &str, key: &'k str) -> Cow<'k, str> {
        self.map(table).map_or_else(|| key.into(), |map| map.form(key))
    }

    /// Returns the value of the most specific entry for a domain: the domain itself, `*.domain`,
    /// `*.parent`, and so on, up to `*`.
    pub fn get_partial(&self, table: &str, domain: &str) -> Option<&str> {
        let entry = self.map(table).and_then(|map| {
            let domain = map.form(domain);
            map.entry(&domain).or_else(|| best_wildcard(map, &domain))
        });
        Some(self.noted(table, entry)?.value)
    }

    /// Returns the value of the longest prefix that contains `address`.
    pub fn get_net(&self, table: &str, address: IpAddr) -> Option<&str> {
        Some(self.noted(table, self.map(table).and_then(|map| map.net(address)))?.value)
    }

    /// Whether `self` and `other` share one parsed file for a table. Contents are not compared.
    pub(crate) fn shares(&self, other: &Self, table: &str) -> bool {
        self.table(table).zip(other.table(table)).is_some_and(|(a, b)| std::ptr::eq(a, b))
    }

    /// Whether the table exists. It may be empty.
    pub fn has(&self, table: &str) -> bool {
        self.noted(table, self.table(table)).is_some()
    }

    /// Returns the lines of a list, such as `lists/punting/members` or `domains/…/managers`.
    pub fn lines(&self, table: &str) -> Option<&[String]> {
        let lines = self.list(table).map(|list| &*list.lines);
        if lines.is_none_or(<[String]>::is_empty) {
            self.note_miss(table);
        }
        lines
    }

    /// The names of all tables, in any order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.tables.iter().map(|(name, _)| name)
    }

    /// Whether every key of the table is a network or an address; true for an empty table.
    pub fn is_nets(&self, table: &str) -> bool {
        self.map(table).is_some_and(Map::is_nets)
    }

    /// The entries of a map in the order of its file: key, value and line number.
    pub fn entries(&self, table: &str) -> impl Iterator<Item = (&str, &str, usize)> {
        let entries = self.map(table).map(Map::entries);
        entries.into_iter().flatten().map(|entry| (entry.key, entry.value, entry.line as usize))
    }

    /// The lines of a list with their line numbers.
    pub(crate) fn numbered_lines(&self, table: &str) -> impl Iterator<Item = (&str, usize)> {
        let entries = self.list(table).map(List::entries);
        entries.into_iter().flatten().map(|(line, number)| (line, number as usize))
    }

    /// Returns the faults that did not keep a table from loading, each with its line number. The
    /// module [`parse`] explains why these are not errors.
    pub(crate) fn doubts(&self, table: &str) -> &[(usize, String)] {
        self.table(table).map_or(&[], |table| &table.doubts)
    }

    /// Number of entries of a map or lines of a list. 0 if the table does not exist.
    pub fn len(&self, table: &str) -> usize {
        let len = self.table(table).map_or(0, Table::len);
        if len == 0 {
            self.note_miss(table);
        }
        len
    }

    fn map(&self, table: &str) -> Option<&Map> {
        match &self.table(table)?.entries {
            Entries::Map(map) => Some(map),
            _ => None,
        }
    }

    fn patterns(&self, table: &str) -> Option<&Patterns> {
        match &self.table(table)?.entries {
            Entries::Patterns(patterns) => Some(patterns),
            _ => None,
        }
    }

    fn list(&self, table: &str) -> Option<&List> {
        match &self.table(table)?.entries {
            Entries::List(list) => Some(list),
            _ => None,
        }
    }

    /// Finds a table. Its name may contain a domain or local part in any case or form, as a user
    /// has written it.
    fn table(&self, name: &str) -> Option<&Table> {
        if let Some(table) = self.tables.get(name) {
            return Some(table);
        }
        // Skip the second lookup if the name is canonical. `./` is the trailing dot of a domain.
        if ascii::is_lowercase(name) && !name.contains("./") {
            return None;
        }
        self.tables.get(&folded(&canonical_path(name)))
    }
}

/// Finds the most specific wildcard for a domain. For `a.b`, it tries `*.a.b`, `*.b` and `*`.
fn best_wildcard<'m>(map: &'m Map, domain: &str) -> Option<map::EntryRef<'m>> {
    if !map.has_wildcards() {
        return None;
    }
    // As in Exim, `*.example` does not match the bare `example`.
    let domain_itself = Some(domain).filter(|domain| domain.contains('.'));
    let parents = domain.match_indices('.').map(|(dot, _)| &domain[dot + 1..]);
    let mut pattern = String::with_capacity(domain.len() + 2);
    for name in domain_itself.into_iter().chain(parents) {
        pattern.clear();
        pattern.push_str("*.");
        pattern.push_str(name);
        if let Some(entry) = map.entry(&pattern) {
            return Some(entry);
        }
    }
    map.entry("*")
}

/// An error in a table file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{file}:{line}: {what}")]
pub struct TableError {
    pub file: String,
    pub line: usize,
    pub what: String,
}

#[derive(Debug)]
struct Table {
    entries: Entries,
    /// Warnings: line numbers, and why the lines may not mean what their author intended.
    doubts: Box<[(usize, String)]>,
}

#[derive(Debug)]
enum Entries {
    Map(Map),
    Patterns(Patterns),
    List(List),
}

/// Lines in the order of the file.
#[derive(Debug)]
struct List {
    lines: Vec<String>,
    /// Line number of each line.
    numbers: Box<[u32]>,
}

impl List {
    fn entries(&self) -> impl Iterator<Item = (&str, u32)> {
        self.lines.iter().map(String::as_str).zip(self.numbers.iter().copied())
    }

    /// Returns the line that is this address, in any spelling, with its number.
    fn find(&self, address: &str) -> Option<(&str, u32)> {
        let meaning = AddrSpec::new(address).meaning();
        let key = canonical_address(&meaning);
        self.entries().find(|(line, _)| {
            // An ordinary line can be compared directly. Only one with a quoted local part or with
            // characters outside ASCII takes the slower comparison, which sees that
            // `"anna"@bücher.example` is `anna@xn--bcher-kva.example`.
            let has_other_form = !line.is_ascii() || line.starts_with('"');
            line.eq_ignore_ascii_case(&key) || (has_other_form && AddrSpec::new(line).is_same(&key))
        })
    }
}

impl Table {
    fn len(&self) -> usize {
        match &self.entries {
            Entries::Map(map) => map.len(),
            Entries::Patterns(patterns) => patterns.len(),
            Entries::List(list) => list.lines.len(),
        }
    }

    fn bytes(&self) -> u64 {
        let bytes: usize = match &self.entries {
            Entries::Map(map) => map.bytes(),
            Entries::Patterns(patterns) => patterns.bytes(),
            Entries::List(List { lines, numbers }) => {
                let texts: usize = lines.iter().map(String::capacity).sum();
                lines.capacity() * size_of::<String>() + size_of_val(&**numbers) + texts
            }
        };
        bytes as u64
    }
}

#[cfg(test)]
mod tests;
