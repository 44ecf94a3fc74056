//! Makes the account ids that messages carry, and finds the people for whom they stand.

use ppsw_base::{AccountId, Owner};

use super::{mailbox::Mailbox, router::Routes};
use crate::accounts::history::{History, NAMES, NOBODY, Period};

/// Successive renames that are followed from a former address.
const RENAMES_MAX: usize = 8;

/// The person for whom an account id stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Person {
    /// See [`crate::accounts::Account::id`]. They may have left.
    Known(String),
    /// `ppswctl user remove` has erased them.
    Removed,
    /// The address was no more than an alias, or the tables have lost it without a record.
    Unknown,
}

impl Routes<'_> {
    /// Returns the owner of an address, in the form that a message records.
    pub(crate) fn recorded_owner(&self, address: &str) -> Owner {
        self.mailbox_for_mail(address).map_or(Owner::Nobody, |mailbox| self.owner_at(mailbox))
    }

    pub(crate) fn owner_at(&self, mailbox: Mailbox) -> Owner {
        let history = self.history(&mailbox.address);
        if !history.periods.is_empty() && self.holder(&mailbox).is_none() {
            return Owner::Nobody;
        }
        Owner::Account(AccountId { address: mailbox.address, since_ms: history.held_since() })
    }

    /// Returns the mailbox whose holder gets the mail for an address. Behind a gateway, no table
    /// says that a former address is now an alias, so this follows renames.
    pub(crate) fn mailbox_for_mail(&self, address: &str) -> Option<Mailbox> {
        let mailbox = self.mailbox(address)?;
        if mailbox.is_listed() || !mailbox.is_store {
            return Some(mailbox);
        }
        Some(self.after_rename(&mailbox.address).unwrap_or(mailbox))
    }

    /// Returns the present mailbox of the person who has given up an address.
    fn after_rename(&self, address: &str) -> Option<Mailbox> {
        let history = self.history(address);
        let period = history.period_ended_by_rename(&self.definitions.tables)?;
        let mut next = period.moved_to.clone()?;
        for _ in 0..RENAMES_MAX {
            if let Some(mailbox) = self.mailbox_of(&period.id, &next) {
                return Some(mailbox);
            }
            let periods = self.history(&next).periods;
            next = periods.into_iter().rfind(|it| it.id == period.id)?.moved_to?;
        }
        None
    }

    /// Returns the mailbox with this main address, if this person holds it.
    fn mailbox_of(&self, person: &str, address: &str) -> Option<Mailbox> {
        let mailbox = self.own_mailbox(address)?;
        (self.holder(&mailbox)? == person).then_some(mailbox)
    }

    /// Returns the id of the person who gets the mail for an address now.
    pub(crate) fn recipient_id(&self, address: &str) -> Option<String> {
        self.holder(&self.mailbox_for_mail(address)?)
    }

    pub(crate) fn person_of(&self, id: &AccountId) -> Person {
        let history = self.history(&id.address);
        let is_erased = |period: &Period| period.id == NOBODY && period.contains(id.since_ms);
        let person = match history.id_at(id.since_ms) {
            Some(NOBODY) if history.periods.iter().any(is_erased) => return Person::Removed,
            Some(NOBODY) => None,
            Some(person) => self.heir(&history, id).or_else(|| Some(person.to_owned())),
            None if history.periods.is_empty() => self.recipient_id(&id.address),
            None => None,
        };
        person.map_or(Person::Unknown, Person::Known)
    }

    /// Returns the renamed person whose old address has stayed in the tables for a while, and then
    /// became their alias. The mail that it got in between is theirs.
    fn heir(&self, history: &History, id: &AccountId) -> Option<String> {
        let renamed = history.period_ended_by_rename(&self.definitions.tables)?;
        let is_later = renamed.until_ms <= id.since_ms;
        is_later.then(|| self.recipient_id(&id.address)).flatten().filter(|it| *it == renamed.id)
    }

    /// Returns the present main address of a person, unless they have left. `known` is one that they
    /// have had.
    pub(crate) fn present_address(&self, person: &str, known: &str) -> Option<String> {
        let tables = &self.definitions.tables;
        let same = self.mailbox(known).filter(|it| self.holder(it).is_some_and(|id| id == person));
        if same.is_some() || !tables.has(NAMES) {
            return same.map(|mailbox| mailbox.address);
        }
        History::addresses_of(tables, person).find(|it| self.mailbox_of(person, it).is_some())
    }
}
