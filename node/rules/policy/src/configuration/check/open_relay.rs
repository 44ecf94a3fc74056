//! Detects open relays: personalities through which a stranger can send to a foreign domain.
//!
//! Each personality is examined in three ways, until one finds a relay:
//!
//! 1. *By rules*: [`relay`] searches the ACL for a path that accepts a foreign recipient.
//! 2. *By local part*: a recipient in our own domain hides a route, as in `user%foreign@ours`.
//! 3. *By statement*: a router or a rule makes a foreign address of a harmless recipient.
//!
//! A finding must hold for clients in two unrelated networks, since one of them might belong to the
//! site. It is *confirmed* if a simulated session gets the recipient accepted.
//!
//! The stranger in these checks is on the Internet, and has neither a login nor a certificate.
//!
//! Three functions derive further clients from a stranger's IP address. `neighbour_of` gives a
//! substitute in case the policy blocks that address. `address_outside_network_of` gives the
//! second, unrelated network. `far_from` tells a relay for everybody from one for a very wide
//! network.

mod entries;
mod probe;
mod statements;
mod unconfined;
mod warnings;
mod wide_networks;

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::{
    acl::{
        condition::{Condition, ListSubject},
        connection::{Connection, STRANGERS, address_outside_network_of},
        context::{Context, Request, Verification, Verifier as _},
        decision::Stage,
        relay::{self, Path, TableCache, candidates},
        rule::{Rule, Step},
    },
    configuration::{
        Configuration,
        simulated::{CIPHER, NAME, permissive_context},
    },
    offline::Session,
    route::{self, MessageContext, RouteResult, Target, router::Precondition},
};

const SENDER: &str = "stranger@sender-test.example";

/// The domain that a route in the local part names.
const FOREIGN: &str = "relay-test.example";

/// The stranger who hides a route in the local part. No list of bad networks contains it.
const ROUTING_STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(9, 9, 9, 9));

/// Maximum number of example recipients that are taken from the conditions of routers.
const ROUTED_RECIPIENTS_MAX: usize = 32;
/// Maximum number of example senders that are taken from the conditions of routers.
const ROUTED_SENDERS_MAX: usize = 16;

/// A way in which a personality relays mail from a stranger.
///
/// It is displayed as one line with an example, the cause and a remedy:
///
/// ```text
/// OPEN RELAY: personality "mx" (any address) takes mail from <stranger@sender-test.example> to
/// <victim@relay-test.example> from any client, such as 192.0.2.77; the path is line 5 (accept);
/// it depends on no address, certificate or login of the client, so its acl needs an earlier …
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenRelay {
    pub personality: String,
    /// Unspecified if the personality is not tied to an address.
    pub server: IpAddr,
    pub client: IpAddr,
    /// The verified host name that the stranger must have. `None` means that no special name is
    /// needed, and an empty string that the stranger must have no name at all.
    pub client_name: Option<String>,
    /// The HELO name that the stranger must give, if it matters.
    pub helo: Option<String>,
    pub sender: String,
    pub recipient: String,
    /// The stranger must use TLS.
    pub is_encrypted: bool,
    /// A simulated session with these values was accepted. Otherwise the stranger needs more, such as
    /// earlier commands or records in the DNS.
    pub is_confirmed: bool,
    /// The rules that match, with their lines.
    pub path: Vec<String>,
    /// The recipient is in one of our domains, and its local part leads to the foreign one.
    pub by_local_part: bool,
    /// The rules accept the recipient rightly, but the statement in `path` makes a foreign one.
    pub by_statement: bool,
    /// The rules admit a very wide network, but not all of the Internet.
    pub by_network: bool,
}

impl fmt::Display for OpenRelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "OPEN RELAY: personality {:?} (", self.personality)?;
        if self.server.is_unspecified() {
            write!(f, "any address")?;
        } else {
            write!(f, "{}", self.server)?;
        }
        if self.is_confirmed {
            write!(
                f,
                ") takes mail from <{}> to <{}> from any client",
                self.sender, self.recipient
            )?;
            if self.by_network {
                write!(f, " in a very wide public network")?;
            }
            self.describe_client(f)?;
        } else {
            write!(f, ") has a path on which any client can send to a foreign domain")?;
        }
        self.describe_cause_and_remedy(f)
    }
}

impl OpenRelay {
    /// Returns a confirmed finding that needs no special name or TLS. The caller adds its cause.
    fn confirmed(
        personality: &str,
        connection: &Connection,
        sender: String,
        recipient: String,
    ) -> Self {
        Self {
            personality: personality.to_owned(),
            server: connection.server.ip(),
            client: connection.client.ip(),
            client_name: None,
            helo: None,
            sender,
            recipient,
            is_encrypted: false,
            is_confirmed: true,
            path: Vec::new(),
            by_local_part: false,
            by_statement: false,
            by_network: false,
        }
    }

    /// Gives a connection the client name and the encryption that this finding needs.
    fn with_name_and_tls(&self, connection: Connection) -> Connection {
        let client_name = match self.client_name.as_deref() {
            Some("") => None,
            Some(name) => Some(name.to_owned()),
            None => Some(NAME.to_owned()),
        };
        let tls = if self.is_encrypted { Some(CIPHER.to_owned()) } else { None };
        Connection { client_name, tls, ..connection }
    }

    fn describe_cause_and_remedy(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.by_local_part {
            return write!(
                f,
                "; the local part leads to a foreign domain, so its acl needs a rule like: \
                 deny hosts=\"!+relay\" local-parts=\"*%* *!* *@*\""
            );
        }
        if self.by_statement {
            return write!(
                f,
                "; {} then lets the client choose the domain, so end it with a domain of yours, \
                 take it from a table, or add open=#true to it if it is meant to be open",
                self.path.join(" and ")
            );
        }
        write!(f, "; the path is {}", self.path.join(", then "))?;
        if self.by_network {
            return write!(
                f,
                "; look for a prefix that is too short among the networks that may relay"
            );
        }
        write!(
            f,
            "; it depends on no address, certificate or login of the client, so its acl needs an \
             earlier rule like: deny hosts=\"!+relay\" authenticated=\"!*\" domains=\"!+local\""
        )
    }

    fn describe_client(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, ", such as {}", self.client)?;
        match self.client_name.as_deref() {
            Some("") => write!(f, " without a name")?,
            Some(name) => write!(f, " with the name {name}")?,
            None => {}
        }
        if self.is_encrypted {
            write!(f, " over TLS")?;
        }
        match &self.helo {
            Some(name) => write!(f, ", that greets as {name}"),
            None => Ok(()),
        }
    }
}

impl Configuration {
    /// Returns one example for each personality that relays for strangers. Sends nothing over the
    /// network.
    pub async fn open_relays(&self) -> Vec<OpenRelay> {
        // A relay that only waits for a table is open as soon as that has been loaded.
        self.tables().assume_absent(Box::pin(self.find_open_relays())).await
    }

    /// Whether the rules of some personality accept foreign recipients from strangers, whatever the
    /// routers make of them.
    #[must_use]
    pub fn has_open_rules(&self) -> bool {
        self.personality_names().iter().any(|name| self.first_path(name, false).is_some())
    }

    async fn find_open_relays(&self) -> Vec<OpenRelay> {
        let mut found = Vec::new();
        for personality in &self.personality_names() {
            let mut finding = self.open_by_rules(personality).await;
            if finding.is_none() {
                finding = self.open_by_local_part(personality).await;
            }
            if finding.is_none() {
                finding = self.open_by_statement(personality).await;
            }
            found.extend(finding);
        }
        found
    }

    /// Searches the rules for a path that accepts a foreign recipient, and tries to confirm it.
    async fn open_by_rules(&self, personality: &str) -> Option<OpenRelay> {
        let routes_foreign_domains = self.routes_foreign_domains(personality).await;
        let (connection, mut finding) = self.first_path(personality, routes_foreign_domains)?;
        let stranger = finding.with_name_and_tls(connection);
        let helo = finding.helo.as_deref().unwrap_or(NAME);
        let mut distant_stranger = stranger.clone();
        distant_stranger.client.set_ip(far_from(stranger.client.ip()));
        finding.is_confirmed =
            self.admits(stranger, helo, &finding.sender, &finding.recipient).await;
        // The two networks that `first_path` has tried share a /8, or a /16 in IPv6. If a client
        // far outside it is refused, the rules do test the address, and the likely mistake is a
        // prefix that is too short. That needs different advice.
        finding.by_network = finding.is_confirmed
            && !self.admits(distant_stranger, helo, &finding.sender, &finding.recipient).await;
        Some(finding)
    }

    /// Returns a path that is open to clients in two networks which no single site owns.
    fn first_path(
        &self,
        personality: &str,
        routes_foreign_domains: bool,
    ) -> Option<(Connection, OpenRelay)> {
        let eval_context = permissive_context(ROUTING_STRANGER);
        let verifier = self.simulated_verifier();
        let context = eval_context.context(&verifier, None);
        let mut cache = TableCache::default();
        for stranger in STRANGERS {
            let found =
                self.path_near(stranger, personality, context, routes_foreign_domains, &mut cache);
            if found.is_none() {
                continue;
            }
            let unrelated = address_outside_network_of(stranger);
            let from_unrelated =
                self.path_near(unrelated, personality, context, routes_foreign_domains, &mut cache);
            if from_unrelated.is_some() {
                return found;
            }
        }
        None
    }

    /// Returns a path that is open to a stranger or to their neighbour. Both are tried, because a
    /// policy may refuse the network of one, as lists of bad networks do.
    fn path_near<'a>(
        &'a self,
        stranger: IpAddr,
        personality: &str,
        context: Context<'a>,
        routes_foreign_domains: bool,
        cache: &mut TableCache<'a>,
    ) -> Option<(Connection, OpenRelay)> {
        for client in [stranger, neighbour_of(stranger)] {
            for connection in self.connections_to(personality, client) {
                let path =
                    relay::find(self.acls(), context, &connection, routes_foreign_domains, cache);
                if let Some(path) = path {
                    let finding = self.unconfirmed_relay(personality, &connection, path);
                    return Some((connection, finding));
                }
            }
        }
        None
    }

    /// Whether some address in a foreign domain passes `verify="recipient"`.
    ///
    /// The search in `relay` does not model routers, so it is given this answer beforehand. If no
    /// router takes foreign domains, a rule that accepts all verified recipients is safe. A router
    /// may serve only certain domains or senders, so examples from its conditions are tried too.
    async fn routes_foreign_domains(&self, personality: &str) -> bool {
        let mut domain_items = Vec::new();
        let mut sender_items = Vec::new();
        for (condition, _) in self.routing.routers.iter().flat_map(|router| &router.conditions) {
            let lists = &self.definitions.lists;
            match condition {
                Precondition::Domains(list) => domain_items.extend(list.all_items(lists)),
                Precondition::Senders(list) => sender_items.extend(list.all_items(lists)),
                _ => {}
            }
        }
        let tables = self.tables();
        let recipients = candidates::addresses(
            ListSubject::Domain,
            &domain_items,
            tables,
            ROUTED_RECIPIENTS_MAX,
        );
        let senders =
            candidates::addresses(ListSubject::Sender, &sender_items, tables, ROUTED_SENDERS_MAX);
        let verifier = self.simulated_verifier();
        for sender in &senders {
            for address in &recipients {
                let request = Request { address, is_sender: false, sender, user: "", personality };
                if matches!(verifier.verify(&request, None).await, Verification::Yes) {
                    return true;
                }
            }
        }
        false
    }

    /// Tries recipients in our own domains whose local parts name a foreign one. Such mail gets
    /// through if strangers count as relay hosts, or if the policy itself follows the route.
    async fn open_by_local_part(&self, personality: &str) -> Option<OpenRelay> {
        let client = ROUTING_STRANGER;
        let mut connection = self.connections_to(personality, client).into_iter().next()?;
        connection.client_name = Some(NAME.to_owned());
        // The first address may happen to be one of the site's own.
        let mut unrelated = connection.clone();
        unrelated.client.set_ip(address_outside_network_of(client));
        if self.definitions.personality(unrelated.ends()).acl != personality {
            return None;
        }
        let context = MessageContext { sender: SENDER, personality, ..<_>::default() };
        let dns = permissive_context(client).dns;

        for domain in self.named_domains() {
            for recipient in source_routed_recipients(&domain) {
                if !self.admits(connection.clone(), NAME, SENDER, &recipient).await
                    || !self.admits(unrelated.clone(), NAME, SENDER, &recipient).await
                {
                    continue;
                }
                let (targets, _) =
                    route::explain(self.routes(), &*dns, &context, &recipient, false).await;
                if targets.iter().any(reaches_foreign_domain) {
                    let finding = OpenRelay::confirmed(
                        personality,
                        &connection,
                        SENDER.to_owned(),
                        recipient,
                    );
                    return Some(OpenRelay { client, by_local_part: true, ..finding });
                }
            }
        }
        None
    }

    /// Turns a path through the rules into a finding that is not confirmed yet.
    fn unconfirmed_relay(
        &self,
        personality: &str,
        connection: &Connection,
        path: Path<'_>,
    ) -> OpenRelay {
        let mut rules = Vec::new();
        for &(rule, stage, is_earlier) in &path.rules {
            let when = match stage {
                Stage::Rcpt if is_earlier => " for an earlier recipient".to_owned(),
                Stage::Rcpt => String::new(),
                _ => format!(" in the stage {}", stage.name()),
            };
            let entries = self.entries_found_by(rule, &path).join(" and ");
            let entries =
                if entries.is_empty() { entries } else { format!(" with the entry {entries}") };
            rules.push(format!(
                "line {}{when} ({}){entries}",
                rule.place.line,
                text_with_block(rule)
            ));
        }
        OpenRelay {
            personality: personality.to_owned(),
            server: connection.server.ip(),
            client: connection.client.ip(),
            // `NAME` is the first name that the search tries. If that one works, the report need not
            // mention a name.
            client_name: Some(path.client_name).filter(|name| name != NAME),
            helo: Some(path.helo).filter(|name| name != NAME),
            sender: path.sender,
            recipient: path.recipient,
            is_encrypted: path.is_encrypted,
            is_confirmed: false,
            path: rules,
            by_local_part: false,
            by_statement: false,
            by_network: false,
        }
    }

    /// Returns examples of the domains that rules and routers name.
    pub(in crate::configuration) fn named_domains(&self) -> Vec<String> {
        let mut domains = vec![self.options().qualify_domain.clone()];
        for condition in self.all_conditions() {
            if let Condition::InList(ListSubject::Domain | ListSubject::SenderDomain, list) =
                condition
            {
                self.add_examples(list, &mut domains);
            }
        }
        for (condition, _) in self.routing.routers.iter().flat_map(|router| &router.conditions) {
            if let Precondition::Domains(list) = condition {
                self.add_examples(list, &mut domains);
            }
        }
        domains
    }

    /// Whether a simulated session with these values gets its recipient accepted.
    pub(in crate::configuration) async fn admits(
        &self,
        connection: Connection,
        helo: &str,
        sender: &str,
        to: &str,
    ) -> bool {
        let eval_context = permissive_context(connection.client.ip());
        let connection = Connection { skips_guard: true, ..connection };
        Session::new(self, &eval_context, connection).admits(helo, sender, to).await
    }
}

/// Returns an address in `domain` for each way of hiding a route in the local part.
fn source_routed_recipients(domain: &str) -> [String; 3] {
    [
        format!("victim%{FOREIGN}@{domain}"),
        format!("{FOREIGN}!victim@{domain}"),
        format!("\"victim@{FOREIGN}\"@{domain}"),
    ]
}

fn reaches_foreign_domain(target: &Target) -> bool {
    matches!(target.result, RouteResult::Deliver(_)) && target.address.contains(FOREIGN)
}

/// Returns a public address of the same family that shares no likely network with a stranger's.
const fn far_from(stranger: IpAddr) -> IpAddr {
    match stranger {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::new(81, 2, 69, 7)),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::new(0x2a02, 0x7700, 0, 0, 0, 0, 0, 0x77)),
    }
}

/// Returns an address in another network, which may still belong to the same large site.
///
/// It flips the 11th bit of an IPv4 address, so that 9.9.9.9 becomes 9.41.9.9 in the same /10.
/// An IPv6 address stays in its /20.
fn neighbour_of(stranger: IpAddr) -> IpAddr {
    match stranger {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits() ^ (1 << 21)).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() ^ (1 << 107)).into(),
    }
}

/// Returns the text of a rule, with the conditions and variables in its block.
///
/// `rule.place.text` lacks the block, which may be the very reason why the rule is on the path. The
/// result looks like `accept acl="partner" { set "acl_m_ok" "1" }`.
fn text_with_block(rule: &Rule) -> String {
    let mut block = Vec::new();
    for step in &rule.steps {
        match step {
            Step::Test(test) if !rule.place.text.contains(&*test.text) => {
                block.push(test.text.to_string());
            }
            Step::Set(name, value) => {
                block.push(format!("set {name:?} {:?}", value.literal().unwrap_or("…")));
            }
            _ => {}
        }
    }
    if block.is_empty() {
        return rule.place.text.to_string();
    }
    format!("{} {{ {} }}", rule.place.text, block.join("; "))
}

#[cfg(test)]
#[path = "generated_relay_tests.rs"]
mod generated_tests;
#[cfg(test)]
#[path = "open_relay_tests.rs"]
mod tests;
