//! Detects open relays: simulates strangers who send to a foreign domain through each personality.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr},
};

use super::{
    Configuration,
    claims::example,
    simulated::{CIPHER, NAME, everybody_is_good},
};
use crate::{
    acl::{
        condition::{Condition, Member},
        connection::{Connection, STRANGERS, unrelated_to},
        decision::Stage,
        rule::{Body, Step},
    },
    language::list::{List, Matcher},
    offline::Session,
    route::{self, MessageContext, RouteResult, Target, router::Precondition},
};

/// Recipients in a reserved domain that belongs to nobody (RFC 2606), some in forms that hide it.
const FORWARD_PATHS: [&str; 3] = [
    "victim@relay-test.example",
    "victim%relay-test.example@relay-test.example",
    "victim@[9.9.9.9]",
];

const SENDERS: [&str; 2] = ["stranger@sender-test.example", ""];

/// Senders in our own domains that are tried as well.
const OWN_SENDERS_MAX: usize = 3;

/// The domain that a route in the local part names.
const FOREIGN: &str = "relay-test.example";

/// The stranger who hides a route in the local part. No list of bad networks contains it.
const ROUTING_STRANGER: IpAddr = IpAddr::V4(Ipv4Addr::new(9, 9, 9, 9));

/// Domains that are tried with a route in the local part, from one table and in all. A table may
/// have thousands, which the policy treats alike, and a push waits for this check.
const DOMAINS_OF_TABLE_MAX: usize = 4;
const DOMAINS_MAX: usize = 64;

/// A sender and recipient for which a personality relays mail from a stranger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenRelay {
    pub personality: String,
    /// Unspecified if the personality is not tied to an address.
    pub server: IpAddr,
    pub client: IpAddr,
    pub sender: String,
    pub recipient: String,
    /// The recipient is in one of our domains, and its local part leads to the foreign one.
    pub by_local_part: bool,
    /// The HELO name that the stranger must give, if it matters.
    pub helo: Option<String>,
    /// The stranger must use TLS.
    pub is_encrypted: bool,
}

impl fmt::Display for OpenRelay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            personality,
            server,
            client,
            sender,
            recipient,
            by_local_part,
            helo,
            is_encrypted,
        } = self;
        let tls = if *is_encrypted { " over TLS" } else { "" };
        let helo = helo.as_ref().map(|name| format!(", that greets as {name}")).unwrap_or_default();
        let remedy = if *by_local_part {
            "the local part leads to a foreign domain, so its acl needs a rule like: \
             deny hosts=\"!+relay\" local-parts=\"*%* *!* *@*\""
        } else {
            "its acl needs a rule like: deny hosts=\"!+relay\" authenticated=\"!*\""
        };
        let server =
            if server.is_unspecified() { "any address".to_owned() } else { server.to_string() };
        write!(
            f,
            "OPEN RELAY: personality {personality:?} ({server}) takes mail from <{sender}> to <{recipient}> from any \
             client, such as {client}{tls}{helo}; {remedy}"
        )
    }
}

impl Configuration {
    /// Returns one example for each personality that relays for strangers. Sends nothing over the
    /// network.
    pub async fn open_relays(&self) -> Vec<OpenRelay> {
        let mut found = Vec::new();
        for personality in &self.personality_names() {
            let mut open = self.open_relay(personality).await;
            if open.is_none() {
                open = self.open_by_local_part(personality).await;
            }
            if open.is_none() {
                open = self.open_by_claim(personality).await;
            }
            found.extend(open);
        }
        found
    }

    /// Returns the ways in which a stranger reaches an ACL. Anybody can use TLS.
    fn ways_to(&self, acl: &str, client: IpAddr) -> Vec<Connection> {
        let mut ways = self.connections_to(acl, client);
        if self.all_conditions().into_iter().any(|it| matches!(it, Condition::Encrypted)) {
            let mut encrypted = ways.clone();
            for way in &mut encrypted {
                way.tls = Some(CIPHER.to_owned());
            }
            ways.extend(encrypted);
        }
        ways
    }

    /// Tries the names and addresses for which rules and access tables make exceptions.
    async fn open_by_claim(&self, acl: &str) -> Option<OpenRelay> {
        let connections = self.ways_to(acl, ROUTING_STRANGER);
        for claim in self.claims(FOREIGN) {
            let sender = claim.sender.as_deref().unwrap_or(SENDERS[0]);
            let recipient = claim.recipient.as_deref().unwrap_or(FORWARD_PATHS[0]);
            for connection in &connections {
                let stranger = Connection {
                    client_name: (!claim.is_nameless).then(|| NAME.to_owned()),
                    helo: Some(claim.helo.as_deref().unwrap_or(NAME).to_owned()),
                    ..connection.clone()
                };
                if self.admits(stranger, sender, recipient).await {
                    return Some(OpenRelay {
                        personality: acl.to_owned(),
                        server: connection.server.ip(),
                        client: connection.client.ip(),
                        sender: sender.to_owned(),
                        recipient: recipient.to_owned(),
                        by_local_part: false,
                        helo: claim.helo.clone(),
                        is_encrypted: connection.tls.is_some(),
                    });
                }
            }
        }
        None
    }

    async fn open_relay(&self, personality: &str) -> Option<OpenRelay> {
        // Anybody can give a sender in one of our domains.
        let own = self.named_domains().into_iter().take(OWN_SENDERS_MAX);
        let senders = SENDERS.map(str::to_owned).into_iter();
        let senders: Vec<String> =
            senders.chain(own.map(|domain| format!("postmaster@{domain}"))).collect();
        for client in STRANGERS {
            for connection in self.ways_to(personality, client) {
                for (sender, recipient) in
                    senders.iter().flat_map(|sender| FORWARD_PATHS.map(|to| (sender.as_str(), to)))
                {
                    if self.takes(&connection, sender, recipient).await {
                        return Some(OpenRelay {
                            personality: personality.to_owned(),
                            server: connection.server.ip(),
                            client,
                            sender: sender.to_owned(),
                            recipient: recipient.to_owned(),
                            by_local_part: false,
                            helo: None,
                            is_encrypted: connection.tls.is_some(),
                        });
                    }
                }
            }
        }
        None
    }

    /// Tries recipients in our own domains whose local parts name a foreign one. Such mail gets
    /// through if strangers count as relay hosts, or if the policy itself follows the route.
    async fn open_by_local_part(&self, personality: &str) -> Option<OpenRelay> {
        let client = ROUTING_STRANGER;
        let [sender, _] = SENDERS;
        let connection = self.connections_to(personality, client).into_iter().next()?;
        let server = connection.server.ip();
        let context = MessageContext { sender, personality, ..<_>::default() };
        let dns = everybody_is_good(client).dns;
        let leaves = |target: &Target| {
            matches!(target.result, RouteResult::Deliver(_)) && target.address.contains(FOREIGN)
        };
        for domain in self.named_domains() {
            for recipient in [
                format!("victim%{FOREIGN}@{domain}"),
                format!("{FOREIGN}!victim@{domain}"),
                format!("\"victim@{FOREIGN}\"@{domain}"),
            ] {
                if !self.takes(&connection, sender, &recipient).await {
                    continue;
                }
                let routed = route::explain(self.routes(), &*dns, &context, &recipient, false);
                if routed.await.0.iter().any(leaves) {
                    let personality = personality.to_owned();
                    let sender = sender.to_owned();
                    let by_local_part = true;
                    return Some(OpenRelay {
                        personality,
                        server,
                        client,
                        sender,
                        recipient,
                        by_local_part,
                        helo: None,
                        is_encrypted: connection.tls.is_some(),
                    });
                }
            }
        }
        None
    }

    /// Returns examples of the domains that rules and routers name.
    fn named_domains(&self) -> Vec<String> {
        let rules = self.acls.iter().flat_map(|acl| match &acl.body {
            Body::Stages(stages) => stages.get(&Stage::Rcpt).map_or(&[][..], Vec::as_slice),
            Body::Rules(rules) => rules,
        });
        let mut tests: Vec<_> = rules
            .flat_map(|rule| &rule.steps)
            .filter_map(|step| if let Step::Test(test) = step { Some(test) } else { None })
            .collect();
        let mut domains = vec![self.options().qualify_domain.clone()];
        while let Some(test) = tests.pop() {
            match &test.condition {
                Condition::InList(Member::Domain | Member::SenderDomain, list) => {
                    self.add_examples(list, &mut domains)
                }
                Condition::Any(inner) | Condition::All(inner) => tests.extend(inner),
                _ => {}
            }
        }
        for (condition, _) in self.routing.routers.iter().flat_map(|router| &router.conditions) {
            if let Precondition::Domains(list) = condition {
                self.add_examples(list, &mut domains);
            }
        }
        domains
    }

    /// Adds texts that the items of a list match.
    pub(super) fn add_examples(&self, list: &List, texts: &mut Vec<String>) {
        for item in &list.items {
            let examples = match &item.matcher {
                Matcher::Glob(glob) => vec![glob.example("any")],
                Matcher::Address(local, domain) => {
                    vec![format!("{}@{}", local.example("any"), domain.example("any"))]
                }
                Matcher::Expression(_) => vec![example(item.text.trim_start_matches('!'))],
                Matcher::Table { .. } | Matcher::Search(_) => {
                    let entries =
                        item.matcher.tables().iter().flat_map(|name| self.tables().entries(name));
                    let completed = |key: &str| match key.strip_prefix('.') {
                        Some(parent) => format!("any.{parent}"),
                        None => key.replace('*', "any"),
                    };
                    entries.take(DOMAINS_OF_TABLE_MAX).map(|(key, ..)| completed(key)).collect()
                }
                Matcher::Named(index) => {
                    // The recursion ends: lists that contain themselves do not compile.
                    if let Some(list) = self.definitions.lists.get(*index) {
                        self.add_examples(list, texts);
                    }
                    continue;
                }
                _ => continue,
            };
            for text in examples {
                if texts.len() < DOMAINS_MAX && !texts.contains(&text) {
                    texts.push(text);
                }
            }
        }
    }

    /// Whether the policy accepts this recipient.
    async fn takes(&self, connection: &Connection, sender: &str, recipient: &str) -> bool {
        let mut connection = connection.clone();
        connection.client_name = Some(NAME.to_owned());
        connection.helo = Some(NAME.to_owned());
        self.admits(connection, sender, recipient).await
    }

    /// Like [`Self::takes`], for a client whose names are given. Its address may happen to be one
    /// of the site's own, so an unrelated one must succeed too.
    async fn admits(&self, connection: Connection, sender: &str, recipient: &str) -> bool {
        let mut other = connection.clone();
        other.client.set_ip(unrelated_to(connection.client.ip()));
        let is_same_acl = self.definitions.personality(other.ends()).acl
            == self.definitions.personality(connection.ends()).acl;
        is_same_acl
            && self.admits_one(connection, sender, recipient).await
            && self.admits_one(other, sender, recipient).await
    }

    async fn admits_one(&self, mut connection: Connection, sender: &str, recipient: &str) -> bool {
        let eval_context = everybody_is_good(connection.client.ip());
        let helo = connection.helo.take().unwrap_or_default();
        Session::new(self, &eval_context, connection).admits(&helo, sender, recipient).await
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, path::Path};

    use super::*;
    use crate::files::POLICY;

    async fn open(policy: &str, addrparams: &str) -> Vec<String> {
        let files = BTreeMap::from([
            (POLICY.to_owned(), policy.as_bytes().to_vec()),
            ("tables/addrparams".to_owned(), addrparams.as_bytes().to_vec()),
        ]);
        let configuration = Configuration::from_files(&files).unwrap();
        configuration.open_relays().await.into_iter().map(|open| open.personality).collect()
    }

    const ONE: &str = "192.0.2.1 name=a.example acl=mx\n";
    const ROUTERS: &str = r#"
        routers { dnslookup "r" transport="smtp" }
        transports { smtp "smtp" }
    "#;

    #[tokio::test]
    async fn open_relays_are_found() {
        for (rules, expected) in [
            ("accept", vec!["mx"]),
            (r#"require verify="recipient"; accept"#, vec!["mx"]),
            (r#"deny hosts="!0.0.0.0/0"; accept"#, vec!["mx"]),
            (r#"accept hosts="9.0.0.0/8""#, vec!["mx"]),
            (r#"accept senders="" "#, vec!["mx"]),
            (r#"accept sender-domains="ours.example" verify="reverse-host""#, vec!["mx"]),
            (r#"accept service="submission""#, vec!["mx"]),
            (r#"accept service="submissions""#, vec!["mx"]),
            (r#"accept domains="relay-test.example""#, vec!["mx"]),
            (r#"accept domains="ours.example""#, vec![]),
            (r#"accept domains="*.com""#, vec!["mx"]),
            (r#"accept domains="*.example.com""#, vec![]),
            (r#"accept authenticated="*""#, vec![]),
            (r#"accept hosts="10.0.0.0/8""#, vec![]),
            ("discard", vec![]),
            ("accept encrypted=#true", vec!["mx"]),
            (r#"require encrypted=#true; accept service="submission""#, vec!["mx"]),
            (r#"require encrypted=#true; accept authenticated="*""#, vec![]),
            (r#"accept helo-domains="*.ours.example""#, vec!["mx"]),
            (r#"accept helo-equals="pc.ours.example""#, vec!["mx"]),
            (r#"accept senders="app@ours.example""#, vec!["mx"]),
            (r#"accept local-parts="postmaster""#, vec!["mx"]),
            (r#"accept local-parts="postmaster" encrypted=#true"#, vec!["mx"]),
            (r#"accept local-parts="postmaster" domains="ours.example""#, vec![]),
            (r#"accept local-parts="postmaster" bare-recipient=#true"#, vec![]),
            (r#"accept hosts="192.0.2.0/24 203.0.113.0/24 9.9.9.0/24 2001:db8::/32""#, vec![]),
        ] {
            let policy = format!("acl \"mx\" {{ rcpt {{ {rules} }} }}\n{ROUTERS}");
            assert_eq!(open(&policy, ONE).await, expected, "{rules}");
        }
    }

    #[tokio::test]
    async fn routes_in_local_parts_are_tried() {
        let mx = r#"domains "relay" "*.dept.example"
            acl "mx" { rcpt { accept domains="+relay" } }"#;
        for (more, expected) in [
            ("", vec![]),
            (r#"smtp_reserve_hosts "10.0.0.0/8""#, vec![]),
            (r#"smtp_reserve_hosts "0.0.0.0/0""#, vec!["mx"]),
            (r#"rewrite { address "*%*@*" to="{1}@{2}" }"#, vec!["mx"]),
            (r#"rewrite { address "*!*@*" to="{2}@{1}" }"#, vec!["mx"]),
            (r#"rewrite { address "*@*.dept.example" to="all@dept.example" }"#, vec![]),
        ] {
            assert_eq!(open(&format!("{mx}\n{more}\n{ROUTERS}"), ONE).await, expected, "{more}");
        }
    }

    #[tokio::test]
    async fn example_and_default_policy_are_closed() {
        assert_eq!(open("", "").await, Vec::<String>::new());
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/cambridge");
        let configuration = Configuration::load(&dir).unwrap();
        assert_eq!(configuration.open_relays().await, []);
    }

    #[tokio::test]
    async fn open_default_acl_is_found_without_addrparams() {
        let policy = format!("acl \"local\" {{ rcpt {{ accept }} }}\n{ROUTERS}");
        assert_eq!(open(&policy, "").await, ["local"]);
    }
}
