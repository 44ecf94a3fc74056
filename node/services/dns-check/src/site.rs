//! Collects what the cluster knows about itself, which is what the DNS has to agree with.
//!
//! An *exchanger* is one of our host names that MX records should point to.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ppsw_control::{parts::Appearances, state::Balancer};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use rustls::pki_types::CertificateDer;

use super::{finding::Finding, scope::is_private};

/// The domains, addresses, certificates and DKIM keys of all nodes. Nodes are named by their IDs.
#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) main_domain: String,
    /// The domains whose mail this cluster should receive.
    pub(super) hosted_domains: BTreeSet<String>,
    /// One source for each public address.
    pub(super) sources: Vec<Source>,
    /// Sources that use the address of one in `sources` with another HELO name, as behind NAT.
    pub(super) sources_sharing_address: Vec<Source>,
    /// Sources whose public address is unknown.
    pub(super) private_sources: Vec<Source>,
    /// The public SMTP listeners of each node that handles mail, except those behind a proxy.
    pub(super) listeners: BTreeMap<u64, BTreeSet<IpAddr>>,
    /// The names for MX records, with their addresses on both sides of NAT.
    pub(super) exchangers: BTreeMap<String, BTreeSet<IpAddr>>,
    /// The service addresses on both sides of NAT. Empty if the cluster has no balancer.
    pub(super) service_addresses: BTreeSet<IpAddr>,
    /// Whether the policy names every next hop, so that no recipient's server sees a node's address.
    pub(super) has_provider: bool,
    /// The names by which clients find the cluster, if the site receives no mail by MX.
    pub(super) relay_names: BTreeSet<String>,
    pub(super) certificates: Vec<NodeCertificate>,
    pub(super) keys: Vec<pb::DkimKey>,
    pub(super) blocklists: BTreeSet<String>,
    /// The nodes that have not reported their addresses and certificates.
    pub(super) unresponsive_nodes: Vec<u64>,
}

#[derive(Debug)]
pub(super) struct Source {
    pub(super) node: u64,
    pub(super) address: IpAddr,
    pub(super) helo_name: String,
}

/// The certificate that a node shows for a name.
#[derive(Debug)]
pub(super) struct NodeCertificate {
    pub(super) node: u64,
    pub(super) name: String,
    pub(super) chain: Vec<CertificateDer<'static>>,
}

/// The two sides of a source address behind NAT. Without NAT, they are equal.
struct NatMapping {
    local: IpAddr,
    public: IpAddr,
}

impl NatMapping {
    /// Adds the other side of this mapping to the addresses of an exchanger that has one side.
    fn apply_to(&self, addresses: &mut BTreeSet<IpAddr>) {
        let Self { local, public } = self;
        if addresses.contains(local) {
            addresses.insert(*public);
        } else if addresses.contains(public) && is_private(*local) {
            addresses.insert(*local);
        }
        // A local address that looks public but is translated does not lead to the node.
        if local != public && !is_private(*local) {
            addresses.remove(local);
        }
    }
}

impl Site {
    pub(super) fn new(
        configuration: &Configuration,
        keys: Vec<pb::DkimKey>,
        balancer: Option<&Balancer>,
        nodes: Appearances,
    ) -> Self {
        let mut site = Self {
            main_domain: configuration.options().qualify_domain.clone(),
            hosted_domains: configuration.hosted_domains(),
            exchangers: configuration.mail_exchangers(),
            has_provider: !configuration.may_send_directly(),
            blocklists: configuration.blocklists(),
            keys,
            ..Self::default()
        };
        if let Some(balancer) = balancer {
            site.add_balancer(balancer);
        }
        if site.exchangers.is_empty() {
            site.relay_names = configuration.submission_names();
            site.relay_names.retain(|name| name.contains('.'));
        }
        site.add_nodes(nodes);
        site
    }

    /// Gives the service addresses to the exchangers for which the policy names none. Call this
    /// before the nodes are added, whose addresses would otherwise take that place.
    pub(super) fn add_balancer(&mut self, balancer: &Balancer) {
        let published = balancer.published_addresses();
        // An inner address that looks public does not lead to the balancer from outside.
        let inner = balancer.addresses.iter().filter(|address| is_private(**address));
        self.service_addresses = published.iter().chain(inner).copied().collect();
        for addresses in self.exchangers.values_mut() {
            let is_only_service_address =
                balancer.addresses.len() == 1 && addresses.iter().eq(&balancer.addresses);
            if addresses.is_empty() || is_only_service_address {
                addresses.clone_from(&self.service_addresses);
            }
        }
    }

    /// Adds the addresses and certificates that the nodes have reported.
    pub(super) fn add_nodes(&mut self, nodes: Appearances) {
        let mut nat_mappings = Vec::new();
        for (node, appearance) in nodes {
            match appearance {
                Some(appearance) => self.add_node(node, appearance, &mut nat_mappings),
                None => self.unresponsive_nodes.push(node),
            }
        }
        self.complete_exchangers(&nat_mappings);
    }

    /// Adds the report of one node, and appends both sides of each source to `nat_mappings`.
    fn add_node(
        &mut self,
        node: u64,
        appearance: pb::NodeAppearance,
        nat_mappings: &mut Vec<NatMapping>,
    ) {
        // A witness is a node that handles no mail, so its report is empty.
        let is_witness = appearance == pb::NodeAppearance::default();
        if !is_witness {
            let listeners = appearance.listeners.iter().filter_map(|address| address.parse().ok());
            self.listeners.insert(node, listeners.collect());
        }
        for pb::SourceAddress { address, helo_name, local_address } in appearance.sources {
            let Ok(address) = address.parse::<IpAddr>() else { continue };
            let local = local_address.parse().unwrap_or(address);
            nat_mappings.push(NatMapping { local, public: address });
            self.add_source(Source { node, address, helo_name: helo_name.to_ascii_lowercase() });
        }
        self.certificates.extend(appearance.certificates.into_iter().map(|shown| {
            let chain = shown.chain.iter().map(|der| der.to_vec().into()).collect();
            NodeCertificate { node, name: shown.name, chain }
        }));
    }

    /// Gives the listeners' addresses to exchangers that have none, and adds the other side of NAT.
    fn complete_exchangers(&mut self, nat_mappings: &[NatMapping]) {
        for addresses in self.exchangers.values_mut() {
            if addresses.is_empty() {
                addresses.extend(self.listeners.values().flatten());
            }
            for mapping in nat_mappings {
                mapping.apply_to(addresses);
            }
        }
    }

    /// Adds a source to the one of the three lists that suits its address, unless it is a
    /// duplicate.
    fn add_source(&mut self, source: Source) {
        let mut all =
            self.sources.iter().chain(&self.sources_sharing_address).chain(&self.private_sources);
        if all.any(|known| known.address == source.address && known.helo_name == source.helo_name) {
            return;
        }
        if is_private(source.address) {
            self.private_sources.push(source);
        } else if self.sources.iter().any(|known| known.address == source.address) {
            self.sources_sharing_address.push(source);
        } else {
            self.sources.push(source);
        }
    }

    /// Returns the public sources that the servers of recipients see, which need SPF and PTR records.
    pub(super) fn direct_sources(&self) -> &[Source] {
        if self.has_provider { &[] } else { &self.sources }
    }

    /// Returns the sources that the servers of recipients see under an unknown address.
    pub(super) fn unknown_direct_sources(&self) -> &[Source] {
        if self.has_provider { &[] } else { &self.private_sources }
    }

    /// Returns the addresses at which clients reach a relay. They may be private, as its clients are.
    pub(super) fn relay_addresses(&self) -> BTreeSet<IpAddr> {
        if self.service_addresses.is_empty() {
            return self.listeners.values().flatten().copied().collect();
        }
        self.service_addresses.clone()
    }

    /// Reports a good result about all nodes, which is only a warning if some have not answered.
    pub(super) fn ok_if_all_nodes_answered(&self, text: &str) -> Finding {
        if self.unresponsive_nodes.is_empty() {
            return Finding::ok(text);
        }
        Finding::warning(format!("{text} This covers only the nodes that have answered."))
    }

    /// Returns the domains that are checked unless the operator names one.
    pub(super) fn domains(&self) -> Vec<String> {
        let signing = self.keys.iter().map(|key| &key.domain);
        BTreeSet::from_iter(self.hosted_domains.iter().chain(signing).cloned())
            .into_iter()
            .collect()
    }

    /// Returns the keys of a domain, or else those of its nearest parent, which sign for it.
    pub(super) fn keys_of(&self, domain: &str) -> Vec<&pb::DkimKey> {
        let mut name = domain;
        loop {
            let keys = Vec::from_iter(self.keys.iter().filter(|key| key.domain == name));
            match name.split_once('.') {
                Some((_, parent)) if keys.is_empty() => name = parent,
                _ => return keys,
            }
        }
    }

    /// Returns the certificate that each node presents when a client connects to our exchanger
    /// `name` and asks for `host` by SNI.
    pub(super) fn presented_certificates(&self, host: &str, name: &str) -> Vec<&NodeCertificate> {
        let mut by_node = BTreeMap::new();
        // A node's certificate for `host` comes last, so that it replaces the one for `name`.
        for wanted in [name, host] {
            let named = self.certificates.iter().filter(|shown| shown.name == wanted);
            by_node.extend(named.map(|shown| (shown.node, shown)));
        }
        by_node.into_values().collect()
    }

    /// Whether other servers can connect to an address. In a demo, they all use loopback.
    pub(super) fn is_reachable(&self, address: IpAddr) -> bool {
        let is_demo = self.listeners.values().flatten().all(IpAddr::is_loopback);
        if address.is_loopback() { is_demo } else { !is_private(address) }
    }

    /// Whether the nodes are known to receive or send at an address.
    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.exchangers.values().any(|own| own.contains(&address))
            || self.service_addresses.contains(&address)
            || self
                .sources
                .iter()
                .chain(&self.private_sources)
                .any(|source| source.address == address)
    }

    /// Returns our name for the host in an MX record, if it is ours.
    pub(super) fn exchanger(&self, host: &str, addresses: &[IpAddr]) -> Option<&str> {
        if let Some((name, _)) = self.exchangers.get_key_value(host) {
            return Some(name);
        }
        for (name, own_addresses) in &self.exchangers {
            if addresses.iter().any(|address| own_addresses.contains(address)) {
                return Some(name);
            }
        }
        None
    }
}
