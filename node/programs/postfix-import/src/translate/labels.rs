//! Keeps track of the targets of `FILTER`, their labels, and the SMTP servers that can choose them.
//!
//! In the policy, a table sets a label instead, and a router sends the labelled mail to the target.

use std::collections::{BTreeMap, BTreeSet};

use super::output::safe_name;
use crate::{
    read::{
        table::{Entry, Table},
        text::first_word,
    },
    report::Origin,
};

/// A target of `FILTER`.
#[derive(Clone, Debug)]
pub(super) struct Filter {
    /// Its `transport:nexthop`.
    pub(super) target: String,
    pub(super) label: String,
    /// The first entry that names it.
    pub(super) origin: Origin,
}

#[derive(Debug, Default)]
pub(super) struct Labels {
    /// The targets in all translated tables, by their `transport:nexthop`.
    filters: BTreeMap<String, Filter>,
    /// The entries with `FILTER` or `REDIRECT`, by the name of their table.
    entries: BTreeMap<String, Vec<Entry>>,
    /// The tables of actions that each SMTP server searches, by its port.
    tables_by_port: BTreeMap<u16, BTreeSet<String>>,
    /// The port of the server that is being translated.
    pub(super) port: u16,
}

/// Returns the argument of an entry that has this action.
pub(super) fn argument_of<'e>(entry: &'e Entry, action: &str) -> Option<&'e str> {
    let (word, argument) = first_word(&entry.value);
    if word.eq_ignore_ascii_case(action) { Some(argument) } else { None }
}

impl Labels {
    /// Returns the label for a `transport:nexthop`, and assigns one if the target is new.
    pub(super) fn label_of(&mut self, target: &str, origin: &Origin) -> &str {
        let transport = target.split(':').next().unwrap_or_default();
        let label = format!("{}_{}", safe_name(transport), self.filters.len() + 1);
        let filter = Filter { target: target.to_owned(), label, origin: origin.clone() };
        &self.filters.entry(target.to_owned()).or_insert(filter).label
    }

    /// Records the entries of a table whose action is `FILTER` or `REDIRECT`.
    pub(super) fn add_table(&mut self, name: &str, table: &Table) {
        let entries = table.entries.iter().filter(|entry| {
            argument_of(entry, "filter").is_some() || argument_of(entry, "redirect").is_some()
        });
        self.entries.insert(name.to_owned(), entries.cloned().collect());
    }

    /// Records that the current server searches these tables, which are separated by spaces.
    pub(super) fn add_search(&mut self, tables: &str) {
        let searched = self.tables_by_port.entry(self.port).or_default();
        searched.extend(tables.split_whitespace().map(str::to_owned));
    }

    /// Returns the `FILTER` and `REDIRECT` entries that the server on `port` can find. `None`
    /// stands for all servers.
    pub(super) fn reachable(&self, port: Option<u16>) -> impl Iterator<Item = &Entry> {
        let servers = self
            .tables_by_port
            .iter()
            .filter(move |(server_port, _)| port.is_none_or(|port| port == **server_port));
        let tables = servers.flat_map(|(_, tables)| tables);
        tables.filter_map(|table| self.entries.get(table)).flatten()
    }

    /// Returns the targets that the server on a port can choose, or that any server can.
    pub(super) fn filters(&self, port: Option<u16>) -> Vec<Filter> {
        let targets = self.reachable(port).filter_map(|entry| argument_of(entry, "filter"));
        let targets: BTreeSet<_> = targets.collect();
        targets.into_iter().filter_map(|target| self.filters.get(target)).cloned().collect()
    }
}
