//! Removes the values that a table cannot have, because one of them would get all of it refused.
//!
//! The running policy checks the table. If it finds fault with an entry, each value of that entry is
//! checked alone, and the good ones stay.
//!
//! A key without any good value still exists in the source, so mail for it must not bounce. It gets
//! a *stand-in*. For recipients that is `:defer:`, because the previous ones may have been removed.
//! For anything else, and where the policy's use of the table does not allow `:defer:`, it is the
//! previous value. A new key gets `retry:` in a transport table, and `:defer:` in any other table
//! from which a router makes routes or addresses, because the next router may bounce its mail.

use std::borrow::Cow;

use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration,
    limits::TABLE_KEY_BYTES_MAX,
    passwords,
    route::redirect::{DEFER, Item, items},
    tables::line::{self, Kind},
};

use super::{
    entries::{self, Entry, SEPARATOR},
    error::OutputError,
    skipped::Skipped,
};

/// Each check of the table finds up to 200 faults. With more than 10,000, the query is wrong.
const CHECKS_MAX: usize = 50;

const RETRY: &str = "retry:4.3.5 The source of the transport table has no usable route";

const GARBLED: &str = "expected text in UTF-8 without control characters";

/// The table that a source fills.
#[derive(Clone, Copy)]
pub(super) struct Table<'a> {
    pub(super) configuration: &'a Configuration,
    pub(super) path: &'a str,
    pub(super) name: &'a str,
    pub(super) kind: Kind,
}

struct Checker<'a> {
    table: Table<'a>,
    /// Whether a value is a list of addresses, each of which counts by itself.
    has_recipients: bool,
    obeys_defer: bool,
    skipped: &'a mut Skipped,
}

/// Leaves only what the table can have in `entries`, notes the rest in `skipped`, and returns the
/// text of the table.
///
/// # Errors
/// A fault does not belong to a single entry, or too many entries have one.
pub(super) fn usable(
    table: Table<'_>,
    entries: &mut Vec<Entry<'_>>,
    skipped: &mut Skipped,
) -> Result<String, OutputError> {
    let Table { configuration, path, kind, .. } = table;
    let sample = entries.iter().find(|entry| is_readable_key(&entry.key));
    let has_recipients = kind == Kind::List
        || sample.is_some_and(|entry| configuration.has_recipients(path, &entry.key));
    let obeys_defer =
        !has_recipients && sample.is_some_and(|entry| configuration.obeys_defer(path, &entry.key));
    let mut checker = Checker { table, has_recipients, obeys_defer, skipped };
    entries.retain_mut(|entry| checker.prepare(entry));

    for _ in 0..CHECKS_MAX {
        let text = entries::text(entries);
        let faults = configuration.table_faults(path, text.as_bytes());
        if faults.is_empty() {
            return Ok(text);
        }
        if let Some(fault) = faults.iter().find(|it| !(1..=entries.len()).contains(&it.line)) {
            return Err(OutputError::Table(fault.clone()));
        }

        let mut line = 0;
        entries.retain_mut(|entry| {
            line += 1;
            let fault = faults.iter().find(|fault| fault.line == line);
            fault.is_none_or(|fault| checker.repair(entry, &fault.what))
        });
    }
    Err(OutputError::TooManyBadRows(std::mem::take(checker.skipped)))
}

fn is_readable_key(key: &str) -> bool {
    (1..=TABLE_KEY_BYTES_MAX).contains(&key.len()) && !is_garbled(key)
}

/// Whether a text was not UTF-8, or has a character that the table would read as a line break.
fn is_garbled(text: &str) -> bool {
    text.contains([char::REPLACEMENT_CHARACTER, '\r', '\n'])
}

/// Splits a list of recipients. A quotation mark that is never closed hides no comma.
fn members(value: &str) -> Vec<Item<'_>> {
    let mut members = Vec::new();
    for item in items(value) {
        match item {
            Item::Address(text) | Item::Forbidden(text) if text.matches('"').count() % 2 == 1 => {
                members.extend(text.split(',').flat_map(items));
            }
            _ => members.push(item),
        }
    }
    members
}

/// Whether a bad item with several words may begin at `index`. A name can begin before a comma, and
/// the arguments of a command can go on after any.
fn may_begin_phrase(items: &[Item<'_>], index: usize) -> bool {
    let phrase = |item: &Item<'_>| match *item {
        Item::Forbidden(text) if text.contains(' ') => Some(text.starts_with(['|', '/', '"'])),
        _ => None,
    };
    let is_before_name = items.get(index + 1).and_then(phrase) == Some(false);
    is_before_name || phrase(&items[index]).is_some()
}

impl Checker<'_> {
    /// Deals with the faults that the text of the table would not show. Returns whether the entry
    /// stays.
    fn prepare(&mut self, entry: &mut Entry<'_>) -> bool {
        if self.table.kind == Kind::List {
            entry.values.clear();
            return !is_garbled(&entry.key) || self.repair(entry, GARBLED);
        }
        if is_garbled(&entry.key) {
            self.note(&entry.key, GARBLED);
            return false;
        }

        if let Some(first) = entry.first_row_values
            && first < entry.values.len()
            && !self.can_join(entry)
        {
            self.note(&entry.key, "expected one row with this key, found several");
            // Each of the rows is a route that the source has chosen, so the mail need not wait.
            let Table { configuration, name, .. } = self.table;
            let previous = configuration.tables().get(name, &entry.key);
            let lacks_route = self.obeys_defer && previous.is_none_or(|it| it == DEFER);
            if !lacks_route && self.stand_in(entry) {
                return true;
            }
            entry.values.truncate(first);
        }
        if entry.values.len() > 1 {
            self.remove_comments(entry);
        }
        if entry.values.iter().any(|value| is_garbled(value)) {
            return self.repair(entry, GARBLED);
        }
        !entry.values.is_empty() || !entry.has_lost_values || self.stand_in(entry)
    }

    /// Whether the values of several rows mean the same when they stand on one line. The text of
    /// `:fail:` would take in the addresses after it, and a line has only one last day.
    fn can_join(&self, entry: &Entry<'_>) -> bool {
        let fails = |value: &str| items(value).iter().any(|item| matches!(item, Item::Fail(_)));
        self.has_recipients
            && !(entry.has_several_last_days && self.table.kind == Kind::Aliases)
            && !entry.values.iter().any(|value| fails(value))
    }

    /// Removes the comment of each value, because it would hide the values after it.
    fn remove_comments(&self, entry: &mut Entry<'_>) {
        for value in entry.values.iter_mut().filter(|value| value.contains('#')) {
            if let Ok(content) = line::content(value, self.table.kind)
                && !content.is_empty()
            {
                *value = content.to_owned().into();
            }
        }
    }

    /// Removes the bad values of an entry that has the fault `why`. Returns whether it stays.
    fn repair(&mut self, entry: &mut Entry<'_>, why: &str) -> bool {
        if entry.is_stand_in {
            return false;
        }
        let is_list = self.table.kind == Kind::List;
        let skipped_before = self.skipped.count;
        let mut good = Vec::new();
        let values = if is_list { std::slice::from_ref(&entry.key) } else { &entry.values[..] };
        for value in values {
            self.collect_good_parts(&entry.key, value, &mut good);
        }
        if self.skipped.count == skipped_before {
            // The fault lies in the key, or in the combination of the values.
            self.note(&entry.key, why);
            good.clear();
        }

        if good.is_empty() {
            return !is_list && self.stand_in(entry);
        }
        if is_list {
            entry.key = good.join(", ").into();
        } else {
            entry.values = good.into_iter().map(Cow::Owned).collect();
        }
        true
    }

    /// Adds a value to `good`, or else those of its addresses that are good.
    fn collect_good_parts(&mut self, key: &str, value: &str, good: &mut Vec<String>) {
        let Some(why) = self.fault(key, value) else { return good.push(value.to_owned()) };
        let items = if self.has_recipients { members(value) } else { Vec::new() };
        if items.len() < 2 {
            return self.note(key, &why);
        }
        // Whatever follows the first such item is doubtful, so a long list is searched only once.
        let first_doubtful = (0..items.len()).find(|index| may_begin_phrase(&items, *index));
        for (index, item) in items.iter().enumerate() {
            let is_doubtful = first_doubtful.is_some_and(|first| index >= first);
            let (Item::Address(text) | Item::Forbidden(text)) = *item else {
                self.note(key, "expected either addresses or `:fail:`, found both");
                continue;
            };
            match self.fault(key, text) {
                Some(why) => self.note(key, &why),
                // The first word of `Smith, John john@example.org` is not the user `smith`.
                None if is_doubtful && AddrSpec::new(text).parts().is_none() => {
                    self.note(key, &format!("{text:?} may be part of the bad text beside it"));
                }
                None => good.push(text.to_owned()),
            }
        }
    }

    /// Returns the reason why a table with only this key and value would be refused.
    fn fault(&self, key: &str, value: &str) -> Option<String> {
        if is_garbled(value) {
            return Some(GARBLED.to_owned());
        }
        let Table { configuration, path, kind, .. } = self.table;
        let line = if kind == Kind::List { value.to_owned() } else { [key, value].join(SEPARATOR) };
        let faults = configuration.table_faults(path, line.as_bytes());
        faults.into_iter().next().map(|fault| fault.what)
    }

    /// Gives an entry its stand-in. Returns false if there is none.
    fn stand_in(&self, entry: &mut Entry<'_>) -> bool {
        let Table { configuration, name, .. } = self.table;
        let previous = configuration.tables().get(name, &entry.key);
        let candidates = if self.has_recipients {
            [Some(DEFER), previous]
        } else if name == passwords::TABLE {
            // The bad row may have been meant to withdraw a password, so `*` disables the old one.
            // Dropping the entry instead would make the user count as having left.
            [previous.and(Some("*")), None]
        } else if configuration.has_transports(name) {
            [previous, Some(RETRY)]
        } else if self.obeys_defer {
            [previous, Some(DEFER)]
        } else {
            [previous, None]
        };
        // An old value may not suit the present policy either.
        let suits = |value: &&str| self.fault(&entry.key, value).is_none();
        let Some(value) = candidates.into_iter().flatten().find(suits) else { return false };
        entry.values = vec![value.to_owned().into()];
        entry.separator = SEPARATOR;
        entry.is_stand_in = true;
        true
    }

    fn note(&mut self, key: &str, why: &str) {
        self.skipped.note(&format!("{key:?}: {why}"));
    }
}
