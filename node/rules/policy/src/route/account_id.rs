//! Makes the account ids that messages carry, and finds the people for whom they stand.
//!
//! An address can pass from one person to another. An [`AccountId`] therefore pairs it with a time,
//! and the [`History`] of the address tells who held it then.
//!
//! A history consists of [`Period`]s, each with the id of the person who held the address. The
//! table [`NAMES`] stores all histories. Erasing a person replaces their id by [`NOBODY`].

use ppsw_base::{AccountId, Owner};

use super::{mailbox::Mailbox, router::Routes};
use crate::accounts::history::{History, NAMES, NOBODY, Period};

/// Successive renames that are followed from a former address.
const RENAMES_MAX: usize = 8;

/// The person for whom an account id stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Person {
    /// The id of the person (see [`crate::accounts::Account::id`]), who may have left since.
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

    /// Returns the current owner of a mailbox, which is nobody if its holder has left.
    pub(crate) fn owner_at(&self, mailbox: Mailbox) -> Owner {
        let history = self.history(&mailbox.address);
        if !history.periods.is_empty() && self.holder(&mailbox).is_none() {
            return Owner::Nobody;
        }
        Owner::Account(AccountId { address: mailbox.address, since_ms: history.held_since() })
    }

    /// Returns the mailbox whose holder gets the mail for an address. If we accept a whole domain
    /// without listing its users, no table says that a former address is now an alias. In that
    /// case, this follows the renames in the history.
    pub(crate) fn mailbox_for_mail(&self, address: &str) -> Option<Mailbox> {
        let mailbox = self.mailbox(address)?;
        if mailbox.is_listed() || !mailbox.is_store {
            return Some(mailbox);
        }
        Some(self.mailbox_after_rename(&mailbox.address).unwrap_or(mailbox))
    }

    /// Returns the present mailbox of the person who has given up an address.
    fn mailbox_after_rename(&self, address: &str) -> Option<Mailbox> {
        let history = self.history(address);
        let period = history.period_ended_by_rename(&self.definitions.tables)?;
        let mut next_address = period.moved_to.clone()?;
        for _ in 0..RENAMES_MAX {
            if let Some(mailbox) = self.mailbox_if_held_by(&period.id, &next_address) {
                return Some(mailbox);
            }
            let periods = self.history(&next_address).periods;
            next_address = periods.into_iter().rfind(|it| it.id == period.id)?.moved_to?;
        }
        None
    }

    /// Returns the mailbox with this main address, if this person holds it.
    fn mailbox_if_held_by(&self, person: &str, address: &str) -> Option<Mailbox> {
        let mailbox = self.own_mailbox(address)?;
        if self.holder(&mailbox)? == person { Some(mailbox) } else { None }
    }

    /// Returns the id of the person who gets the mail for an address now.
    pub(crate) fn recipient_id(&self, address: &str) -> Option<String> {
        self.holder(&self.mailbox_for_mail(address)?)
    }

    /// Returns the person who held the address of an account id at the time in that id.
    pub(crate) fn person_of(&self, id: &AccountId) -> Person {
        let history = self.history(&id.address);
        let person = match history.id_at(id.since_ms) {
            Some(NOBODY) if is_erased_at(&history.periods, id.since_ms) => return Person::Removed,
            Some(NOBODY) => None,
            Some(person) => self.renamed_owner(&history, id).or_else(|| Some(person.to_owned())),
            None if history.periods.is_empty() => self.recipient_id(&id.address),
            None => None,
        };
        person.map_or(Person::Unknown, Person::Known)
    }

    /// Handles an account id that dates from after a rename, while the old address was still in the
    /// tables. Returns the renamed person if that address now leads to them, since the mail that it
    /// got in between is theirs.
    fn renamed_owner(&self, history: &History, id: &AccountId) -> Option<String> {
        let renamed = history.period_ended_by_rename(&self.definitions.tables)?;
        if id.since_ms < renamed.until_ms {
            return None;
        }
        self.recipient_id(&id.address).filter(|person| *person == renamed.id)
    }

    /// Returns the present main address of a person, unless they have left. `known_address` is one
    /// that they have had, and is tried first.
    pub(crate) fn present_address(&self, person: &str, known_address: &str) -> Option<String> {
        let tables = &self.definitions.tables;
        if let Some(mailbox) = self.mailbox(known_address)
            && self.holder(&mailbox).is_some_and(|holder| holder == person)
        {
            return Some(mailbox.address);
        }
        if !tables.has(NAMES) {
            return None;
        }
        History::addresses_of(tables, person)
            .find(|it| self.mailbox_if_held_by(person, it).is_some())
    }
}

/// Whether the person who held an address at this time has been erased from its history.
fn is_erased_at(periods: &[Period], at_ms: u64) -> bool {
    periods.iter().any(|period| period.id == NOBODY && period.contains(at_ms))
}
