//! The names and addresses of accounts, for logins, locks and searches.
//!
//! A person can have several logins and aliases, and a name can pass to somebody else after its
//! owner has left. People are therefore compared by the id of their account. The history of an
//! address lists the *periods* in which each id has owned it.

use std::collections::BTreeSet;

use ppsw_mail::{AddrSpec, canonical_user};

use crate::{
    accounts::{Account, history::NAMES},
    configuration::Configuration,
};

/// Aliases of aliases are listed to this depth.
const ALIAS_DEPTH_MAX: usize = 3;

/// Aliases that are listed of one account.
const ALIASES_MAX: usize = 100;

impl Configuration {
    /// Returns the account that gets the mail for an address or a bare name.
    #[must_use]
    pub fn owner_of(&self, name: &str) -> Option<Account> {
        self.routes().owner_of(name)
    }

    /// Returns the account of a name that has authenticated. The password of a device does not open
    /// the account to which the mail of that device is redirected.
    #[must_use]
    pub fn account(&self, user: &str) -> Option<Account> {
        let user = canonical_user(user);
        let account = self.routes().person_named(&user)?;
        let is_same_name = AddrSpec::new(&user).local() == AddrSpec::new(&account.address).local();
        if is_same_name { Some(account) } else { None }
    }

    /// Returns the login for a name from single sign-on, which may be a personal alias.
    #[must_use]
    pub fn signed_on_as(&self, name: &str) -> String {
        if let Some(person) = self.routes().person_named(name)
            && self.account(name).is_none()
        {
            // The name is not a login of this person, so it is an alias.
            return person.name;
        }
        self.routes().leaver_behind(name).unwrap_or_else(|| name.to_owned())
    }

    /// Returns the name in `users/passwd` that somebody means, if they have typed another one.
    #[must_use]
    pub fn login_for(&self, typed: &str) -> Option<String> {
        if self.password_hash(typed).is_some() {
            return None;
        }
        let account = if self.options().has_login_server() {
            self.account(typed)?
        } else {
            self.routes().person_named(typed)?
        };
        if self.password_hash(&account.name).is_some() { Some(account.name) } else { None }
    }

    /// Returns the names under which an account can log in.
    #[must_use]
    pub fn login_names(&self, account: &Account) -> Vec<String> {
        self.routes().names_of(&account.address)
    }

    /// Returns a name and all logins of the same person, the usual one first.
    #[must_use]
    pub fn synonyms(&self, name: &str) -> Vec<String> {
        let mut names = Vec::new();
        if let Some(account) = self.routes().person_named(name) {
            names = self.login_names(&account);
            // The usual login gets the key `false`, which sorts first.
            names.sort_by_key(|login| *login != account.name);
        }
        let name = canonical_user(name);
        if !names.contains(&name) {
            names.push(name);
        }
        names
    }

    /// Whether a name was that of a person who has disappeared from the tables.
    #[must_use]
    pub fn has_left(&self, name: &str) -> bool {
        self.routes().has_left(name)
    }

    /// Whether somebody has left or has had their password removed, and no entry in `users/passwd`
    /// still lets them log in.
    #[must_use]
    pub fn is_shut_out(&self, user: &str) -> bool {
        if !self.tables().has(NAMES) || self.password_hash(user).is_some() {
            return false;
        }
        self.has_left(user) || self.account(user).is_some_and(|it| self.routes().is_dormant(&it))
    }

    /// Returns a text that changes when a login passes to another person: the id of the current
    /// owner, or an empty text for the first owner.
    #[must_use]
    pub fn holder_mark(&self, user: &str) -> String {
        if !self.tables().has(NAMES) {
            return String::new();
        }
        let routes = self.routes();
        let Some(account) = routes.person_named(user) else { return String::new() };

        let mut periods = routes.history(&routes.qualified(user)).periods;
        if periods.is_empty() {
            periods = self.periods_of(&account);
        }
        let is_later_owner = periods.first().is_some_and(|first| first.id != account.id);
        if is_later_owner { account.id } else { String::new() }
    }

    /// Whether mail that arrived for an address at a time is that of an account.
    #[must_use]
    pub fn owned_at(&self, account: &Account, address: &str, at_ms: u64) -> bool {
        self.routes().id_at(address, at_ms).is_some_and(|id| id == account.id)
    }

    /// Returns the time at which a person got their address, or 0 if they are its first owner.
    #[must_use]
    pub fn first_day(&self, account: &Account) -> u64 {
        let periods = self.routes().history(&account.address).periods;
        periods.iter().find(|period| period.id == account.id).map_or(0, |period| period.since_ms)
    }

    /// Returns the account id that a new forwarding to `address` stores in
    /// [`crate::accounts::Record::deputy`]: that of its owner, unless they are the first one.
    #[must_use]
    pub fn deputy_at(&self, address: &str) -> Option<String> {
        let owner = self.owner_of(address)?;
        let is_first_owner = self.owned_at(&owner, address, 0);
        if is_first_owner { None } else { Some(owner.id) }
    }

    /// The characters that begin the suffix of a local part.
    #[must_use]
    pub fn delimiters(&self) -> &str {
        self.options().delimiters()
    }

    /// Returns an address, and all others of the person who uses it. This reads all aliases of the
    /// user domains.
    #[must_use]
    pub fn addresses_of_author(&self, author: &str) -> Vec<String> {
        let routes = self.routes();
        let mut addresses = vec![author.to_owned()];
        let mut forms = routes.forms(author).into_iter();
        if let Some(account) = forms.find_map(|form| routes.person_named(&form)) {
            let own = self.known_as(&account.name, std::slice::from_ref(&account.address));
            addresses.extend(own.into_iter().filter(|name| name.contains('@') && name != author));
        }
        addresses
    }

    /// Returns the aliases that lead only to an account. This reads all aliases of the user domains.
    #[must_use]
    pub fn aliases_of(&self, account: &Account) -> Vec<String> {
        let routes = self.routes();
        let domains = self.options().user_domains().iter();
        let tables: BTreeSet<String> = domains.flat_map(|it| routes.alias_tables(it)).collect();
        let own = self.login_names(account);

        // Search backwards: each round finds the aliases of those that the last one has found.
        let mut aliases: Vec<String> = Vec::new();
        let mut targets = vec![account.address.clone()];
        for _ in 0..ALIAS_DEPTH_MAX {
            let target_local_parts: Vec<&str> =
                targets.iter().map(|it| AddrSpec::new(it).local()).collect();
            let entries = tables.iter().flat_map(|table| self.tables().entries(table));
            let addresses = entries
                .filter(|(_, value, _)| has_local_part_among(value, &target_local_parts))
                .flat_map(|(key, ..)| self.addresses_for_alias_key(key));
            let new_aliases = addresses.filter(|address| {
                !own.contains(address)
                    && !aliases.contains(address)
                    && routes.mailbox(address).is_some_and(|it| it.address == account.address)
            });
            let new_aliases: BTreeSet<String> =
                new_aliases.take(ALIASES_MAX - aliases.len()).collect();
            if new_aliases.is_empty() {
                break;
            }
            targets = new_aliases.into_iter().collect();
            aliases.extend_from_slice(&targets);
        }
        aliases
    }

    /// Expands the key of an alias. A bare key stands for that local part in each user domain.
    fn addresses_for_alias_key(&self, key: &str) -> Vec<String> {
        if key.contains('@') { vec![key.to_owned()] } else { self.routes().namesakes(key) }
    }
}

/// Whether the value of an alias has one of these local parts.
fn has_local_part_among(value: &str, local_parts: &[&str]) -> bool {
    // The value may have the form `Name <local@domain>`.
    let local = AddrSpec::new(value).local().rsplit('<').next().unwrap_or_default();
    local_parts.iter().any(|it| it.eq_ignore_ascii_case(local))
}
