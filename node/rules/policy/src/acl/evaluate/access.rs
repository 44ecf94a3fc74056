//! Finds the actions of `check` rules in access tables.
//!
//! A rule names a kind of [`Key`], which expands to the texts to look up, such as the client's name
//! and then its address. The first entry found supplies the action, which `actions.rs` carries out.
//! A verdict of `None` means that the rule has not decided, so the next one runs.

use std::net::IpAddr;

use ppsw_mail::AddrSpec;

use super::Evaluation;
use crate::{
    acl::{
        access::{
            action::{Action, LIST_SEPARATORS, Refusal},
            restriction::EnvelopeRole,
            source::{Key, SenderLoginCheck, Source},
        },
        decision::{Stage, Verdict},
        rule::Rule,
        tolerance::Tolerance,
    },
    dns::DnsError,
    language::{
        filled::{Filled, Origin, Span},
        list::domain_literal,
        listing::has_route,
        template::entry,
    },
    limits,
    tables::{Hit, Search, Tables, line::folded},
};

/// Stands for the name of a client that has none.
pub(super) const UNKNOWN: &str = "unknown";

/// The texts to search for, in order.
#[derive(Default)]
struct Keys {
    texts: Vec<String>,
    /// The DNS has failed to give the real ones.
    are_unknown: bool,
}

impl From<Vec<String>> for Keys {
    fn from(texts: Vec<String>) -> Self {
        Self { texts, are_unknown: false }
    }
}

/// Returns the entry for the first key that has one. `lacks_client_name` is set if the keys
/// describe a client whose host name the DNS has failed to give.
fn find_entry<'t>(
    tables: &'t Tables,
    search: &'t Search,
    keys: &[String],
    lacks_client_name: bool,
) -> Option<Hit<'t>> {
    for key in keys {
        let Some(hit) = tables.search(search, key) else { continue };
        // An entry for clients without a name must not admit one whose name was not checked.
        if lacks_client_name
            && key == UNKNOWN
            && matches!(Action::parse(expanded_value(&hit, Key::Client).span()), Ok(Action::Permit))
        {
            continue;
        }
        return Some(hit);
    }
    None
}

/// Whether a user is in a list of logins. Text that a pattern has captured counts as one login,
/// even if it contains separators.
fn is_among_owners(user: &str, owners: Span<'_>) -> bool {
    owners.split(&LIST_SEPARATORS).any(|owner| folded(owner.shown()) == folded(user))
}

/// Returns the value of an entry, with the captures of its pattern filled in. `key` determines
/// whether they are treated as parts of a mail address.
fn expanded_value(hit: &Hit<'_>, key: Key) -> Filled {
    let looked_up_text = match key {
        _ if hit.found.captures.is_empty() => Filled::default(),
        // Even a recipient counts as `OTHER`: it is checked for routes in its local part, but an
        // address that a rule builds from its captures is not.
        Key::Address(_) | Key::Login => Filled::of_address(&hit.key, Origin::OTHER),
        Key::Client | Key::ReverseClient | Key::Helo | Key::Mx(_) => Filled::of_value(&hit.key),
    };
    entry(hit, looked_up_text.span())
}

impl Evaluation<'_> {
    /// Returns the verdict of a `check` rule whose conditions hold.
    pub(super) async fn evaluate_check_rule(&mut self, rule: &Rule) -> Option<Verdict> {
        let check = rule.check.as_deref()?;
        if check.accepts_names && self.lacks_client_name() {
            self.assume_no_name();
        }

        // `warn-only` also covers the rules of any ACL that the action calls.
        let outer_warns_only = self.check_state.warns_only;
        self.check_state.warns_only |= check.warns_only;
        let verdict = match &check.source {
            Source::Table(key, search) => self.look_up_access_table(rule, *key, search).await,
            Source::SenderLogins(search, mismatch) => {
                self.check_sender_login(rule, search, *mismatch)
            }
            Source::Content(tables) => self.content_checks(rule, tables).await,
            Source::MilterFields(search) => self.milter_header_checks(rule, search).await,
            Source::Service(service) => match self.ask_service(service).await {
                Some(action) => {
                    self.apply_action(rule, action.as_str().into(), self.key_of_stage()).await
                }
                None => None,
            },
            Source::Action(action) => {
                self.apply_action(rule, Span::from(&**action), self.key_of_stage()).await
            }
        };
        self.check_state.warns_only = outer_warns_only;
        verdict
    }

    /// Returns the fact that a reply names if no table has been searched for one.
    fn key_of_stage(&self) -> Key {
        match self.stage {
            Stage::Rcpt => Key::Address(EnvelopeRole::Recipient),
            Stage::Mail | Stage::Predata | Stage::Data => Key::Address(EnvelopeRole::Sender),
            Stage::Helo => Key::Helo,
            _ => Key::Client,
        }
    }

    /// Searches the access tables of a rule, and carries out the action that is found.
    async fn look_up_access_table(
        &mut self,
        rule: &Rule,
        key: Key,
        search: &Search,
    ) -> Option<Verdict> {
        // An offline evaluation may not know the key, and then guesses the action.
        if let Some(action) = self.guessed_action(rule, key, search) {
            return self.apply_action(rule, action.as_str().into(), key).await;
        }

        let Keys { texts: keys, are_unknown } = self.lookup_keys(key).await;
        let tables = &self.acls.definitions.tables;
        let lacks_client_name = key == Key::Client && self.lacks_client_name();
        let (hit, mut misses) =
            tables.watch(|| find_entry(tables, search, &keys, lacks_client_name));
        // An entry for a domain usually refuses the recipients that the table does not name. For
        // other keys, an exception is too rare to make every blocked sender wait for the source.
        if let Some(hit) = hit.as_ref().filter(|_| key != Key::Address(EnvelopeRole::Recipient)) {
            misses.cover(|table| table == hit.table);
            misses = misses.only_unknown();
        }
        misses.pass_on();
        let Some(hit) = hit else {
            self.explain_effect(|| format!("no entry for {}", keys.join(" or ")));
            if are_unknown && matches!(key, Key::Mx(_)) {
                return Box::pin(self.defer_for_mail_hosts()).await;
            }
            return None;
        };
        let table = hit.table;
        let found = &hit.found;
        if lacks_client_name && found.key == UNKNOWN {
            // With its name, the client would not have matched, so no refusal may be permanent.
            self.assume_no_name();
        }
        if are_unknown && key == Key::ReverseClient && hit.key == UNKNOWN {
            self.forbid_refusal("Your host name cannot be looked up now, please try later");
        }
        self.explain_effect(|| {
            format!("{table}, line {}: {} {}", found.line, found.key, found.value)
        });

        let action = expanded_value(&hit, key);
        match self.apply_action(rule, action.span(), key).await {
            Some(Verdict::Accept) if !key.may_permit() => {
                let why = format!("{table}, line {} must not accept", found.line);
                Some(self.defer_as_misconfigured(&why))
            }
            // An entry that accepts `domain` must not allow relaying to `user%elsewhere@domain`.
            Some(Verdict::Accept)
                if key == Key::Address(EnvelopeRole::Recipient)
                    && keys.iter().any(|to| has_route(to)) =>
            {
                None
            }
            verdict => verdict,
        }
    }

    /// Keeps mail from passing a table of mail hosts while the DNS does not name them. The site's
    /// own clients are exempt, because they often cannot retry.
    async fn defer_for_mail_hosts(&mut self) -> Option<Verdict> {
        if self.connection.strictness.allows(Tolerance::Dns)
            && self.context.verifier.is_own_client(self.connection, &self.transaction.sender).await
        {
            return None;
        }
        let text = "The mail hosts of the domain cannot be looked up now, please try later";
        self.defer_if_permit(Refusal::new(451, "4.4.3", text.to_owned()))
    }

    async fn lookup_keys(&self, key: Key) -> Keys {
        match key {
            Key::ReverseClient => {
                let name = self.reverse_name().await;
                let are_unknown = matches!(name, Err(DnsError::Temporary(_)));
                let name = name.unwrap_or_else(|_| UNKNOWN.to_owned());
                let address = self.connection.client.ip().to_canonical().to_string();
                Keys { texts: vec![name, address], are_unknown }
            }
            Key::Mx(role) => self.mail_hosts(role).await,
            Key::Client | Key::Helo | Key::Address(_) | Key::Login => self.given_keys(key).into(),
        }
    }

    /// Like [`Self::lookup_keys`], but empty for the keys that have to be looked up in the DNS.
    pub(in crate::acl) fn given_keys(&self, key: Key) -> Vec<String> {
        match key {
            Key::Client => {
                let name = self.connection.client_name.as_deref().unwrap_or(UNKNOWN);
                vec![name.to_owned(), self.connection.client.ip().to_canonical().to_string()]
            }
            Key::Helo => Vec::from_iter(self.connection.helo.clone()),
            Key::Address(role) => Vec::from_iter(self.envelope_address(role).map(str::to_owned)),
            Key::Login => Vec::from_iter(self.connection.authenticated.clone()),
            Key::ReverseClient | Key::Mx(_) => Vec::new(),
        }
    }

    /// Returns the client's PTR name, which need not resolve to its address.
    pub(super) async fn reverse_name(&self) -> Result<String, DnsError> {
        if let Some(name) = &self.connection.client_name {
            return Ok(name.clone());
        }
        let names = self.context.dns.names(self.connection.client.ip().to_canonical()).await?;
        let name = names.first().ok_or(DnsError::NoRecord)?;
        Ok(name.trim_end_matches('.').to_ascii_lowercase())
    }

    /// Returns the name of each mail host of the sender or recipient, followed by its addresses.
    async fn mail_hosts(&self, role: EnvelopeRole) -> Keys {
        let mailbox = AddrSpec::new(self.envelope_address(role).unwrap_or_default());
        if let Some(address) = domain_literal(mailbox.domain()) {
            return vec![address.to_string()].into();
        }
        if mailbox.domain().is_empty() || self.context.is_simulation {
            return Keys::default();
        }

        let domain = mailbox.canonical_domain();
        let dns = self.context.dns;
        let hosts = match dns.mx(&domain).await {
            Ok(hosts) => hosts.into_iter().map(|mx| mx.host).collect(),
            Err(DnsError::NoRecord) => vec![domain.into_owned()],
            Err(DnsError::NoName) => Vec::new(),
            Err(DnsError::Temporary(_)) => return Keys { texts: Vec::new(), are_unknown: true },
        };

        let hosts = hosts.into_iter().filter(|host| !host.is_empty()).take(limits::MX_HOSTS_MAX);
        let lookups = hosts.map(|host| async move {
            let addresses = dns.addresses(&host).await;
            let are_unknown = matches!(addresses, Err(DnsError::Temporary(_)));
            let addresses = addresses.unwrap_or_default();
            let addresses = addresses.iter().take(limits::HOST_ADDRESSES_MAX);
            let mut keys = Vec::with_capacity(1 + addresses.len());
            keys.push(host);
            keys.extend(addresses.map(IpAddr::to_string));
            Keys { texts: keys, are_unknown }
        });
        let lookups: Vec<_> = lookups.collect();
        let hosts = futures::future::join_all(lookups).await;
        // Many domains have one host that is broken for good, which must not delay their mail.
        let are_unknown = !hosts.is_empty() && hosts.iter().all(|host| host.are_unknown);
        Keys { texts: hosts.into_iter().flat_map(|host| host.texts).collect(), are_unknown }
    }

    /// Refuses a sender that does not belong to the user.
    fn check_sender_login(
        &mut self,
        rule: &Rule,
        search: &Search,
        login_check: SenderLoginCheck,
    ) -> Option<Verdict> {
        let sender =
            self.envelope_address(EnvelopeRole::Sender).filter(|sender| !sender.is_empty())?;
        let hit = self.acls.definitions.tables.search(search, sender);
        let owners = hit.map(|hit| expanded_value(&hit, Key::Address(EnvelopeRole::Sender)));
        let why = match (self.connection.authenticated.as_deref(), owners, login_check) {
            // The sender needs no login, or this kind of check does not cover the case.
            (None, None, _)
            | (None, _, SenderLoginCheck::Authenticated)
            | (Some(_), _, SenderLoginCheck::Unauthenticated)
            | (Some(_), None, SenderLoginCheck::Known) => return None,
            (None, Some(_), _) => "not logged in".to_owned(),
            (Some(user), Some(owners), _) if is_among_owners(user, owners.span()) => return None,
            (Some(user), ..) => format!("not owned by user {user}"),
        };
        let text = self.postfix_rejection_text(Key::Address(EnvelopeRole::Sender), &why);
        self.reject(rule, Refusal::new(553, "5.7.1", text).with(rule.codes))
    }
}
