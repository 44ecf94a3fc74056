//! The addresses and certificates of this node, as other mail servers see them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::Bytes;
use ppsw_config::{NodeConfig, Sources};
use ppsw_policy::Service;
use ppsw_proto::control as pb;
use ppsw_smtp::Certificates;
use ppsw_sys::net::source_towards;

/// Documentation addresses, which stand for the Internet. Nothing is sent to them.
const INTERNET: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];

/// The part of `ppswd.toml` that decides the addresses. It is empty for a witness, which is a node
/// that handles no mail.
#[derive(Debug, Default)]
pub struct Addresses {
    /// The node's name, which is its default HELO name. `None` for a node that sends nothing.
    name: Option<String>,
    sources: Sources,
    listeners: Vec<IpAddr>,
    /// If the network has no default route, the route to this resolver gives the source address.
    resolver: Option<SocketAddr>,
}

impl Addresses {
    pub fn of(config: &NodeConfig) -> Self {
        if config.witness {
            return Self::default();
        }
        let public = config.listener.iter().filter(|listener| {
            listener.service == Service::Smtp
                && listener.proxy_from.is_empty()
                && Some(listener.address) != config.local_smtp
        });
        Self {
            name: Some(config.name.clone()),
            sources: config.sources(),
            listeners: public.map(|listener| listener.address.ip()).collect(),
            resolver: config.dns.first().copied(),
        }
    }

    /// Returns all addresses from which the node may send, in their public form if that is known.
    pub fn outgoing(&self) -> Vec<IpAddr> {
        let configured =
            self.sources.0.iter().map(|source| source.public_address.unwrap_or(source.address));
        configured.chain(self.default_sources()).collect()
    }

    /// Returns the source addresses that the operating system chooses for outgoing connections.
    fn default_sources(&self) -> Vec<IpAddr> {
        let mut default_sources: Vec<IpAddr> =
            INTERNET.into_iter().filter_map(source_towards).collect();
        // A router may announce a default route without giving the machine a public IPv6 address.
        default_sources
            .retain(|address| !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()));
        if default_sources.is_empty()
            && let Some(resolver) = self.resolver
        {
            default_sources.extend(source_towards(resolver.ip()));
        }
        default_sources
    }

    /// Describes this node for the one that checks the DNS.
    pub(super) fn appearance(&self, certificates: &Certificates) -> pb::NodeAppearance {
        let Some(name) = &self.name else { return pb::NodeAppearance::default() };
        let default_sources = self.default_sources();
        pb::NodeAppearance {
            sources: self.source_addresses(&default_sources, name),
            listeners: self.listener_addresses(&default_sources),
            certificates: shown_certificates(certificates),
        }
    }

    /// Returns the configured sources, and the `default_sources` that none of them replaces.
    fn source_addresses(
        &self,
        default_sources: &[IpAddr],
        node_name: &str,
    ) -> Vec<pb::SourceAddress> {
        let mut addresses = Vec::new();
        for source in &self.sources.0 {
            let helo_name = source.helo_name.as_deref().unwrap_or(node_name);
            addresses.push(source_address(source.address, source.public_address, helo_name));
        }
        for &address in default_sources {
            // `Ok(None)` means that no source is configured for mail in general (`*`), so that the
            // operating system chooses.
            if matches!(self.sources.choose(None, "*", address), Ok(None)) {
                addresses.push(source_address(address, None, node_name));
            }
        }
        addresses
    }

    /// Returns the public addresses of the listeners. A wildcard stands for the `default_sources`.
    fn listener_addresses(&self, default_sources: &[IpAddr]) -> Vec<String> {
        let mut addresses = Vec::new();
        for &listener in &self.listeners {
            if !listener.is_unspecified() {
                addresses.push(listener);
            } else if listener.is_ipv6() {
                // The IPv6 wildcard covers both address families.
                addresses.extend_from_slice(default_sources);
            } else {
                addresses.extend(default_sources.iter().filter(|address| address.is_ipv4()));
            }
        }
        addresses.into_iter().map(|address| self.public_address(address).to_string()).collect()
    }

    /// Applies the address translation (NAT) that the settings describe.
    fn public_address(&self, local: IpAddr) -> IpAddr {
        let source = self.sources.0.iter().find(|source| source.address == local);
        source.and_then(|source| source.public_address).unwrap_or(local)
    }
}

fn source_address(local: IpAddr, public: Option<IpAddr>, helo_name: &str) -> pb::SourceAddress {
    pb::SourceAddress {
        address: public.unwrap_or(local).to_string(),
        helo_name: helo_name.to_owned(),
        local_address: local.to_string(),
    }
}

fn shown_certificates(certificates: &Certificates) -> Vec<pb::ShownCertificate> {
    let mut shown = Vec::new();
    for (name, chain) in certificates.chains() {
        let chain = chain.iter().map(|der| Bytes::copy_from_slice(der)).collect();
        shown.push(pb::ShownCertificate { name, chain });
    }
    shown
}
