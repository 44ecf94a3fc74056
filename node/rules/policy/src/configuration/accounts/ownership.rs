//! Finds the people to whom a message belongs. Their account ids are recorded when it arrives, so
//! that the message stays theirs even if the addresses change hands.

use ppsw_base::{AccountId, Owner};
use ppsw_mail::{AddrSpec, canonical_user};

use crate::{
    accounts::{Account, PageAccess},
    configuration::Configuration,
    route::account_id::Person,
};

impl Configuration {
    /// Returns the owner of an address, for a message that is accepted or refused now.
    #[must_use]
    pub fn owner(&self, address: &str) -> Owner {
        if address.is_empty() {
            return Owner::Nobody;
        }
        self.routes().recorded_owner(address)
    }

    /// Whether a table or a login shows that a mailbox exists. If a whole domain is routed to a store,
    /// even a guessed address has an owner.
    #[must_use]
    pub fn knows_mailbox(&self, address: &str) -> bool {
        let routes = self.routes();
        let mailbox = routes.mailbox(address);
        mailbox.is_some_and(|it| it.is_listed() || routes.login_entry(&it.address).is_some())
    }

    /// Like [`Self::owner`], for a login. See [`Self::account`] for the names that open an account.
    #[must_use]
    pub fn owner_of_login(&self, user: &str) -> Owner {
        let routes = self.routes();
        let user = canonical_user(user);
        let mailbox = routes.mailbox(&user).filter(|it| it.local() == AddrSpec::new(&user).local());
        mailbox.map_or(Owner::Nobody, |mailbox| routes.owner_at(mailbox))
    }

    /// Whether an address in a message is that of an account. Without a recorded owner, the history
    /// of the address decides.
    #[must_use]
    pub fn is_owner(&self, account: &Account, owner: &Owner, address: &str, at_ms: u64) -> bool {
        match owner {
            Owner::Account(id) => self.routes().person_of(id) == Person::Known(account.id.clone()),
            Owner::Nobody => false,
            Owner::Unrecorded | Owner::Redirected => self.owned_at(account, address, at_ms),
        }
    }

    /// Returns the account for which an id stands, unless the person has left.
    #[must_use]
    pub fn account_with_id(&self, id: &AccountId) -> Option<Account> {
        let routes = self.routes();
        let Person::Known(person) = routes.person_of(id) else { return None };
        routes.owner_of(&routes.present_address(&person, &id.address)?)
    }

    /// Returns the addresses that a person has had, which include those in all their account ids.
    #[must_use]
    pub fn main_addresses(&self, account: &Account) -> Vec<String> {
        let mut addresses = self.former_addresses(account);
        addresses.push(account.address.clone());
        addresses
    }

    /// Returns the present accounts that get the mail of an address, or have had it as their own.
    #[must_use]
    pub fn accounts_behind(&self, address: &str) -> Vec<Account> {
        let ends = self.routes().history(address).periods.into_iter().map(|it| it.until_ms);
        // An address and a time identify its owner at that time. A period that has not ended has an
        // `until_ms` of 0, and is skipped here.
        let last_moments = ends.filter_map(|until_ms| until_ms.checked_sub(1));
        let ids = last_moments.map(|since_ms| AccountId { address: address.to_owned(), since_ms });
        ids.filter_map(|id| self.account_with_id(&id)).chain(self.owner_of(address)).collect()
    }

    /// Says whether the owner of an account can open their quarantine. `has_sign_on` is set if the
    /// web pages offer single sign-on.
    #[must_use]
    pub fn access_to_pages(&self, account: &Account, has_sign_on: bool) -> PageAccess {
        if !self.offers_quarantine() {
            return PageAccess::None;
        }
        if account.has_record(self.tables()) || self.has_password(account) {
            return PageAccess::Known;
        }
        let has_directory = has_sign_on || self.options().has_login_server();
        match self.routes().own_mailbox(&account.address).filter(|_| has_directory) {
            Some(mailbox) if mailbox.is_listed() => PageAccess::Known,
            Some(mailbox) if mailbox.is_store => PageAccess::Possible,
            _ => PageAccess::None,
        }
    }

    /// Whether an address has had more than one owner, or has lost its only one.
    #[must_use]
    pub fn has_past_owner(&self, address: &str) -> bool {
        self.routes().history(address).periods.iter().any(|period| period.until_ms > 0)
    }

    /// Whether a delivery to the address `last` has reached the mailbox with this main address.
    #[must_use]
    pub fn is_same_mailbox(&self, main: &str, last: &str) -> bool {
        self.routes().is_same_mailbox(main, last)
    }
}
