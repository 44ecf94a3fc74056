//! Turns logins and addresses into accounts.
//!
//! A person is identified by an id that survives renames. The [`History`] of an address records who
//! has held it in which period.
//!
//! A name is resolved in two steps: the routers lead to its [`Mailbox`], and the last period in the
//! history of that mailbox names its *holder*. Most mailboxes have no history, and then the id is
//! derived from the address. The table [`NAMES`] has all histories, so without it nobody has left.

use ppsw_base::people::Cause;
use ppsw_mail::AddrSpec;

use super::{mailbox::Mailbox, router::Routes};
use crate::{
    accounts::{
        Account, Record,
        history::{History, LostPassword, NAMES, password_digest},
    },
    tables::local_part::split_suffix,
};

impl Routes<'_> {
    pub(crate) fn history(&self, address: &str) -> History {
        History::of(&self.definitions.tables, address)
    }

    /// Returns the account that gets the mail for an address or a bare name.
    pub(crate) fn owner_of(&self, name: &str) -> Option<Account> {
        let mailbox = self.mailbox(name)?;
        let id = self.holder(&mailbox)?;
        let name = match self.login_entry(&mailbox.address) {
            Some((name, _)) => name,
            None if mailbox.is_listed_with_domain() => mailbox.address.clone(),
            None => self.names_of(&mailbox.address).into_iter().next()?,
        };
        Some(Account { address: mailbox.address, name, id })
    }

    /// Returns the stored choices of an address's owner, without building their whole account.
    pub(crate) fn record_at(&self, name: &str) -> Option<Record> {
        if !self.definitions.has_records() {
            return None;
        }
        let id = self.recipient_id(name)?;
        Account::of_record(&id).record(&self.definitions.tables)
    }

    /// Returns the id of the person who holds a mailbox, unless they have left.
    pub(crate) fn holder(&self, mailbox: &Mailbox) -> Option<String> {
        let Some(last_period) = self.history(&mailbox.address).periods.pop() else {
            return Some(self.first_id(mailbox));
        };
        // Version 0.5.0 recorded a departure for each lost password. `still_has` overlooks a lost
        // password if the mailbox is listed, so an ended period gets the stricter test. Otherwise,
        // an upgrade would revive that person's credentials.
        let has_ended = last_period.until_ms != 0;
        let is_present = if has_ended {
            self.knows_as_before(mailbox, last_period.presence)
        } else {
            self.still_has(mailbox, last_period.presence)
        };
        if !is_present || last_period.is_pending || last_period.id.is_empty() {
            return None;
        }
        Some(last_period.id)
    }

    /// Returns the id of a mailbox without a history. Unless that is ambiguous, it is the local
    /// part, under which older versions look for the record.
    pub(crate) fn first_id(&self, mailbox: &Mailbox) -> String {
        let local = mailbox.local();
        let needs_domain =
            self.namesakes(local).iter().any(|other| self.competes_for_id(other, mailbox))
                || Account::of_record(&mailbox.address).has_record(&self.definitions.tables);
        if needs_domain { mailbox.address.clone() } else { local.to_owned() }
    }

    /// Whether `other`, an address with the local part of `mailbox`, could have that as its id too.
    fn competes_for_id(&self, other: &str, mailbox: &Mailbox) -> bool {
        if other == mailbox.address {
            return false;
        }
        self.history(other).periods.iter().any(|period| period.id == mailbox.local())
            || self.own_mailbox(other).is_some_and(|rival| rival.is_store || !mailbox.is_store)
    }

    /// Whether the last recorded holder of an address is somebody other than `account`.
    fn was_held_by_other(&self, address: &str, account: &Account) -> bool {
        self.history(address).periods.last().is_some_and(|last| last.id != account.id)
    }

    /// Returns the account of which this is a name. Getting its mail is not enough: a suffix, a
    /// catch-all and the address of a predecessor name nobody.
    pub(crate) fn person_named(&self, name: &str) -> Option<Account> {
        let account = self.owner_of(name)?;
        let address = self.qualified(name);
        if self.was_held_by_other(&address, &account) {
            return None;
        }
        if self.leads_by_name_to(&address, &account) { Some(account) } else { None }
    }

    /// Whether each redirection from `address` to the main address of `account` keeps the local
    /// part or is an exact alias, and none of these addresses was last held by somebody else.
    fn leads_by_name_to(&self, address: &str, account: &Account) -> bool {
        let account_local = AddrSpec::new(&account.address).local();
        let hops = self.trail(address).hops;
        for (index, hop) in hops.iter().enumerate() {
            let key = hop.address.key();
            if key == account.address {
                break;
            }
            let next = hops.get(index + 1).map_or(account_local, |next| &next.address.folded);
            // The managers of other domains cannot give a person further names.
            let is_alias = hop.is_named && self.is_user_domain(&hop.address.domain);
            if self.was_held_by_other(&key, account) || (next != hop.address.folded && !is_alias) {
                return false;
            }
        }
        true
    }

    /// Whether a name was that of a person, and is nobody's now.
    pub(crate) fn has_left(&self, name: &str) -> bool {
        if !self.definitions.tables.has(NAMES) {
            return false;
        }
        let address = self.qualified(name);
        let local = AddrSpec::new(&address).local();
        let hops = self.trail(&address).hops;
        let namesake_hops = hops.iter().filter(|hop| hop.address.folded == local);
        let mut addresses = namesake_hops.map(|hop| hop.address.key()).chain([address.clone()]);
        addresses.any(|address| !self.history(&address).periods.is_empty())
            && self.person_named(name).is_none()
    }

    /// Returns the address of the leaver to whom an alias has led, whether it still exists or not.
    pub(crate) fn leaver_behind(&self, alias: &str) -> Option<String> {
        let tables = &self.definitions.tables;
        if !tables.has(NAMES) || self.owner_of(alias).is_some() {
            return None;
        }
        let alias = self.qualified(alias);
        let last_handover = self.history(&alias).handovers.pop().filter(|it| !it.id.is_empty());
        let former_addresses =
            last_handover.iter().flat_map(|it| History::addresses_of(tables, &it.id));
        let targets = self.trail(&alias).hops.into_iter().map(|hop| hop.address.key());
        targets.chain(former_addresses).find(|address| self.has_left(address))
    }

    /// Whether a user may use a grant (a permission) that names them. They may not if they have
    /// left, if it was meant for another holder of the address, or if it ended with a password.
    pub(crate) fn may_use(&self, user: &str, grant: &str) -> bool {
        if !self.definitions.tables.has(NAMES) {
            return true;
        }
        let Some(mailbox) = self.mailbox(user) else { return !self.has_left(user) };
        let period = self.history(&mailbox.address).periods.pop();
        if self.has_left(user) {
            return false;
        }
        let is_void = period.is_some_and(|it| it.void_grants.iter().any(|void| void == grant));
        !is_void && !self.has_ended_with_password(&mailbox.address, grant)
    }

    /// Whether a credential of the owner of a main address belongs to a password that they have lost.
    pub(crate) fn has_ended_with_password(&self, address: &str, credential: &str) -> bool {
        let passwords = self.lost_passwords(address);
        passwords.iter().flat_map(|lost| &lost.credentials).any(|it| it == credential)
    }

    /// Whether a person's password was removed, and they have not been given another.
    pub(crate) fn is_dormant(&self, account: &Account) -> bool {
        let losses = self.history(&account.address).lost_passwords;
        losses.iter().any(|lost| lost.is_awaited_by(&account.id))
            && self.login_entry(&account.address).is_none()
            && !self.definitions.options.has_login_server()
    }

    /// Whether the holder of a main address becomes dormant if a change takes their password away.
    /// A rollback only brings back a pause that the change before it has ended.
    pub(crate) fn would_become_dormant(&self, address: &str, cause: Cause) -> bool {
        !matches!(cause, Cause::Rollback { .. })
            || self.history(address).lost_passwords.iter().any(|lost| lost.dormant_id.is_some())
    }

    /// Returns the passwords that a main address has lost, except one that is now in use again.
    pub(crate) fn lost_passwords(&self, address: &str) -> Vec<LostPassword> {
        let mut passwords = self.history(address).lost_passwords;
        if !passwords.is_empty()
            && let Some((_, hash)) = self.login_entry(address)
        {
            let current_digest = password_digest(hash);
            passwords.retain(|lost| lost.digest != current_digest);
        }
        passwords
    }

    /// Returns the id of the person who got the mail for an address at a time.
    pub(crate) fn id_at(&self, address: &str, at_ms: u64) -> Option<String> {
        let mailbox = self.mailbox(address);
        let main = mailbox.as_ref().map(|it| it.address.as_str());
        if let Some(id) = self.id_on_path_at(address, main, at_ms) {
            return Some(id);
        }

        // Otherwise the mailbox decides. If it was vacant then, its previous holder counts.
        let history = self.history(main?);
        if let Some(id) = history.id_at(at_ms) {
            return Some(id.to_owned());
        }
        let earlier = history.periods.iter().rfind(|period| period.since_ms <= at_ms);
        if let Some(period) = earlier {
            return Some(period.id.clone());
        }
        if history.periods.is_empty() { self.holder(&mailbox?) } else { None }
    }

    /// Returns whoever held, at a time, an address on the way to the present mailbox `main`.
    fn id_on_path_at(&self, address: &str, main: Option<&str>, at_ms: u64) -> Option<String> {
        let delimiters = self.definitions.options.delimiters();
        for hop in self.trail(address).hops {
            // Try each address in full and then, unless it is an exact alias, without its suffix.
            let full = AddrSpec::new(&hop.address.key()).key();
            let without_suffix = match split_suffix(&hop.address.folded, delimiters) {
                Some((base, _)) if !hop.is_named => Some(format!("{base}@{}", hop.address.domain)),
                _ => None,
            };
            for form in std::iter::once(full).chain(without_suffix) {
                if Some(form.as_str()) == main {
                    return None;
                }
                if let Some(id) = self.history(&form).id_at(at_ms) {
                    return Some(id.to_owned());
                }
            }
        }
        None
    }

    /// Whether the target of a forwarding has left, even if somebody else gets their mail now.
    /// `deputy` is the id of the person for whom the forwarding was meant ([`Record::deputy`]).
    pub(super) fn has_lost_deputy(&self, target: &str, deputy: Option<&str>) -> bool {
        if !self.is_routed(target) {
            return true;
        }
        if !self.definitions.tables.has(NAMES) {
            return false;
        }
        // A forwarding that has recorded no deputy means the first owner of the address.
        let intended_id = deputy.map(str::to_owned).or_else(|| self.id_at(target, 0));
        self.mailbox(target).is_some_and(|mailbox| self.holder(&mailbox) != intended_id)
    }
}
