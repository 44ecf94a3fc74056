//! Decides which sockets the node opens, and finds those that the kernel would refuse.
//!
//! A socket on a *wildcard*, which is `0.0.0.0` or `[::]`, takes its port on all addresses. No other
//! socket can listen there, so an SMTP listener on a wildcard also serves the specific ones.

use std::{fmt, net::SocketAddr};

use ppsw_sys::files;

use super::{ListenerConfig, NodeConfig};

/// A socket, with the setting that asks for it.
#[derive(Clone, Copy, Debug)]
struct Socket {
    setting: &'static str,
    address: SocketAddr,
    /// Whether `[::]` also takes the port on the IPv4 addresses.
    is_dual_stack: bool,
}

impl Socket {
    fn excludes(self, other: Self) -> bool {
        let takes_all = self.is_dual_stack && self.address.is_ipv6() && is_wildcard(self.address);
        let port = self.address.port();
        // For port 0, the kernel chooses a free one.
        port != 0
            && port == other.address.port()
            && (takes_all || covers(self.address, other.address))
    }
}

impl fmt::Display for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.setting, self.address)
    }
}

/// The pairs of sockets that cannot both be opened.
#[derive(Debug, thiserror::Error)]
pub(super) struct Overlaps(Vec<[Socket; 2]>);

impl fmt::Display for Overlaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for [first, second] in &self.0 {
            write!(f, "port {} is used twice, by {first} and {second}; ", first.address.port())?;
        }
        f.write_str(
            "give each its own address or port. A listener may overlap one on 0.0.0.0 or [::] only if \
             both have the same service and proxy_from",
        )
    }
}

const fn is_wildcard(address: SocketAddr) -> bool {
    address.ip().is_unspecified()
}

/// Whether a socket on `bound` gets the connections to `address`.
fn covers(bound: SocketAddr, address: SocketAddr) -> bool {
    let is_same_family = bound.is_ipv4() == address.is_ipv4();
    bound == address || is_wildcard(bound) && is_same_family && bound.port() == address.port()
}

impl ListenerConfig {
    /// Whether this is a wildcard listener that treats the clients of `other` just as it would.
    fn stands_in_for(&self, other: &Self) -> bool {
        let has_same_balancers = self.proxy_from.iter().all(|net| other.proxy_from.contains(net))
            && other.proxy_from.iter().all(|net| self.proxy_from.contains(net));
        !is_wildcard(other.address)
            && is_wildcard(self.address)
            && covers(self.address, other.address)
            && self.service == other.service
            && has_same_balancers
    }
}

impl NodeConfig {
    /// Returns the listeners at which the node serves clients. A witness has none.
    #[must_use]
    pub fn used_listeners(&self) -> &[ListenerConfig] {
        if self.witness { &[] } else { &self.listener }
    }

    /// Returns the listeners that need a socket of their own, because no wildcard serves them.
    #[must_use]
    pub fn open_listeners(&self) -> Vec<&ListenerConfig> {
        let used = self.used_listeners();
        used.iter().filter(|it| !used.iter().any(|other| other.stands_in_for(it))).collect()
    }

    /// Returns `local_smtp` if that is the address of `listener`, or of a listener that it serves.
    #[must_use]
    pub fn local_smtp_at(&self, listener: &ListenerConfig) -> Option<SocketAddr> {
        let local = self.listener.iter().find(|it| Some(it.address) == self.local_smtp)?.address;
        Some(local).filter(|local| covers(listener.address, *local))
    }

    /// Whether a client without a PROXY header can use SMTP at `address`.
    #[must_use]
    pub fn takes_mail_at(&self, address: SocketAddr) -> bool {
        self.used_listeners()
            .iter()
            .any(|it| covers(it.address, address) && it.proxy_from.is_empty())
    }

    pub(super) fn check_overlaps(&self) -> Result<(), Overlaps> {
        let sockets = self.sockets();
        let mut pairs = Vec::new();
        for (index, &second) in sockets.iter().enumerate() {
            // One pair for each socket is enough, and keeps the message short.
            let mut earlier = sockets[..index].iter();
            let first = earlier.find(|first| first.excludes(second) || second.excludes(**first));
            pairs.extend(first.map(|&first| [first, second]));
        }
        if pairs.is_empty() { Ok(()) } else { Err(Overlaps(pairs)) }
    }

    fn sockets(&self) -> Vec<Socket> {
        // The pages share a server with `http` or with `mta_sts_https` if they have its address.
        let pages =
            self.manage.address.filter(|&it| it != self.http && Some(it) != self.mta_sts_https);
        // The control and web servers leave `IPV6_V6ONLY` to the default of the system.
        let is_default_dual_stack =
            files::read_proc("sys/net/ipv6/bindv6only").is_some_and(|value| value.trim() == "0");
        let others = [
            ("control", Some(self.control), is_default_dual_stack),
            ("agent", self.agent, false),
            ("http", Some(self.http), is_default_dual_stack),
            ("acme_http", self.acme_http, is_default_dual_stack),
            ("mta_sts_https", self.mta_sts_https, is_default_dual_stack),
            ("manage.address", pages, is_default_dual_stack),
        ];

        let mut sockets = Vec::new();
        for ListenerConfig { address, .. } in self.open_listeners() {
            sockets.push(Socket { setting: "listener", address: *address, is_dual_stack: false });
        }
        for (setting, address, is_dual_stack) in others {
            sockets.extend(address.map(|address| Socket { setting, address, is_dual_stack }));
        }
        sockets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "name = \"n.example\"\ndata = \"d\"\nlog = \"l\"\nconfig = \"c\"\n\
                        certificates = \"c\"\ncontrol = \"192.0.2.1:2590\"\nhttp = \"192.0.2.1:2580\"\n";

    /// Each listener is given as its address, followed by its service and balancers if it has any.
    fn config(settings: &str, listeners: &[&str]) -> NodeConfig {
        let mut text = format!("{NODE}{settings}\n");
        for listener in listeners {
            let mut words = listener.split(' ');
            let address = words.next().unwrap();
            let service = words.next().unwrap_or("smtp");
            let balancers = Vec::from_iter(words);
            text += &format!(
                "[[listener]]\naddress = {address:?}\nservice = {service:?}\nproxy_from = {balancers:?}\n"
            );
        }
        toml::from_str(&text).unwrap()
    }

    #[test]
    fn wildcard_serves_the_listeners_that_agree_with_it() {
        let listeners = [
            "127.0.0.1:25",
            "0.0.0.0:25",
            "[::1]:25",
            "192.0.2.1:26",
            "[::]:3525 smtp 10.0.0.1/32 10.0.0.2/32",
            "[2001:db8::1]:3525 smtp 10.0.0.2/32 10.0.0.1/32",
        ];
        let config = config("local_smtp = \"127.0.0.1:25\"", &listeners);
        config.check().unwrap();
        let open = config.open_listeners();
        let addresses = Vec::from_iter(open.iter().map(|it| it.address.to_string()));
        assert_eq!(addresses, ["0.0.0.0:25", "[::1]:25", "192.0.2.1:26", "[::]:3525"]);
        let local = Vec::from_iter(open.iter().map(|it| config.local_smtp_at(it)));
        assert_eq!(local, [config.local_smtp, None, None, None]);
        assert!(config.takes_mail_at("127.0.0.2:25".parse().unwrap()));
        assert!(!config.takes_mail_at("[::1]:3525".parse().unwrap()));
    }

    #[test]
    fn every_overlap_is_named() {
        let settings = "agent = \"0.0.0.0:2590\"\nacme_http = \"0.0.0.0:80\"\n\
                        [manage]\naddress = \"192.0.2.1:443\"\nurl = \"https://a.example\"";
        let listeners = [
            "0.0.0.0:25 smtp 10.0.0.1/32",
            "127.0.0.1:25",
            "[::1]:587",
            "[::]:587 submission",
            "[::]:26",
            "[::]:26",
            "192.0.2.1:80",
            "192.0.2.1:443",
        ];
        let error = config(settings, &listeners).check().unwrap_err().to_string();
        for pair in [
            "listener 0.0.0.0:25 and listener 127.0.0.1:25",
            "listener [::1]:587 and listener [::]:587",
            "listener [::]:26 and listener [::]:26",
            "control 192.0.2.1:2590 and agent 0.0.0.0:2590",
            "listener 192.0.2.1:80 and acme_http 0.0.0.0:80",
            "listener 192.0.2.1:443 and manage.address 192.0.2.1:443",
        ] {
            assert!(error.contains(pair), "{pair}: {error}");
        }
    }

    #[test]
    fn sockets_that_can_be_opened_together_are_no_overlap() {
        let shared = "mta_sts_https = \"0.0.0.0:443\"\n\
                      [manage]\naddress = \"0.0.0.0:443\"\nurl = \"https://a.example\"";
        config(shared, &["0.0.0.0:25", "[::]:25 submission", "192.0.2.2:2580"]).check().unwrap();
        config("witness = true", &["0.0.0.0:2580"]).check().unwrap();
    }

    #[test]
    fn only_a_dual_stack_wildcard_excludes_the_other_family() {
        let socket = |address: &str, is_dual_stack| Socket {
            setting: "http",
            address: address.parse().unwrap(),
            is_dual_stack,
        };
        let specific = socket("192.0.2.1:443", true);
        assert!(socket("[::]:443", true).excludes(specific));
        assert!(!socket("[::]:443", false).excludes(specific));
        assert!(!socket("[::1]:443", true).excludes(specific));
    }
}
