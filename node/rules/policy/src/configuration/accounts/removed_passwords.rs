//! Tells the administrator what the removal of a password ends, and what it leaves.

use std::cell::OnceCell;

use ppsw_base::people::Cause;

use crate::{
    accounts::{Account, PASSWORDS, history::History},
    configuration::{
        Configuration,
        accounts::grants::{Grants, is_token},
    },
};

/// A change that concerns more people names only this many, and counts the others.
const NAMED_MAX: usize = 20;

impl Configuration {
    /// Describes the people who have a mailbox but no password once `after` is active: those who
    /// lose it now, and those whose mail is still forwarded because 0.6.0 has removed it.
    #[must_use]
    pub fn removed_passwords(&self, after: &Self, cause: Cause) -> Vec<String> {
        if after.options().has_login_server() {
            return Vec::new();
        }
        let grants = OnceCell::new();
        let mut notes = Vec::new();
        let mut losers = self.people_who_lose_their_password(after);
        losers.retain(|account| self.routes().would_become_dormant(&account.address, cause));
        for account in losers.iter().take(NAMED_MAX) {
            let grants = grants.get_or_init(|| Grants::new(after.tables(), after.routes()));
            notes.push(self.describe_loss(account, grants));
        }
        if losers.len() > NAMED_MAX {
            let count = losers.len() - NAMED_MAX;
            notes.push(format!("{count} more users keep their mailbox but lose their password"));
        }
        let mut forwardings = self.forwardings_without_a_password(after);
        notes.extend(forwardings.by_ref().take(NAMED_MAX));
        let count = forwardings.count();
        if count > 0 {
            notes.push(format!("{count} more users have no password, but are still forwarded"));
        }
        notes
    }

    fn people_who_lose_their_password(&self, after: &Self) -> Vec<Account> {
        if self.tables().shares(after.tables(), PASSWORDS) {
            return Vec::new();
        }
        let users = self.tables().entries(PASSWORDS).map(|(user, ..)| user);
        let removed = users.filter(|user| after.password_hash(user).is_none());
        let mut accounts = Vec::from_iter(removed.filter_map(|user| self.account(user)));
        accounts.retain(|account| self.stays_without_a_password(account, after));
        accounts.sort_by(|one, other| one.address.cmp(&other.address));
        accounts.dedup();
        accounts
    }

    fn stays_without_a_password(&self, account: &Account, after: &Self) -> bool {
        let address = &account.address;
        let Some(old) = self.routes().own_mailbox(address) else { return false };
        let Some(new) = after.routes().own_mailbox(address) else { return false };
        after.routes().still_has(&new, self.routes().standing(&old))
            && after.routes().login_entry(address).is_none()
    }

    fn describe_loss(&self, account: &Account, grants: &Grants) -> String {
        let name = &account.name;
        let mut text =
            format!("{name} has no password now, and cannot sign on or use application passwords");
        if let Some(target) = self.forwarding_address(account) {
            text += &format!("; their mail is no longer forwarded to {target}");
        }
        let mut rights = grants.held_by(&account.address);
        rights.retain(|grant| !is_token(grant) && self.may_use(name, grant));
        text += "; they keep their mailbox";
        if !rights.is_empty() {
            text += &format!(", and their rights in {}", rights.join(", "));
        }
        text + &format!("; `ppswctl user restore {name}` ends this pause")
    }

    fn forwardings_without_a_password(&self, after: &Self) -> impl Iterator<Item = String> {
        let histories = History::all(self.tables());
        let losers = histories.filter(|(_, history)| !history.lost_passwords.is_empty());
        losers.filter_map(move |(address, _)| {
            let account = self.owner_of(&address).filter(|it| it.address == address)?;
            let target = self.forwarding_address(&account)?;
            let is_forwarded = self.routes().login_entry(&address).is_none()
                && !self.routes().is_dormant(&account)
                && self.stays_without_a_password(&account, after);
            let name = &account.name;
            is_forwarded.then(|| {
                format!(
                    "{name} has no password, but their mail is still forwarded to {target}; run \
                     `ppswctl user remove {name}` if they have left, or else give them the hash `*`"
                )
            })
        })
    }

    fn forwarding_address(&self, account: &Account) -> Option<String> {
        Some(account.record(self.tables())?.forwarding?.address)
    }
}
