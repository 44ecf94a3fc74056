//! Recognizes a next hop that is an SMTP server of the same Postfix. A node never sends mail to
//! itself.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::{content_filter::skips_aliases, options::size_limit, site::Site};
use crate::{
    read::{
        cidr,
        master::{SMTP_PORT, Service, port_number},
        parameters::Parameters,
        text::words,
    },
    report::Origin,
};

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The subjects of the lists `smtpd_*_restrictions`.
const RESTRICTION_SUBJECTS: [&str; 7] =
    ["client", "helo", "sender", "relay", "recipient", "data", "end_of_data"];

/// Returns the address of a host, if that is known without the DNS.
fn address_of(host: &str) -> Option<IpAddr> {
    match host.trim_matches(['[', ']']).to_ascii_lowercase().as_str() {
        "localhost" => Some(LOOPBACK),
        "ip6-localhost" | "ipv6-localhost" => Some(Ipv6Addr::LOCALHOST.into()),
        other => other.trim_start_matches("ipv6:").parse().ok(),
    }
}

/// Whether the restrictions of a server accept any mail from Postfix itself.
fn permits_itself(server: Parameters<'_>) -> bool {
    let networks = server.words("mynetworks");
    let mut networks = networks.iter().filter_map(|word| cidr::network(word));
    let is_trusted = !server.is_set("mynetworks") || networks.any(|net| net.contains(&LOOPBACK));
    for subject in RESTRICTION_SUBJECTS {
        let list = server.words(&format!("smtpd_{subject}_restrictions"));
        let first =
            list.iter().map(String::as_str).find(|word| *word != "reject_unauth_pipelining");
        let permits = match first {
            None | Some("permit") => true,
            Some("permit_mynetworks") => is_trusted,
            Some(_) => false,
        };
        if !permits {
            return false;
        }
    }
    true
}

impl<'a> Site<'a> {
    /// Returns the service of `master.cf` that a `transport:nexthop` connects to.
    pub(super) fn own_server(&self, target: &str) -> Option<&'a Service> {
        let (name, hop) = target.split_once(':')?;
        let agent = self.agent(name).filter(|agent| agent.is_client())?;
        let client = self.main.with(&agent.overrides);
        let hop = hop.trim().trim_start_matches("inet:");
        let (host, port) = match hop.rsplit_once(':') {
            Some((host, port)) if !hop.ends_with(']') => (host, port_number(port)?),
            _ => (hop, port_number(&client.text(&format!("{}_tcp_port", agent.program)))?),
        };

        self.services.iter().find(|service| {
            let (bound, own_port) = service.host_and_port();
            service.kind == "inet"
                && matches!(&*service.program, "smtpd" | "postscreen")
                && port_number(own_port) == Some(port)
                && self.listens_at(bound, host)
        })
    }

    /// Whether a service that is bound to `bound`, which may be empty, gets the connections to
    /// `host`.
    fn listens_at(&self, bound: &str, host: &str) -> bool {
        let interfaces = self.main.peek("inet_interfaces");
        let own_name = self.main.text("myhostname");
        let interfaces = if bound.is_empty() { &interfaces } else { bound };
        let interfaces = interfaces.replace("$myhostname", &own_name);
        let address = address_of(host);
        let is_loopback = address.is_some_and(|address| address.is_loopback());
        words(&interfaces).into_iter().any(|interface| match address_of(interface) {
            Some(interface_address) if !interface_address.is_unspecified() => {
                address == Some(interface_address)
            }
            None if interface == "loopback-only" => address == Some(LOOPBACK),
            // A name without brackets stands for its MX hosts.
            None if interface != "all" => host.eq_ignore_ascii_case(&format!("[{interface}]")),
            // The service listens on all interfaces.
            _ => is_loopback || host.eq_ignore_ascii_case(&format!("[{own_name}]")),
        })
    }

    /// Whether a filter's `transport:nexthop` merely puts mail back into the queue, from where it
    /// takes its usual route.
    pub(super) fn only_requeues(&self, target: &str) -> bool {
        let target = self.with_default_hop(target);
        let Some(service) = self.own_server(&target) else { return false };
        let (name, hop) = target.split_once(':').unwrap_or_default();
        let Some(agent) = self.agent(name).filter(|agent| agent.program == "smtp") else {
            return false;
        };

        let client = self.main.with(&agent.overrides);
        let (host, port) = hop.rsplit_once(':').unwrap_or_default();
        let rewriting_parameters = ["smtp_header_checks", "smtp_body_checks", "smtp_generic_maps"];
        // On port 25, Postfix recognizes itself and bounces the mail.
        port_number(port).is_some_and(|port| port != SMTP_PORT)
            && address_of(host) == Some(LOOPBACK)
            && rewriting_parameters.iter().all(|name| client.peek(name).is_empty())
            && service.program == "smtpd"
            && self.is_transparent(self.main.with(&service.overrides))
    }

    /// Whether a server neither checks nor changes mail that another one has accepted.
    fn is_transparent(&self, server: Parameters<'_>) -> bool {
        let checks_content = self.applies_content_checks(server);
        let has_milters = !server.has_word("receive_override_options", "no_milters")
            && !server.text("smtpd_milters").is_empty();
        let loses_aliases = self.may_lose_aliases(server);
        let needs_tls = server.keyword("smtpd_tls_security_level") == "encrypt"
            || server.is_yes("smtpd_tls_wrappermode");

        !(checks_content || has_milters || loses_aliases || needs_tls)
            && server.text("content_filter").is_empty()
            && server.text("smtpd_proxy_filter").is_empty()
            && size_limit(server) == size_limit(self.main)
            && permits_itself(server)
    }

    /// Whether a server's mail goes through header or body checks.
    fn applies_content_checks(&self, server: Parameters<'_>) -> bool {
        let cleanup = self.cleanup_of(server);
        let checks = ["header_checks", "mime_header_checks", "nested_header_checks", "body_checks"];
        !server.has_word("receive_override_options", "no_header_body_checks")
            && checks.iter().any(|name| !cleanup.text(name).is_empty())
    }

    /// Whether both this server and another one skip the aliases.
    fn may_lose_aliases(&self, server: Parameters<'_>) -> bool {
        let servers_skipping_aliases =
            self.smtp_servers().into_iter().filter(|other| skips_aliases(*other)).count();
        // If the server that first accepted the mail skips the aliases too, they never apply.
        skips_aliases(server) && servers_skipping_aliases > 1
    }

    pub(super) fn report_requeuing(&self, target: &str, origin: &Origin) {
        let what = format!("{target} only hands mail back to Postfix");
        self.report.note(origin, &what, "That mail takes its usual route, without a filter.");
    }
}
