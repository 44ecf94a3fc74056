//! The users of a site and its help desk, as the web pages and SMTP AUTH see them.

use futures::FutureExt as _;
use ppsw_mail::AddrSpec;

use crate::{
    accounts::{
        Account, Application, ApplicationPassword, CONSOLE, HELP_DESK, Record, UserPage,
        secret_hash,
    },
    configuration::{Configuration, simulated::Permissive},
    language::{
        list::{List, Matcher, Subject},
        personality::{LOCAL, Role},
    },
    return_path::TrackedCopy,
    route::{self, MessageContext, Protocol, Verified, router::Action},
};

impl Configuration {
    /// Whether users are offered a page.
    #[must_use]
    pub fn offers(&self, page: UserPage) -> bool {
        match page {
            UserPage::Forwarding => {
                self.routing.routers.iter().any(|it| matches!(it.action, Action::Forwarding))
            }
            page => self.options().user_pages.contains(&page),
        }
    }

    /// Returns the addresses of an account that exist. Somebody without any is no user of this site.
    pub async fn addresses_of(&self, account: &Account) -> Vec<String> {
        let mut addresses = Vec::new();
        let mut names = self.login_names(account);
        names.retain(|name| name.contains('@'));
        // Put the main address first.
        names.sort_by_key(|name| *name != account.address);
        for address in names {
            let context = MessageContext::default();
            let verified = route::verify(self.routes(), &Permissive, &context, &address).await;
            if !matches!(verified, Verified::No(_)) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Whether mail for an address would come back to an account.
    pub async fn leads_to(&self, address: &str, account: &Account) -> bool {
        let context = MessageContext::default();
        route::forwarding::leads_to(self.routes(), &Permissive, &context, address, account).await
    }

    /// Whether an address is that of an account, or an alias that it shares with others.
    pub(crate) fn is_address_of(&self, address: &str, account: &Account) -> bool {
        if let Some(owner) = self.owner_of(address) {
            return owner == *account;
        }
        let context = MessageContext::default();
        // The simulated DNS answers at once.
        let routed = route::route_to_mailboxes(self.routes(), &Permissive, &context, address);
        let targets = routed.now_or_never().unwrap_or_default();
        let originals = targets.iter().filter(|target| target.copy.is_none());
        let mut visited_addresses = originals.flat_map(|it| it.parents.iter().chain([&it.address]));
        visited_addresses.any(|address| AddrSpec::new(address).is_same(&account.address))
    }

    /// Whether `users/passwd` lets an account log in.
    #[must_use]
    pub fn has_password(&self, account: &Account) -> bool {
        self.password_entries(account).iter().any(|hash| !hash.starts_with(['*', '!']))
    }

    /// Returns the hashes in `users/passwd` for all login names of an account.
    fn password_entries(&self, account: &Account) -> Vec<&str> {
        self.login_names(account).iter().filter_map(|name| self.password_hash(name)).collect()
    }

    /// Returns the application passwords that are valid for a login name, if it has an address.
    fn valid_passwords(&self, user: &str) -> Vec<ApplicationPassword> {
        if !self.offers(UserPage::Passwords) || !self.definitions.has_records() {
            return Vec::new();
        }
        let Some(account) = self.account(user) else { return Vec::new() };
        let Some(mut record) = account.record(self.tables()) else { return Vec::new() };
        self.remove_ended_passwords(&account, &mut record);

        // A hash that begins with `!` disables the application passwords too, unlike one with `*`.
        let is_disabled = self.password_entries(&account).iter().any(|hash| hash.starts_with('!'));
        // A password with `needs_entry` is valid only while `users/passwd` lets the user log in.
        let has_entry = self.has_password(&account);
        let mut passwords = record.application_passwords;
        passwords.retain(|password| !is_disabled && (has_entry || !password.needs_entry));
        passwords
    }

    /// Removes the application passwords that became invalid when the main password was lost.
    pub fn remove_ended_passwords(&self, account: &Account, record: &mut Record) {
        let routes = self.routes();
        let passwords = &mut record.application_passwords;
        passwords.retain(|it| !routes.has_ended_with_password(&account.address, &it.grant()));
    }

    /// Returns the application password that a client has sent, if it is one.
    pub async fn application_password(
        &self,
        user: &str,
        secret: &[u8],
    ) -> Option<ApplicationPassword> {
        let hash = secret_hash(secret);
        let found = self.valid_passwords(user).into_iter().find(|it| it.hash == hash)?;
        let addresses = self.addresses_of(&self.account(user)?).await;
        if addresses.is_empty() { None } else { Some(found) }
    }

    /// Whether an application password has neither been revoked nor become invalid.
    #[must_use]
    pub fn is_valid_password(&self, user: &str, password: &ApplicationPassword) -> bool {
        if password.application.is_some() {
            // After any change, the application has to log in again, and gets its new limits.
            return Application::find(self.tables(), user).as_ref() == Some(password);
        }
        self.valid_passwords(user).iter().any(|it| it.hash == password.hash)
    }

    /// Returns the password of an application, if a client has sent its name and its key.
    #[must_use]
    pub fn application_with_key(&self, name: &str, key: &[u8]) -> Option<ApplicationPassword> {
        Application::find(self.tables(), name).filter(|it| it.hash == secret_hash(key))
    }

    /// Whether the policy has an `applications` router.
    #[must_use]
    pub fn takes_late_reports(&self) -> bool {
        self.routing.transports.iter().any(|transport| transport.protocol == Protocol::Application)
    }

    /// Returns the token for one copy of an application's message, and the domain that takes reports
    /// about it. Without a router for them, the copy must keep its own return path.
    #[must_use]
    pub fn tracking_token(&self, copy: &TrackedCopy) -> Option<(String, &str)> {
        let domain = self.options().applications_domain.as_deref();
        let domain = domain.filter(|_| self.takes_late_reports())?;
        Some((self.definitions.return_paths.get()?.track(copy)?, domain))
    }

    /// Reverses [`Self::tracking_token`]. Returns `None` if this cluster has not made the token.
    #[must_use]
    pub fn tracked_copy(&self, token: &str) -> Option<TrackedCopy> {
        self.definitions.return_paths.get()?.tracked_copy(token)
    }

    /// Whether this node has the secrets that verify tokens. It lacks them just after its start.
    #[must_use]
    pub fn can_verify_tokens(&self) -> bool {
        self.definitions.return_paths.get().is_some_and(|paths| paths.has_secrets())
    }

    /// Whether the spam page can offer protection against forged bounces.
    #[must_use]
    pub fn can_tag(&self, address: &str) -> bool {
        let domain = Subject::Domain(AddrSpec::new(address).domain());
        self.definitions.holds(&self.definitions.option_lists.own_domains, domain)
    }

    /// Returns the ACLs that serve only the site's own hosts and users.
    #[must_use]
    pub fn inside_acls(&self) -> Vec<String> {
        let all = self.definitions.all_personalities();
        let inside = all.filter(|it| self.options().is_for_own_hosts(it)).map(|it| &*it.acl);
        let mut names: Vec<String> = inside.map(str::to_owned).collect();
        if self.definitions.is_for_programs(LOCAL) {
            names.push(LOCAL.to_owned());
        }

        // The log has only the name of the ACL, which may serve strangers too.
        names.retain(|name| {
            let mut sharing_acl = self.definitions.all_personalities().filter(|it| it.acl == *name);
            self.definitions.is_for_programs(name)
                || sharing_acl.all(|it| self.options().is_for_own_hosts(it) && it.role != Role::Mx)
        });
        names.sort_unstable();
        names.dedup();
        names
    }

    #[must_use]
    pub fn is_help_desk(&self, user: &str) -> bool {
        self.is_appointed(user, HELP_DESK)
    }

    #[must_use]
    pub fn may_use_console(&self, user: &str) -> bool {
        self.is_appointed(user, CONSOLE)
    }

    /// Whether a table of staff names a user, and does not mean an earlier owner of their name.
    fn is_appointed(&self, user: &str, table: &str) -> bool {
        let names = self.account(user).map(|account| self.login_names(&account));
        let mut names = names.iter().flatten().map(String::as_str).chain([user]);
        names.any(|name| self.tables().get(table, name).is_some()) && self.may_use(user, table)
    }

    /// Whether any web page searches the mail log.
    #[must_use]
    pub fn has_mail_search(&self) -> bool {
        let has_staff = [HELP_DESK, CONSOLE].iter().any(|table| self.tables().len(table) > 0);
        self.offers(UserPage::Mail) || has_staff
    }

    /// Whether the policy has a `lists` router.
    #[must_use]
    pub fn has_lists(&self) -> bool {
        self.routing.transports.iter().any(|transport| transport.protocol == Protocol::List)
    }

    /// Returns the patterns of the domains that the help desk may create.
    #[must_use]
    pub fn creatable_patterns(&self) -> Vec<String> {
        let items = self.definitions.lists.iter().flat_map(|list| &list.items);
        let patterns = items.filter_map(|item| match &item.matcher {
            Matcher::Created(glob) => Some(glob.example("*")),
            _ => None,
        });
        patterns.collect()
    }

    /// Whether a list would take a domain once the help desk has created it, and does not have it yet.
    #[must_use]
    pub fn is_creatable(&self, domain: &str) -> bool {
        let mut lists = self
            .definitions
            .lists
            .iter()
            .filter(|list| admits_once_created(list, domain))
            .peekable();
        let mut personalities = self.definitions.all_personalities();
        lists.peek().is_some()
            && personalities.all(|personality| !personality.name.eq_ignore_ascii_case(domain))
            && lists.all(|list| !self.definitions.holds(list, Subject::Domain(domain)))
    }
}

fn admits_once_created(list: &List, domain: &str) -> bool {
    list.items.iter().any(|item| match &item.matcher {
        Matcher::Created(pattern) => pattern.matches_domain(domain),
        _ => false,
    })
}

#[cfg(test)]
#[path = "account_tests.rs"]
mod tests;
