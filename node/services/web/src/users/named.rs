//! Resolves a typed name to a person, and finds their locks, tokens and changes.
//!
//! A person has many names: logins, addresses, aliases, and those from before a rename. A name can
//! also pass to somebody else, so people are compared by the ids of their accounts. An account
//! that is *on file* may be that of somebody who has left.

use std::{collections::BTreeSet, sync::Arc};

use ppsw_mail::{AddrSpec, canonical_user};
use ppsw_policy::{
    Configuration,
    accounts::{Account, Record},
};
use ppsw_proto::control::UserLock;

use crate::{
    error::PageError,
    history,
    rights::ManagedObject,
    site::Site,
    tokens::{self, Token},
};

/// A person whom an administrator or the help desk has named.
pub(crate) struct NamedUser {
    pub(crate) configuration: Arc<Configuration>,
    /// This is missing for a guest, who can sign in but has no mailbox here.
    pub(crate) account: Option<Account>,
    /// The name by which they were found, in canonical form.
    pub(super) typed: String,
    /// Their usual login name.
    pub(crate) name: String,
    /// All their login names and addresses.
    pub(crate) names: BTreeSet<String>,
}

/// A change in the history of a domain or list.
pub(crate) struct Change {
    pub(crate) object: ManagedObject,
    pub(crate) record: history::Record,
    pub(crate) is_undone: bool,
}

fn local_part(name: &str) -> &str {
    AddrSpec::new(name).parts().map_or(name, |(local, _)| local)
}

/// Whether `ppswctl user remove` has erased a person.
pub(super) fn is_erased(account: &Account) -> bool {
    account.id().is_empty()
}

/// Whether two accounts are one person. Erased accounts have no id, so their addresses decide.
fn is_same_person(one: &Account, other: &Account) -> bool {
    one.id() == other.id() && (!is_erased(one) || one.address() == other.address())
}

/// Returns the present account at an address, if it is that of the same person.
fn own_account_at(
    configuration: &Configuration,
    address: &str,
    person: &Account,
) -> Option<Account> {
    configuration.account(address).filter(|it| is_same_person(it, person))
}

/// Returns the present or former account with a name, which may have a suffix.
fn account_of(configuration: &Configuration, name: &str) -> Option<Account> {
    configuration.account_on_file(name).or_else(|| account_without_suffix(configuration, name))
}

/// Returns the account of `base@domain` for `base+suffix@domain`, unless somebody else owns the
/// longer address.
fn account_without_suffix(configuration: &Configuration, name: &str) -> Option<Account> {
    let (local, domain) = AddrSpec::new(name).parts()?;
    let owner = configuration.owner_of(name);
    // The addresses of somebody who has left have no owner, so only `+` is known to begin a suffix.
    let delimiters = if owner.is_some() { configuration.delimiters() } else { "+" };
    let (base, _) = local.split_once(|c| delimiters.contains(c))?;
    let account = configuration.account_on_file(&format!("{base}@{domain}"))?;
    match owner {
        Some(owner) if !is_same_person(&owner, &account) => None,
        _ => Some(account),
    }
}

/// Returns the account under its current name, if the person has been renamed.
fn under_current_name(configuration: &Configuration, account: Account) -> Account {
    let mut addresses = vec![account.address().to_owned()];
    addresses.extend(configuration.former_addresses(&account));
    addresses.iter().find_map(|it| own_account_at(configuration, it, &account)).unwrap_or(account)
}

/// Returns the logins, aliases, and present and former addresses of an account.
fn all_names(configuration: &Configuration, account: &Account) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    names.extend(configuration.login_names(account));
    names.extend(configuration.aliases_of(account));
    names.extend(configuration.former_addresses(account));
    // The address of a predecessor may lead to this person, and is still not their name.
    names.retain(|name| {
        configuration.account_on_file(name).is_some_and(|it| is_same_person(&it, account))
    });
    names.insert(account.address().to_owned());
    names
}

/// Returns the addresses that a guest's name stands for, except for those of other people.
fn guest_addresses(site: &Site, configuration: &Configuration, name: &str) -> BTreeSet<String> {
    let mut names =
        BTreeSet::from_iter(crate::rights::addresses(name, &site.cluster.user_domains()));
    names.retain(|name| configuration.account_on_file(name).is_none());
    names
}

impl NamedUser {
    /// Returns `None` if the text cannot be the name or the address of one user.
    pub(crate) fn read(site: &Site, typed: &str) -> Option<Self> {
        let typed = canonical_user(&crate::typed::bare(typed));
        if typed.is_empty() || typed.contains('*') || ppsw_interface::Pattern::user(&typed).is_err()
        {
            return None;
        }
        let configuration = site.cluster.configuration();
        let account =
            account_of(&configuration, &typed).map(|it| under_current_name(&configuration, it));
        let name = account.as_ref().map_or(typed.as_str(), Account::name).to_owned();

        let mut names = match &account {
            Some(account) => all_names(&configuration, account),
            None => guest_addresses(site, &configuration, &name),
        };
        names.insert(name.clone());
        Some(Self { configuration, account, typed, name, names })
    }

    /// Reads an argument of `ppswctl user`.
    pub(super) fn from_argument(site: &Site, typed: &str) -> Result<Self, PageError> {
        Self::read(site, typed).ok_or_else(|| {
            PageError::Refused(format!(
                "expected the name or the address of one user, found \"{typed:.100}\""
            ))
        })
    }

    /// Whether the user tables have this person now.
    pub(super) fn exists(&self) -> bool {
        self.account
            .as_ref()
            .is_some_and(|it| own_account_at(&self.configuration, it.address(), it).is_some())
    }

    /// Returns the grants that name the person, but were meant for an earlier owner of the name.
    pub(super) fn void_grants(&self) -> Vec<String> {
        let latest_period =
            self.account.as_ref().and_then(|it| self.configuration.periods_of(it).pop());
        latest_period.map(|period| period.void_grants).unwrap_or_default()
    }

    /// Whether a text may contain a name of the person. This rules out most lines of a table
    /// cheaply.
    pub(crate) fn may_appear_in(&self, text: &str) -> bool {
        let text = ppsw_policy::tables::line::folded(text);
        self.names.iter().any(|name| text.contains(local_part(name)))
    }

    /// Whether a login name or an address is this person's.
    pub(crate) fn is_called(&self, name: &str) -> bool {
        if !self.may_appear_in(name) {
            return false;
        }
        let name = canonical_user(name);
        if self.names.contains(&name) {
            return true;
        }
        let Some(own) = &self.account else { return false };
        account_of(&self.configuration, &name).is_some_and(|it| is_same_person(&it, own))
    }

    /// Returns the person's settings, or the defaults if they have none.
    pub(crate) fn record(&self) -> Record {
        self.account
            .as_ref()
            .and_then(|it| it.record(self.configuration.tables()))
            .unwrap_or_default()
    }

    /// Returns the person's locks. Earlier versions have made one for each name.
    pub(crate) fn locks(&self, site: &Site) -> Vec<UserLock> {
        let mut locks = site.cluster.locks();
        // These are the locks that locking or unlocking this name would replace.
        let synonyms = self.configuration.synonyms(&self.name);
        locks.retain(|it| self.is_called(&it.user) || synonyms.contains(&canonical_user(&it.user)));
        locks
    }

    pub(crate) fn has_created(&self, token: &Token) -> bool {
        tokens::creator(&token.title).is_some_and(|creator| self.is_called(creator))
    }

    pub(crate) fn tokens(&self) -> Vec<(ManagedObject, Token)> {
        let mut tokens = tokens::all(&self.configuration);
        tokens.retain(|(_, token)| self.has_created(token));
        tokens
    }

    /// Returns the changes that the person or their tokens have made since a time, the newest
    /// first.
    pub(crate) async fn changes(
        &self,
        site: &Site,
        objects: BTreeSet<ManagedObject>,
        since_ms: u64,
    ) -> Result<Vec<Change>, PageError> {
        // Earlier changes under this name were made by its previous owner.
        let owned_since_ms = self.account.as_ref().map_or(0, |it| self.configuration.first_day(it));
        let since_ms = since_ms.max(owned_since_ms);
        let mut changes = Vec::new();
        for object in objects {
            let text = site.cluster.read(&object.path(history::TABLE)).await;
            let text = text.map_err(PageError::Unavailable)?.unwrap_or_default();
            self.add_own_changes(&object, &String::from_utf8_lossy(&text), since_ms, &mut changes);
        }
        changes.sort_by_key(|change| std::cmp::Reverse(change.record.number));
        Ok(changes)
    }

    /// Adds the person's changes since a time from the history of one domain or list.
    fn add_own_changes(
        &self,
        object: &ManagedObject,
        history_text: &str,
        since_ms: u64,
        changes: &mut Vec<Change>,
    ) {
        // Reading backwards, each undo comes before its change. It may itself have been undone.
        let mut undone_numbers = BTreeSet::new();
        for line in history_text.lines().rev() {
            let Ok(record) = serde_json::from_str::<history::Record>(line) else { continue };
            if record.at_ms < since_ms {
                break;
            }
            let is_undone = undone_numbers.contains(&record.number);
            if !is_undone {
                undone_numbers.extend(record.undid);
            }
            if self.is_author_of(&record) {
                changes.push(Change { object: object.clone(), record, is_undone });
            }
        }
    }

    /// Whether a change was made by the person, or with a token that they have created.
    fn is_author_of(&self, record: &history::Record) -> bool {
        let creator = record.by.strip_prefix(tokens::AUTHOR_PREFIX).and_then(tokens::creator);
        self.is_called(creator.unwrap_or(&record.by))
    }
}
