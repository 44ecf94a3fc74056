//! Says whose mail a message is: at its reception, and later by what it has recorded.

use std::cmp::Reverse;

use ppsw_base::{AccountId, Owner};
use ppsw_mail::{AddrSpec, canonical_user};

use super::Configuration;
use crate::{
    accounts::{Account, history::History},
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

    /// The same for a login. See [`Self::account`] for the names that open an account.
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

    /// Returns the present accounts that get the mail of an address, or have had it as their own.
    #[must_use]
    pub fn accounts_behind(&self, address: &str) -> Vec<Account> {
        let periods = self.routes().history(address).periods.into_iter();
        let ids =
            periods.map(|it| AccountId { address: address.to_owned(), since_ms: it.since_ms });
        ids.filter_map(|id| self.account_with_id(&id)).chain(self.owner_of(address)).collect()
    }

    /// Returns the addresses that people have given up by leaving, the latest first.
    #[must_use]
    pub fn addresses_of_leavers(&self) -> Vec<String> {
        let mut departures = Vec::new();
        for (address, history) in History::all(self.tables()) {
            let ended = history.periods.iter().filter(|it| it.moved_to.is_none());
            let latest = ended.map(|period| period.until_ms).max().filter(|ms| *ms > 0);
            departures.extend(latest.map(|until_ms| (Reverse(until_ms), address)));
        }
        departures.sort();
        departures.into_iter().map(|(_, address)| address).collect()
    }

    /// Whether a delivery to the address `last` has reached the mailbox with this main address.
    #[must_use]
    pub fn is_same_mailbox(&self, main: &str, last: &str) -> bool {
        self.routes().is_same_mailbox(main, last)
    }
}
