//! Decides when the history of an address can be deleted: its last owner has left long ago, and
//! nothing refers to the address or its former owners any more.
//!
//! The history lists the periods in which each person has owned the address.

use std::collections::{HashMap, HashSet};

use crate::{
    accounts::{
        Account, Record,
        history::{History, NOBODY},
    },
    configuration::{Configuration, accounts::grants::Grants},
};

/// How long the history is kept: 400 days, which is longer than any log or held message.
pub(in crate::configuration) const REMEMBERED_MS: u64 = 400 * 86_400_000;

/// Whether everybody who has held an address left it long ago.
pub(in crate::configuration) fn is_old(history: &History, now_ms: u64) -> bool {
    // `until_ms` is 0 while the owner is still present.
    let end_ms = history.periods.last().map_or(0, |last| last.until_ms);
    end_ms > 0 && end_ms.saturating_add(REMEMBERED_MS) <= now_ms
}

/// Everything that would pass to the next owner of an address if its history were missing.
pub(in crate::configuration) struct References<'a> {
    configuration: &'a Configuration,
    grants: Grants,
    /// The addresses to which users forward their mail, in the form of the history's keys.
    forwarding_targets: HashSet<String>,
    /// The number of addresses that each person has held.
    address_counts: HashMap<String, usize>,
}

impl<'a> References<'a> {
    pub(in crate::configuration) fn new(configuration: &'a Configuration) -> Self {
        let tables = configuration.tables();
        let routes = configuration.routes();
        let mut forwarding_targets = HashSet::new();
        for (_, value) in Account::stored(tables) {
            if let Some(forwarding) = Record::read(value).forwarding {
                forwarding_targets.extend(routes.addresses_on_path(&forwarding.address));
            }
        }
        let mut address_counts = HashMap::new();
        for (_, history) in History::all(tables) {
            let ids: HashSet<String> = history.periods.into_iter().map(|it| it.id).collect();
            for id in ids {
                *address_counts.entry(id).or_default() += 1;
            }
        }
        Self {
            configuration,
            grants: Grants::new(tables, routes),
            forwarding_targets,
            address_counts,
        }
    }

    /// Whether anything still depends on the history of an address.
    pub(in crate::configuration) fn need(&self, address: &str, history: &History) -> bool {
        let mut owned_periods = history.periods.iter().filter(|period| period.id != NOBODY);
        self.forwarding_targets.contains(address)
            || !self.grants.held_by(address).is_empty()
            || self.configuration.routes().own_mailbox(address).is_some()
            || owned_periods.any(|period| self.is_known_elsewhere(&period.id))
    }

    /// Whether a person has held another address too, or has stored choices.
    fn is_known_elsewhere(&self, id: &str) -> bool {
        self.address_counts.get(id).is_some_and(|count| *count > 1)
            || Account::of_record(id).has_record(self.configuration.tables())
    }
}
