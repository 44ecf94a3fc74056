//! The addresses from which a node connects to other mail servers.

use std::net::IpAddr;

use serde::Deserialize;

/// The longest host name (RFC 5321 §4.5.3.1.2).
pub(super) const HOST_NAME_BYTES_MAX: usize = 255;

documented! {
/// A source address for connections to other mail servers.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceConfig {
    /// Personality whose mail is sent from this address; `*` for all others. If no source matches, the
    /// operating system chooses the address.
    pub personality: Option<String>,
    /// Name by which the option `source` of a transport chooses this address, whatever the personality is.
    pub name: Option<String>,
    /// An address of this machine.
    pub address: IpAddr,
    /// The address that other servers see, if NAT translates this one. `ppswctl dns` checks its records,
    /// and nodes with the same public address slow down together when a server throttles one of them.
    pub public_address: Option<IpAddr>,
    /// Name to greet with from this address, which should be its PTR name. Defaults to the `name` of the
    /// node. A transport's `helo-name` takes precedence.
    pub helo_name: Option<String>,
}
}

/// A mistake in a `[[source]]`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SourceError {
    #[error("source {0}: expected a `personality` or a `name`, which say what uses it")]
    Unused(IpAddr),
    #[error("source {address}: expected a host name as `helo_name`, found {name:?}")]
    HeloName { address: IpAddr, name: String },
}

impl SourceConfig {
    pub(super) fn check(&self) -> Result<(), SourceError> {
        let address = self.address;
        if self.personality.is_none() && self.name.is_none() {
            return Err(SourceError::Unused(address));
        }
        if let Some(name) = &self.helo_name
            && !is_host_name(name)
        {
            return Err(SourceError::HeloName { address, name: name.clone() });
        }
        Ok(())
    }
}

fn is_host_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= HOST_NAME_BYTES_MAX
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b".-".contains(&b))
}

/// All sources of a node.
#[derive(Clone, Debug, Default)]
pub struct Sources(pub Vec<SourceConfig>);

/// A transport names a source that this node does not have in the host's address family. There is
/// no fallback, because another address would spoil the reputation that the source should protect.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node has no source {name:?} for {family}; add a [[source]] with that name to its ppswd.toml"
)]
pub struct NoSource {
    name: String,
    family: &'static str,
}

impl Sources {
    /// Returns the addresses that other machines may have too, because they are those of a NAT gateway.
    pub fn public_addresses(&self) -> Vec<String> {
        self.0.iter().filter_map(|source| Some(source.public_address?.to_string())).collect()
    }

    /// Returns the source for a connection to `to`: the one with the `name` that the transport asks
    /// for, or without a name, the one for the mail's personality or for `*`. `None` leaves the
    /// choice to the operating system.
    pub fn choose(
        &self,
        name: Option<&str>,
        personality: &str,
        to: IpAddr,
    ) -> Result<Option<&SourceConfig>, NoSource> {
        let Some(name) = name else {
            // A filter on this machine usually admits only loopback addresses.
            let default = self
                .for_personality("*", to)
                .filter(|it| !to.is_loopback() || it.address.is_loopback());
            return Ok(self.for_personality(personality, to).or(default));
        };

        let family = if to.is_ipv4() { "IPv4" } else { "IPv6" };
        match self.in_family_of(to).find(|source| source.name.as_deref() == Some(name)) {
            Some(source) => Ok(Some(source)),
            None => Err(NoSource { name: name.to_owned(), family }),
        }
    }

    fn for_personality(&self, personality: &str, to: IpAddr) -> Option<&SourceConfig> {
        self.in_family_of(to).find(|source| source.personality.as_deref() == Some(personality))
    }

    fn in_family_of(&self, to: IpAddr) -> impl Iterator<Item = &SourceConfig> {
        self.0.iter().filter(move |source| source.address.is_ipv4() == to.is_ipv4())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_source_is_never_replaced_by_another() {
        let sources = [
            "personality = '*'\naddress = '192.0.2.1'",
            "personality = 'smart'\naddress = '192.0.2.2'",
            "name = 'bulk'\naddress = '192.0.2.3'",
        ];
        let sources = Sources(sources.map(|text| toml::from_str(text).unwrap()).into());
        let chosen = |name, personality, to: &str| {
            let source = sources.choose(name, personality, to.parse().unwrap());
            source.map(|source| source.map(|source| source.address.to_string())).ok()
        };
        assert_eq!(chosen(None, "mx", "198.51.100.1"), Some(Some("192.0.2.1".into())));
        assert_eq!(chosen(None, "smart", "198.51.100.1"), Some(Some("192.0.2.2".into())));
        assert_eq!(chosen(Some("bulk"), "smart", "198.51.100.1"), Some(Some("192.0.2.3".into())));
        assert_eq!(chosen(None, "mx", "127.0.0.1"), Some(None));
        assert_eq!(chosen(None, "mx", "2001:db8::1"), Some(None));
        assert_eq!(chosen(Some("bulk"), "mx", "2001:db8::1"), None);
        assert_eq!(chosen(Some("other"), "mx", "198.51.100.1"), None);
    }
}
