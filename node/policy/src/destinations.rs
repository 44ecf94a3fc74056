//! `destination` statements, which limit the connections and the rate with which the whole cluster
//! delivers to a provider.

use std::{borrow::Cow, sync::LazyLock};

use crate::{
    rate::Rate,
    route::destination::{Destination, Protocol},
};

/// The connections that the large providers tolerate. They publish no rates, which depend on the
/// sender's reputation, so these are learned. docs/reference/routing.md lists them too.
const PROVIDERS: [(&str, &str, u32); 7] = [
    ("google", "*.google.com *.googlemail.com", 20),
    ("outlook", "*.olc.protection.outlook.com", 10),
    ("microsoft-365", "*.mail.protection.outlook.com *.mx.microsoft", 50),
    ("yahoo", "*.yahoodns.net", 10),
    ("apple", "*.mail.icloud.com", 10),
    ("gmx", "*.gmx.net *.web.de", 10),
    ("orange", "*.orange.fr", 2),
];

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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DestinationRule {
    pub(crate) name: String,
    /// In lower case. Without any, each next hop has the limits to itself.
    pub(crate) hosts: Vec<String>,
    /// Without any, the rule applies to all transports.
    pub(crate) transports: Vec<String>,
    pub connections: Option<u32>,
    pub rate: Option<Rate>,
}

impl DestinationLimits {
    /// Returns the name of the queue in which a delivery waits, which is the same on all nodes, and
    /// the rule for it. Mail for our own domains (`is_own`) has its own queue, unless a statement
    /// of the policy applies.
    #[must_use]
    pub fn of<'a>(
        &'a self,
        to: &'a Destination,
        is_own: bool,
    ) -> (Cow<'a, str>, Option<&'a DestinationRule>) {
        let Some(host) = to.best_host() else {
            return (format!("transport {}", to.transport).into(), None);
        };
        let host_name = || match host.port {
            25 => Cow::Borrowed(&*host.name),
            port => format!("{}:{port}", host.name).into(),
        };
        let applies = |rule: &&DestinationRule| rule.applies(&host.name, &to.transport);
        if let Some(rule) = self.0.iter().find(applies) {
            let name = match rule.hosts.is_empty() {
                true => format!("{} ({})", host_name(), rule.name).into(),
                false => Cow::Borrowed(&*rule.name),
            };
            return (name, Some(rule));
        }
        let is_replaced =
            |default: &&DestinationRule| self.0.iter().any(|it| it.name == default.name);
        let rule = DEFAULTS.iter().filter(|rule| !is_replaced(rule)).find(applies);
        let name = rule.map_or_else(host_name, |rule| Cow::Borrowed(&*rule.name));
        // LMTP carries no outgoing mail.
        let is_apart = is_own && to.protocol == Protocol::Smtp;
        (if is_apart { [&name, " (own domains)"].concat().into() } else { name }, rule)
    }

    /// Whether what a host of a destination replies says something about its whole queue. Anybody
    /// can list a provider's host first, and their own behind it.
    #[must_use]
    pub fn speaks_for_queue(&self, to: &Destination, host: &str) -> bool {
        let rule = self.of(to, false).1.filter(|rule| !rule.hosts.is_empty());
        to.best_host().is_some_and(|best| best.name == host)
            || rule.is_some_and(|rule| rule.applies(host, &to.transport))
    }
}

impl DestinationRule {
    fn applies(&self, host: &str, transport: &str) -> bool {
        let host = host.trim_end_matches('.').as_bytes();
        let matches = |pattern: &String| match pattern.strip_prefix('*') {
            Some(end) => {
                host[host.len().saturating_sub(end.len())..].eq_ignore_ascii_case(end.as_bytes())
            }
            None => host.eq_ignore_ascii_case(pattern.as_bytes()),
        };
        (self.hosts.is_empty() || self.hosts.iter().any(matches))
            && (self.transports.is_empty() || self.transports.iter().any(|name| name == transport))
    }
}

pub(crate) fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
