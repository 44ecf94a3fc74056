//! Decides which domains and lists a user may change.
//!
//! The tables `managers` and `moderators` name people by address, but users sign in by name. A
//! [`Holder`] expands a login name to all of the person's addresses, any of which grants the right.

use std::{collections::BTreeSet, sync::OnceLock};

use ppsw_mail::AddrSpec;
use ppsw_policy::{
    Configuration,
    route::redirect::{Item, items},
};

/// A managed domain or a mailing list.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Domain,
    List,
}

/// A domain or list that somebody manages. `name` is the name of its directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ManagedObject {
    pub(crate) kind: Kind,
    pub(crate) name: String,
}

impl std::fmt::Display for ManagedObject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.kind {
            Kind::Domain => write!(f, "the domain {}", self.name),
            Kind::List => write!(f, "the list {}", self.name),
        }
    }
}

impl ManagedObject {
    /// Returns the path of one of its tables.
    pub(crate) fn path(&self, table: &str) -> String {
        let dir = match self.kind {
            Kind::Domain => "domains",
            Kind::List => "lists",
        };
        format!("{dir}/{}/{table}", self.name)
    }

    /// Returns the path of its page.
    pub(crate) fn page(&self) -> String {
        match self.kind {
            Kind::Domain => format!("/manage/domains/{}", self.name),
            Kind::List => format!("/manage/lists/{}", self.name),
        }
    }

    /// Returns all domains and lists.
    pub(crate) fn all(configuration: &Configuration) -> BTreeSet<Self> {
        let names = configuration.tables().names();
        names.filter_map(|path| Self::from_table_path(path, path.rsplit_once('/')?.1)).collect()
    }

    /// Parses `domains/NAME/TABLE` or `lists/NAME/TABLE`, provided that `TABLE` equals `table`.
    fn from_table_path(path: &str, table: &str) -> Option<Self> {
        let mut parts = path.split('/');
        let kind = match parts.next()? {
            "domains" => Kind::Domain,
            "lists" => Kind::List,
            _ => return None,
        };
        let name = parts.next()?.to_owned();
        if parts.next()? == table { Some(Self { kind, name }) } else { None }
    }
}

/// The addresses by which a user is known in lists of managers.
pub(crate) fn addresses(user: &str, domains: &[String]) -> Vec<String> {
    if user.contains('@') {
        return vec![AddrSpec::new(user).key()];
    }
    domains.iter().map(|domain| format!("{user}@{domain}").to_lowercase()).collect()
}

/// Somebody who may have rights.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holder {
    login: String,
    /// The addresses that follow from the login name alone. See [`addresses`].
    assumed_addresses: Vec<String>,
    /// The person's addresses and aliases. They are looked up on first use, because most pages do
    /// not need them.
    all_addresses: OnceLock<Vec<String>>,
}

impl Holder {
    pub(crate) fn new(login: &str, domains: &[String]) -> Self {
        Self {
            login: login.to_owned(),
            assumed_addresses: addresses(login, domains),
            all_addresses: OnceLock::new(),
        }
    }
}

/// Whether somebody is among the managers.
pub(crate) fn manages(
    configuration: &Configuration,
    holder: &Holder,
    object: &ManagedObject,
) -> bool {
    is_listed(configuration, holder, &object.path("managers"))
}

/// Whether somebody may decide about the held messages of a list.
pub(crate) fn moderates(
    configuration: &Configuration,
    holder: &Holder,
    list: &ManagedObject,
) -> bool {
    manages(configuration, holder, list)
        || is_listed(configuration, holder, &list.path("moderators"))
}

/// Returns everything that somebody manages.
pub(crate) fn managed(configuration: &Configuration, holder: &Holder) -> Vec<ManagedObject> {
    objects_naming(configuration, holder, "managers")
}

/// Returns the lists that somebody moderates, but does not manage.
pub(crate) fn only_moderated(configuration: &Configuration, holder: &Holder) -> Vec<ManagedObject> {
    let mut found = objects_naming(configuration, holder, "moderators");
    found.retain(|list| list.kind == Kind::List && !manages(configuration, holder, list));
    found
}

/// Returns the domains and lists that have the holder in their `table`, such as `managers`.
fn objects_naming(
    configuration: &Configuration,
    holder: &Holder,
    table: &str,
) -> Vec<ManagedObject> {
    let objects = configuration
        .tables()
        .names()
        .filter_map(|path| ManagedObject::from_table_path(path, table));
    let mut found: Vec<_> =
        objects.filter(|object| is_listed(configuration, holder, &object.path(table))).collect();
    found.sort();
    found
}

/// Whether a table names somebody, and the entry was not meant for an earlier owner of the name.
fn is_listed(configuration: &Configuration, holder: &Holder, table: &str) -> bool {
    let domain = &configuration.options().qualify_domain;
    let all_addresses = holder
        .all_addresses
        .get_or_init(|| configuration.known_as(&holder.login, &holder.assumed_addresses));
    let Some(lines) = configuration.tables().lines(table) else { return false };
    lines.iter().any(|line| names_any(line, all_addresses, domain))
        && configuration.may_use(&holder.login, table)
}

/// Whether a line contains one of these addresses. A bare name is taken to be in `domain`.
fn names_any(line: &str, addresses: &[String], domain: &str) -> bool {
    for item in items(line) {
        let Item::Address(address) = item else { continue };
        let address = if address.contains('@') {
            AddrSpec::new(address).key()
        } else {
            format!("{address}@{domain}").to_lowercase()
        };
        if addresses.contains(&address) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn managers_are_found_by_their_addresses() {
        let files = [
            ("policy.kdl", "qualify_domain \"own.example\""),
            ("domains/a.example/managers", "# None yet\nAnna Smith <Anna@Users.example>\n"),
            ("lists/punting/managers", "ben\nanna@users.example, carl@x.example\n"),
            ("lists/punting/moderators", "dora@users.example\n"),
        ];
        let files = files.map(|(path, text)| (path.to_owned(), text.as_bytes().to_vec()));
        let configuration = Configuration::from_files(&files.into()).unwrap();
        let managed = |user: &str| {
            let holder = Holder::new(user, &["users.example".to_owned()]);
            let found = managed(&configuration, &holder);
            found.iter().map(ManagedObject::page).collect::<Vec<_>>()
        };
        assert_eq!(managed("ANNA"), ["/manage/domains/a.example", "/manage/lists/punting"]);
        assert_eq!(managed("ben@own.example"), ["/manage/lists/punting"]);
        assert_eq!(managed("ben"), [""; 0], "not the same domain");
        assert_eq!(managed("dora"), [""; 0]);
    }
}
