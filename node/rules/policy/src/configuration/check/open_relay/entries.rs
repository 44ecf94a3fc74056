//! Finds the table entries on which an open relay depends, so that the finding can name them.

use ppsw_mail::AddrSpec;

use crate::{
    acl::{
        access::{
            restriction::EnvelopeRole,
            source::{Key, Source},
        },
        condition::{Condition, ListSubject},
        relay::Path,
        rule::Rule,
    },
    configuration::Configuration,
    language::list::Matcher,
    tables::{Search, TableMatch},
};

impl Configuration {
    /// Returns the entries that a rule finds for the stranger of a path, each as `TABLE:LINE`.
    pub(super) fn entries_found_by(&self, rule: &Rule, path: &Path<'_>) -> Vec<String> {
        let mut entries = Vec::new();
        for test in rule.all_tests() {
            let Condition::InList(subject, list) = &test.condition else { continue };
            let Some(key) = text_of(*subject, path) else { continue };
            for item in list.all_items(&self.definitions.lists) {
                entries.extend(match &item.matcher {
                    Matcher::Table { name, .. } => {
                        self.tables().lookup(name, key).map(|entry| place_of(name, &entry))
                    }
                    Matcher::Search(search) => self.entry_in(search, key),
                    _ => None,
                });
            }
        }
        if let Some(Source::Table(key, search)) = rule.check.as_ref().map(|check| &check.source) {
            let subject = match key {
                Key::Address(EnvelopeRole::Sender) => &path.sender,
                Key::Address(_) => &path.recipient,
                Key::Helo => &path.helo,
                _ => &path.client_name,
            };
            entries.extend(self.entry_in(search, subject));
        }
        entries
    }

    /// Returns the pattern in one of these tables that captures a part of an envelope.
    pub(super) fn capturing_entry(&self, tables: &[String], envelope: [&str; 2]) -> Option<String> {
        let keys =
            envelope.into_iter().flat_map(|address| [address, AddrSpec::new(address).local()]);
        keys.flat_map(|key| tables.iter().map(move |table| (table, key))).find_map(
            |(table, key)| {
                let entry =
                    self.tables().lookup(table, key).filter(|it| !it.captures.is_empty())?;
                Some(place_of(table, &entry))
            },
        )
    }

    fn entry_in(&self, search: &Search, key: &str) -> Option<String> {
        self.tables().search(search, key).map(|hit| place_of(hit.table, &hit.found))
    }
}

/// Returns the text that the stranger of a path gives for the subject of a list.
fn text_of<'p>(subject: ListSubject, path: &'p Path<'_>) -> Option<&'p str> {
    match subject {
        ListSubject::Client => Some(&path.client_name),
        ListSubject::Helo => Some(&path.helo),
        ListSubject::Sender => Some(&path.sender),
        ListSubject::SenderDomain => Some(AddrSpec::new(&path.sender).domain()),
        ListSubject::Domain => Some(AddrSpec::new(&path.recipient).domain()),
        ListSubject::LocalPart => Some(AddrSpec::new(&path.recipient).local()),
        _ => None,
    }
}

fn place_of(table: &str, entry: &TableMatch<'_>) -> String {
    format!("{table}:{}", entry.line)
}
