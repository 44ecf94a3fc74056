//! The `--client` condition of a queue filter, which selects mail by the host that sent it.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use ppsw_base::Origin;

use super::Pattern;

/// An address or network, or a pattern for the verified name or the address.
#[derive(Debug)]
pub(super) enum Client {
    Network(IpNet),
    Name(Pattern),
}

impl Client {
    pub(super) fn new(text: &str) -> Self {
        parse_network(text).map_or_else(|| Self::Name(Pattern::new(text)), Self::Network)
    }

    pub(super) fn matches(&self, origin: &Origin) -> bool {
        match self {
            Self::Network(network) => client_ip(origin).is_some_and(|ip| network.contains(&ip)),
            Self::Name(pattern) => {
                let name_matches =
                    !origin.client_name.is_empty() && pattern.matches(&origin.client_name);
                name_matches || client_ip(origin).is_some_and(|ip| pattern.matches(&ip.to_string()))
            }
        }
    }
}

fn client_ip(origin: &Origin) -> Option<IpAddr> {
    let address: SocketAddr = origin.client.parse().ok()?;
    Some(address.ip().to_canonical())
}

/// Parses an address or a network.
pub(super) fn parse_network(text: &str) -> Option<IpNet> {
    let address = text.parse::<IpAddr>().map(|address| IpNet::from(address.to_canonical()));
    address.ok().or_else(|| text.parse().ok())
}

/// Parses an address or a network.
///
/// # Errors
/// The text is neither. The message names `option` as the place of the mistake.
pub fn network(option: &str, text: &str) -> Result<IpNet, String> {
    parse_network(text).ok_or_else(|| {
        format!("expected {option} with an address or a network like 192.0.2.0/24, not `{text}`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_match_by_address_network_and_name() {
        let origin = |client: &str, name: &str| Origin {
            client: client.to_owned(),
            client_name: name.to_owned(),
            helo: "forged.example".to_owned(),
            ..Origin::default()
        };
        let known = origin("192.0.2.7:4321", "host.example.org");
        let (unknown, new) = (origin("192.0.2.8:1", ""), origin("[2001:db8::7]:25", ""));
        for (text, expected) in [
            ("192.0.2.7", [true, false, false]),
            ("::ffff:192.0.2.7", [true, false, false]),
            ("192.0.2.0/24", [true, true, false]),
            ("192.0.2.*", [true, true, false]),
            ("2001:db8::/64", [false, false, true]),
            ("*.Example.org", [true, false, false]),
            ("forged.example", [false; 3]),
            ("*", [true; 3]),
        ] {
            let client = Client::new(text);
            assert_eq!([&known, &unknown, &new].map(|o| client.matches(o)), expected, "{text}");
        }
    }
}
