//! The router `nexthop`, which finds the transport and the hosts as Postfix does with
//! `transport_maps`, `relayhost` and their relatives.

pub(super) mod syntax;

use ppsw_mail::message::Status;

use self::syntax::{BadValue, Hop, TlsPolicy, Way};
use super::{
    address::View,
    ask::{Outcome, Product, declines},
    destination::{Destination, Host, Protocol, Tls},
    hosts::{Found, RouteOptions, Search as HostSearch, rank},
    resolver::AddressResolver,
    router::{DnsLookup, NextHop, NotFound, Router},
    target::RouteResult,
};
use crate::{
    language::{list::List, template::search},
    limits,
    tables::{Hit, Search},
};

/// The reason for `error:` and `retry:` without a text.
const UNDELIVERABLE: &str = "Address is undeliverable";

/// The transport and the next hops of an address. No next hop means the address's own domain.
struct Route {
    way: Way,
    /// Next hops, or the text for a way that is not a transport.
    rest: String,
    /// Whether a table has named the way.
    is_listed: bool,
}

impl AddressResolver<'_> {
    pub(super) async fn next_hop(
        &self,
        (index, router): (usize, &Router),
        options: &NextHop,
        view: &View<'_>,
        taken: &[usize],
    ) -> Outcome {
        let misconfigured = |error: BadValue| {
            Outcome::Defer(format!("{} router {}: {error}", Status::CONFIGURATION, router.name))
        };
        let Route { way, rest, .. } = match self.route_of(options, view) {
            Ok(route) if options.tables_only && !route.is_listed => {
                return declines("its tables name no transport");
            }
            Ok(route) => route,
            Err(error) => return misconfigured(error),
        };
        let said = |usual: Status| {
            let (status, text) = Status::split(if rest.is_empty() { UNDELIVERABLE } else { &rest });
            let class = if usual.is_permanent() { 5 } else { 4 };
            format!("{} {text}", status.unwrap_or(usual).in_class(class))
        };
        let number = match way {
            Way::Error => return Outcome::Fail(said(Status::UNKNOWN_USER)),
            Way::Retry => return Outcome::Defer(said(Status::UNDEFINED.in_class(4))),
            Way::Discard => return self.discarded(router, view),
            Way::Transport(number) => number,
        };
        if self.trusts(router) {
            return self.found(router, None, view, taken, Found::Hosts(Vec::new()));
        }
        let transport = &self.routes.routing.transports[number];
        if !matches!(transport.protocol, Protocol::Smtp | Protocol::Lmtp)
            || transport.client.socket.is_some()
        {
            return self.found(router, Some(number), view, taken, Found::Hosts(Vec::new()));
        }
        let domain = &view.address.domain;
        let hops = match syntax::hops(&rest) {
            Ok(hops) => hops,
            Err(error) => return misconfigured(error),
        };
        let policies = match tls_policies(options, view, &hops, transport.tls) {
            Ok(policies) => policies,
            Err(error) => return misconfigured(error),
        };
        let is_relayhost = options.relayhost.as_deref() == Some(&*rest);
        let not_found = if is_relayhost { NotFound::Defer } else { options.not_found };
        let search = self.search(view, number, &options.usual.ignore_hosts);
        let hosts = async {
            match (&transport.hosts, hops.is_empty()) {
                (_, false) => search.hops(&hops, not_found).await,
                (Some(hosts), true) => {
                    search.manual(hosts, RouteOptions { randomize: true, not_found }).await
                }
                (None, true) => search.own_domain(domain, &options.usual).await,
            }
        };
        let key = format!("{number} {} {rest}", if hops.is_empty() { &**domain } else { "" });
        let found = self.shared(index, router, &key, hosts).await;
        let mut outcome = self.found(router, Some(number), view, taken, found);
        if let Outcome::Take(Product::Final(RouteResult::Deliver(to))) = &mut outcome {
            apply_tls(to, &policies, domain);
        }
        outcome
    }

    /// Whether the tables send an address to the transport `error`.
    pub(super) fn is_refused(&self, options: &NextHop, view: &View<'_>) -> bool {
        self.route_of(options, view).is_ok_and(|route| matches!(route.way, Way::Error))
    }

    /// Whether a router with `tables-only` declines an address.
    pub(super) fn is_unlisted(&self, options: &NextHop, view: &View<'_>) -> bool {
        options.tables_only && self.route_of(options, view).is_ok_and(|route| !route.is_listed)
    }

    /// Applies the options from the least to the most specific.
    fn route_of(&self, options: &NextHop, view: &View<'_>) -> Result<Route, BadValue> {
        let transports = &self.routes.routing.transports;
        let by_sender = |tables: &Option<Search>| {
            let value = search(view, tables.as_ref()?, view.context.sender)?.found.value;
            (!value.is_empty() && !value.eq_ignore_ascii_case("dunno")).then(|| value.into_owned())
        };
        let rest = by_sender(&options.sender_relayhosts).or_else(|| options.relayhost.clone());
        let way = Way::Transport(options.usual.transport);
        let mut route = Route { way, rest: rest.unwrap_or_default(), is_listed: false };
        if let Some(value) = by_sender(&options.sender_transports) {
            let (way, rest) = syntax::entry(&value, transports)?;
            route.way = way.unwrap_or(route.way);
            route.is_listed = way.is_some();
            // Unlike in the table for recipients, a transport alone keeps the relay host.
            if !rest.is_empty() || !matches!(route.way, Way::Transport(_)) {
                rest.clone_into(&mut route.rest);
            }
        }
        let hit =
            options.routes.as_ref().and_then(|routes| search(view, routes, &view.address.text()));
        if let Some(hit) = hit {
            let (way, rest) = syntax::entry(&hit.found.value, transports)?;
            route.way = way.unwrap_or(route.way);
            route.is_listed |= way.is_some();
            if !rest.is_empty() || way.is_some() {
                rest.clone_into(&mut route.rest);
            }
        }
        Ok(route)
    }
}

/// Returns the name and the TLS policy of each next hop, if the router has tables for that. `usual`
/// is the level of the transport.
fn tls_policies<'h>(
    options: &NextHop,
    view: &'h View<'_>,
    hops: &'h [Hop<'_>],
    usual: Tls,
) -> Result<Vec<(&'h str, TlsPolicy)>, BadValue> {
    let Some(tables) = &options.tls_levels else { return Ok(Vec::new()) };
    let entry = |key: &str, port: Option<&str>| {
        let Hit { found, .. } = search(view, tables, key)?;
        let (written, policy) = syntax::port_and_level(&found.value);
        (written == port).then(|| syntax::tls_policy(policy))
    };
    let domain: &str = &view.address.domain;
    let named = hops.iter().map(|hop| (hop.text, hop.host.as_str()));
    let mut policies = Vec::new();
    for (key, name) in named.chain(hops.is_empty().then_some((domain, domain))) {
        let (host, port) = syntax::split_port(key);
        let found =
            entry(key, None).or_else(|| port.and_then(|_| entry(host, port))).transpose()?;
        policies
            .push((name, found.unwrap_or(TlsPolicy { level: usual, names: None, ca_file: None })));
    }
    Ok(policies)
}

/// Gives a destination the strictest level among its next hops, and each host its names.
fn apply_tls(to: &mut Destination, policies: &[(&str, TlsPolicy)], domain: &str) {
    let Some(level) = policies.iter().map(|(_, policy)| policy.level).max() else { return };
    // A table must not expose a password.
    to.tls = if to.client.auth.is_some() { level.max(to.tls) } else { level };
    if let Some(file) = policies.iter().find_map(|(_, policy)| policy.ca_file.clone()) {
        to.client.tls_ca_file = Some(file);
    }
    for host in &mut to.hosts {
        let own =
            policies.iter().find(|(name, _)| name.eq_ignore_ascii_case(host.next_hop(domain)));
        if let Some(names) = own.or_else(|| policies.first()).and_then(|(_, it)| it.names.as_ref())
        {
            host.require_names(names, domain);
        }
    }
}

impl HostSearch<'_> {
    /// Finds the hosts of the recipient's domain. No other router could do better, so a domain
    /// without any fails.
    async fn own_domain(&self, domain: &str, options: &DnsLookup) -> Found {
        let found = match self.transport.protocol {
            Protocol::Smtp => self.by_dns(domain, options).await,
            _ => self.host(domain, self.transport.port).await,
        };
        let failed = |why: &str, usual: Status| {
            let (status, text) = Status::split(why);
            Found::Fail(format!("{} {text}", status.unwrap_or(usual)))
        };
        match found {
            Found::None(why) => failed(&why, Status::BAD_DOMAIN),
            Found::Nowhere(why) => failed(&why, Status::UNROUTEABLE),
            found => found,
        }
    }

    /// Finds the hosts of next hops, in their order. Omits those that have none.
    async fn hops(&self, hops: &[Hop<'_>], not_found: NotFound) -> Found {
        let found = futures::future::join_all(hops.iter().map(|hop| self.hop(hop))).await;
        let (mut hosts, mut later): (Vec<Host>, _) = (Vec::new(), None);
        for found in found {
            match found {
                Found::Hosts(mut more) => {
                    rank(
                        &mut more,
                        hosts.last().map_or(0, |host| host.preference.saturating_add(1)),
                    );
                    hosts.extend(more);
                }
                Found::Own(_) if hosts.is_empty() && later.is_none() => return found,
                // The hosts after this machine would send the mail back.
                Found::Own(_) => break,
                Found::Later(why) => later = Some(why),
                _ => {}
            }
        }
        hosts.truncate(limits::MX_HOSTS_MAX);
        if !hosts.is_empty() {
            return Found::Hosts(hosts);
        }
        let names: Vec<&str> = hops.iter().map(|hop| hop.text).collect();
        let why =
            format!("{} the next hop {} has no address", Status::UNROUTEABLE, names.join(", "));
        match (later, not_found) {
            (Some(why), _) => Found::Later(why),
            (None, NotFound::Defer | NotFound::Ignore) => Found::Defer(why),
            (None, NotFound::Fail) => Found::Fail(why),
            (None, NotFound::Decline) => Found::None(why),
            (None, NotFound::Pass) => Found::Pass(why),
        }
    }

    async fn hop(&self, hop: &Hop<'_>) -> Found {
        let port = hop.port.unwrap_or(self.transport.port);
        if !hop.by_mx || self.transport.protocol != Protocol::Smtp {
            return self.host(&hop.host, port).await;
        }
        let mut found = self.domain(&hop.host, &List::default(), port).await;
        if let Found::Hosts(hosts) = &mut found {
            hosts.iter_mut().for_each(|host| host.demands.gateway = Some(hop.host.clone()));
        }
        found
    }

    async fn host(&self, host: &str, port: u16) -> Found {
        let route =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        self.manual(&route, RouteOptions { randomize: false, not_found: NotFound::Decline }).await
    }
}
