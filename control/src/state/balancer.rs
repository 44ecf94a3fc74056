//! The *service address*, at which clients reach the cluster, and the kind of balancer behind it.
//!
//! The nodes derive their listeners and the DNS records from these facts, and `ppswctl` derives the
//! balancer's configuration.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ipnet::IpNet;
use ppsw_base::{NodeId, levels::BALANCER_LEVEL};
use ppsw_proto::control::{self as pb, BalancerKind};

use super::{Refusal, State};

/// The most service addresses. Each costs every node a socket for each of its ports.
const ADDRESSES_MAX: usize = 16;

/// The most networks of balancers. Each connection is compared with all of them.
const NETWORKS_MAX: usize = 64;

/// The facts about the service address, checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balancer {
    pub kind: BalancerKind,
    pub addresses: Vec<IpAddr>,
    /// The networks from which a balancer that sends PROXY headers connects.
    pub proxy_from: Vec<IpNet>,
    /// The addresses that the world sees instead of `addresses`. Empty without NAT.
    pub public_addresses: Vec<IpAddr>,
}

/// Why a description of a balancer cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BalancerError {
    #[error("expected a balancer of the kind proxy, ipvs or anycast")]
    Kind,
    #[error("expected 1 to {ADDRESSES_MAX} service addresses, found {0}")]
    AddressCount(usize),
    #[error("expected at most {NETWORKS_MAX} networks in --proxy-from, found {0}")]
    NetworkCount(usize),
    #[error("expected an IP address such as 192.0.2.10, found {0:?}")]
    Address(String),
    #[error("expected an IP address, or a network such as 10.0.0.0/28, found {0:?}")]
    Network(String),
    #[error(
        "--proxy-from {0} is an address with the length of a network: write {address} for that \
         address alone, or {network} to trust the whole network",
        address = .0.addr(),
        network = .0.trunc()
    )]
    HostBits(IpNet),
    #[error("expected an address that clients can connect to, found {0}")]
    NotUnicast(IpAddr),
    #[error(
        "a balancer that sends PROXY headers needs --proxy-from, with the addresses from which it \
         connects to the nodes"
    )]
    NoNetworks,
    #[error("--proxy-from is only for --balancer proxy: the other kinds send no PROXY header")]
    UnusedNetworks,
    #[error(
        "--proxy-from {0} would let every stranger claim to be one of your machines: name only the \
         addresses of the balancers"
    )]
    Everybody(IpNet),
    #[error("{address} is the address of node {node}: choose one that no machine has yet")]
    OfMember { address: IpAddr, node: NodeId },
}

impl Balancer {
    /// The words for the kinds, as `--balancer` takes them.
    pub const KIND_NAMES: [&str; 3] = ["proxy", "ipvs", "anycast"];

    /// Returns the kind that one of [`Self::KIND_NAMES`] stands for.
    #[must_use]
    pub fn kind_named(name: &str) -> BalancerKind {
        match name {
            "proxy" => BalancerKind::Proxy,
            "ipvs" => BalancerKind::Ipvs,
            "anycast" => BalancerKind::Anycast,
            _ => BalancerKind::None,
        }
    }

    /// Reads and checks a description.
    ///
    /// # Errors
    /// The first mistake in it.
    pub fn from_proto(balancer: &pb::Balancer) -> Result<Self, BalancerError> {
        let count = balancer.addresses.len().max(balancer.public_addresses.len());
        if balancer.addresses.is_empty() || count > ADDRESSES_MAX {
            return Err(BalancerError::AddressCount(count));
        }
        if balancer.proxy_from.len() > NETWORKS_MAX {
            return Err(BalancerError::NetworkCount(balancer.proxy_from.len()));
        }
        let parsed = Self {
            kind: balancer.kind(),
            addresses: parse_distinct(&balancer.addresses, parse_address)?,
            proxy_from: parse_distinct(&balancer.proxy_from, parse_network)?,
            public_addresses: parse_distinct(&balancer.public_addresses, parse_address)?,
        };
        parsed.check()?;
        Ok(parsed)
    }

    fn check(&self) -> Result<(), BalancerError> {
        let mut addresses = self.addresses.iter().chain(&self.public_addresses);
        if let Some(address) = addresses.find(|address| !is_unicast(**address)) {
            return Err(BalancerError::NotUnicast(*address));
        }
        if let Some(network) = self.proxy_from.iter().find(|network| network.prefix_len() == 0) {
            return Err(BalancerError::Everybody(*network));
        }
        match (self.kind, self.proxy_from.is_empty()) {
            (BalancerKind::None, _) => Err(BalancerError::Kind),
            (BalancerKind::Proxy, true) => Err(BalancerError::NoNetworks),
            (BalancerKind::Ipvs | BalancerKind::Anycast, false) => {
                Err(BalancerError::UnusedNetworks)
            }
            _ => Ok(()),
        }
    }

    #[must_use]
    pub fn to_proto(&self) -> pb::Balancer {
        pb::Balancer {
            kind: self.kind.into(),
            addresses: self.addresses.iter().map(IpAddr::to_string).collect(),
            proxy_from: self.proxy_from.iter().map(IpNet::to_string).collect(),
            public_addresses: self.public_addresses.iter().map(IpAddr::to_string).collect(),
        }
    }

    /// Returns the addresses that each node must have itself. A proxy keeps them to itself.
    #[must_use]
    pub fn addresses_on_nodes(&self) -> &[IpAddr] {
        if self.kind == BalancerKind::Proxy { &[] } else { &self.addresses }
    }

    /// Returns the addresses that belong in the public DNS.
    #[must_use]
    pub fn published_addresses(&self) -> &[IpAddr] {
        if self.public_addresses.is_empty() { &self.addresses } else { &self.public_addresses }
    }

    /// Returns the word for the kind, as `--balancer` takes it.
    #[must_use]
    pub const fn kind_name(&self) -> &'static str {
        match self.kind {
            BalancerKind::None => "none",
            BalancerKind::Proxy => "proxy",
            BalancerKind::Ipvs => "ipvs",
            BalancerKind::Anycast => "anycast",
        }
    }
}

impl State {
    /// Returns the facts about the service address, if the cluster has one.
    #[must_use]
    pub fn balancer(&self) -> Option<Balancer> {
        Balancer::from_proto(self.balancer.as_ref()?).ok()
    }

    pub(super) fn set_balancer(&mut self, set: pb::SetBalancer) -> Result<(), Refusal> {
        self.require_level(BALANCER_LEVEL)?;
        if let Some(balancer) = &set.balancer {
            self.check_addresses_are_free(&Balancer::from_proto(balancer)?)?;
        }
        self.balancer = set.balancer.map(Arc::new);
        Ok(())
    }

    /// If all nodes took the address of one of them, none could reach that node any more.
    fn check_addresses_are_free(&self, balancer: &Balancer) -> Result<(), BalancerError> {
        for member in self.members.values() {
            let Ok(control) = member.control.parse::<SocketAddr>() else { continue };
            if balancer.addresses_on_nodes().contains(&control.ip()) {
                return Err(BalancerError::OfMember { address: control.ip(), node: member.id });
            }
        }
        Ok(())
    }
}

fn is_unicast(address: IpAddr) -> bool {
    let is_broadcast = matches!(address, IpAddr::V4(address) if address.is_broadcast());
    let is_mapped = address.to_canonical() != address;
    !(address.is_unspecified() || address.is_multicast() || is_broadcast || is_mapped)
}

/// Parses a list, and keeps the first of equal values.
fn parse_distinct<T: PartialEq>(
    texts: &[String],
    parse: fn(&str) -> Result<T, BalancerError>,
) -> Result<Vec<T>, BalancerError> {
    let mut values = Vec::new();
    for text in texts {
        let value = parse(text.trim())?;
        if !values.contains(&value) {
            values.push(value);
        }
    }
    Ok(values)
}

fn parse_address(text: &str) -> Result<IpAddr, BalancerError> {
    text.parse().map_err(|_| BalancerError::Address(text.to_owned()))
}

/// Parses a network or a single address.
fn parse_network(text: &str) -> Result<IpNet, BalancerError> {
    let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    let network = network.map_err(|_| BalancerError::Network(text.to_owned()))?;
    // Connections from IPv4 addresses are compared in their own form.
    if network.addr().to_canonical() != network.addr() {
        return Err(BalancerError::Network(text.to_owned()));
    }
    // A lost digit, or a line from `ip address`, would otherwise trust many more hosts.
    if network != network.trunc() {
        return Err(BalancerError::HostBits(network));
    }
    Ok(network)
}

#[cfg(test)]
mod tests {
    use super::{super::tests::cluster, *};

    fn described(kind: BalancerKind, addresses: &str, proxy_from: &str) -> pb::Balancer {
        pb::Balancer {
            kind: kind.into(),
            addresses: addresses.split_whitespace().map(str::to_owned).collect(),
            proxy_from: proxy_from.split_whitespace().map(str::to_owned).collect(),
            public_addresses: Vec::new(),
        }
    }

    #[test]
    fn mistakes_are_refused() {
        for (kind, addresses, proxy_from, expected) in [
            (BalancerKind::None, "192.0.2.10", "", "of the kind"),
            (BalancerKind::Ipvs, "", "", "found 0"),
            (BalancerKind::Ipvs, "0.0.0.0", "", "can connect to"),
            (BalancerKind::Ipvs, "::ffff:192.0.2.10", "", "can connect to"),
            (BalancerKind::Ipvs, "mx.example.edu", "", "expected an IP address"),
            (BalancerKind::Anycast, "192.0.2.10", "10.0.0.1/32", "only for"),
            (BalancerKind::Proxy, "192.0.2.10", "192.0.2.25/3", "or 192.0.0.0/3 to trust"),
            (BalancerKind::Proxy, "192.0.2.10", "::ffff:192.0.2.25", "expected an IP address"),
            (BalancerKind::Proxy, "192.0.2.10", "", "needs --proxy-from"),
            (BalancerKind::Proxy, "192.0.2.10", "10.0.0.1/32 ::/0", "every stranger"),
        ] {
            let error = Balancer::from_proto(&described(kind, addresses, proxy_from)).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    #[test]
    fn balancer_needs_its_level_and_survives_a_checkpoint() {
        let balancer = described(BalancerKind::Anycast, "192.0.2.10 2001:db8::a 192.0.2.10", "");
        let set = pb::SetBalancer { balancer: Some(balancer) };
        let mut state = cluster(3);
        state.settings.feature_level = BALANCER_LEVEL - 1;
        assert_eq!(state.set_balancer(set.clone()), Err(Refusal::FeatureLevelTooLow));

        state.settings.feature_level = BALANCER_LEVEL;
        state.set_balancer(set).unwrap();
        let mut restored = State::from_proto(state.to_proto()).unwrap();
        assert_eq!(restored.balancer().unwrap().addresses_on_nodes().len(), 2);
        restored.set_balancer(pb::SetBalancer::default()).unwrap();
        assert_eq!(restored.balancer(), None);
    }

    #[test]
    fn nodes_do_not_take_the_address_of_a_member() {
        let mut state = cluster(3);
        state.settings.feature_level = BALANCER_LEVEL;
        state.members.get_mut(&2).unwrap().control = "192.0.2.2:2590".to_owned();
        let set = |balancer| pb::SetBalancer { balancer: Some(balancer) };
        let refusal = state.set_balancer(set(described(BalancerKind::Ipvs, "192.0.2.2", "")));
        assert!(refusal.unwrap_err().to_string().contains("of node 2"));
        // A proxy may share a machine with a node that listens only for the proxy.
        state.set_balancer(set(described(BalancerKind::Proxy, "192.0.2.2", "10.0.0.0/8"))).unwrap();
    }
}
