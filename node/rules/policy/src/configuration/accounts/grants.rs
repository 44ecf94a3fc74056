//! The tables that give rights to people by their names.
//!
//! A *grant* is such a right. It is identified by the name of its table, or by `TABLE#ID` for an
//! API token. A table may still name a leaver. If that name is later given to somebody else, the
//! leaver's grants are *void* for the new owner.

use std::collections::{BTreeSet, HashMap};

use ppsw_mail::AddrSpec;

use crate::{
    accounts::{Account, CONSOLE, HELP_DESK},
    acl::author::SEND_AS,
    configuration::Configuration,
    route::{
        Routes,
        redirect::{Item, items},
    },
    tables::Tables,
};

/// The grants of each mailbox, by its address.
pub(in crate::configuration) struct Grants(HashMap<String, BTreeSet<String>>);

impl Grants {
    /// Reads the grants in some tables. `routes` decide for whom a name stands.
    pub(in crate::configuration) fn new(tables: &Tables, routes: Routes<'_>) -> Self {
        let mut by_name: HashMap<&str, Vec<String>> = HashMap::new();
        for (name, grant) in tables.names().flat_map(|table| grants_in(tables, table)) {
            by_name.entry(name).or_default().push(grant);
        }
        let mut all: HashMap<String, BTreeSet<String>> = HashMap::new();
        for (name, grants) in by_name {
            all.entry(grantee(routes, name)).or_default().extend(grants);
        }
        Self(all)
    }

    pub(in crate::configuration) fn held_by(&self, address: &str) -> Vec<String> {
        self.0.get(address).into_iter().flatten().cloned().collect()
    }
}

pub(in crate::configuration) fn is_token(grant: &str) -> bool {
    grant.contains("/tokens#")
}

/// Returns the address of the mailbox whose holder could use the grants of a name. The settings of a
/// node can give a login without a mailbox addresses in any domain.
pub(in crate::configuration) fn grantee(routes: Routes<'_>, name: &str) -> String {
    // A successor gets the mail of a leaver, but not their rights.
    let address = routes.qualified(name);
    if !routes.history(&address).periods.is_empty() && routes.person_named(name).is_none() {
        return address;
    }

    let mailbox = routes.mailbox(name).or_else(|| {
        let by_local_part = routes.mailbox(AddrSpec::new(name).local());
        by_local_part.filter(|mailbox| !mailbox.is_listed())
    });
    mailbox.map_or(address, |mailbox| mailbox.address)
}

/// Returns the names to which a table grants something, each with its grant.
pub(in crate::configuration) fn grants_in<'a>(
    tables: &'a Tables,
    table: &'a str,
) -> Vec<(&'a str, String)> {
    if [CONSOLE, HELP_DESK, SEND_AS].contains(&table) {
        return tables.entries(table).map(|(name, ..)| (name, table.to_owned())).collect();
    }
    match table.rsplit_once('/') {
        Some((_, "managers" | "moderators")) => {
            let lines = tables.lines(table).unwrap_or_default();
            let people = lines.iter().flat_map(|line| items(line)).filter_map(|item| match item {
                Item::Address(name) => Some((name, table.to_owned())),
                _ => None,
            });
            people.collect()
        }
        Some((_, "tokens")) => {
            // The description of a token ends with ` (NAME, …)`, which names its holder.
            let tokens = tables.entries(table).filter_map(|(id, description, _)| {
                let (_, attribution) = description.rsplit_once(" (")?;
                Some((attribution.rsplit_once(", ")?.0, format!("{table}#{id}")))
            });
            tokens.collect()
        }
        _ => Vec::new(),
    }
}

impl Configuration {
    /// Returns the grants that name an account, whether they are void or not.
    #[must_use]
    pub fn grants_of(&self, account: &Account) -> Vec<String> {
        Grants::new(self.tables(), self.routes()).held_by(&account.address)
    }

    /// Whether a user may use a grant that names them, and which may have been a predecessor's.
    #[must_use]
    pub fn may_use(&self, user: &str, grant: &str) -> bool {
        self.routes().may_use(user, grant)
    }

    /// Returns the addresses by which tables of managers know a user. `assumed` has the addresses
    /// that the caller takes to be the user's. Those that belong to other people are left out.
    #[must_use]
    pub fn known_as(&self, user: &str, assumed: &[String]) -> Vec<String> {
        let routes = self.routes();
        let Some(account) = self.account(user) else { return assumed.to_vec() };
        let login_names = self.login_names(&account);
        // The settings of a node may place its users in another domain.
        if !login_names.iter().any(|name| assumed.contains(name)) && !user.contains('@') {
            return assumed.to_vec();
        }

        let mut all = [assumed, &login_names, &self.aliases_of(&account)].concat();
        all.retain(|address| match routes.person_named(address) {
            Some(person) if login_names.contains(address) => person.id == account.id,
            // An entry for a former name may mean another of its owners.
            Some(person) => {
                let periods = routes.history(address).periods;
                person.id == account.id && periods.iter().all(|period| period.id == account.id)
            }
            None => assumed.contains(address) && !self.has_left(address),
        });
        all
    }
}
