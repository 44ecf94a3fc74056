//! `destination` statements, which limit the connections and the rate with which the whole cluster
//! delivers to a provider.

use std::{borrow::Cow, sync::LazyLock};

use crate::{
    rate::Rate,
    route::destination::{Destination, Host, Protocol},
};

const SMTP_PORT: u16 = 25;

/// The name and MX host patterns of each large provider, and the number of connections that it
/// tolerates. They publish no rates, which depend on the sender's reputation, so these are learned.
/// docs/reference/routing.md lists them too.
const PROVIDERS: [(&str, &str, u32); 7] = [
    ("google", "*.google.com *.googlemail.com", 20),
    ("outlook", "*.olc.protection.outlook.com", 10),
    ("microsoft-365", "*.mail.protection.outlook.com *.mx.microsoft", 50),
    ("yahoo", "*.yahoodns.net", 10),
    ("apple", "*.mail.icloud.com", 10),
    ("gmx", "*.gmx.net *.web.de", 10),
    ("orange", "*.orange.fr", 2),
];

/// The built-in rules. A statement with the same name replaces one.
pub(crate) static DEFAULTS: LazyLock<[DestinationRule; PROVIDERS.len()]> = LazyLock::new(|| {
    PROVIDERS.map(|(name, hosts, connections)| DestinationRule {
        name: name.to_owned(),
        hosts: words(hosts),
        transports: Vec::new(),
        connections: Some(connections),
        rate: None,
    })
});

/// The statements of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DestinationLimits(pub(crate) Vec<DestinationRule>);

/// The limits of one statement or built-in provider, and the deliveries to which they apply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationRule {
    pub(crate) name: String,
    /// Patterns of host names, in lower case. Without any, each next hop is limited separately.
    pub(crate) hosts: Vec<String>,
    /// Without any, the rule applies to all transports.
    pub(crate) transports: Vec<String>,
    pub connections: Option<u32>,
    pub rate: Option<Rate>,
}

impl DestinationLimits {
    /// Returns the name of the queue in which a delivery waits, which is the same on all nodes, and
    /// the rule for it. Mail for our own domains (`is_own_domain`) has its own queue, unless a statement
    /// of the policy applies.
    #[must_use]
    pub fn of<'a>(
        &'a self,
        destination: &'a Destination,
        is_own_domain: bool,
    ) -> (Cow<'a, str>, Option<&'a DestinationRule>) {
        let Some(host) = destination.best_host() else {
            return (format!("transport {}", destination.transport).into(), None);
        };
        if let Some(rule) =
            self.0.iter().find(|rule| rule.applies(&host.name, &destination.transport))
        {
            let name = if rule.hosts.is_empty() {
                format!("{} ({})", host_and_port(host), rule.name).into()
            } else {
                Cow::Borrowed(&*rule.name)
            };
            return (name, Some(rule));
        }

        let mut defaults = DEFAULTS.iter().filter(|default| !self.defines(&default.name));
        let rule = defaults.find(|rule| rule.applies(&host.name, &destination.transport));
        let mut name = rule.map_or_else(|| host_and_port(host), |rule| Cow::Borrowed(&*rule.name));
        // LMTP carries no outgoing mail, so it needs no second queue.
        if is_own_domain && destination.protocol == Protocol::Smtp {
            name = [&name, " (own domains)"].concat().into();
        }
        (name, rule)
    }

    fn defines(&self, name: &str) -> bool {
        self.0.iter().any(|rule| rule.name == name)
    }

    /// Whether a reply from `host` may affect the whole queue of a destination. Not all of its hosts
    /// qualify, because anybody can list a provider's host as their first MX and their own behind it.
    #[must_use]
    pub fn speaks_for_queue(&self, destination: &Destination, host: &str) -> bool {
        let is_own_domain = false;
        let (_, rule) = self.of(destination, is_own_domain);
        let rule = rule.filter(|rule| !rule.hosts.is_empty());
        destination.best_host().is_some_and(|best| best.name == host)
            || rule.is_some_and(|rule| rule.applies(host, &destination.transport))
    }
}

impl DestinationRule {
    fn applies(&self, host: &str, transport: &str) -> bool {
        let host = host.trim_end_matches('.').as_bytes();
        (self.hosts.is_empty() || self.hosts.iter().any(|pattern| matches_host(pattern, host)))
            && (self.transports.is_empty() || self.transports.iter().any(|name| name == transport))
    }
}

/// Matches a host name against a pattern that may begin with `*`, ignoring case.
fn matches_host(pattern: &str, host: &[u8]) -> bool {
    match pattern.strip_prefix('*') {
        Some(suffix) => {
            host[host.len().saturating_sub(suffix.len())..].eq_ignore_ascii_case(suffix.as_bytes())
        }
        None => host.eq_ignore_ascii_case(pattern.as_bytes()),
    }
}

/// Returns the name of a host, with its port unless that is the default.
fn host_and_port(host: &Host) -> Cow<'_, str> {
    match host.port {
        SMTP_PORT => Cow::Borrowed(&host.name),
        port => format!("{}:{port}", host.name).into(),
    }
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
