//! Finds the addresses whose table entries differ between two configurations. Their owners may have
//! changed, which the module `turnover` then examines.
//!
//! An account's *stored record* is its entry in the tables below `accounts/`.

use std::collections::{BTreeSet, HashSet};

use ppsw_mail::AddrSpec;

use crate::{
    accounts::{Account, PASSWORDS, history::History},
    configuration::{Configuration, accounts::grants::grants_in},
    language::template::Piece,
    route::{
        redirect::{Item, items},
        router::{Action, To},
    },
};

/// Maximum number of added keys or changed aliases of one table that are all examined. Routing more
/// would delay the push, so beyond this number an added key needs a stored record, and an alias
/// must pass the [`AliasFilter`]. A table that gains so many keys is being filled, and is not a
/// list of cancelled users.
const EXAMINED_KEYS_MAX: usize = 20_000;

/// The two sides of a change.
#[derive(Clone, Copy)]
pub(in crate::configuration) struct Change<'a> {
    pub(in crate::configuration) before: &'a Configuration,
    pub(in crate::configuration) after: &'a Configuration,
}

/// The owner of those keys of a table that have no domain of their own.
#[derive(Clone, Copy)]
enum KeyScope<'a> {
    /// The keys are names of users, in any of the user domains.
    Users,
    /// The keys are aliases in this domain.
    Domain(&'a str),
}

/// An entry that the change removes or gives another value.
struct ChangedEntry<'a> {
    key: &'a str,
    old_value: &'a str,
    scope: KeyScope<'a>,
}

impl<'a> Change<'a> {
    /// Returns the addresses whose entries change. If `edited` is empty, all tables are compared.
    /// Routers are not compared, so that a mistake in them cannot make anybody count as having left.
    pub(in crate::configuration) fn touched(self, edited: &[String]) -> BTreeSet<String> {
        let tables = if edited.is_empty() {
            self.tables_that_may_differ()
        } else {
            edited.iter().map(String::as_str).collect()
        };

        let mut addresses = BTreeSet::new();
        let mut bulk_aliases = Vec::new();
        for table in tables {
            let Some(scope) = self.key_scope(table) else { continue };
            for key in self.added_keys(table) {
                addresses.extend(self.addresses_of(key, scope));
            }
            let changed = self.changed_entries(table, scope);
            if changed.len() > EXAMINED_KEYS_MAX && self.holds_aliases(table, scope) {
                bulk_aliases.extend(changed);
            } else {
                addresses.extend(changed.iter().flat_map(|it| self.addresses_of(it.key, scope)));
            }
        }
        self.add_bulk_aliases(&bulk_aliases, &mut addresses);

        if self.before.options().user_domains() != self.after.options().user_domains() {
            for id in Account::stored_ids(self.before.tables()) {
                addresses.extend(self.addresses_of(&id, KeyScope::Users));
            }
        }
        addresses
    }

    /// Returns the tables for which the two sides do not share one parsed file.
    fn tables_that_may_differ(self) -> BTreeSet<&'a str> {
        let old = self.before.tables();
        let new = self.after.tables();
        old.names().chain(new.names()).filter(|table| !old.shares(new, table)).collect()
    }

    /// Classifies a table by its path. Returns `None` if it cannot list people.
    fn key_scope(self, table: &str) -> Option<KeyScope<'_>> {
        let path: Vec<&str> = table.split('/').collect();
        match *path.as_slice() {
            ["domains", domain, "aliases"] => Some(KeyScope::Domain(domain)),
            ["users", _] => Some(KeyScope::Users),
            [_] if self.is_about_people(table) => Some(KeyScope::Users),
            _ => None,
        }
    }

    fn changed_entries(self, table: &str, scope: KeyScope<'a>) -> Vec<ChangedEntry<'a>> {
        let mut changed = Vec::new();
        for (key, old_value, _) in self.before.tables().entries(table) {
            if self.after.tables().get(table, key) != Some(old_value) {
                changed.push(ChangedEntry { key, old_value, scope });
            }
        }
        changed
    }

    /// Adds those aliases of a bulk change that are worth examining. `addresses` must already have
    /// the changes of all other tables, because these tell who may be leaving.
    fn add_bulk_aliases(self, aliases: &[ChangedEntry<'_>], addresses: &mut BTreeSet<String>) {
        if aliases.is_empty() {
            return;
        }
        let filter = AliasFilter::new(self.before, addresses);
        for alias in aliases {
            if filter.selects(alias.key, alias.old_value) {
                addresses.extend(self.addresses_of(alias.key, alias.scope));
            }
        }
    }

    /// Returns the new keys of a table. After a bulk import, only those with a stored record count.
    fn added_keys(&self, table: &str) -> Vec<&str> {
        let old = self.before.tables();
        let new = self.after.tables();
        let mut keys: Vec<&str> = new.entries(table).map(|(key, ..)| key).collect();
        keys.retain(|key| old.get(table, key).is_none());
        if new.len(table) > old.len(table) + EXAMINED_KEYS_MAX {
            let has_records = self.before.definitions.has_records();
            keys.retain(|key| {
                has_records && Account::of_record(AddrSpec::new(key).local()).has_record(old)
            });
        }
        keys
    }

    /// Whether a table may list users. Routing every key of a large blocklist would delay its push.
    fn is_about_people(self, table: &str) -> bool {
        [self.before, self.after].iter().any(|side| {
            let is_named = side.table_uses.has(table);
            side.tables().has(table) && side.options().people_tables.contains(table, is_named)
        })
    }

    /// Whether a table has a domain's aliases, or a router has taken its values as new addresses.
    fn holds_aliases(self, table: &str, scope: KeyScope<'_>) -> bool {
        if matches!(scope, KeyScope::Domain(_)) {
            return true;
        }
        self.before.routing.routers.iter().any(|router| match &router.action {
            Action::Redirect { to: To::Text(to), .. } => is_value_in(to.pieces(), table),
            Action::Aliases(mapping) => mapping.search.tables.iter().any(|name| **name == *table),
            _ => false,
        })
    }

    /// Returns the addresses that a change of this key affects.
    fn addresses_of(self, key: &str, scope: KeyScope<'_>) -> Vec<String> {
        let (local, domain) = match (AddrSpec::new(key).parts(), scope) {
            (Some(parts), _) => parts,
            (None, KeyScope::Domain(domain)) => (key, domain),
            (None, KeyScope::Users) => return self.in_all_user_domains(key),
        };
        // A key such as `anna@` counts as a bare user name.
        let is_user = domain.is_empty()
            || self.before.routes().is_user_domain(domain)
            || self.after.routes().is_user_domain(domain);
        if is_user { self.in_all_user_domains(local) } else { vec![format!("{local}@{domain}")] }
    }

    /// Returns the addresses with this local part in the user domains of both sides. They are
    /// examined together, because their account ids may depend on each other.
    fn in_all_user_domains(self, local: &str) -> Vec<String> {
        let mut addresses = BTreeSet::new();
        addresses.extend(self.before.routes().namesakes(local));
        addresses.extend(self.after.routes().namesakes(local));
        addresses.into_iter().collect()
    }
}

/// The local parts that make an alias worth examining.
struct AliasFilter {
    /// The names that have a login, a right, a record or a history.
    names: HashSet<String>,
    /// The people who have left, or may be leaving. Their queued mail must not follow a catch-all.
    leavers: HashSet<String>,
}

impl AliasFilter {
    fn new(configuration: &Configuration, touched: &BTreeSet<String>) -> Self {
        let tables = configuration.tables();
        let mut names = HashSet::new();
        let mut leavers: HashSet<String> = touched.iter().map(|it| local_part(it)).collect();
        names.extend(tables.entries(PASSWORDS).map(|(name, ..)| local_part(name)));
        names.extend(Account::stored_ids(tables).map(|id| local_part(&id)));
        for table in tables.names() {
            names.extend(grants_in(tables, table).into_iter().map(|(name, _)| local_part(name)));
        }
        for (address, history) in History::all(tables) {
            names.insert(local_part(&address));
            if !history.periods.is_empty() {
                leavers.insert(local_part(&address));
            }
        }
        Self { names, leavers }
    }

    /// Whether an alias is one of the known names, or has a leaver among its targets.
    fn selects(&self, alias: &str, targets: &str) -> bool {
        self.names.contains(&local_part(alias))
            || items(targets).into_iter().any(|item| match item {
                Item::Address(target) => self.leavers.contains(&local_part(target)),
                _ => false,
            })
    }
}

/// Whether a text consists of nothing but a value from this table.
fn is_value_in(pieces: &[Piece], name: &str) -> bool {
    matches!(pieces, [Piece::Table { table, .. }] if table.literal() == Some(name))
}

fn local_part(name: &str) -> String {
    AddrSpec::new(name).local().to_lowercase()
}
