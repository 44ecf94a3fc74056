//! Derives the sockets that a node needs for the service address from those in `ppswd.toml`.
//!
//! Only one listener of each service is offered at the service address, and the pages only if they
//! share its address. Others may be meant for an inner network, and must not become public.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ppsw_config::{ListenerConfig, NodeConfig};
use ppsw_control::state::Balancer;
use ppsw_policy::Service;
use ppsw_proto::control::{self as pb, BalancerKind, PortRole};

pub(super) const SERVICES: [Service; 3] =
    [Service::Smtp, Service::Submission, Service::Submissions];

/// The protocol and the purpose of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Server {
    Mail(Service),
    Acme,
    Pages,
    MtaSts,
}

impl Server {
    pub(super) const fn standard_port(self) -> u16 {
        match self {
            Self::Mail(Service::Smtp) => 25,
            Self::Mail(Service::Submission) => 587,
            Self::Mail(Service::Submissions) => 465,
            Self::Acme => 80,
            Self::Pages | Self::MtaSts => 443,
        }
    }

    /// Returns the port for connections with a PROXY header. It is a port of its own, because a
    /// server that merely tolerated a header would also believe one that a client has sent.
    const fn proxied_port(self) -> u16 {
        match self {
            Self::Mail(Service::Smtp) => 3525,
            Self::Mail(Service::Submission) => 3587,
            Self::Mail(Service::Submissions) => 3465,
            Self::Acme => 3080,
            Self::Pages => 3443,
            Self::MtaSts => 3444,
        }
    }

    const fn role(self) -> PortRole {
        match self {
            Self::Mail(Service::Smtp) => PortRole::Smtp,
            Self::Mail(Service::Submission) => PortRole::Submission,
            Self::Mail(Service::Submissions) => PortRole::Submissions,
            Self::Acme => PortRole::Acme,
            Self::Pages | Self::MtaSts => PortRole::Https,
        }
    }
}

/// A socket that `ppswd.toml` does not list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Socket {
    pub(super) address: SocketAddr,
    pub(super) server: Server,
    /// Whether connections come from the cluster's balancer, and begin with a PROXY header.
    pub(super) is_proxied: bool,
}

/// The way from one port of the service address to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Backend {
    pub(super) server: Server,
    pub(super) port: u16,
    pub(super) target: SocketAddr,
}

impl Backend {
    pub(super) fn to_proto(self) -> pb::Backend {
        let role = self.server.role().into();
        pb::Backend { role, port: self.port.into(), target: self.target.to_string() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) sockets: Vec<Socket>,
    pub(super) backends: Vec<Backend>,
}

/// A server of this node that clients should reach at the service address.
struct Offer {
    server: Server,
    /// The port at the service address.
    port: u16,
    /// The address in `ppswd.toml`.
    own: SocketAddr,
    /// Whether that is a listener with `proxy_from`.
    is_proxied: bool,
}

impl Plan {
    pub(super) fn new(config: &NodeConfig, balancer: &Balancer) -> Self {
        let mut plan = Self::default();
        for offer in offers(config, balancer) {
            if plan.backends.iter().any(|backend| backend.port == offer.port) {
                continue;
            }
            let port = match balancer.kind {
                BalancerKind::Proxy => plan.add_proxied(&offer),
                _ => plan.add_direct(config, balancer, &offer),
            };
            let own = offer.own.ip();
            let ip = if own.is_unspecified() { config.control.ip() } else { own };
            let target = SocketAddr::new(ip, port);
            plan.backends.push(Backend { server: offer.server, port: offer.port, target });
            if let Some(other) = address_of_other_family(config, balancer, ip) {
                let target = SocketAddr::new(other, port);
                plan.backends.push(Backend { server: offer.server, port: offer.port, target });
            }
        }
        plan
    }

    /// Adds the socket for a balancer that sends PROXY headers, and returns its port.
    fn add_proxied(&mut self, offer: &Offer) -> u16 {
        if offer.is_proxied {
            return offer.own.port();
        }
        let address = SocketAddr::new(offer.own.ip(), offer.server.proxied_port());
        self.sockets.push(Socket { address, server: offer.server, is_proxied: true });
        address.port()
    }

    /// Adds a socket on each service address that has none yet, and returns their port.
    fn add_direct(&mut self, config: &NodeConfig, balancer: &Balancer, offer: &Offer) -> u16 {
        for ip in &balancer.addresses {
            let address = SocketAddr::new(*ip, offer.port);
            if !config.addresses().any(|own| own.port() == offer.port && covers(own, *ip)) {
                self.sockets.push(Socket { address, server: offer.server, is_proxied: false });
            }
        }
        offer.port
    }
}

/// Whether a socket at `own` takes connections to `ip`.
pub(super) fn covers(own: SocketAddr, ip: IpAddr) -> bool {
    own.ip() == ip || own.ip().is_unspecified() && own.is_ipv4() == ip.is_ipv4()
}

/// Returns a second address of this node, if IPVS has a service address in the family that `first`
/// is not in. A director only finds the node's link with it, and connects to none of its ports.
fn address_of_other_family(
    config: &NodeConfig,
    balancer: &Balancer,
    first: IpAddr,
) -> Option<IpAddr> {
    let is_other = |ip: &IpAddr| ip.is_ipv4() != first.is_ipv4();
    if balancer.kind != BalancerKind::Ipvs || !balancer.addresses.iter().any(is_other) {
        return None;
    }
    let mut own = config.addresses().map(|address| address.ip()).filter(is_other);
    own.find(|ip| !ip.is_unspecified() && !ip.is_loopback() && !balancer.addresses.contains(ip))
}

fn offers(config: &NodeConfig, balancer: &Balancer) -> Vec<Offer> {
    let mail = SERVICES.into_iter().filter_map(|service| mail_offer(config, balancer, service));
    let mut offers = Vec::from_iter(mail);
    let Some(first) = offers.first().map(|offer| offer.own) else { return offers };

    // Behind a proxy, the challenges have a port of their own, even if a web server has port 80.
    let beside_mail = if balancer.kind == BalancerKind::Proxy { Some(first) } else { None };
    let pages = config.manage.address.filter(|address| *address != config.http);
    let pages = pages.filter(|pages| {
        pages.ip().is_unspecified() || offers.iter().any(|offer| offer.own.ip() == pages.ip())
    });
    for (server, own, port) in [
        (Server::Acme, config.acme_http.or(beside_mail), None),
        (Server::Pages, pages, config.manage.public_port()),
        (Server::MtaSts, config.mta_sts_https, None),
    ] {
        let port = port.unwrap_or_else(|| server.standard_port());
        offers.extend(own.map(|own| Offer { server, port, own, is_proxied: false }));
    }
    offers
}

/// Chooses the listener of a service that the balancer should use.
fn mail_offer(config: &NodeConfig, balancer: &Balancer, service: Service) -> Option<Offer> {
    let server = Server::Mail(service);
    let listeners = config.open_listeners().into_iter().filter(|it| it.service == service);
    let (proxied, plain): (Vec<&ListenerConfig>, _) =
        listeners.partition(|listener| !listener.proxy_from.is_empty());
    let public = plain
        .into_iter()
        .map(|listener| listener.address)
        .filter(|address| !is_localhost(address.ip()) && Some(*address) != config.local_smtp);
    // Among equals, `min_by_key` takes the first one.
    let public = public.min_by_key(|address| {
        let is_other_family =
            balancer.proxy_from.iter().all(|it| it.addr().is_ipv4() != address.is_ipv4());
        (address.port() != server.standard_port(), is_other_family)
    });

    let port = public.map_or_else(|| server.standard_port(), |address| address.port());
    match proxied.first() {
        Some(listener) if balancer.kind == BalancerKind::Proxy => {
            Some(Offer { server, port, own: listener.address, is_proxied: true })
        }
        _ => public.map(|own| Offer { server, port, own, is_proxied: false }),
    }
}

fn is_localhost(ip: IpAddr) -> bool {
    ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM_INIT: &str = r#"acme_http = "192.0.2.1:80"
        listener = [{ service = "smtp", address = "127.0.0.1:25" },
                    { service = "smtp", address = "10.0.0.1:2525" },
                    { service = "smtp", address = "192.0.2.1:25" },
                    { service = "submissions", address = "192.0.2.1:465" }]
        "#;

    /// Returns the addresses of the sockets, and the ports with their targets.
    fn plan(kind: BalancerKind, settings: &str) -> [String; 2] {
        let text = "name = \"n.example\"\ndata = \"d\"\nlog = \"l\"\nconfig = \"c\"\n\
                    certificates = \"c\"\ncontrol = \"10.0.0.1:2590\"\nhttp = \"10.0.0.1:2580\"\n";
        let config = toml::from_str(&format!("{text}{settings}")).unwrap();
        let addresses = vec!["192.0.2.10".parse().unwrap(), "2001:db8::a".parse().unwrap()];
        let proxy_from = vec!["192.0.2.101/32".parse().unwrap()];
        let balancer = Balancer { kind, addresses, proxy_from, public_addresses: Vec::new() };
        let Plan { sockets, backends } = Plan::new(&config, &balancer);
        [
            Vec::from_iter(sockets.iter().map(|it| it.address.to_string())).join(" "),
            Vec::from_iter(backends.iter().map(|it| format!("{}>{}", it.port, it.target)))
                .join(" "),
        ]
    }

    #[test]
    fn proxy_gets_ports_of_its_own() {
        let expected = [
            "192.0.2.1:3525 192.0.2.1:3465 192.0.2.1:3080",
            "25>192.0.2.1:3525 465>192.0.2.1:3465 80>192.0.2.1:3080",
        ];
        assert_eq!(plan(BalancerKind::Proxy, FROM_INIT), expected);
    }

    #[test]
    fn listener_with_proxy_from_is_used_as_it_is() {
        let settings = r#"listener = [{ service = "smtp", address = "0.0.0.0:26", proxy_from = ["10.0.0.9/32"] }]"#;
        let expected = ["0.0.0.0:3080", "25>10.0.0.1:26 80>10.0.0.1:3080"];
        assert_eq!(plan(BalancerKind::Proxy, settings), expected);
        assert_eq!(plan(BalancerKind::Ipvs, settings), ["", ""]);
    }

    #[test]
    fn wildcard_needs_no_socket_in_its_family() {
        let settings = r#"listener = [{ service = "smtp", address = "0.0.0.0:25" }]"#;
        assert_eq!(plan(BalancerKind::Anycast, settings), ["[2001:db8::a]:25", "25>10.0.0.1:25"]);
    }

    #[test]
    fn ipvs_gets_a_target_in_each_family() {
        let settings = r#"listener = [{ service = "smtp", address = "192.0.2.1:25" },
                                      { service = "smtp", address = "[::1]:25" },
                                      { service = "smtp", address = "[2001:db8::1]:25" }]"#;
        assert_eq!(plan(BalancerKind::Ipvs, settings)[1], "25>192.0.2.1:25 25>[2001:db8::1]:25");
        assert_eq!(plan(BalancerKind::Anycast, settings)[1], "25>192.0.2.1:25");
    }

    #[test]
    fn inner_listeners_and_pages_stay_inside() {
        let pages = |address| {
            format!(
                "{FROM_INIT}manage = {{ address = \"{address}\", url = \"https://m.example\" }}"
            )
        };
        let [sockets, _] = plan(BalancerKind::Ipvs, &pages("192.0.2.1:8443"));
        assert!(sockets.contains("192.0.2.10:443") && !sockets.contains("2525"), "{sockets}");
        for inner in ["127.0.0.1:8443", "10.0.0.1:8443", "10.0.0.2:8443"] {
            let [sockets, _] = plan(BalancerKind::Ipvs, &pages(inner));
            assert!(!sockets.contains("443"), "{inner}: {sockets}");
        }
    }
}
