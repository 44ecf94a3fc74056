//! Everything that the cluster knows about itself, and that the DNS has to agree with. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ppsw_control::Appearances;
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use rustls::pki_types::CertificateDer;

#[derive(Debug, Default)]
pub(super) struct Site {
    pub(super) main_domain: String,
    pub(super) hosted: BTreeSet<String>,
    /// Each address once.
    pub(super) sources: Vec<Source>,
    /// The names for MX records, with their addresses.
    pub(super) exchangers: BTreeMap<String, BTreeSet<IpAddr>>,
    pub(super) certificates: Vec<Shown>,
    pub(super) keys: Vec<pb::DkimKey>,
    pub(super) blocklists: BTreeSet<String>,
    /// Nodes that have not said what they look like.
    pub(super) silent: Vec<u64>,
}

#[derive(Debug)]
pub(super) struct Source {
    pub(super) node: u64,
    pub(super) address: IpAddr,
    pub(super) helo_name: String,
}

/// The certificate that a node shows for a name.
#[derive(Debug)]
pub(super) struct Shown {
    pub(super) node: u64,
    pub(super) name: String,
    pub(super) chain: Vec<CertificateDer<'static>>,
}

impl Site {
    pub(super) fn new(
        configuration: &Configuration,
        keys: Vec<pb::DkimKey>,
        nodes: Appearances,
    ) -> Self {
        let mut site = Self {
            main_domain: configuration.options().qualify_domain.clone(),
            hosted: configuration.hosted_domains(),
            exchangers: configuration.mail_exchangers(),
            blocklists: configuration.blocklists(),
            keys,
            ..Self::default()
        };
        let mut listeners: BTreeSet<IpAddr> = BTreeSet::new();
        for (node, appearance) in nodes {
            let Some(appearance) = appearance else {
                site.silent.push(node);
                continue;
            };
            listeners
                .extend(appearance.listeners.iter().filter_map(|it| it.parse::<IpAddr>().ok()));
            for pb::SourceAddress { address, helo_name } in appearance.sources {
                let is_new =
                    |address: &IpAddr| site.sources.iter().all(|it| it.address != *address);
                if let Some(address) = address.parse().ok().filter(is_new) {
                    site.sources.push(Source {
                        node,
                        address,
                        helo_name: helo_name.to_ascii_lowercase(),
                    });
                }
            }
            site.certificates.extend(appearance.certificates.into_iter().map(|shown| {
                let chain = shown.chain.iter().map(|der| der.to_vec().into()).collect();
                Shown { node, name: shown.name, chain }
            }));
        }
        for addresses in site.exchangers.values_mut().filter(|addresses| addresses.is_empty()) {
            addresses.clone_from(&listeners);
        }
        site
    }

    /// Returns the domains that are checked unless the operator names one.
    pub(super) fn domains(&self) -> Vec<String> {
        let signing = self.keys.iter().map(|key| &key.domain);
        BTreeSet::from_iter(self.hosted.iter().chain(signing).cloned()).into_iter().collect()
    }

    /// Returns the keys of a domain, or else those of its nearest parent, which sign for it.
    pub(super) fn keys_of(&self, domain: &str) -> Vec<&pb::DkimKey> {
        let names = std::iter::successors(Some(domain), |name| Some(name.split_once('.')?.1));
        let mut keys =
            names.map(|name| Vec::from_iter(self.keys.iter().filter(|key| key.domain == name)));
        keys.find(|keys| !keys.is_empty()).unwrap_or_default()
    }

    /// Returns the name whose certificate a client gets that asks our exchanger `name` for `host` (SNI).
    pub(super) fn certificate_name<'a>(&self, host: &'a str, name: &'a str) -> &'a str {
        if self.certificates.iter().any(|shown| shown.name == host) { host } else { name }
    }

    /// Whether the nodes are known to receive or send at an address.
    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        self.exchangers.values().any(|own| own.contains(&address))
            || self.sources.iter().any(|source| source.address == address)
    }

    /// Returns our name for the host in an MX record, if it is ours.
    pub(super) fn exchanger(&self, host: &str, addresses: &[IpAddr]) -> Option<&str> {
        let has_address =
            |(_, own): &(&String, &BTreeSet<IpAddr>)| addresses.iter().any(|it| own.contains(it));
        let found = self
            .exchangers
            .get_key_value(host)
            .or_else(|| self.exchangers.iter().find(has_address));
        found.map(|(name, _)| name.as_str())
    }
}
