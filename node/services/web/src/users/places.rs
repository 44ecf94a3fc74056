//! Finds, moves and removes a person's entries in the tables of domains and lists.

use ppsw_list_rules::membership::Suspended;
use ppsw_policy::{
    accounts::Account,
    route::redirect::{Item, items},
    tables::line::{self, Kind},
};

use super::named::NamedUser;
use crate::{
    document::Document,
    draft::Draft,
    error::PageError,
    rights::ManagedObject,
    site::Site,
    tokens::{self, Token},
};

/// The reason why a table names a person.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Manager,
    Moderator,
    Member,
    TokenOwner,
}

impl Role {
    pub(super) const ALL: [Self; 4] =
        [Self::Manager, Self::Moderator, Self::Member, Self::TokenOwner];

    pub(super) const fn table(self) -> &'static str {
        match self {
            Self::Manager => "managers",
            Self::Moderator => "moderators",
            Self::Member => "members",
            Self::TokenOwner => tokens::TABLE,
        }
    }
}

/// A table that names a person.
pub(super) struct Place {
    pub(super) object: ManagedObject,
    pub(super) role: Role,
}

/// Returns the addresses in a line, including that of a suspended member.
fn addresses(text: &str) -> Vec<String> {
    let items = items(line::content(text, Kind::List).unwrap_or_default()).into_iter();
    let addresses = items.filter_map(|item| match item {
        Item::Address(address) => Some(address.to_owned()),
        Item::Fail(_) | Item::Forbidden(_) => None,
    });
    addresses.chain(Suspended::read(text).map(|member| member.address)).collect()
}

/// Whether an entry means the person. In these tables, a bare name is in `qualify_domain`.
fn is_entry_of(named: &NamedUser, address: &str) -> bool {
    if address.contains('@') {
        return named.is_called(address);
    }
    let domain = &named.configuration.options().qualify_domain;
    named.is_called(&format!("{address}@{domain}"))
}

/// Returns the tables that name a person. It reads the files, as only they have suspended members.
pub(super) async fn find(site: &Site, named: &NamedUser) -> Result<Vec<Place>, PageError> {
    let mut places = Vec::new();
    for object in ManagedObject::all(&named.configuration) {
        for role in Role::ALL {
            let place = Place { object: object.clone(), role };
            let text = site.cluster.read(&place.path()).await.map_err(PageError::Unavailable)?;
            let text = text.unwrap_or_default();
            if String::from_utf8_lossy(&text).lines().any(|line| place.line_refers_to(named, line))
            {
                places.push(place);
            }
        }
    }
    Ok(places)
}

impl Place {
    pub(super) fn path(&self) -> String {
        self.object.path(self.role.table())
    }

    /// Whether a line of this table refers to the person.
    fn line_refers_to(&self, named: &NamedUser, line: &str) -> bool {
        if !named.may_appear_in(line) {
            return false;
        }
        match self.role {
            Role::TokenOwner => named.has_created(&Token::from_line(line)),
            _ => addresses(line).iter().any(|address| is_entry_of(named, address)),
        }
    }

    /// Prepares the change that gives the person's entries to `new`, or else removes them. Entries
    /// that were meant for an earlier owner of the name are always removed.
    pub(super) async fn draft(
        &self,
        site: &Site,
        named: &NamedUser,
        new: Option<&Account>,
    ) -> Result<Draft, PageError> {
        let void_grants = named.void_grants();
        let mut draft = Draft::open(site, &self.object, &[self.role.table()]).await?;
        let document: &mut Document = draft.table(self.role.table()).ok_or(PageError::NotFound)?;

        let new = new.filter(|_| !void_grants.contains(&self.path()));
        // The new address takes the place of the first match only, unless the table has it already.
        let mut address_to_insert =
            new.map(Account::address).filter(|it| document.get(it).is_none());
        document.rewrite(|line| {
            if !self.line_refers_to(named, line) {
                return Some(line.to_owned());
            }
            if self.role != Role::TokenOwner {
                return replace_in_line(line, named, address_to_insert.take());
            }
            // Returning `None` drops the line, which revokes a token that is void or gets no new
            // creator.
            let token = Token::from_line(line);
            token
                .line_with_creator(new?.name())
                .filter(|_| !void_grants.contains(&token.grant(&self.object)))
        });
        Ok(draft)
    }
}

/// Replaces the person's addresses in a line by `new`, or removes them if `new` is `None`.
/// Returns `None` if that leaves the line without an address.
fn replace_in_line(text: &str, named: &NamedUser, new: Option<&str>) -> Option<String> {
    if Suspended::read(text).is_some() {
        let (remark, _address) = text.trim().rsplit_once(' ')?;
        return Some(format!("{remark} {}", new?));
    }
    let mut new_addresses = addresses(text);
    new_addresses.retain(|address| !is_entry_of(named, address));
    new_addresses.extend(new.map(str::to_owned));
    if new_addresses.is_empty() {
        return None;
    }
    let content = line::content(text, Kind::List).unwrap_or(text);
    Some(text.replacen(content, &new_addresses.join(", "), 1))
}
