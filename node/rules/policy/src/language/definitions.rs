//! The definitions that ACLs, routers and rewriting rules refer to.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use super::{
    domain_answers::DomainAnswers,
    endpoints::Endpoints,
    extensions::Extensions,
    guard::GuardState,
    list::Matcher,
    list::{List, NoFacts, Subject, World},
    options::{OptionLists, Options},
    personality::{Personalities, Personality, Role},
    relayed::RelayList,
    server::Server,
    template::Facts,
};
use crate::{
    accounts::UserPage, configuration::accounts::decoy::Models, return_path::ReturnPaths,
    tables::Tables,
};

/// Tables, personalities, options and named lists of one version.
#[derive(Debug)]
pub(crate) struct Definitions {
    pub(crate) tables: Tables,
    pub(crate) personalities: Arc<Personalities>,
    pub(crate) server: Arc<Server>,
    pub(crate) options: Arc<Options>,
    pub(crate) option_lists: Arc<OptionLists>,
    pub(crate) lists: Arc<[List]>,
    pub(crate) domain_answers: DomainAnswers,
    pub(crate) relay_lists: Arc<[RelayList]>,
    pub(crate) guard: GuardState,
    /// Set before the configuration is used for mail.
    pub(crate) return_paths: OnceLock<ReturnPaths>,
    /// Caches whether the policy is still waiting for its first user.
    pub(crate) awaits_users: OnceLock<bool>,
    /// Caches whether users can log in with SCRAM-SHA-256.
    pub(crate) takes_scram: OnceLock<bool>,
    /// Caches whether anything is stored about users.
    pub(crate) has_records: OnceLock<bool>,
    /// The ACL `local` admits no other client than the node's own machine.
    pub(crate) local_is_private: bool,
    /// Some rule uses the TXT record of a DNS list.
    pub(crate) uses_dns_text: bool,
    /// Caches the models for made-up SCRAM credentials, which hide that a user does not exist. See
    /// [`crate::Configuration::scram_decoy`].
    pub(crate) scram_models: Arc<OnceLock<Models>>,
}

impl Definitions {
    /// Returns a copy with other tables of domains and lists, on which nothing else here depends.
    pub(crate) fn with_tables(&self, tables: Tables) -> Self {
        Self {
            tables,
            personalities: Arc::clone(&self.personalities),
            server: Arc::clone(&self.server),
            options: Arc::clone(&self.options),
            option_lists: Arc::clone(&self.option_lists),
            lists: Arc::clone(&self.lists),
            domain_answers: DomainAnswers::default(),
            relay_lists: Arc::clone(&self.relay_lists),
            guard: self.guard.without_violations(),
            return_paths: self.return_paths.clone(),
            awaits_users: OnceLock::new(),
            takes_scram: self.takes_scram.clone(),
            has_records: OnceLock::new(),
            local_is_private: self.local_is_private,
            uses_dns_text: self.uses_dns_text,
            scram_models: Arc::clone(&self.scram_models),
        }
    }

    /// Whether anything is stored about users. If not, mail need not look for their accounts.
    pub(crate) fn has_records(&self) -> bool {
        let is_of_users = |name: &str| {
            name.starts_with("accounts/") && !crate::accounts::is_of_applications(name)
        };
        *self.has_records.get_or_init(|| self.tables.names().any(is_of_users))
    }

    /// Whether the option `await_users` is set, and no table has a user or an alias yet.
    pub(crate) fn awaits_users(&self) -> bool {
        *self.awaits_users.get_or_init(|| {
            let mut user_tables = self.tables.sizes().filter(|(name, _)| self.lists_users(name));
            !self.options.await_users.is_empty() && user_tables.all(|(_, entries)| entries == 0)
        })
    }

    /// Whether `await_users` covers a table: it names that table, or it is the aliases of a domain.
    pub(crate) fn lists_users(&self, table: &str) -> bool {
        let is_of_aliases = table.starts_with("domains/") && table.ends_with("/aliases");
        is_of_aliases || self.options.await_users.iter().any(|name| name == table)
    }

    /// Returns the personality of a connection.
    pub(crate) fn personality(&self, ends: Endpoints) -> &Personality {
        self.selected_personality(ends).unwrap_or(&self.personalities.local)
    }

    /// Returns the personality that the table `addrparams` or a statement selects for a connection.
    pub(crate) fn selected_personality(&self, ends: Endpoints) -> Option<&Personality> {
        match self.personalities.listed(ends.server.ip()) {
            None if !ends.is_from_program() => {
                self.server.choose(ends, &self.world(&NoFacts(&self.tables)))
            }
            listed => listed,
        }
    }

    /// Iterates over the personalities of the table `addrparams` and of statements.
    pub(crate) fn all_personalities(&self) -> impl Iterator<Item = &Personality> {
        let chosen = self.server.choices.iter().map(|choice| &choice.personality);
        self.personalities.all().chain(chosen)
    }

    /// Whether the choices of users about spam apply to the mail of an ACL.
    pub(crate) fn offers_spam_page(&self, acl: &str) -> bool {
        self.options.user_pages.contains(&UserPage::Spam)
            && self.all_personalities().any(|it| it.acl == acl && it.role == Role::Mx)
    }

    /// Returns the extensions that a client is not offered.
    pub(crate) fn hidden_from(&self, ends: Endpoints) -> Extensions {
        self.server.hidden_from(ends, &self.world(&NoFacts(&self.tables)))
    }

    /// Whether a list contains the subject. Templates in the list get no facts about a session.
    pub(crate) fn holds(&self, list: &List, subject: Subject<'_>) -> bool {
        list.holds(subject, &self.world(&NoFacts(&self.tables)))
    }

    pub(super) fn matches(&self, matcher: &Matcher, subject: Subject<'_>) -> bool {
        matcher.matches(subject, &self.world(&NoFacts(&self.tables)))
    }

    /// Whether a list that grants something contains the client. If the client's name is not
    /// available, the list must contain the client whatever its name is.
    pub(crate) fn grants(&self, list: &List, client: Subject<'_>, lacks_client_name: bool) -> bool {
        if !lacks_client_name {
            return self.holds(list, client);
        }
        list.holds_for_any_name(client, &self.world(&NoFacts(&self.tables))) == Some(true)
    }

    pub(crate) fn domains_in_options(&self) -> impl Iterator<Item = &str> {
        let options = &self.options;
        let named = [
            Some(&options.qualify_domain),
            options.lists_domain.as_ref(),
            options.srs_domain.as_ref(),
            options.applications_domain.as_ref(),
        ];
        named.into_iter().flatten().map(String::as_str)
    }

    /// Whether [`crate::Configuration::hosted_domains`] contains a domain. Every delivery asks this, so
    /// the time must not depend on the number of tables.
    fn is_hosted(&self, domain: &str) -> bool {
        if !domain.contains('.') {
            return false;
        }
        self.domains_in_options().any(|named| named == domain)
            || self.tables.has(&["domains/", domain, "/aliases"].concat())
    }

    /// Whether a domain is hosted, or is in a list that does not match foreign domains too.
    pub(crate) fn knows_domain(&self, domain: &str) -> bool {
        let facts = NoFacts(&self.tables);
        let world = self.world(&facts);
        let is_listed = |list: &List, contains: &dyn Fn(Subject<'_>) -> bool| {
            // The parts of a union are asked anyway. A list that also contains a reserved domain
            // matches too much to say anything.
            !list.is_union_of_named()
                && contains(Subject::Domain(domain))
                && !contains(Subject::Domain("foreign.invalid"))
        };
        let own = &self.option_lists.own_domains;
        let mut named = self.lists.iter().enumerate();
        named.any(|(index, list)| is_listed(list, &|subject| world.is_in_named(index, subject)))
            || is_listed(own, &|subject| own.holds(subject, &world))
            || self.is_hosted(domain)
    }

    /// Returns the address for which a tagged return path stands.
    pub(crate) fn restore(&self, recipient: &str) -> Option<String> {
        self.return_paths.get()?.restore(recipient, self.options.srs_domain.as_deref())
    }

    /// Whether only programs on the node's own machine can send mail through this ACL.
    pub(crate) fn is_for_programs(&self, acl: &str) -> bool {
        self.local_is_private && acl == "local"
    }

    /// Bundles everything that the items of a list may refer to while they are matched.
    pub(crate) fn world<'a>(&'a self, facts: &'a dyn Facts) -> World<'a> {
        World {
            lists: &self.lists,
            tables: &self.tables,
            personalities: &self.personalities,
            facts,
            domain_answers: Some(&self.domain_answers),
        }
    }

    /// Whether the server requests a certificate from this client (`tls_try_verify_hosts`). `name`
    /// is the verified name of the client.
    pub(crate) fn asks_certificate(&self, client: IpAddr, name: Option<&str>) -> bool {
        let list = &self.option_lists.certificate_hosts;
        !list.items.is_empty() && self.holds(list, Subject::Host(client, name, None))
    }
}
