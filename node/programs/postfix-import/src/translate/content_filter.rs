//! Translates `content_filter`, and the service to which the filter returns its mail.
//!
//! With a filter such as amavisd-new, mail passes Postfix twice: it is accepted, sent to the
//! filter, and reinjected through a second SMTP server. The first pass becomes a router with
//! `content-filter`, and the second a personality with `reinjection`. Only the filter's own
//! configuration names that second server, so it is guessed from its address, port and options.
//!
//! The `review_` functions report the ways in which the result differs from Postfix.
//!
//! A *service* is an entry of `master.cf`, and its `parameters` are those of `main.cf` with the
//! entry's `-o` options applied. A table can also choose a filter for one message with the action
//! `FILTER`. The policy then gives the message a *label*, which a router tests later.

use super::{
    labels::Filter,
    output::{comment, commented, property, quoted},
    site::{Site, cite},
    transports::Target,
};
use crate::{
    read::{
        cidr,
        master::{Service, USUAL_PORTS, port_number},
        parameters::Parameters,
    },
    report::Origin,
};

const PROXY_FILTER: &str = "smtpd_proxy_filter";
const XFORWARD_HOSTS: &str = "smtpd_authorized_xforward_hosts";
const OVERRIDES: &str = "receive_override_options";

/// The port to which amavisd-new and most other filters return mail.
const REINJECTION_PORT: u16 = 10_025;

/// A service to which a filter may return mail.
#[derive(Clone, Copy)]
struct Reinjection<'a> {
    service: &'a Service,
    parameters: Parameters<'a>,
    port: u16,
    is_on_loopback: bool,
}

/// The filter of a service.
struct ServiceFilter {
    /// The name of the parameter that sets it.
    name: &'static str,
    /// Its `transport:nexthop`.
    value: String,
}

fn is_loopback(host: &str) -> bool {
    ["localhost", "[localhost]", "ip6-localhost", "ipv6-localhost"].contains(&host)
        || cidr::network(host).is_some_and(|net| net.addr().is_loopback())
}

pub(super) fn skips_aliases(parameters: Parameters<'_>) -> bool {
    parameters.has_word(OVERRIDES, "no_address_mappings")
}

impl<'a> Site<'a> {
    /// Returns the filter of a service, if it needs a router.
    ///
    /// Two kinds of `content_filter` need none. A pipe to SpamAssassin becomes rules that call
    /// spamd, and a target that only leads back into Postfix's own queue filters nothing.
    fn filter_of(&self, parameters: Parameters<'_>) -> Option<ServiceFilter> {
        let content_filter = parameters.text("content_filter");
        let proxy = parameters.text(PROXY_FILTER);
        if !proxy.is_empty() {
            return Some(ServiceFilter { name: PROXY_FILTER, value: format!("smtp:{proxy}") });
        }
        let is_routed = !content_filter.is_empty()
            && self.spamc_of(parameters).is_none()
            && !self.only_requeues(&content_filter);
        if is_routed {
            Some(ServiceFilter { name: "content_filter", value: content_filter })
        } else {
            None
        }
    }

    /// Whether an SMTP server has a filter, or a `FILTER` action names one that returns the mail.
    fn uses_filter(&self) -> bool {
        if self.smtp_servers().into_iter().any(|server| self.filter_of(server).is_some()) {
            return true;
        }
        self.labels.filters(None).iter().any(|filter| self.is_returning_filter(&filter.target))
    }

    /// Returns the services that look as if they were meant for a filter, the likeliest first.
    fn reinjection_candidates(&self) -> Vec<Reinjection<'a>> {
        if !self.uses_filter() {
            return Vec::new();
        }

        let servers = self.services.iter().filter(|service| service.program == "smtpd");
        let mut candidates: Vec<_> =
            servers.filter_map(|service| self.as_reinjection(service)).collect();
        candidates.sort_by_key(|candidate| candidate.port != REINJECTION_PORT);
        candidates
    }

    /// Returns the service as a candidate if its address, port or options suggest reinjection.
    ///
    /// The ports 25, 465 and 587 serve ordinary clients, so they never qualify. Permission to use
    /// XFORWARD is a hint, because filters pass on the original client's address with that command.
    fn as_reinjection(&self, service: &'a Service) -> Option<Reinjection<'a>> {
        let (host, port) = service.host_and_port();
        let port: u16 = port.parse().ok()?;
        let is_on_loopback = is_loopback(host);
        let parameters = self.main.with(&service.overrides);

        let is_likely =
            is_on_loopback || port == REINJECTION_PORT || parameters.is_set(XFORWARD_HOSTS);
        if !is_likely || USUAL_PORTS.contains(&port) {
            return None;
        }
        Some(Reinjection { service, parameters, port, is_on_loopback })
    }

    /// Whether a target of `FILTER` looks like a server that returns the mail. This is a guess,
    /// because the configuration of Postfix does not say so.
    fn is_returning_filter(&self, target: &str) -> bool {
        let target = self.with_default_hop(target);
        if self.own_server(&target).is_some() {
            return false;
        }
        let (name, hop) = target.split_once(':').unwrap_or_default();
        let Some(agent) = self.agent(name) else { return false };
        if !agent.is_client() || hop.is_empty() {
            return false;
        }

        // The signs of a filter are that it gets XFORWARD, that it listens on a loopback port other
        // than that of LMTP, or that some server also names it as its `content_filter`.
        let xforward = agent.overrides.0.get(&format!("{}_send_xforward_command", agent.program));
        let (host, port) = hop.trim_start_matches("inet:").rsplit_once(':').unwrap_or_default();
        xforward.is_some_and(|setting| setting.value.eq_ignore_ascii_case("yes"))
            || is_loopback(host) && port_number(port) != port_number("lmtp")
            || self.smtp_servers().iter().any(|server| server.text("content_filter") == target)
    }

    /// Returns the router for a target of `FILTER`, if that returns the mail.
    pub(super) fn returning_router(&mut self, filter: &Filter) -> Option<String> {
        let Filter { target, label, origin } = filter;
        if !self.is_returning_filter(target) {
            return None;
        }
        let reinjection = self.likeliest_reinjection()?;
        let route = self.route_to_filter(target, origin)?;
        self.report_filter(target, origin);
        if self.labels.filters(Some(reinjection.port)).iter().any(|other| other.label == *label) {
            let what = format!(
                "the service {} may also choose FILTER {target}, but a message passes only one filter",
                reinjection.service.name
            );
            let advice = "If returned mail needs no second filter, take the table from that service, and import again.";
            self.report.attention(origin, &what, advice);
        }
        Some(format!("nexthop \"label_{label}\" content-filter=#true label=\"{label}\"{route}"))
    }

    /// Returns the service that most likely takes mail back from the filter.
    fn likeliest_reinjection(&self) -> Option<Reinjection<'a>> {
        self.reinjection_candidates()
            .into_iter()
            .find(|reinjection| self.filter_of(reinjection.parameters).is_none())
    }

    /// Returns the additional settings of the personality for a port, such as
    /// ` hosts="127.0.0.0/8 ::1" reinjection=#true`. The text is empty unless the filter returns
    /// its mail to this port.
    pub(super) fn reinjection_settings(&mut self, port: u16) -> String {
        let Some(reinjection) =
            self.likeliest_reinjection().filter(|reinjection| reinjection.port == port)
        else {
            return String::new();
        };
        reinjection.parameters.mark_translated(XFORWARD_HOSTS);
        self.review_reinjection(reinjection);

        let hosts =
            if reinjection.is_on_loopback { None } else { self.mynetworks(reinjection.parameters) };
        property("hosts", hosts.as_deref().unwrap_or("127.0.0.0/8 ::1")) + " reinjection=#true"
    }

    /// Reports the service that was chosen for reinjection, the other candidates, and its milters.
    fn review_reinjection(&self, reinjection: Reinjection<'a>) {
        let Reinjection { parameters, port, .. } = reinjection;
        let origin = &reinjection.service.origin;
        let what =
            format!("the service {} takes mail back from the filter", reinjection.service.name);
        let advice = "That mail keeps the rights of its first client. The filter's own messages, except \
                      for bounces, reach only your domains (docs/guides/spam-and-viruses.md).";
        self.report.note(origin, &what, advice);
        for other in self.reinjection_candidates().iter().filter(|other| other.port != port) {
            let what =
                format!("a filter may also return mail to the service {}", other.service.name);
            let advice = "If so, that mail waits until you add `reinjection` to its personality. \
                          A message passes only one filter.";
            self.report.attention(&other.service.origin, &what, advice);
        }
        if !parameters.has_word(OVERRIDES, "no_milters")
            && !parameters.words("smtpd_milters").is_empty()
        {
            let what = "milters take the filter for the client, and may sign the mail of strangers";
            let advice = "Add no_milters to receive_override_options, and let ppswitch sign.";
            self.report.attention(origin, what, advice);
        }
    }

    /// Reports on the filter of a service, before any ACL is written. Returns a comment that names
    /// the filter, for the ACL of the service. Routers choose the filter by the ACL, so services
    /// with different filters must not end up with identical ACLs.
    pub(super) fn review_filter(&mut self, parameters: Parameters<'a>) -> Option<String> {
        let content_filter = parameters.text("content_filter");
        if !content_filter.is_empty() && self.only_requeues(&content_filter) {
            self.report_requeuing(&content_filter, &parameters.origin("content_filter"));
        }
        let ServiceFilter { name, value } = self.filter_of(parameters)?;
        let origin = parameters.origin(name);
        if let Some(server) = self.own_server(&self.with_default_hop(&value)) {
            let what = format!("{name} leads to Postfix's own service {}", server.name);
            let advice =
                "Apply the checks of that service when mail first arrives, and import again.";
            self.report.blocker(&origin, &what, advice);
        } else if self.filter_route(parameters).is_none() {
            let what = format!("{name} names no SMTP or LMTP server");
            let advice = "Use the filter as a milter, or call spamd, clamd or rspamd directly (docs/guides/spam-and-viruses.md).";
            self.report.blocker(&origin, &what, advice);
        } else if self.likeliest_reinjection().is_none() {
            let what =
                format!("{name} is set, but no service without a filter takes the mail back");
            let advice = "Add one such as 127.0.0.1:10025 to master.cf, and import again.";
            self.report.blocker(&origin, &what, advice);
        } else if name == PROXY_FILTER {
            let what = "smtpd_proxy_filter now runs after the message is accepted, so its refusals become bounces";
            let advice = "Let the filter tag or discard spam, or use it as a milter.";
            self.report.attention(&origin, what, advice);
        } else {
            self.report_filter(&value, &origin);
        }
        Some(comment(&format!("The filter {value} gets this mail after it is accepted.")))
    }

    fn report_filter(&self, value: &str, origin: &Origin) {
        let what = format!("the filter {value} gets XFORWARD, and recipients before aliases apply");
        let advice = "Each node must reach it, and get its own mail back from it.";
        self.report.note(origin, &what, advice);
        self.report
            .need(&format!("The content filter {value}, which must return mail to the same node."));
    }

    /// Reports a service without aliases, unless they apply before or after a filter instead.
    pub(super) fn review_aliases(&self, parameters: Parameters<'_>) {
        if skips_aliases(parameters) && !self.applies_aliases_in_other_pass(parameters) {
            self.report_skipped_aliases(parameters);
        }
    }

    /// Whether the aliases that a service skips apply on the other side of a filter.
    ///
    /// Filtered mail passes Postfix twice, so sites set `no_address_mappings` for one pass to keep
    /// aliases from being expanded twice. ppswitch expands them once anyway, so that use of the
    /// option needs no report.
    fn applies_aliases_in_other_pass(&self, parameters: Parameters<'_>) -> bool {
        let has_filter = self.filter_of(parameters).is_some();
        let reinjection = self.likeliest_reinjection();
        if self.spamc_of(parameters).is_some() {
            // SpamAssassin returns its mail through `pickup`.
            return !skips_aliases(self.pickup());
        }
        let Some(reinjection) = reinjection else { return false };
        if has_filter {
            return !skips_aliases(reinjection.parameters);
        }
        // A service without a filter has another pass only if it is the one for reinjection. It is
        // recognized by the file and line that set its option. A setting in main.cf proves nothing,
        // because every service inherits it.
        let origin = parameters.origin(OVERRIDES);
        origin == reinjection.parameters.origin(OVERRIDES) && origin != self.main.origin(OVERRIDES)
    }

    fn report_skipped_aliases(&self, parameters: Parameters<'_>) {
        let what = "receive_override_options: no_address_mappings has no equivalent";
        let advice = "Aliases and rewriting apply to all mail. Restrict their routers with `personality` if they must not.";
        self.report.attention(&parameters.origin(OVERRIDES), what, advice);
    }

    /// Defines the transport to the filter of a service, and returns the options of its router.
    fn filter_route(&mut self, parameters: Parameters<'_>) -> Option<String> {
        let ServiceFilter { name, value } = self.filter_of(parameters)?;
        self.route_to_filter(&value, &parameters.origin(name))
    }

    /// Defines the transport to a `transport:nexthop`, and returns the options of its router.
    /// Returns `None` unless the target is an SMTP or LMTP server other than Postfix itself.
    fn route_to_filter(&mut self, target: &str, origin: &Origin) -> Option<String> {
        let value = self.with_default_hop(target);
        if self.own_server(&value).is_some() {
            return None;
        }
        let (agent, written_hop) = value.split_once(':')?;
        let agent = self.agent(agent).filter(|agent| agent.is_client())?;
        let client = self.main.with(&agent.overrides);
        client.mark_translated(&format!("{}_send_xforward_command", agent.program));
        let Target::Transport(transport, hop) = self.target_of(&value, origin) else {
            return None;
        };

        // Names such as `localhost` have no MX records.
        let hop = match hop.trim_start_matches("inet:").split_once(':') {
            Some((host, port)) if !host.contains(['.', '[']) => format!("[{host}]:{port}"),
            _ => hop,
        };
        if hop.starts_with('[') || hop.starts_with("127.") {
            // These only keep Postfix from looking for MX records.
            let names = ["disable_dns_lookups", "smtp_dns_support_level"];
            for name in names.into_iter().filter(|name| !self.main.is_set(name)) {
                client.mark_translated(name);
            }
        }

        if written_hop.is_empty() {
            return None;
        }
        Some(property("transport", &transport) + &property("relayhost", &hop))
    }

    /// Sends the mail of an ACL through the filter of its service, unless it has one of the labels
    /// `unfiltered`.
    ///
    /// Those labels mark the mail for which a `FILTER` action overrides `content_filter`. Services
    /// can share an ACL, which then gets only one router. Without labels, it has this form:
    ///
    /// ```text
    /// nexthop "filter_ACL" content-filter=#true personality="ACL" \
    ///     transport="amavis" relayhost="[127.0.0.1]:10024"
    /// ```
    pub(super) fn add_filter_router(
        &mut self,
        parameters: Parameters<'_>,
        acl: &str,
        unfiltered: &str,
    ) {
        let Some(ServiceFilter { name, .. }) = self.filter_of(parameters) else { return };
        let Some(route) = self.filter_route(parameters) else { return };

        let start = format!("nexthop {}", quoted(&format!("filter_{acl}")));
        if !self.out.filter_routers.iter().any(|router| router.contains(&start)) {
            let mut conditions = property("personality", acl);
            if !unfiltered.is_empty() {
                conditions += &property("label", &format!("!{unfiltered}"));
            }
            let router = format!("{start} content-filter=#true{conditions}{route}");
            self.out.filter_routers.push(commented(&cite(parameters, name), &router));
        }
    }

    /// Filters the mail of programs on the node, which Postfix gets from its service `pickup`.
    pub(super) fn filter_local_mail(&mut self) {
        let parameters = self.pickup();
        if self.spamc_of(parameters).is_some() {
            let what = "content_filter also applies to the mail that SpamAssassin returns, which is a loop in Postfix";
            let advice = "The mail of programs on the nodes is not checked.";
            self.report.note(&parameters.origin("content_filter"), what, advice);
        } else if !parameters.text("content_filter").is_empty() {
            // Only the findings are needed, because no ACL is written here.
            self.review_filter(parameters);
            self.review_aliases(parameters);
            self.add_filter_router(parameters, "local", "");
        } else if self.runs("pickup") && skips_aliases(parameters) {
            self.report_skipped_aliases(parameters);
        }
    }
}
