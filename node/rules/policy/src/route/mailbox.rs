//! Finds the mailbox for which a name or an address stands, whoever holds it at present.
//!
//! The mailbox is one of the addresses on the [`Trail`] of redirections. *Namesakes* are addresses
//! with the same local part in different user domains. They may or may not be the same person.
//!
//! A bare name first gets a domain. Its trail is then searched for the first address in a user
//! domain that is more than an alias, for example because it has a login or a table lists it as a
//! mailbox. That is the person's *main address*, even if their mail is forwarded from there.
//!
//! The *user domains* are those in which our own users have their addresses.
//!
//! For example, on the trail from `a.smith@example.edu` through `anna@example.edu` to
//! `anna@store.example`, the first address is an alias and the last is outside the user domains.
//! The main address is the one in the middle.

use ppsw_mail::{AddrSpec, canonical_user};

use super::{
    address::Address,
    notes::TableKey,
    router::Routes,
    trail::{End, Trail},
};
use crate::accounts::{
    Account, PASSWORDS,
    history::{AccountPresence, History},
};

/// The main address of a person.
#[derive(Clone, Debug)]
pub(crate) struct Mailbox {
    pub(crate) address: String,
    /// The routers accept the address. Otherwise, there is only a login.
    pub(crate) is_routed: bool,
    /// Mail can be delivered to it, and not only redirected.
    pub(crate) is_store: bool,
    /// The table entries that name the mailbox.
    keys: Vec<TableKey>,
}

impl Mailbox {
    /// Creates the mailbox of an address, without its suffix.
    ///
    /// `keys` are the table entries that have matched the address, with or without its suffix, so
    /// the longest shows how much of the local part is the name. For `anna-maria-news`, the key
    /// `anna-maria` wins over `anna`. Without any key, only `+` begins a suffix, since `anna-maria`
    /// may be a name of its own.
    fn new(address: &Address, keys: Vec<TableKey>) -> Self {
        let listed_local =
            keys.iter().map(|it| AddrSpec::new(&it.key).local()).max_by_key(|it| it.len());
        let base_local = address.folded.split('+').next().unwrap_or_default();
        let address =
            format!("{}@{}", canonical_user(listed_local.unwrap_or(base_local)), address.domain);
        Self { address, is_routed: true, is_store: !keys.is_empty(), keys }
    }

    /// Creates the mailbox of somebody who has a password, but gets no mail.
    const fn of_login(address: String) -> Self {
        Self { address, is_routed: false, is_store: false, keys: Vec::new() }
    }

    pub(crate) fn local(&self) -> &str {
        AddrSpec::new(&self.address).local()
    }

    /// Whether a table names it. Other mailboxes exist only because their whole domain does.
    pub(crate) const fn is_listed(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Whether a table names it by its whole address, and not only by its local part.
    pub(super) fn is_listed_with_domain(&self) -> bool {
        self.keys.iter().any(|it| it.key.contains('@'))
    }
}

impl Routes<'_> {
    pub(crate) fn is_user_domain(&self, domain: &str) -> bool {
        self.definitions.options.user_domains().iter().any(|user_domain| user_domain == domain)
    }

    pub(super) fn has_login(&self, name: &str) -> bool {
        self.definitions.tables.get(PASSWORDS, name).is_some()
    }

    /// Returns the addresses with this local part in the user domains, `qualify_domain` first.
    pub(crate) fn namesakes(&self, local: &str) -> Vec<String> {
        let options = &self.definitions.options;
        let mut domains: Vec<&String> = options.user_domains().iter().collect();
        domains.sort_by_key(|domain| **domain != options.qualify_domain);
        domains.into_iter().map(|domain| format!("{local}@{domain}")).collect()
    }

    /// Returns the full address for a name. For a bare name, this is the first namesake that has or
    /// had an owner, else the first that the routers accept, else simply the first. Former owners
    /// count so that the name does not pass to another domain when its owner leaves.
    pub(crate) fn qualified(&self, name: &str) -> String {
        let name = canonical_user(name);
        if name.contains('@') {
            return name;
        }
        let namesakes = self.namesakes(&name);
        if let [only] = namesakes.as_slice() {
            return only.clone();
        }
        if let Some(owned) = namesakes.iter().find(|address| self.has_had_owner(address, &name)) {
            return owned.clone();
        }
        if let Some(routed) = namesakes.iter().find(|address| self.is_routed(address)) {
            return routed.clone();
        }
        namesakes.first().cloned().unwrap_or_default()
    }

    /// Whether an address has a history, or leads to a mailbox with this local part.
    fn has_had_owner(&self, address: &str, local: &str) -> bool {
        !History::of(&self.definitions.tables, address).periods.is_empty()
            || self
                .mailbox_on_trail(&self.trail(address))
                .is_some_and(|mailbox| mailbox.local() == local)
    }

    /// Whether the routers accept an address, as far as that is known without the DNS.
    pub(crate) fn is_routed(&self, address: &str) -> bool {
        !matches!(self.trail(address).end, End::Unknown)
    }

    /// Returns the mailbox of a name or an address.
    pub(crate) fn mailbox(&self, name: &str) -> Option<Mailbox> {
        let address = self.qualified(name);
        let mailbox = self
            .mailbox_on_trail(&self.trail(&address))
            .or_else(|| self.login_only_mailbox(&address))?;
        if mailbox.local().is_empty() || mailbox.local().contains(is_unsafe_in_name) {
            return None;
        }
        Some(mailbox)
    }

    /// Returns the mailbox of an address that is known only from the table of passwords.
    fn login_only_mailbox(&self, address: &str) -> Option<Mailbox> {
        let (local, domain) = AddrSpec::new(address).parts()?;
        if !self.is_user_domain(domain) {
            return None;
        }
        // A bare login such as `anna` belongs to only one of the namesakes, and must not create a
        // mailbox in every user domain.
        let has_login =
            self.has_login(address) || (self.has_login(local) && self.qualified(local) == address);
        if has_login { Some(Mailbox::of_login(address.to_owned())) } else { None }
    }

    /// Returns the mailbox whose main address this is.
    pub(crate) fn own_mailbox(&self, address: &str) -> Option<Mailbox> {
        self.mailbox(address).filter(|it| it.address == address)
    }

    /// Whether the final address `last` is the mailbox `main`, or its address on a mail store.
    pub(crate) fn is_same_mailbox(&self, main: &str, last: &str) -> bool {
        if self.is_user_domain(&AddrSpec::new(last).canonical_domain()) {
            let mailbox = self.mailbox_for_mail(last);
            return base_name(last) == base_name(main)
                || mailbox.is_some_and(|it| it.address == main);
        }
        let hops = self.trail(main).hops;
        hops.iter().any(|hop| base_name(&hop.address.key()) == base_name(last))
    }

    /// Returns the first person on a trail, or else its last address in a user domain.
    fn mailbox_on_trail(&self, trail: &Trail) -> Option<Mailbox> {
        let hops = trail.hops.iter().map(|hop| &hop.address).enumerate();
        let mut user_hops =
            hops.filter(|(_, address)| self.is_user_domain(&address.domain)).peekable();
        while let Some((index, address)) = user_hops.next() {
            let is_last_hop = index + 1 == trail.hops.len();
            if is_last_hop {
                match &trail.end {
                    End::Delivered(keys) => return Some(self.final_mailbox(address, keys)),
                    End::Unknown => return None,
                    End::Redirected(_) => {}
                }
            }

            // This address is redirected, but the alias may be hiding a real mailbox of the same
            // name. To find out, ask how it would be delivered if no router redirected it.
            let mailbox = Mailbox::new(address, self.mailbox_keys_ignoring_aliases(address));
            let next = user_hops.peek().map(|(_, next)| *next);
            if self.is_main_address(address, &mailbox, next, &trail.end) {
                return Some(mailbox);
            }
        }
        None
    }

    /// Whether a redirected address is a person's main address, and not just an alias. `next` is
    /// the following address of the trail that is in a user domain.
    fn is_main_address(
        &self,
        address: &Address,
        mailbox: &Mailbox,
        next: Option<&Address>,
        end: &End,
    ) -> bool {
        // A redirection to a namesake stays with one person, unless the tables tell the two apart.
        if let Some(next) = next
            && is_namesake(next, address, mailbox)
        {
            return self.is_distinct_from_namesake(mailbox, &next.domain);
        }

        match end {
            // The redirection leads nowhere. A broken alias is nobody's address, but a real mailbox
            // keeps its owner even if its mail is sent astray.
            End::Unknown => mailbox.is_store,
            _ if self.is_person(mailbox) => true,
            // An alias for another of our addresses.
            _ if next.is_some() => false,
            // A group is a person only if it keeps a copy under the same name.
            End::Redirected(members) => {
                members.iter().any(|member| is_namesake(member, address, mailbox))
            }
            // The mail ends outside the user domains, so this is the last address that can count.
            End::Delivered(_) => true,
        }
    }

    /// Whether the tables tell a mailbox apart from its namesake in `domain`. They do if they list
    /// it by its whole address, or give each of the two a login.
    fn is_distinct_from_namesake(&self, mailbox: &Mailbox, domain: &str) -> bool {
        if mailbox.is_listed_with_domain() {
            return true;
        }
        let namesake = format!("{}@{domain}", mailbox.local());
        namesake != mailbox.address && self.has_login(&mailbox.address) && self.has_login(&namesake)
    }

    /// Whether a redirected address is more than an alias. An unclaimed record counts, because
    /// versions before 0.4.0 let an alias store choices, and its target may be another person.
    fn is_person(&self, mailbox: &Mailbox) -> bool {
        mailbox.is_store
            || self.has_login(&mailbox.address)
            || self.has_login(mailbox.local())
            || self.has_unclaimed_record(mailbox.local())
    }

    /// Whether choices are stored under a local part, although no address with that local part is
    /// delivered directly or has a history.
    fn has_unclaimed_record(&self, local: &str) -> bool {
        let tables = &self.definitions.tables;
        if !Account::of_record(local).has_record(tables) {
            return false;
        }
        self.namesakes(local).iter().all(|address| {
            let trail = self.trail(address);
            let is_store = trail.hops.len() == 1 && matches!(trail.end, End::Delivered(_));
            !is_store && History::of(tables, address).periods.is_empty()
        })
    }

    /// Whether a mailbox is really an alias that counts as a person only because of its record.
    ///
    /// Versions before 0.4.0 let an alias store choices (see `is_person`). Such an address is
    /// recognised by elimination: it has neither a place for delivery nor a login, and it leads to
    /// another address in a user domain.
    pub(crate) fn is_old_alias(&self, mailbox: &Mailbox) -> bool {
        if mailbox.is_store || self.login_entry(&mailbox.address).is_some() {
            return false;
        }
        let hops = self.trail(&mailbox.address).hops;
        hops.iter().skip(1).any(|hop| self.is_user_domain(&hop.address.domain))
    }

    /// Returns the mailbox of an address that is delivered because of the table entries `keys`.
    ///
    /// If the single entry `anna` delivers both `anna@a.example` and `anna@b.example`, they are one
    /// person, whose main address is the first of these namesakes. An address keeps a mailbox of
    /// its own if no entry names it, if an entry includes its domain, or if it has its own login.
    fn final_mailbox(&self, address: &Address, keys: &[TableKey]) -> Mailbox {
        let mut mailbox = Mailbox { is_store: true, ..Mailbox::new(address, keys.to_vec()) };
        if keys.is_empty() || mailbox.is_listed_with_domain() || self.has_login(&mailbox.address) {
            return mailbox;
        }
        for namesake in self.namesakes(mailbox.local()) {
            if namesake == mailbox.address {
                break;
            }
            if let Some(other) = Address::new(&namesake, "")
                && self.mailbox_keys_ignoring_aliases(&other) == keys
            {
                mailbox.address = namesake;
                break;
            }
        }
        mailbox
    }

    /// Returns the bare name and the addresses in the user domains that stand for a mailbox.
    pub(crate) fn names_of(&self, address: &str) -> Vec<String> {
        let local = AddrSpec::new(address).local();
        let mut names = self.namesakes(local);
        names
            .retain(|it| it == address || self.mailbox(it).is_some_and(|to| to.address == address));
        if names.contains(&self.qualified(local)) {
            names.insert(0, local.to_owned());
        }
        names
    }

    /// Returns the key and the value of a mailbox's entry in `users/passwd`.
    pub(crate) fn login_entry(&self, address: &str) -> Option<(String, &str)> {
        self.names_of(address).into_iter().find_map(|name| {
            let hash = self.definitions.tables.get(PASSWORDS, &name)?;
            Some((name, hash))
        })
    }

    /// Returns whether a person currently has a login, a routed address and a place for delivery.
    pub(crate) fn standing(&self, mailbox: &Mailbox) -> AccountPresence {
        let has_login = self.login_entry(&mailbox.address).is_some();
        AccountPresence { has_login, has_address: mailbox.is_routed, has_mailbox: mailbox.is_store }
    }

    /// Whether the person whom the tables knew as `before` is still here. Losing the password does
    /// not count as leaving while a table lists their mailbox.
    pub(crate) fn still_has(&self, mailbox: &Mailbox, mut before: AccountPresence) -> bool {
        if before.has_mailbox && mailbox.is_listed() {
            before.has_login = false;
        }
        self.knows_as_before(mailbox, before)
    }

    /// Whether the tables know a person in all the ways in which they did. A missing password is
    /// ignored if it may have moved to a login server.
    ///
    /// A login server is Dovecot or saslauthd, which checks the passwords that `users/passwd`
    /// lacks. Clearing `before.has_login` makes the comparison treat the person as if they had
    /// never had an entry there.
    pub(crate) fn knows_as_before(&self, mailbox: &Mailbox, mut before: AccountPresence) -> bool {
        let current = self.standing(mailbox);
        if !current.has_login && self.definitions.options.has_login_server() {
            before.has_login = false;
        }
        current.is_still_present(before)
    }
}

/// Whether a character would turn a user's addresses into patterns, or into other addresses.
fn is_unsafe_in_name(c: char) -> bool {
    c.is_whitespace() || c.is_control() || "*@\"<>,".contains(c)
}

/// Returns the local part of an address in lower case, without its `+` suffix.
fn base_name(address: &str) -> String {
    let local = AddrSpec::new(address).local();
    local.split('+').next().unwrap_or_default().to_lowercase()
}

/// Whether `other` has the local part of an address or of its mailbox.
fn is_namesake(other: &Address, address: &Address, mailbox: &Mailbox) -> bool {
    other.folded == address.folded || other.folded == mailbox.local()
}
