//! Finds the addresses whose table entries differ between two configurations. Their owners may have
//! changed, which the module `turnover` then examines.

use std::collections::{BTreeSet, HashSet};

use ppsw_mail::AddrSpec;

use super::{Configuration, grants::grants_in};
use crate::{
    accounts::{Account, PASSWORDS, history::History},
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
pub(super) struct Change<'a> {
    pub(super) before: &'a Configuration,
    pub(super) after: &'a Configuration,
}

impl Change<'_> {
    /// Returns the addresses whose entries change. If `edited` is empty, all tables are compared.
    /// Routers are not compared, so that a mistake in them cannot make anybody count as having left.
    pub(super) fn touched(self, edited: &[String]) -> BTreeSet<String> {
        let old = self.before.tables();
        let new = self.after.tables();
        let mut tables: BTreeSet<&str> = edited.iter().map(String::as_str).collect();
        if tables.is_empty() {
            tables.extend(old.names().chain(new.names()).filter(|it| !old.shares(new, it)));
        }

        // Collect the added, changed and removed keys. Bulk changes of aliases are set aside in
        // `bulk_aliases`, and filtered afterwards.
        let mut addresses = BTreeSet::new();
        let mut bulk_aliases = Vec::new();
        for table in tables {
            // Skip tables that cannot list people. Only a domain's aliases imply a domain for their
            // keys.
            let domain = match *table.split('/').collect::<Vec<_>>().as_slice() {
                ["domains", domain, "aliases"] => Some(domain),
                ["users", _] => None,
                [_] if self.is_about_people(table) => None,
                _ => continue,
            };
            for key in self.added_keys(table) {
                addresses.extend(self.addresses_of(key, domain));
            }
            let changed: Vec<_> = old
                .entries(table)
                .filter(|(key, value, _)| new.get(table, key) != Some(*value))
                .collect();
            if changed.len() > EXAMINED_KEYS_MAX && (domain.is_some() || self.is_alias_table(table))
            {
                bulk_aliases
                    .extend(changed.into_iter().map(|(key, value, _)| (key, value, domain)));
                continue;
            }
            for (key, ..) in changed {
                addresses.extend(self.addresses_of(key, domain));
            }
        }

        if !bulk_aliases.is_empty() {
            let alias_filter = AliasFilter::new(self.before, &addresses);
            for (key, _, domain) in
                bulk_aliases.iter().filter(|(key, value, _)| alias_filter.selects(key, value))
            {
                addresses.extend(self.addresses_of(key, *domain));
            }
        }
        if self.before.options().user_domains() != self.after.options().user_domains() {
            addresses.extend(Account::stored_ids(old).flat_map(|id| self.addresses_of(&id, None)));
        }
        addresses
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

    /// Whether a router has taken the values of a table as new addresses.
    fn is_alias_table(self, table: &str) -> bool {
        self.before.routing.routers.iter().any(|router| match &router.action {
            Action::Redirect { to: To::Text(to), .. } => is_value_in(to.pieces(), table),
            Action::Aliases(mapping) => mapping.search.tables.iter().any(|name| **name == *table),
            _ => false,
        })
    }

    /// Returns the address of a key. For a user, this is the same local part in every user domain,
    /// because the account ids of these namesakes may depend on each other.
    fn addresses_of(self, key: &str, domain: Option<&str>) -> Vec<String> {
        let (local, domain) = AddrSpec::new(key).parts_or(domain.unwrap_or_default());
        let routes_of_both_sides = [self.before.routes(), self.after.routes()];
        if domain.is_empty()
            || routes_of_both_sides.iter().any(|routes| routes.is_user_domain(domain))
        {
            let addresses: BTreeSet<_> =
                routes_of_both_sides.iter().flat_map(|routes| routes.namesakes(local)).collect();
            return addresses.into_iter().collect();
        }
        vec![format!("{local}@{domain}")]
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
