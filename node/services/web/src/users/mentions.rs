//! Finds the entries about a person that only the administrator or another user can change.

use ppsw_policy::route::redirect::{Item, items};
use serde::Serialize;

use super::{named::NamedUser, places::Role};

pub(super) const PASSWORDS: &str = "users/passwd";

/// An entry of a table that names a person.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Mention {
    pub(super) table: String,
    pub(super) key: String,
    /// This is left out of password hashes, and of entries that are about somebody else.
    value: Option<String>,
}

/// Returns the entries that have the person as their key or as a target. Account records and the
/// tables of a [`Role`] are skipped, because the commands change those themselves.
pub(super) fn in_tables(named: &NamedUser) -> Vec<Mention> {
    let tables = named.configuration.tables();
    let mut mentions = Vec::new();
    for table in tables.names() {
        // `path` is shown to the administrator. The keys of a domain's table are local parts in
        // `domain`.
        let (path, domain) = match *table.split('/').collect::<Vec<_>>() {
            ["accounts", _, _] => continue,
            [_, _, name] if Role::ALL.iter().any(|role| role.table() == name) => continue,
            ["domains", domain, _] => (table.to_owned(), Some(domain)),
            [name] if !tables.is_patterns(name) => (format!("tables/{name}"), None),
            _ => (table.to_owned(), None),
        };

        // An entry is a key, a value and a line number. A line of a plain list counts as a key
        // without a value.
        let lines = tables.lines(table).unwrap_or_default().iter().map(|it| (it.as_str(), "", 0));
        for (key, value, _) in tables.values(table).chain(lines) {
            let is_own_key = match domain {
                Some(domain) => {
                    named.may_appear_in(key) && named.is_called(&format!("{key}@{domain}"))
                }
                None => named.is_called(key),
            };
            if is_own_key || is_target(named, value) {
                let shows_value = is_own_key && table != PASSWORDS && !value.is_empty();
                let value = if shows_value { Some(value.to_owned()) } else { None };
                mentions.push(Mention { table: path.clone(), key: key.to_owned(), value });
            }
        }
    }
    mentions.sort();
    mentions
}

/// Whether the person is among the addresses in the value of an entry.
fn is_target(named: &NamedUser, value: &str) -> bool {
    named.may_appear_in(value)
        && items(value).iter().any(|item| matches!(item, Item::Address(it) if named.is_called(it)))
}

/// Returns the addresses of the users who forward their mail to a person.
pub(super) fn forwarders(named: &NamedUser) -> Vec<String> {
    // This text in the stored record narrows the search to accounts that may forward.
    let mut accounts = named.configuration.accounts_with("forward=");
    accounts.retain(|account| {
        let forwarding = account.record(named.configuration.tables()).and_then(|it| it.forwarding);
        forwarding.is_some_and(|it| named.is_called(&it.address))
    });
    accounts.iter().map(|account| account.address().to_owned()).collect()
}
