//! Decides which domains and lists a user may change. Pure.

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
        names.filter_map(|table| Self::of(table, table.rsplit_once('/')?.1)).collect()
    }

    /// Returns the domain or list whose table `people` this is.
    fn of(table: &str, people: &str) -> Option<Self> {
        let mut parts = table.split('/');
        let kind = match parts.next()? {
            "domains" => Kind::Domain,
            "lists" => Kind::List,
            _ => return None,
        };
        let name = parts.next()?.to_owned();
        (parts.next()? == people).then_some(Self { kind, name })
    }
}

/// The addresses by which a user is known in lists of managers.
pub(crate) fn addresses(user: &str, domains: &[String]) -> Vec<String> {
    match user.contains('@') {
        true => vec![AddrSpec::new(user).key()],
        false => {
            let at = |domain: &String| format!("{user}@{domain}").to_lowercase();
            domains.iter().map(at).collect()
        }
    }
}

/// Somebody who may have rights.
#[derive(Clone, Debug, Default)]
pub(crate) struct Holder {
    login: String,
    /// See [`addresses`].
    assumed: Vec<String>,
    /// Their addresses with all aliases, which most pages do not need.
    known: OnceLock<Vec<String>>,
}

impl Holder {
    pub(crate) fn new(login: &str, domains: &[String]) -> Self {
        Self { login: login.to_owned(), assumed: addresses(login, domains), known: OnceLock::new() }
    }
}

/// Whether somebody is among the managers.
pub(crate) fn manages(
    configuration: &Configuration,
    mine: &Holder,
    subject: &ManagedObject,
) -> bool {
    is_listed(configuration, mine, &subject.path("managers"))
}

/// Whether somebody may decide about the held messages of a list.
pub(crate) fn moderates(
    configuration: &Configuration,
    mine: &Holder,
    list: &ManagedObject,
) -> bool {
    manages(configuration, mine, list) || is_listed(configuration, mine, &list.path("moderators"))
}

/// Returns everything that somebody manages.
pub(crate) fn managed(configuration: &Configuration, mine: &Holder) -> Vec<ManagedObject> {
    listed(configuration, mine, "managers")
}

/// Returns the lists that somebody moderates, but does not manage.
pub(crate) fn only_moderated(configuration: &Configuration, mine: &Holder) -> Vec<ManagedObject> {
    let mut all = listed(configuration, mine, "moderators");
    all.retain(|list| list.kind == Kind::List && !manages(configuration, mine, list));
    all
}

fn listed(configuration: &Configuration, mine: &Holder, people: &str) -> Vec<ManagedObject> {
    let subjects =
        configuration.tables().names().filter_map(|table| ManagedObject::of(table, people));
    let is_mine = |subject: &ManagedObject| is_listed(configuration, mine, &subject.path(people));
    let mut all: Vec<_> = subjects.filter(is_mine).collect();
    all.sort();
    all
}

fn is_listed(configuration: &Configuration, mine: &Holder, table: &str) -> bool {
    let own = &configuration.options().qualify_domain;
    let known = mine.known.get_or_init(|| configuration.known_as(&mine.login, &mine.assumed));
    let is_mine = |line: &String| {
        items(line).into_iter().any(|item| {
            let Item::Address(address) = item else { return false };
            let address = match address.contains('@') {
                true => AddrSpec::new(address).key(),
                false => format!("{address}@{own}").to_lowercase(),
            };
            known.contains(&address)
        })
    };
    configuration.tables().lines(table).is_some_and(|lines| lines.iter().any(is_mine))
        && configuration.may_use(&mine.login, table)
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
            let mine = Holder::new(user, &["users.example".to_owned()]);
            let all = managed(&configuration, &mine);
            all.iter().map(ManagedObject::page).collect::<Vec<_>>()
        };
        assert_eq!(managed("ANNA"), ["/manage/domains/a.example", "/manage/lists/punting"]);
        assert_eq!(managed("ben@own.example"), ["/manage/lists/punting"]);
        assert_eq!(managed("ben"), [""; 0], "not the same domain");
        assert_eq!(managed("dora"), [""; 0]);
    }
}
