//! A member, manager or moderator, as a line of a table: `address  # name`.

use ppsw_list_rules::membership::Suspended;
use ppsw_policy::tables::line::{self, Kind};

use crate::document::Document;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Person<'a> {
    /// The address in lower case.
    pub(crate) key: &'a str,
    /// The line without its comment.
    pub(crate) address: &'a str,
    pub(crate) name: &'a str,
}

impl<'a> Person<'a> {
    pub(crate) fn read(key: &'a str, text: &'a str) -> Self {
        let address = line::content(text, Kind::List).unwrap_or(text);
        let comment = text.trim().strip_prefix(address).unwrap_or_default().trim_start();
        Self { key, address, name: comment.strip_prefix('#').unwrap_or(comment).trim() }
    }
}

/// Returns the people of a table by address, except suspended members.
pub(crate) fn active(document: &Document) -> Vec<Person<'_>> {
    let entries =
        document.entries().into_iter().filter(|(_, line)| Suspended::read(line).is_none());
    entries.map(|(key, line)| Person::read(key, line)).collect()
}

/// Returns a copy of a table in which suspended members have ordinary lines, for formats without comments.
pub(crate) fn with_suspended(document: &Document) -> Document {
    let mut all = document.clone();
    for (key, line) in document.entries() {
        if Suspended::read(line).is_some() {
            all.set(key, Some(key));
        }
    }
    all
}
