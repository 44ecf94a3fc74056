//! Decides whether the author's domain signs a message (DKIM), and says why.
//!
//! A signature vouches for the `From` address, so a stranger's mail never gets one. A user's mail
//! is signed if the address is theirs or is in the domain of their envelope sender. A relay host's
//! mail is signed for any address. The `dkim_*` options and the rules can adjust both.
//!
//! The module also summarizes this for `policy check`. Because only the rules say who is a relay
//! host, it finds examples by simulating sessions from the addresses that the policy names.
//!
//! A *user* is a client that has logged in. A *relay host* is one that the rules trust without a
//! login, usually by letting it send to any domain. Every other client is a stranger.
//! [`Configuration::sender_kind`] tells them apart.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use ppsw_base::{Envelope, SenderKind};
use ppsw_mail::{
    AddrSpec,
    message::{Authors, FromForm},
};

use super::{
    Configuration,
    simulated::{CIPHER, NAME, permissive_context},
};
use crate::{
    acl::{
        author::{Ownership, SEND_AS, User},
        condition::{Condition, ListSubject, Verify},
        connection::{ClientCertificate, Connection, DkimSwitch, STRANGERS, Service, Transaction},
        decision::Stage,
        evaluate,
    },
    language::list::{List, Matcher, Subject},
};

/// Addresses from each table of hosts that `policy check` tries.
const EXAMPLES_OF_TABLE_MAX: usize = 4;

/// Addresses that `policy check` tries for each personality.
const EXAMPLE_HOSTS_MAX: usize = 64;

/// Names in certificates that `policy check` tries.
const CERTIFICATE_NAMES_MAX: usize = 8;

/// The reason why the author's domain signs a message, or does not. See [`Self::signs`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signing {
    UsersAddress(Ownership),
    /// The author is in the domain of the envelope sender, which the rules have allowed the user.
    SendersDomain,
    RelayHost,
    SwitchedOn,
    Stranger,
    /// One of our clients hands back a message that has not passed DMARC on its first arrival.
    Returned,
    SwitchedOff,
    /// The personality is not in `dkim_personalities`.
    OtherPersonality,
    /// A program on the node itself has sent the message, perhaps for somebody else.
    LocalProgram,
    NoClearAuthor,
    /// The author's domain is not in `dkim_domains`.
    OtherDomain,
    /// The author's domain is not in `dkim_relay_domains`.
    OtherRelayDomain,
    NotUsersAddress,
}

impl Signing {
    #[must_use]
    pub const fn signs(self) -> bool {
        matches!(
            self,
            Self::UsersAddress(_) | Self::SendersDomain | Self::RelayHost | Self::SwitchedOn
        )
    }
}

impl fmt::Display for Signing {
    /// Writes a clause that can follow "because".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UsersAddress(Ownership::Own) => "the From address is the user's own",
            Self::UsersAddress(Ownership::Granted) => "users/send_as grants the From address",
            Self::UsersAddress(Ownership::Alias) => "the From address is an alias of the user",
            Self::SendersDomain => "the From address is in the domain of the envelope sender",
            Self::RelayHost => "the client is a relay host",
            Self::SwitchedOn => "a rule has control=\"dkim on\"",
            Self::Stranger => "the client has not logged in and is not a relay host",
            Self::Returned => "the message first came from outside, without passing DMARC",
            Self::SwitchedOff => "a rule has control=\"dkim off\"",
            Self::OtherPersonality => "the ACL is not in dkim_personalities",
            Self::LocalProgram => "dkim_personalities does not name the ACL \"local\"",
            Self::NoClearAuthor => "the From field is missing, repeated or unreadable",
            Self::OtherDomain => "the From domain is not in dkim_domains",
            Self::OtherRelayDomain => "the From domain is not in dkim_relay_domains",
            Self::NotUsersAddress => {
                "the From address is not the user's; the table users/send_as can grant it"
            }
        })
    }
}

impl Configuration {
    /// Returns the address of each `forward-from` option, whose domain needs a DKIM key.
    pub fn forward_from_addresses(&self) -> impl Iterator<Item = &str> {
        let transports = self.routing.transports.iter();
        transports.filter_map(|it| it.client.changes.as_ref()?.forward_from.as_deref())
    }

    /// Decides whether the author's domain signs a message. `given_sender` is the envelope sender
    /// that the rules have accepted, before it was rewritten.
    ///
    /// The order of the tests sets their precedence. A rule with `control="dkim on"` overrides
    /// `dkim_personalities`, `dkim_relay_domains` and the test that a user owns the address. It
    /// cannot override the tests before it: the kind of sender, a valid `From`, and `dkim_domains`.
    pub async fn signing(
        &self,
        kind: SenderKind,
        connection: &Connection,
        transaction: &Transaction,
        given_sender: &str,
    ) -> Signing {
        if kind == SenderKind::Stranger {
            return Signing::Stranger;
        }
        let authors = transaction.authors.addresses();
        if transaction.authors.form() != FromForm::Valid {
            return Signing::NoClearAuthor;
        }
        if !authors.iter().all(|author| self.signs_for(&AddrSpec::new(author).canonical_domain())) {
            return Signing::OtherDomain;
        }
        if connection.passes_on.is_some() {
            return Signing::NotUsersAddress;
        }
        match connection.dkim_signing {
            Some(DkimSwitch::Off) => return Signing::SwitchedOff,
            Some(DkimSwitch::On | DkimSwitch::OnForNamedClient) => return Signing::SwitchedOn,
            None => {}
        }
        let acl = &self.definitions.personality(connection.ends()).acl;
        if let Some(refusal) = self.reason_acl_is_unsigned(acl) {
            return refusal;
        }

        // Strangers were turned away above, so a client that is no user is a relay host.
        let Some(user) = User::of(&self.definitions, connection, transaction) else {
            let is_signed = authors.iter().all(|author| self.signs_relayed_mail_of(author));
            return if is_signed { Signing::RelayHost } else { Signing::OtherRelayDomain };
        };
        self.signing_for_user(&user, transaction, given_sender).await
    }

    /// Decides about a user's message. Every author must be allowed, and the reason for the first
    /// one is returned.
    async fn signing_for_user(
        &self,
        user: &User<'_>,
        transaction: &Transaction,
        given_sender: &str,
    ) -> Signing {
        let verifier = self.simulated_verifier();
        let mut first_reason = None;
        for author in transaction.authors.addresses() {
            let domain = AddrSpec::new(author).canonical_domain();
            let reason = match user.owns(author, &verifier).await {
                Some(ownership) => Signing::UsersAddress(ownership),
                None if is_in_domain(given_sender, &domain)
                    || is_in_domain(&transaction.sender, &domain) =>
                {
                    Signing::SendersDomain
                }
                None => return Signing::NotUsersAddress,
            };
            first_reason.get_or_insert(reason);
        }
        first_reason.unwrap_or(Signing::NoClearAuthor)
    }

    /// Whether `dkim_relay_domains` lets relay hosts have the mail of this author signed.
    fn signs_relayed_mail_of(&self, author: &str) -> bool {
        let Some(list) = &self.definitions.option_lists.relay_signed_domains else { return true };
        self.definitions.holds(list, Subject::Domain(&AddrSpec::new(author).canonical_domain()))
    }

    /// Decides like [`Self::signing`] about a message that an older version has queued without
    /// recording the kind of its sender. The client's connection is rebuilt from the envelope.
    pub async fn signing_of_queued(
        &self,
        envelope: &Envelope,
        authors: Authors,
    ) -> (SenderKind, Signing) {
        let origin = &envelope.origin;
        let (Ok(client), Ok(server)) = (origin.client.parse(), origin.server.parse()) else {
            return (SenderKind::Stranger, Signing::Stranger);
        };
        let mut connection = Connection {
            client_name: non_empty(&origin.client_name),
            helo: non_empty(&origin.helo),
            authenticated: non_empty(&origin.authenticated),
            tls: non_empty(&origin.tls),
            ..Connection::new(client, server, service_at(server))
        };

        let sender = &envelope.sender;
        let eval_context = permissive_context(client.ip());
        let recipient = envelope.recipients.first().map_or("", |first| &first.address);
        let kind = self.sender_kind(&mut connection, sender, recipient, &eval_context).await;
        let transaction = Transaction { sender: sender.clone(), authors, ..Transaction::default() };
        (kind, self.signing(kind, &connection, &transaction, sender).await)
    }

    /// Whether the rules let users pass on the messages of authors at other sites.
    #[must_use]
    pub fn allows_on_behalf(&self) -> bool {
        let mut conditions = self.all_conditions().into_iter();
        conditions.any(|condition| matches!(condition, Condition::AuthorIsUser { on_behalf: true }))
    }

    /// Describes whose mail is signed, in one sentence for each personality and a last one for all.
    pub async fn signing_summary(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for acl in &self.personality_names() {
            let mut line = match self.reason_acl_is_unsigned(acl) {
                Some(reason) => format!("ACL {acl:?}: no mail is signed, because {reason}."),
                None => {
                    let hosts = self.clause_about_relay_hosts(acl).await;
                    format!("ACL {acl:?}: mail of authenticated users {hosts}.")
                }
            };
            if evaluate::switches_dkim(self.acls(), acl) {
                line.push_str(" Rules with control=\"dkim on\" or \"dkim off\" make exceptions.");
            }
            lines.push(line);
        }
        lines.push(self.summary_of_allowed_authors());
        lines
    }

    /// Describes the `From` addresses for which users and relay hosts get a signature.
    fn summary_of_allowed_authors(&self) -> String {
        let lists = &self.definitions.option_lists;
        let relay = match lists.relay_signed_domains {
            Some(_) => "the domains in dkim_relay_domains",
            None => "any domain",
        };
        let limit =
            if lists.signed_domains.is_some() { " and a place in dkim_domains" } else { "" };
        format!(
            "Users may use their own addresses, their aliases, the domain of their envelope sender \
             and the addresses in {SEND_AS}. Relay hosts may use {relay}. The domain needs a DKIM \
             key{limit}. Mail of other clients is never signed."
        )
    }

    /// Returns the end of the summary's sentence about an ACL, with examples of its relay hosts.
    ///
    /// The caller has already written `ACL "mx": mail of authenticated users`, which continues in
    /// one of these ways:
    ///
    /// ```text
    /// and of relay hosts such as 192.0.2.1 is signed
    /// and of relay hosts such as 192.0.2.1 with a certificate for a.example is signed
    /// is signed; no rule relays for a host by its address
    /// ```
    async fn clause_about_relay_hosts(&self, acl: &str) -> String {
        let by_address = self.example_relay_host(acl, None).await;
        let by_certificate = self.example_certified_host(acl).await;
        let examples = match (by_address, by_certificate) {
            (Some(host), Some(other)) => format!("{host}, or {other},"),
            (Some(host), None) => host.to_string(),
            (None, Some(host)) => host,
            (None, None) => {
                return "is signed; no rule relays for a host by its address".to_owned();
            }
        };
        format!("and of relay hosts such as {examples} is signed")
    }

    /// Returns the reason why mail through an ACL is not signed, whoever sends it.
    fn reason_acl_is_unsigned(&self, acl: &str) -> Option<Signing> {
        match &self.options().dkim_personalities {
            Some(names) if names.iter().any(|name| name == acl) => None,
            Some(_) => Some(Signing::OtherPersonality),
            // A mailing list program on this machine submits the posts of strangers through this
            // ACL. Signing them would vouch for authors whom nobody has authenticated, so the
            // administrator has to ask for it in `dkim_personalities`.
            None if self.definitions.is_for_programs(acl) => Some(Signing::LocalProgram),
            None => None,
        }
    }

    /// Describes a client that is a relay host only because of its certificate.
    async fn example_certified_host(&self, acl: &str) -> Option<String> {
        let mut names = Vec::new();
        for condition in self.all_conditions() {
            match condition {
                Condition::InList(ListSubject::Certificate, list) => {
                    self.add_examples(list, &mut names)
                }
                Condition::Verify(Verify::Certificate, _) => names.push(NAME.to_owned()),
                _ => {}
            }
        }
        names.truncate(CERTIFICATE_NAMES_MAX);
        for name in names {
            if let Some(host) = self.example_relay_host(acl, Some(name.as_str())).await {
                return Some(format!("{host} with a certificate for {name}"));
            }
        }
        None
    }

    /// Returns the first relay host among the addresses that an ACL and its personalities name.
    /// With `certificate_name`, the host must be able to relay only with a certificate for that
    /// name.
    async fn example_relay_host(
        &self,
        acl: &str,
        certificate_name: Option<&str>,
    ) -> Option<IpAddr> {
        let mut clients = self.candidate_clients(acl);
        // A rule may trust a certificate from any address, and then the policy names no address to
        // try. The addresses that stand for unknown clients cover that case.
        if certificate_name.is_some() {
            clients.extend(STRANGERS);
        }

        for client in clients {
            for connection in self.connections_to(acl, client) {
                let relays = match certificate_name {
                    Some(name) => self.relays_only_with_certificate(connection, name).await,
                    None => self.becomes_relay_host(connection).await,
                };
                if relays {
                    return Some(client);
                }
            }
        }
        None
    }

    /// Returns the addresses that are worth trying as relay hosts of an ACL.
    fn candidate_clients(&self, acl: &str) -> Vec<IpAddr> {
        let mut clients = Vec::new();
        let choices = self.definitions.server.choices.iter().filter(|it| it.personality.acl == acl);
        for list in choices.filter_map(|choice| choice.selector.hosts.as_ref()) {
            self.add_example_hosts(list, &mut clients);
        }
        clients.extend(self.accepted_clients());
        for list in evaluate::host_lists(self.acls(), acl) {
            self.add_example_hosts(list, &mut clients);
        }
        clients
    }

    /// Whether a client is a relay host with a certificate for `name`, but not without one.
    async fn relays_only_with_certificate(&self, plain: Connection, name: &str) -> bool {
        let mut certified = plain.clone();
        let names = vec![name.to_owned()];
        certified.tls = Some(CIPHER.to_owned());
        certified.certificate = Some(ClientCertificate { names, ..<_>::default() });
        self.becomes_relay_host(certified).await && !self.becomes_relay_host(plain).await
    }

    /// Whether a new client gets as far as RCPT, and is a relay host there.
    pub(super) async fn becomes_relay_host(&self, mut connection: Connection) -> bool {
        let sender = format!("postmaster@{}", self.options().qualify_domain);
        let eval_context = permissive_context(connection.client.ip());
        for stage in [Stage::Connect, Stage::Helo, Stage::Mail] {
            if !self.accepts(stage, &mut connection, &sender, "", &eval_context).await {
                return false;
            }
        }
        self.is_relay_host(&connection, &sender, &eval_context).await
    }

    /// Adds example addresses for the items of a list of hosts.
    fn add_example_hosts(&self, list: &List, hosts: &mut Vec<IpAddr>) {
        for item in &list.items {
            if hosts.len() >= EXAMPLE_HOSTS_MAX {
                return;
            }
            match &item.matcher {
                Matcher::Net(net) => hosts.extend(net.hosts().next()),
                Matcher::Own => hosts.push(Ipv4Addr::LOCALHOST.into()),
                Matcher::Table { .. } | Matcher::Search(_) => {
                    let keys =
                        item.matcher.tables().iter().flat_map(|name| self.tables().values(name));
                    let keys = keys.take(EXAMPLES_OF_TABLE_MAX);
                    hosts.extend(keys.filter_map(|(key, ..)| first_host(key)));
                }
                // The recursion ends: lists that contain themselves do not compile.
                Matcher::Named(index) => {
                    if let Some(list) = self.definitions.lists.get(*index) {
                        self.add_example_hosts(list, hosts);
                    }
                }
                Matcher::Glob(_)
                | Matcher::Address(..)
                | Matcher::Expression(_)
                | Matcher::Created(_)
                | Matcher::Placeholder(_) => {}
            }
        }
    }
}

/// Returns the address in a table's key, or the first host if the key is a network.
fn first_host(key: &str) -> Option<IpAddr> {
    match key.parse::<ipnet::IpNet>() {
        Ok(net) => net.hosts().next(),
        Err(_) => key.parse().ok(),
    }
}

fn is_in_domain(address: &str, domain: &str) -> bool {
    AddrSpec::new(address).canonical_domain() == domain
}

fn non_empty(text: &str) -> Option<String> {
    if text.is_empty() { None } else { Some(text.to_owned()) }
}

/// Guesses the service by its port, because envelopes do not record it.
const fn service_at(server: SocketAddr) -> Service {
    match server.port() {
        587 => Service::Submission,
        465 => Service::Submissions,
        _ => Service::Smtp,
    }
}

#[cfg(test)]
#[path = "signing_tests.rs"]
mod tests;
