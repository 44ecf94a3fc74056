//! Reads the container's environment.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, ToSocketAddrs as _},
    path::PathBuf,
};

use ipnet::IpNet;
use ppsw_sys::net;

use crate::host;

/// The variables that have a meaning of their own, without their prefix `PPSW_`.
const KNOWN: [&str; 15] = [
    "ADDRESS",
    "CONFIG",
    "CREDENTIALS",
    "FOUND",
    "FOUND_UNLESS",
    "JOIN_LIMIT",
    "LOG_MAX_BYTES",
    "LOG_STDOUT",
    "NAME",
    "PEER",
    "PEERS",
    "PROXY_FROM",
    "SETTINGS",
    "TOKEN_FILE",
    "TOML",
];

/// Variables that are added to the environment of a child.
pub(super) type Variables = BTreeMap<&'static str, PathBuf>;

/// Returns a variable. An empty one counts as unset, because manifests often cannot remove it.
pub(super) fn var(name: &str) -> Option<String> {
    let value = std::env::var_os(name)?.to_string_lossy().into_owned();
    if value.is_empty() { None } else { Some(value) }
}

/// Returns the items of a list, which are separated by spaces or commas.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(|c: char| c == ',' || c.is_whitespace()).filter(|item| !item.is_empty())
}

/// Warns of variables that look like ours, but are neither known nor used in the `settings`.
pub(super) fn warn_of_unused(settings: &str) {
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if name.strip_prefix("PPSW_").is_some_and(|rest| !KNOWN.contains(&rest))
            && !settings.contains(&format!("${{{name}}}"))
        {
            tracing::warn!("the variable {name} means nothing to ppswd; check its spelling");
        }
    }
}

/// Parses the value of `PPSW_PROXY_FROM`. A single address is a network too.
pub(super) fn balancers(list: &str) -> Result<Vec<String>, String> {
    let networks = items(list).map(|text| {
        let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        network.map(|network| network.to_string()).map_err(|_| {
            format!(
                "PPSW_PROXY_FROM must list addresses or networks such as 192.0.2.0/24, not {text}"
            )
        })
    });
    networks.collect()
}

/// Returns the peers as they are written. Images up to 0.6.0 know only `PPSW_PEER`, with one peer, so
/// a manifest that must suit them too has its list in `PPSW_PEERS`.
pub(super) fn peers() -> Vec<String> {
    let lists = ["PPSW_PEER", "PPSW_PEERS"].map(|name| var(name).unwrap_or_default()).join(" ");
    // A template gives a port without a host if it has no peer to fill in.
    let is_blank = |peer: &str| peer.strip_prefix(':').is_some_and(|it| it.parse::<u16>().is_ok());
    items(&lists).filter(|peer| !is_blank(peer)).map(str::to_owned).collect()
}

/// The node's IP address, without brackets. It is text, because it may have an IPv6 scope.
#[derive(Clone)]
pub(super) struct Address(pub(super) String);

impl Address {
    /// Takes the address or the name in `PPSW_ADDRESS`, or else the container's only address.
    pub(super) fn find() -> Result<Self, String> {
        let Some(given) = var("PPSW_ADDRESS") else {
            let found = host::reachable_addresses(None).unwrap_or_default();
            return Self::only_one(&found, "PPSW_ADDRESS is not set, and this container");
        };
        if given.contains(':') || given.parse::<Ipv4Addr>().is_ok() {
            return Ok(Self(given.replace(['[', ']'], "")));
        }

        let found = (given.as_str(), 0).to_socket_addrs().map_err(|error| {
            format!("PPSW_ADDRESS must be an address or a name that has one, not {given}: {error}")
        })?;
        let mut found = Vec::from_iter(found.map(|address| address.ip()));
        found.retain(|address| net::is_of_machine(*address));
        if found.iter().any(IpAddr::is_ipv4) {
            found.retain(IpAddr::is_ipv4);
        }
        found.sort();
        found.dedup();
        Self::only_one(&found, &format!("PPSW_ADDRESS is {given}, which in this container"))
    }

    fn only_one(found: &[IpAddr], subject: &str) -> Result<Self, String> {
        let list = Vec::from_iter(found.iter().map(IpAddr::to_string)).join(", ");
        let finding = match found {
            [only] => return Ok(Self(only.to_string())),
            [] => "no address".to_owned(),
            _ => format!("the addresses {list}"),
        };
        Err(format!(
            "{subject} has {finding}; set it to the one at which the others reach this node"
        ))
    }

    /// Returns the address as it is written before a port.
    pub(super) fn before_port(&self) -> String {
        if self.0.contains(':') { format!("[{}]", self.0) } else { self.0.clone() }
    }

    pub(super) fn with_port(&self, port: u16) -> String {
        format!("{}:{port}", self.before_port())
    }
}
