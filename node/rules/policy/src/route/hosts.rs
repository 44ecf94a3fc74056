//! Finds the hosts of a domain or a route, with their addresses.
//!
//! The names of the hosts come from the MX records of a domain, or from a *manual route*, whose
//! words each name a host or the MX hosts of a domain. The addresses of all names are then looked
//! up in parallel. A lower *preference* is better, as in MX records.
//!
//! If this machine is among the hosts, only those with a better preference remain, because the
//! others would send the mail back (RFC 5321 §5.1).
//!
//! "This machine" and *own* cover the whole cluster here: a host also counts if it has the name or
//! address of one of our personalities, whichever node serves it.
//!
//! [`Search::manual`] handles a route such as `gw.example:2525 partner.example/mx`, and
//! [`Search::by_dns`] handles a domain. Both get their addresses from `resolve_addresses`.

use std::net::{IpAddr, SocketAddr};

use futures::future::join_all;

use super::{
    destination::{Demands, Host},
    manual_route::{ManualRoute, RouteTarget, Word},
    notes::{Lookups, Naming, Source},
    own,
    router::{DnsLookup, NotFound, Transport},
};
use crate::{
    dns::{DnsError, Mx, concurrently},
    language::{
        definitions::Definitions,
        list::{List, Subject, domain_literal},
    },
    limits,
};

/// The result of a search for hosts. A reason may begin with a status code.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HostOutcome {
    Hosts(Vec<Host>),
    /// The domain does not exist, but it does with a suffix from the router's option `widen`. The
    /// value is that longer domain, which must be routed instead.
    Widened(String),
    /// The best host is this machine.
    Own(String),
    /// The host or domain does not exist.
    NotFound(String),
    /// The domain cannot receive mail. If no other router takes the address, the sender gets this
    /// reason.
    NoMailHost(String),
    /// A host does not exist, and the address fails for that reason.
    Fail(String),
    /// A host does not exist, and the router defers in this case.
    Defer(String),
    /// The DNS did not answer, or a word of the route is malformed.
    TemporaryFailure(String),
    /// A host does not exist, and the router passes the address on in this case.
    Pass(String),
}

/// The result of a search for the hosts of a domain.
pub(super) struct DomainHosts {
    pub(super) outcome: HostOutcome,
    /// This machine is an MX host of the domain, with any preference.
    pub(super) is_own_mx: bool,
}

impl From<HostOutcome> for DomainHosts {
    fn from(outcome: HostOutcome) -> Self {
        Self { outcome, is_own_mx: false }
    }
}

/// The parameters of a search.
pub(super) struct Search<'a> {
    pub(super) definitions: &'a Definitions,
    pub(super) lookups: Lookups<'a>,
    pub(super) transport: &'a Transport,
    /// Hosts that must not receive mail. Their addresses are treated as if they did not exist.
    pub(super) ignore_hosts: &'a List,
}

/// Options of a manual route.
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteOptions {
    pub(super) randomize: bool,
    pub(super) not_found: NotFound,
}

/// The hosts for one word of a manual route.
enum WordHosts {
    /// Hosts with addresses, sorted by preference.
    Hosts {
        hosts: Vec<Host>,
        /// This machine is a backup MX behind them.
        is_backup: bool,
    },
    /// The best host is this machine.
    Own,
    /// The host or domain with this name does not exist.
    NotFound(String),
    /// The DNS did not answer. The other words may still have hosts.
    TemporaryFailure(String),
    /// This machine is a backup MX, and the DNS did not answer for another MX host.
    BackupWithoutAnswer(String),
    /// The word is malformed.
    Invalid(String),
}

const OWN_ADDRESS_REASON: &str = "5.4.6 remote host address is the local host";
const OWN_MX_REASON: &str = "5.4.6 lowest numbered MX record points to local host";
const OWN_BACKUP_REASON: &str =
    "5.4.6 the local host is a backup MX, and no better MX host has a usable address";

impl Search<'_> {
    /// Finds the hosts of a manual route.
    pub(super) async fn manual(&self, route: &ManualRoute, options: RouteOptions) -> HostOutcome {
        let lookups = route.words.iter().map(|word| self.hosts_of_word(word, route.source));
        let results = join_all(lookups).await;

        let is_random = options.randomize || self.transport.randomize;
        let mut temporary_failure = None;
        let mut hosts: Vec<Host> = Vec::new();
        for result in results {
            match result {
                WordHosts::Hosts { hosts: fallbacks, is_backup } => {
                    let first_new = hosts.len();
                    append_fallbacks(&mut hosts, fallbacks);
                    if is_random {
                        // The SMTP client tries hosts of equal preference in random order. A backup
                        // MX still comes after the better hosts of its domain.
                        renumber_preferences(&mut hosts[first_new..], 0);
                    }
                    // We are a backup MX of this domain. If its better hosts are down, a relay that
                    // a later word names would follow the same MX records, and send the mail back
                    // to us. So the rest of the route is dropped.
                    if is_backup {
                        break;
                    }
                }
                // We are the best host only if no earlier word has hosts. After a DNS failure that
                // is not known, so the failure is reported instead of a loop.
                WordHosts::Own if hosts.is_empty() && temporary_failure.is_none() => {
                    return HostOutcome::Own(OWN_ADDRESS_REASON.to_owned());
                }
                // As with MX records, drop the hosts after this machine: they would send the mail
                // back.
                WordHosts::Own => break,
                WordHosts::NotFound(host) => {
                    let why = format!("5.4.4 lookup of host {host:?} failed");
                    match options.not_found {
                        NotFound::Ignore => {}
                        NotFound::Defer => return HostOutcome::Defer(why),
                        NotFound::Fail => return HostOutcome::Fail(why),
                        NotFound::Decline => return HostOutcome::NotFound(why),
                        NotFound::Pass => return HostOutcome::Pass(why),
                    }
                }
                WordHosts::TemporaryFailure(why) => {
                    temporary_failure = temporary_failure.or(Some(why))
                }
                WordHosts::BackupWithoutAnswer(why) => {
                    temporary_failure = temporary_failure.or(Some(why));
                    break;
                }
                WordHosts::Invalid(why) => return HostOutcome::TemporaryFailure(why),
            }
        }

        if hosts.is_empty() {
            if let Some(why) = temporary_failure {
                return HostOutcome::TemporaryFailure(why);
            }
            let route = &route.text;
            return HostOutcome::Defer(format!(
                "5.4.4 no host of the route {route:?} has an address"
            ));
        }
        if is_random {
            hosts.sort_by_key(|host| host.preference);
        }
        HostOutcome::Hosts(hosts)
    }

    /// Finds the hosts for one word of a manual route.
    async fn hosts_of_word(&self, word: &Word, source: Source) -> WordHosts {
        let Word { text: word, target, naming } = word;
        let (mut candidates, port, domain) = match target {
            Some(RouteTarget::Domain(domain)) => match self.lookups.mx(domain).await {
                Ok(found) => (found, self.transport.port, Some(domain)),
                Err(DnsError::Temporary(why)) => {
                    return WordHosts::TemporaryFailure(format!("{domain}: {why}"));
                }
                Err(_) => return WordHosts::NotFound(word.clone()),
            },
            Some(RouteTarget::Host(host, port)) => {
                let candidates = vec![Mx { preference: 0, host: host.clone() }];
                (candidates, port.unwrap_or(self.transport.port), None)
            }
            None => return WordHosts::Invalid(format!("5.3.5 {word:?} in a route is not a host")),
        };
        // A null MX (RFC 7505) has an empty name.
        candidates.retain(|mx| !mx.host.is_empty());
        candidates.sort_by_key(|mx| mx.preference);
        candidates.truncate(limits::MX_HOSTS_MAX);
        // MX hosts are never looked up in `/etc/hosts`, so that the owner of a domain cannot direct
        // mail to names that only this machine knows.
        let source = if domain.is_some() { Source::Dns } else { source };
        let mut resolved =
            self.resolve_addresses(candidates, port, domain.is_some(), source, *naming).await;
        let gateway = domain.map(|domain| domain.trim_end_matches('.').to_ascii_lowercase());
        for host in &mut resolved.hosts {
            host.demands.gateway.clone_from(&gateway);
        }

        if !resolved.hosts.is_empty() {
            WordHosts::Hosts { hosts: resolved.hosts, is_backup: resolved.own_rank.is_some() }
        } else if matches!(resolved.own_rank, Some(OwnRank::Best)) {
            WordHosts::Own
        } else if resolved.own_rank.is_some() {
            // We are a backup MX, and no better host has a usable address. If the DNS has failed,
            // one may still turn up. Otherwise, we are in effect the best host.
            resolved.temporary_failure.map_or(WordHosts::Own, WordHosts::BackupWithoutAnswer)
        } else if let Some(why) = resolved.temporary_failure {
            WordHosts::TemporaryFailure(why)
        } else {
            WordHosts::NotFound(domain.unwrap_or(word).clone())
        }
    }

    /// Finds the hosts of a domain by its MX records. If it has none, uses its address records (RFC
    /// 5321 §5.1).
    pub(super) async fn by_dns(&self, domain: &str, options: &DnsLookup) -> HostOutcome {
        if domain.starts_with('[') {
            return self.host_of_literal(domain);
        }
        let port = self.transport.port;
        let why = match self.hosts_of_domain(domain, &options.mx_domains, port).await {
            HostOutcome::NotFound(why) => why,
            found => return found,
        };

        // The domain may be an abbreviation, so try it with each suffix of `widen`.
        for suffix in &options.widen {
            let widened_domain = format!("{domain}.{suffix}");
            match self.hosts_of_domain(&widened_domain, &options.mx_domains, port).await {
                HostOutcome::Hosts(_) | HostOutcome::Own(_) => {
                    return HostOutcome::Widened(widened_domain);
                }
                HostOutcome::NotFound(_) => {}
                found => return found,
            }
        }
        HostOutcome::NotFound(why)
    }

    /// Returns the host of a domain literal such as `[192.0.2.1]`.
    fn host_of_literal(&self, domain: &str) -> HostOutcome {
        let allowed = self.definitions.options.allow_domain_literals;
        let Some(address) = domain_literal(domain).filter(|_| allowed) else {
            return HostOutcome::NotFound("domain literals are not supported".to_owned());
        };
        let is_ignored = self.is_in_ignore_hosts(&address);
        if !is_ignored && self.is_own(address, self.transport.port) {
            return HostOutcome::Own(OWN_ADDRESS_REASON.to_owned());
        }
        if is_ignored || !self.transport.client.ip_family.allows(address) {
            return HostOutcome::NotFound(format!("no mail is sent to {domain}"));
        }
        HostOutcome::Hosts(vec![Host {
            name: domain.to_owned(),
            addresses: vec![address],
            port: self.transport.port,
            preference: 0,
            mx: false,
            demands: Demands::default(),
        }])
    }

    /// Finds the hosts of exactly this domain. If it is in `mx_domains`, it must have an MX record.
    async fn hosts_of_domain(&self, domain: &str, mx_domains: &List, port: u16) -> HostOutcome {
        self.search_domain(domain, mx_domains, port).await.outcome
    }

    /// Like [`Self::hosts_of_domain`], but also says whether this machine is one of the hosts.
    pub(super) async fn search_domain(
        &self,
        domain: &str,
        mx_domains: &List,
        port: u16,
    ) -> DomainHosts {
        let (mut mx, has_mx) = match self.lookups.mx(domain).await {
            Ok(mx) => (mx, true),
            // The domain exists but has no MX record. It then acts as its own mail host
            // (RFC 5321 §5.1), unless the router's option `mx-domains` forbids that.
            Err(DnsError::NoRecord) => {
                if self.definitions.holds(mx_domains, Subject::Domain(domain)) {
                    return HostOutcome::NotFound("the domain has no MX record".to_owned()).into();
                }
                (vec![Mx { preference: 0, host: domain.to_owned() }], false)
            }
            Err(DnsError::NoName) => {
                return HostOutcome::NotFound("no such domain".to_owned()).into();
            }
            Err(DnsError::Temporary(why)) => {
                return HostOutcome::TemporaryFailure(format!("host lookup: {why}")).into();
            }
        };
        // An empty name is a null MX, by which a domain says that it accepts no mail (RFC 7505).
        mx.retain(|mx| !mx.host.is_empty());
        if mx.is_empty() {
            return HostOutcome::NoMailHost(format!(
                "5.1.10 {domain} does not accept mail (null MX)"
            ))
            .into();
        }
        mx.sort_by_key(|mx| mx.preference);
        mx.truncate(limits::MX_HOSTS_MAX);

        let resolved =
            self.resolve_addresses(mx, port, has_mx, Source::Dns, Naming::Complete).await;
        let is_own_mx = resolved.own_rank.is_some();
        DomainHosts { outcome: resolved.into_domain_outcome(has_mx), is_own_mx }
    }

    /// Looks up the addresses of hosts in parallel. Omits hosts without addresses. If this machine
    /// is among the hosts, also omits all hosts of equal or worse preference, because they would
    /// send the mail back. `by_mx` says whether the candidates come from real MX records.
    async fn resolve_addresses(
        &self,
        candidates: Vec<Mx>,
        port: u16,
        by_mx: bool,
        source: Source,
        naming: Naming,
    ) -> Resolved {
        let answers = concurrently(candidates, limits::MX_HOSTS_MAX, |mx| async move {
            let found = match mx.host.parse::<IpAddr>() {
                Ok(address) => Ok(vec![address]),
                Err(_) => self.lookups.host(&mx.host, source, naming).await,
            };
            (mx, found)
        })
        .await;
        let best_preference = answers.iter().map(|(mx, _)| mx.preference).min().unwrap_or_default();

        let mut hosts: Vec<Host> = Vec::new();
        let mut temporary_failure = None;
        // The best preference with which this machine is listed.
        let mut own_preference: Option<u16> = None;
        for (Mx { preference, host: name }, found) in answers {
            match self.classify_host(&name, found, port, by_mx) {
                HostStatus::Usable(addresses) => {
                    let is_duplicate = hosts.iter().any(|host| host.name == name);
                    if !is_duplicate {
                        let demands = Demands::default();
                        hosts.push(Host { name, addresses, port, preference, mx: by_mx, demands });
                    }
                }
                HostStatus::Own => {
                    own_preference =
                        Some(own_preference.map_or(preference, |own| own.min(preference)));
                }
                HostStatus::TemporaryFailure(why) => temporary_failure = Some(why),
                HostStatus::NoUsableAddress => {}
            }
        }
        if let Some(own) = own_preference {
            hosts.retain(|host| host.preference < own);
        }
        let own_rank = own_preference
            .map(|own| if own == best_preference { OwnRank::Best } else { OwnRank::Backup });
        Resolved { hosts, own_rank, temporary_failure }
    }

    /// Decides whether a host is this machine, and otherwise which of its addresses may be used.
    fn classify_host(
        &self,
        name: &str,
        answer: Result<Vec<IpAddr>, DnsError>,
        port: u16,
        by_mx: bool,
    ) -> HostStatus {
        if self.is_local_name(name) || self.definitions.server.is_named(name, port, by_mx) {
            return HostStatus::Own;
        }
        let mut addresses = match answer {
            Ok(addresses) => addresses,
            Err(DnsError::Temporary(why)) => {
                return HostStatus::TemporaryFailure(format!("{name}: {why}"));
            }
            Err(DnsError::NoName | DnsError::NoRecord) => return HostStatus::NoUsableAddress,
        };

        // The order of these steps matters. Ignored addresses go first, so that an MX record that
        // points to an ignored `::1` does not count as us and displace the other hosts. The IP
        // family comes last, because a host is still us if only its other family shows that.
        addresses.retain(|address| !self.is_in_ignore_hosts(address));
        if addresses.iter().any(|address| self.is_own(*address, port)) {
            return HostStatus::Own;
        }
        addresses.retain(|address| self.transport.client.ip_family.allows(*address));
        limit_addresses(&mut addresses, limits::HOST_ADDRESSES_MAX);
        if addresses.is_empty() {
            HostStatus::NoUsableAddress
        } else {
            HostStatus::Usable(addresses)
        }
    }

    /// Whether this address belongs to the service, on whichever node, or this node listens on it.
    fn is_own(&self, address: IpAddr, port: u16) -> bool {
        self.definitions.personalities.is_own(address)
            || self.definitions.server.receives_at(address, port)
            || own::is_own(SocketAddr::new(address, port))
    }

    fn is_in_ignore_hosts(&self, address: &IpAddr) -> bool {
        self.definitions.holds(self.ignore_hosts, Subject::Host(*address, None, None))
    }

    /// Whether `hosts_treat_as_local` contains a name.
    fn is_local_name(&self, name: &str) -> bool {
        let names = &self.definitions.option_lists.local_names;
        self.definitions.holds(names, Subject::Domain(name))
    }
}

/// Hosts with their addresses.
struct Resolved {
    hosts: Vec<Host>,
    /// The rank of this machine, if it was among the hosts.
    own_rank: Option<OwnRank>,
    /// Reason of a temporary DNS failure that may hide further hosts.
    temporary_failure: Option<String>,
}

impl Resolved {
    /// Returns the hosts of a domain, or the reason why it has none.
    fn into_domain_outcome(self, has_mx: bool) -> HostOutcome {
        if !self.hosts.is_empty() {
            HostOutcome::Hosts(self.hosts)
        } else if matches!(self.own_rank, Some(OwnRank::Best)) {
            let why = if has_mx { OWN_MX_REASON } else { OWN_ADDRESS_REASON };
            HostOutcome::Own(why.to_owned())
        } else if let Some(why) = self.temporary_failure {
            // Even if this machine is listed, a better host may appear once the DNS answers.
            HostOutcome::TemporaryFailure(why)
        } else if self.own_rank.is_some() {
            HostOutcome::Own(OWN_BACKUP_REASON.to_owned())
        } else if has_mx {
            HostOutcome::NoMailHost(
                "all relevant MX records point to non-existent hosts".to_owned(),
            )
        } else {
            HostOutcome::NotFound("the host has no address".to_owned())
        }
    }
}

/// The meaning of the address lookup for one host.
enum HostStatus {
    /// Mail can be sent to these addresses, of which there is at least one.
    Usable(Vec<IpAddr>),
    /// The host is this machine, by its name or by one of its addresses.
    Own,
    NoUsableAddress,
    TemporaryFailure(String),
}

/// The position of this machine among the hosts of a domain.
enum OwnRank {
    /// No host has a better preference.
    Best,
    Backup,
}

/// Appends the hosts that are not yet listed, with worse preferences than the existing ones. Among
/// themselves, they keep their groups of equal preference.
fn append_fallbacks(hosts: &mut Vec<Host>, mut fallbacks: Vec<Host>) {
    let next_rank = hosts.last().map_or(0, |host| host.preference.saturating_add(1));
    fallbacks.retain(|new| !hosts.iter().any(|old| old.name == new.name && old.port == new.port));
    renumber_preferences(&mut fallbacks, next_rank);
    hosts.extend(fallbacks);
}

/// Limits the addresses of a host to `max`. Keeps their order, and some of each family, because a
/// node may have a route to only one family.
///
/// With a limit of 8, ten addresses of each family become 4 + 4, and ten and one become 7 + 1.
fn limit_addresses(addresses: &mut Vec<IpAddr>, max: usize) {
    let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
    let ipv6_count = addresses.len() - ipv4_count;
    let mut ipv4_room = max - ipv6_count.min(max / 2);
    let mut ipv6_room = max - ipv4_count.min(max / 2);
    addresses.retain(|address| {
        let room = if address.is_ipv4() { &mut ipv4_room } else { &mut ipv6_room };
        let has_room = *room > 0;
        *room = room.saturating_sub(1);
        has_room
    });
    addresses.truncate(max);
}

/// Replaces the preferences of MX records by consecutive numbers from `first`.
/// For example, 10, 10 and 50 become 3, 3 and 4 if `first` is 3.
pub(super) fn renumber_preferences(hosts: &mut [Host], first: u16) {
    let mut previous_preference = None;
    let mut rank = first;
    for host in hosts {
        if previous_preference.is_some_and(|previous| previous != host.preference) {
            rank = rank.saturating_add(1);
        }
        previous_preference = Some(host.preference);
        host.preference = rank;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{
        configuration::Configuration,
        dns::FixedDns,
        files::POLICY,
        golden::shown,
        route::{MessageContext, RouteResult, route},
    };

    /// No other test of this process may send mail to this port.
    const PORT: u16 = 9;

    #[tokio::test]
    async fn random_order_keeps_a_backup_mx_last() {
        let policy = r#"
            routers { manualroute "all" route="far.example/mx 203.0.113.3" transport="smtp" }
            transports { smtp "smtp" randomize=#true }"#;
        let files = BTreeMap::from([(POLICY.to_owned(), policy.into())]);
        let configuration = Configuration::from_files(&files).unwrap();
        let dns = FixedDns::default()
            .with_mx("far.example", 10, "best.example")
            .with_mx("far.example", 20, "backup.example")
            .with_address("best.example", "203.0.113.1".parse().unwrap())
            .with_address("backup.example", "203.0.113.2".parse().unwrap());

        let context = MessageContext::default();
        let found = route(configuration.routes(), &dns, &context, "a@b.example").await;

        let RouteResult::Deliver(to) = &found[0].result else { panic!("{}", shown(&found)) };
        let order: Vec<_> = to.hosts.iter().map(|host| (&*host.name, host.preference)).collect();
        assert_eq!(order, [("best.example", 0), ("203.0.113.3", 0), ("backup.example", 1)]);
    }

    #[tokio::test]
    async fn address_of_this_node_is_no_next_hop() {
        let any = ["0.0.0.0", "::"].map(|any| SocketAddr::new(any.parse().unwrap(), PORT));
        own::listens_on(any, |address| address.is_loopback());
        let policy = format!(
            "qualify_domain \"d.example\"\nrouters {{\n\
             dnslookup \"here\" domains=\"*.here.example\" transport=\"smtp\"\n\
             manualroute \"store\" domains=\"store.example\" route=\"127.0.0.1:24\" transport=\"smtp\"\n\
             manualroute \"relay\" domains=\"partner.example\" route=\"{{domain}}/mx 203.0.113.1\" transport=\"smtp\"\n\
             nexthop \"hops\" domains=\"hops.example\" relayhost=\"partner.example, [203.0.113.1]\" transport=\"smtp\"\n\
             dnslookup \"parked\" domains=\"parked.example\" ignore-hosts=\"::1\" transport=\"smtp\"\n\
             manualroute \"self\" domains=\"self.example\" route=\"127.0.0.1\" transport=\"smtp\"\n}}\n\
             transports {{ smtp \"smtp\" port={PORT} }}"
        );
        let files = BTreeMap::from([(POLICY.to_owned(), policy.into_bytes())]);
        let configuration = Configuration::from_files(&files).unwrap();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let dns = FixedDns::default()
            .with_mx("six.here.example", 10, "loop.example")
            .with_mx("backup.here.example", 10, "far.example")
            .with_mx("backup.here.example", 20, "loop.example")
            .with_mx("orphan.here.example", 10, "gone.example")
            .with_mx("orphan.here.example", 20, "loop.example")
            .with_mx("partner.example", 10, "far.example")
            .with_mx("partner.example", 20, "loop.example")
            .with_mx("parked.example", 10, "loop.example")
            .with_mx("parked.example", 20, "far.example")
            .with_address("loop.example", address("::1"))
            .with_address("far.example", address("203.0.113.77"));
        for (to, expected) in [
            ("a@six.here.example", "== lowest numbered MX record points to local host"),
            (
                "a@orphan.here.example",
                "== the local host is a backup MX, and no better MX host has a usable address",
            ),
            ("a@backup.here.example", "here far.example:9"),
            ("a@partner.example", "relay far.example:9"),
            ("a@hops.example", "hops far.example:9"),
            ("a@parked.example", "parked far.example:9"),
            ("a@self.example", "== remote host address is the local host"),
            ("a@store.example", "store 127.0.0.1:24"),
        ] {
            let found = route(configuration.routes(), &dns, &MessageContext::default(), to).await;
            assert_eq!(shown(&found), format!("{to} {expected}"));
        }

        // A backup MX waits for the address of the better MX, and uses no fallback.
        let dns = dns.broken("far.example");
        for to in ["a@partner.example", "a@hops.example"] {
            let found = route(configuration.routes(), &dns, &MessageContext::default(), to).await;
            let found = shown(&found);
            assert!(found.contains("== far.example: "), "{found}");
        }
    }

    #[test]
    fn both_address_families_are_kept() {
        let four = |n: u8| IpAddr::from([192, 0, 2, n]);
        let six = |n: u16| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n]);
        for (sixes, fours, kept) in [(9, 1, (3, 1)), (9, 9, (2, 2)), (1, 9, (1, 3)), (9, 0, (4, 0))]
        {
            let mut addresses: Vec<IpAddr> =
                (0..sixes).map(six).chain((0..fours).map(four)).collect();
            limit_addresses(&mut addresses, 4);
            let expected: Vec<IpAddr> = (0..kept.0).map(six).chain((0..kept.1).map(four)).collect();
            assert_eq!(addresses, expected);
        }
    }
}
