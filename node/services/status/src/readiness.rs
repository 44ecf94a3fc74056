//! The questions that balancers ask about the readiness of a node.

use std::{net::IpAddr, sync::Arc};

/// Returns the reasons why the answer to a question is no. It is yes if there are none.
pub type Readiness = Arc<dyn Fn(Question) -> Vec<String> + Send + Sync>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Question {
    /// Can the node take mail at all? The status page asks this.
    Node,
    /// May the balancer with this address send clients?
    Balancer(IpAddr),
    /// The same, asked at the agent check, which nothing but a balancer uses.
    Agent(IpAddr),
    /// May the balancer with this address send clients to this port of the node?
    Port { balancer: IpAddr, port: u16 },
    /// May a director send packets for this service address?
    Address(IpAddr),
    /// Should the node announce this anycast address? It still should for a while during a drain.
    Announce(IpAddr),
}

/// A value in the query of `/readyz` is not an address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected an IP address after `{0}=`")]
pub(crate) struct InvalidQuery(&'static str);

impl Question {
    /// Reads the query of `/readyz`. Unknown parameters are ignored, as monitors may add their own.
    pub(crate) fn of_query(query: &str, asker: IpAddr) -> Result<Self, InvalidQuery> {
        for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
            match name {
                "address" => return parse_address("address", value).map(Self::Address),
                "announce" => return parse_address("announce", value).map(Self::Announce),
                "port" if let Ok(port) = value.parse() => {
                    return Ok(Self::Port { balancer: asker, port });
                }
                _ => {}
            }
        }
        Ok(Self::Balancer(asker))
    }
}

fn parse_address(name: &'static str, value: &str) -> Result<IpAddr, InvalidQuery> {
    // Some clients encode the colons of an IPv6 address.
    let value = value.to_ascii_lowercase().replace("%3a", ":");
    value.parse().map_err(|_| InvalidQuery(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_selects_the_question() {
        let [asker, v4, v6] =
            ["10.0.0.9", "192.0.2.10", "2001:db8::a"].map(|it| it.parse().unwrap());
        for (query, expected) in [
            ("", Ok(Question::Balancer(asker))),
            ("verbose&port=smtp", Ok(Question::Balancer(asker))),
            ("t=17&address=192.0.2.10", Ok(Question::Address(v4))),
            ("announce=2001%3Adb8::a", Ok(Question::Announce(v6))),
            ("announce=mx.example.edu", Err(InvalidQuery("announce"))),
            ("port=3587", Ok(Question::Port { balancer: asker, port: 3587 })),
        ] {
            assert_eq!(Question::of_query(query, asker), expected, "{query}");
        }
    }
}
