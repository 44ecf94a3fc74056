//! The router `nexthop`, which finds the transport and the hosts as Postfix does with
//! `transport_maps`, `relayhost` and their relatives.
//!
//! Its tables have values of the form `TRANSPORT:NEXTHOP`, in which either part may be empty. A
//! *next hop* is a domain whose MX hosts get the mail, or a single host in brackets.
//!
//! The router works in three steps. It combines the relay host with the entries for the sender and
//! the recipient into a [`Route`]. It then looks up the hosts of the next hops, or of the
//! recipient's domain if there are none. Finally it applies the TLS policies of those next hops.

use std::pin::pin;

pub(super) mod syntax;

use ppsw_mail::message::Status;

use self::syntax::{BadValue, Disposition, Hop, TlsPolicy};
use super::{
    address::{View, as_value},
    ask::{RouterOutcome, RouterOutput, declines, misfits},
    destination::{Destination, Host, Protocol, Tls},
    hosts::{DomainHosts, HostOutcome, RouteOptions, Search as HostSearch, renumber_preferences},
    manual_route::ManualRoute,
    notes::Naming,
    resolver::AddressResolver,
    router::{DnsLookup, NextHop, NotFound, Router, Transport},
    target::RouteResult,
};
use crate::{
    language::{
        filled::{Filled, Origin, Span},
        guard::Chosen,
        list::List,
        slots::{OpenName, Wording},
        template::{Facts, entry, search},
    },
    limits,
    tables::Search,
};

/// The reason for `error:` and `retry:` without a text.
const UNDELIVERABLE: &str = "Address is undeliverable";

/// The transport and the next hops of an address. No next hop means the address's own domain.
struct Route {
    disposition: Disposition,
    /// The next hops, or the reason after `error:` or `retry:`.
    hops_or_reason: Filled,
    /// Whether a table entry has named the transport, or `error`, `retry` or `discard` in its
    /// place. An entry such as `:[gw.example]` does not count, so `tables-only` declines it.
    is_listed: bool,
    /// The name of the transport, if a part of an address has gone into it.
    open_transport: Option<OpenName>,
}

/// The TLS policy for the hosts of one next hop.
struct HopPolicy<'h> {
    /// The domain or host of the next hop, without brackets and port.
    name: &'h str,
    policy: TlsPolicy,
}

impl AddressResolver<'_> {
    /// Asks the `nexthop` router at `index` about the address in `view`. `taking_routers` has the
    /// indexes of the routers that have taken a copy of the address, and of this router.
    pub(super) async fn next_hop(
        &self,
        (index, router): (usize, &Router),
        options: &NextHop,
        view: &View<'_>,
        taking_routers: &[usize],
    ) -> RouterOutcome {
        let route = match self.route_for(options, view) {
            Ok(route) if options.tables_only && !route.is_listed => {
                return declines("its tables name no transport");
            }
            Ok(route) => route,
            Err(error) => return outcome_for_bad_value(router, &error),
        };
        let hops_or_reason = route.hops_or_reason.span();
        // Choosing among the transports to servers changes no destination.
        let open_transport = route.open_transport.as_ref().filter(|_| self.ends_here(&route));
        let mut names = Vec::from_iter(open_transport.map(|name| (Chosen::Transport, name)));
        let transport_index = match route.disposition {
            Disposition::Error => {
                return RouterOutcome::Fail(reason_with_status(
                    hops_or_reason,
                    Status::UNKNOWN_USER,
                ));
            }
            Disposition::Retry => {
                return RouterOutcome::Defer(reason_with_status(
                    hops_or_reason,
                    Status::UNDEFINED.in_class(4),
                ));
            }
            Disposition::Discard => {
                let violation = self.violation_in_names(router, view, names);
                let deferral = violation.and_then(|violation| self.deferral(&violation, view));
                return deferral.unwrap_or_else(|| self.discarded(router, view));
            }
            Disposition::Transport(transport_index) => transport_index,
        };

        // With `verify-targets=#false`, a verification does not need the hosts.
        if self.trusts(router) {
            return self.outcome_without_hosts(router, None, view, taking_routers);
        }

        // Programs, lists and Unix sockets need no hosts.
        let transport = &self.routes.routing.transports[transport_index];
        if !matches!(transport.protocol, Protocol::Smtp | Protocol::Lmtp)
            || transport.client.socket.is_some()
        {
            return self.guard(router, view, transport_index, &names).unwrap_or_else(|| {
                self.outcome_without_hosts(router, Some(transport_index), view, taking_routers)
            });
        }

        let domain = &view.address.domain;
        let hops = match syntax::hops(hops_or_reason) {
            Ok(hops) => hops,
            Err(error) => return outcome_for_bad_value(router, &error),
        };
        names.extend(hops.iter().filter_map(|hop| Some((Chosen::Host, hop.open_name.as_ref()?))));
        if let Some(outcome) = self.guard(router, view, transport_index, &names) {
            return outcome;
        }
        let tables = &self.routes.definitions.tables;
        let (policies, misses) = tables.watch(|| tls_policies(options, view, &hops, transport.tls));
        // The TLS policy matters only for a connection, and no entry can prevent a failure.
        if !self.verify || self.calls_out {
            misses.only_unknown().pass_on();
        }
        let policies = match policies {
            Ok(policies) => policies,
            Err(error) => return outcome_for_bad_value(router, &error),
        };

        // A mistake in the relay host would affect all mail, so it never causes a bounce.
        let is_relayhost = options.relayhost.as_deref() == Some(hops_or_reason.shown());
        let not_found = if is_relayhost { NotFound::Defer } else { options.not_found };
        let search = self.search(view, transport_index, &options.defaults.ignore_hosts);
        let hosts = async {
            if !hops.is_empty() {
                search.hosts_of_hops(&hops, not_found).await
            } else if let Some(hosts) = &transport.hosts {
                search.manual(hosts, RouteOptions { randomize: true, not_found }).await
            } else {
                search.hosts_of_recipient_domain(domain, &options.defaults).await
            }
        };
        // The key holds everything that the search depends on: the transport, and either the next
        // hops or, without any, the recipient's domain. Recipients in different domains thus share
        // one search if they all go to the same relay host.
        let mut key = format!(
            "{transport_index} {} {hops_or_reason}",
            if hops.is_empty() { &**domain } else { "" }
        );
        // The same text means less if a client has supplied it.
        key.extend(hops.iter().map(|hop| if hop.open_name.is_some() { '?' } else { '!' }));
        let found = self.shared_search(index, router, &key, pin!(hosts)).await;

        let mut outcome =
            self.outcome_for_hosts(router, Some(transport_index), view, taking_routers, found);
        if let RouterOutcome::Take(RouterOutput::Final(RouteResult::Deliver(to))) = &mut outcome {
            apply_tls(to, &policies, domain);
        }
        outcome.for_hop(match hops.first() {
            Some(hop) => Some(&*hop.host).filter(|host| hop.open_name.is_none() && *host != domain),
            None => transport.hosts.as_ref().and_then(ManualRoute::fixed_name),
        })
    }

    /// Whether the tables send an address to the transport `error`.
    pub(super) fn is_refused(&self, options: &NextHop, view: &View<'_>) -> bool {
        self.route_for(options, view)
            .is_ok_and(|route| matches!(route.disposition, Disposition::Error))
    }

    /// Whether a route drops the mail, or gives it to a program or list instead of a server.
    fn ends_here(&self, route: &Route) -> bool {
        match route.disposition {
            Disposition::Transport(index) => {
                let protocol = self.routes.routing.transports[index].protocol;
                !matches!(protocol, Protocol::Smtp | Protocol::Lmtp)
            }
            Disposition::Discard => true,
            Disposition::Error | Disposition::Retry => false,
        }
    }

    /// Whether a router with `tables-only` declines an address.
    pub(super) fn is_unlisted(&self, options: &NextHop, view: &View<'_>) -> bool {
        options.tables_only && self.route_for(options, view).is_ok_and(|route| !route.is_listed)
    }

    fn route_for(&self, options: &NextHop, view: &View<'_>) -> Result<Route, BadValue> {
        let sender = Filled::of_address(view.context.sender, Origin::OTHER);
        let recipient = as_value(view.address);
        let transports = &self.routes.routing.transports;
        Route::find(options, transports, view, sender.span(), recipient.span())
    }
}

impl Route {
    /// Builds the route from the relay host, the sender's transport entry and the recipient's
    /// entry. Each of them can override those before it.
    fn find(
        options: &NextHop,
        transports: &[Transport],
        facts: &dyn Facts,
        sender: Span<'_>,
        recipient: Span<'_>,
    ) -> Result<Self, BadValue> {
        let relayhost = options.relayhost.as_deref().unwrap_or_default();
        let hops_or_reason = value_for_sender(options.sender_relayhosts.as_ref(), facts, sender);
        let hops_or_reason = hops_or_reason.unwrap_or_else(|| Span::from(relayhost).into());
        let disposition = Disposition::Transport(options.defaults.transport);
        let mut route =
            Self { disposition, hops_or_reason, is_listed: false, open_transport: None };
        if let Some(value) = value_for_sender(options.sender_transports.as_ref(), facts, sender) {
            let (disposition, hops_or_reason) = syntax::entry(value.span(), transports)?;
            route.disposition = disposition.unwrap_or(route.disposition);
            route.is_listed = disposition.is_some();
            route.open_transport = disposition.and_then(|_| syntax::open_transport(value.span()));
            // For a sender, a transport alone (`slow:`) keeps the relay host. A bare `error:` or
            // `retry:` must clear it, or the name of the host would become the text of the reason.
            if !hops_or_reason.is_empty() || !matches!(route.disposition, Disposition::Transport(_))
            {
                route.hops_or_reason = hops_or_reason.into();
            }
        }
        if let Some(value) = value_for(options.routes.as_ref(), facts, recipient) {
            let (disposition, hops_or_reason) = syntax::entry(value.span(), transports)?;
            route.disposition = disposition.unwrap_or(route.disposition);
            route.is_listed |= disposition.is_some();
            if disposition.is_some() {
                route.open_transport = syntax::open_transport(value.span());
            }
            // For a recipient, `slow:` also clears the relay host, so that the mail goes to the
            // transport's `hosts` or to the recipient's domain. Only `:` changes nothing, which
            // exempts an address from a less specific entry.
            if !hops_or_reason.is_empty() || disposition.is_some() {
                route.hops_or_reason = hops_or_reason.into();
            }
        }
        Ok(route)
    }
}

/// Searches the tables of an option, if it is given, and returns the value for a key.
fn value_for(tables: Option<&Search>, facts: &dyn Facts, key: Span<'_>) -> Option<Filled> {
    Some(entry(&search(facts, tables?, key.shown())?, key))
}

/// Looks up a sender. An empty value and Postfix's `DUNNO` count as no entry.
fn value_for_sender(
    tables: Option<&Search>,
    facts: &dyn Facts,
    sender: Span<'_>,
) -> Option<Filled> {
    let value = value_for(tables, facts, sender)?;
    let is_dunno = value.span().written().is_some_and(|text| text.eq_ignore_ascii_case("dunno"));
    if value.shown().is_empty() || is_dunno { None } else { Some(value) }
}

/// Fails the address if client input has made a table value unusable (a *misfit*). Defers it if the
/// table itself is wrong.
fn outcome_for_bad_value(router: &Router, error: &BadValue) -> RouterOutcome {
    match error {
        BadValue::Misfit(misfit) => misfits(misfit),
        _ => RouterOutcome::Defer(format!(
            "{} router {}: {error}",
            Status::CONFIGURATION,
            router.name
        )),
    }
}

/// Returns the text after `error:` or `retry:`, with a code in the class of `default_status`.
///
/// The class is the first digit, and has to agree with the outcome even if the table says
/// otherwise. For example, `retry:5.3.2 Closed` gives `4.3.2 Closed`.
fn reason_with_status(text: Span<'_>, default_status: Status) -> String {
    let Wording(text) = Wording::of(text);
    let (status, text) = Status::split(if text.is_empty() { UNDELIVERABLE } else { &text });
    let class = if default_status.is_permanent() { 5 } else { 4 };
    format!("{} {text}", status.unwrap_or(default_status).in_class(class))
}

/// Returns the name and the TLS policy of each next hop, if the router has `tls-tables`. A next hop
/// without an entry gets `transport_level`.
fn tls_policies<'h>(
    options: &NextHop,
    view: &'h View<'_>,
    hops: &'h [Hop],
    transport_level: Tls,
) -> Result<Vec<HopPolicy<'h>>, BadValue> {
    let Some(tables) = &options.tls_levels else { return Ok(Vec::new()) };
    let domain: &str = &view.address.domain;
    if hops.is_empty() {
        let policy = tls_policy_of_hop(tables, view, domain, transport_level)?;
        return Ok(vec![HopPolicy { name: domain, policy }]);
    }

    let mut policies = Vec::new();
    for hop in hops {
        let policy = tls_policy_of_hop(tables, view, &hop.text, transport_level)?;
        policies.push(HopPolicy { name: &hop.host, policy });
    }
    Ok(policies)
}

/// Looks up the TLS policy for a next hop as it is written.
fn tls_policy_of_hop(
    tables: &Search,
    view: &View<'_>,
    hop: &str,
    transport_level: Tls,
) -> Result<TlsPolicy, BadValue> {
    if let Some(policy) = tls_entry(tables, view, hop, None)? {
        return Ok(policy);
    }
    // The key of a map ends at its first colon, so the line `[gw.example]:587 encrypt` is stored
    // under `[gw.example]`, with the value `587 encrypt`. Look again without the port.
    let (host, port) = syntax::split_port(hop);
    if port.is_some()
        && let Some(policy) = tls_entry(tables, view, host, port)?
    {
        return Ok(policy);
    }
    Ok(TlsPolicy { level: transport_level, names: None, ca_file: None })
}

/// Returns the TLS policy in the entry for a key, if that entry is for this port.
fn tls_entry(
    tables: &Search,
    view: &View<'_>,
    key: &str,
    port: Option<&str>,
) -> Result<Option<TlsPolicy>, BadValue> {
    let Some(value) = value_for(Some(tables), view, Filled::of_value(key).span()) else {
        return Ok(None);
    };
    // A table of patterns can insert parts of the key, which the client may have chosen, into the
    // value. It is still safe to parse the value as plain text: a next hop contains no blanks, so
    // it cannot add an attribute such as `tafile=`.
    let (entry_port, policy) = syntax::port_and_level(value.shown());
    if entry_port != port {
        return Ok(None);
    }
    syntax::tls_policy(policy).map(Some)
}

/// Gives a destination the strictest TLS level among its next hops, and sets the names that the
/// certificate of each host may have.
///
/// A destination has only one level and one CA file for all its hosts. Taking the strictest level
/// ensures that no next hop gets less protection than its entry demands.
fn apply_tls(destination: &mut Destination, policies: &[HopPolicy<'_>], domain: &str) {
    let Some(level) = policies.iter().map(|hop| hop.policy.level).max() else { return };
    // A table must not lower the level of a transport that logs in, or it could expose the password.
    destination.tls =
        if destination.client.auth.is_some() { level.max(destination.tls) } else { level };
    if let Some(file) = policies.iter().find_map(|hop| hop.policy.ca_file.clone()) {
        destination.client.tls_ca_file = Some(file);
    }
    for host in &mut destination.hosts {
        let own_hop =
            policies.iter().find(|hop| hop.name.eq_ignore_ascii_case(host.next_hop(domain)));
        if let Some(hop) = own_hop.or_else(|| policies.first())
            && let Some(names) = &hop.policy.names
        {
            host.require_names(names, domain);
        }
    }
}

/// Says whether the host of a next hop may be a short name. A final dot rules that out.
fn naming_of(hop: &Hop) -> Naming {
    let has_final_dot = syntax::split_port(&hop.text).0.trim_end_matches(']').ends_with('.');
    if hop.open_name.is_some() || has_final_dot { Naming::Complete } else { Naming::MayBeShort }
}

/// Fails with a reason, which gets the code `default` unless it begins with one.
fn fail_with_status(why: &str, default: Status) -> HostOutcome {
    let (status, text) = Status::split(why);
    HostOutcome::Fail(format!("{} {text}", status.unwrap_or(default)))
}

/// Returns the outcome that the router has chosen for next hops of which none has an address.
fn outcome_without_addresses(hops: &[Hop], not_found: NotFound) -> HostOutcome {
    let names: Vec<&str> = hops.iter().map(|hop| hop.text.as_str()).collect();
    let why = format!("{} the next hop {} has no address", Status::UNROUTEABLE, names.join(", "));
    match not_found {
        NotFound::Defer | NotFound::Ignore => HostOutcome::Defer(why),
        NotFound::Fail => HostOutcome::Fail(why),
        NotFound::Decline => HostOutcome::NotFound(why),
        NotFound::Pass => HostOutcome::Pass(why),
    }
}

impl HostSearch<'_> {
    /// Finds the hosts of the recipient's domain. No other router could do better, so a domain
    /// without any fails.
    async fn hosts_of_recipient_domain(&self, domain: &str, options: &DnsLookup) -> HostOutcome {
        let found = match self.transport.protocol {
            Protocol::Smtp => self.by_dns(domain, options).await,
            _ => self.single_host(domain, self.transport.port, Naming::Complete).await,
        };
        match found {
            HostOutcome::NotFound(why) => fail_with_status(&why, Status::BAD_DOMAIN),
            HostOutcome::NoMailHost(why) => fail_with_status(&why, Status::UNROUTEABLE),
            found => found,
        }
    }

    /// Finds the hosts of next hops, in their order. Omits those that have none.
    async fn hosts_of_hops(&self, hops: &[Hop], not_found: NotFound) -> HostOutcome {
        let outcomes =
            futures::future::join_all(hops.iter().map(|hop| self.hosts_of_hop(hop))).await;
        let mut hosts: Vec<Host> = Vec::new();
        let mut temporary_failure = None;
        for DomainHosts { outcome: found, is_own_mx } in outcomes {
            match found {
                HostOutcome::Hosts(mut fallbacks) => {
                    let next_rank =
                        hosts.last().map_or(0, |host| host.preference.saturating_add(1));
                    renumber_preferences(&mut fallbacks, next_rank);
                    hosts.extend(fallbacks);
                }
                HostOutcome::Own(_) if hosts.is_empty() && temporary_failure.is_none() => {
                    return found;
                }
                // The hosts after this machine would send the mail back.
                HostOutcome::Own(_) => break,
                HostOutcome::TemporaryFailure(why) => temporary_failure = Some(why),
                _ => {}
            }
            // A later next hop would send the mail back to a backup MX. Postfix also stops here.
            if is_own_mx {
                break;
            }
        }
        hosts.truncate(limits::MX_HOSTS_MAX);
        if !hosts.is_empty() {
            return HostOutcome::Hosts(hosts);
        }
        if let Some(why) = temporary_failure {
            return HostOutcome::TemporaryFailure(why);
        }
        outcome_without_addresses(hops, not_found)
    }

    /// Finds the hosts of one next hop. Only SMTP uses MX records.
    async fn hosts_of_hop(&self, hop: &Hop) -> DomainHosts {
        let port = hop.port.unwrap_or(self.transport.port);
        if !hop.by_mx || self.transport.protocol != Protocol::Smtp {
            return self.single_host(&hop.host, port, naming_of(hop)).await.into();
        }
        let mut found = self.search_domain(&hop.host, &List::default(), port).await;
        if let HostOutcome::Hosts(hosts) = &mut found.outcome {
            hosts.iter_mut().for_each(|host| host.demands.gateway = Some(hop.host.clone()));
        }
        found
    }

    /// Looks up the addresses of a host, without asking for MX records.
    async fn single_host(&self, host: &str, port: u16, naming: Naming) -> HostOutcome {
        let route = ManualRoute::to_host(host, port, naming);
        self.manual(&route, RouteOptions { randomize: false, not_found: NotFound::Decline }).await
    }
}
