//! Checks that the policy has a personality for each SMTP listener of the node.
//!
//! A listener without one defers the mail of other hosts, so the node must not report itself ready.
//!
//! A listener that has a personality is *served*.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ppsw_config::NodeConfig;
use ppsw_control::Unconfigured;
use ppsw_policy::{Configuration, Service};

const NO_POLICY: &str =
    "there is no policy yet, so all mail is deferred: push one with `ppswctl policy push DIR`";

/// The SMTP listeners of a node.
#[derive(Clone, Debug, Default)]
pub(in crate::run) struct Listeners(Vec<Listener>);

#[derive(Clone, Copy, Debug)]
struct Listener {
    address: SocketAddr,
    service: Service,
    purpose: Purpose,
    /// PROXY headers tell the port that clients connect to.
    is_behind_balancer: bool,
}

impl Listener {
    /// Whether the policy has a personality for this listener. The address or the port is left out
    /// of the question if only a connection can tell it.
    fn is_served(&self, configuration: &Configuration) -> bool {
        let server =
            if self.purpose == Purpose::AnyAddress { None } else { Some(self.address.ip()) };
        let port = if self.is_behind_balancer { None } else { Some(self.address.port()) };
        configuration.serves_at(server, port, self.service)
    }

    /// Whether the lack of a personality for this listener is a fault.
    ///
    /// If some other listener is served, an address of the machine itself may lack a personality
    /// on purpose.
    fn needs_personality(&self, configuration: &Configuration, is_any_served: bool) -> bool {
        match self.purpose {
            Purpose::Service | Purpose::AnyAddress => true,
            Purpose::Programs => false,
            Purpose::Localhost => !is_any_served,
            // `defines_local` means that the policy has an ACL for addresses without a personality.
            Purpose::Machine => !(is_any_served && configuration.defines_local()),
        }
    }

    /// Tells an operator that the personality is missing, and how to add it.
    fn describe_missing_personality(&self) -> String {
        let address = self.address;
        let remedy = match self.purpose {
            Purpose::AnyAddress => "add the addresses that clients connect to".to_owned(),
            _ => format!("add the line `{} name=HOST acl=ACL`", address.ip()),
        };
        format!(
            "the listener {address} has no personality, so mail from other hosts is deferred: \
             add a statement `personality` for it to policy.kdl, or {remedy} to \
             tables/addrparams, and push it"
        )
    }
}

/// The clients of a listener, as far as `ppswd.toml` tells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Other hosts, at the address of the listener.
    Service,
    /// Other hosts, at addresses that only the connection or its PROXY header tells. With anycast,
    /// the machine gets them only once the node is ready.
    AnyAddress,
    /// Programs on this machine (`local_smtp`).
    Programs,
    /// Only this machine can reach the listener.
    Localhost,
    /// The listener has the node's own address, which may be for a service or for programs.
    Machine,
}

impl Listeners {
    pub(in crate::run) fn of(config: &NodeConfig) -> Self {
        let localhost = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
        let listeners = config.used_listeners().iter().map(|listener| {
            let address = listener.address;
            let is_behind_balancer = !listener.proxy_from.is_empty();
            let purpose = if address.ip().is_unspecified() || is_behind_balancer {
                Purpose::AnyAddress
            } else if config.local_smtp == Some(address) {
                Purpose::Programs
            } else if localhost.contains(&address.ip()) {
                Purpose::Localhost
            } else if address.ip() == config.control.ip() {
                Purpose::Machine
            } else {
                Purpose::Service
            };
            Listener { address, service: listener.service, purpose, is_behind_balancer }
        });
        Self(listeners.collect())
    }

    /// Returns why clients of these listeners would be deferred with this configuration.
    pub(in crate::run) fn unconfigured(&self, configuration: &Configuration) -> Unconfigured {
        if !self.0.is_empty() && configuration.is_placeholder() {
            return Unconfigured { lacks_policy: true, reasons: vec![NO_POLICY.to_owned()] };
        }

        let is_any_served = self.0.iter().any(|listener| listener.is_served(configuration));
        let mut reasons = Vec::new();
        for listener in &self.0 {
            if !listener.is_served(configuration)
                && listener.needs_personality(configuration, is_any_served)
            {
                reasons.push(listener.describe_missing_personality());
            }
        }
        Unconfigured { lacks_policy: false, reasons }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const MX: &str = "acl \"mx\" { rcpt { deny } }\n";
    const FOR_MACHINE: &str = "acl \"local\" { rcpt { require hosts=\"@[]\"; accept } }\n";
    const FOR_OTHERS: &str = "acl \"local\" { rcpt { accept hosts=\"10.0.0.0/8\" } }\n";
    const ONE_ADDRESS: &str = "192.0.2.10 name=mx.example acl=mx\n";

    /// Returns the reasons for a node at 192.0.2.1. A listener with `+` is behind a balancer.
    fn reasons(policy: &str, addrparams: &str, listeners: &[&str]) -> Vec<String> {
        let mut text = "name = \"n.example\"\ndata = \"d\"\nlog = \"l\"\nconfig = \"c\"\n\
                        certificates = \"c\"\ncontrol = \"192.0.2.1:2590\"\n\
                        http = \"192.0.2.1:2580\"\nlocal_smtp = \"192.0.2.2:26\"\n"
            .to_owned();
        for listener in listeners {
            let address = listener.trim_end_matches('+');
            text += &format!("[[listener]]\nservice = \"smtp\"\naddress = \"{address}\"\n");
            if listener.ends_with('+') {
                text += "proxy_from = [\"10.0.0.1/32\"]\n";
            }
        }
        let files = [("policy.kdl", policy), ("tables/addrparams", addrparams)];
        let files = BTreeMap::from(files.map(|(path, text)| (path.to_owned(), text.into())));
        let configuration = Configuration::from_files(&files).unwrap();
        Listeners::of(&toml::from_str(&text).unwrap()).unconfigured(&configuration).reasons
    }

    #[test]
    fn node_without_a_policy_is_not_ready() {
        assert_eq!(reasons("// Nothing yet.", "", &["0.0.0.0:25", "192.0.2.2:26"]), [NO_POLICY]);
        assert_eq!(reasons("", "", &[]), [""; 0], "no client can come");
    }

    #[test]
    fn statements_serve_the_listeners_that_they_match() {
        let listeners = ["192.0.2.10:25", "0.0.0.0:26", "192.0.2.1:3525+"];
        for (selector, expected) in [
            ("", &[][..]),
            ("hosts=\"10.0.0.0/8\"", &[]),
            ("ports=25", &["0.0.0.0:26"]),
            ("servers=\"192.0.2.11\"", &["192.0.2.10:25"]),
            ("service=\"submission\"", &["192.0.2.10:25", "0.0.0.0:26", "192.0.2.1:3525"]),
        ] {
            let policy = format!("{MX}personality \"mx\" name=\"mx.example\" {selector}\n");
            let found = reasons(&policy, "", &listeners);
            let named: Vec<_> = found.iter().filter_map(|why| why.split(' ').nth(2)).collect();
            assert_eq!(named, expected, "{selector}");
        }
    }

    #[test]
    fn listeners_for_other_hosts_need_a_personality() {
        let (for_machine, for_others) = (format!("{MX}{FOR_MACHINE}"), format!("{MX}{FOR_OTHERS}"));
        // Each case has a policy, `addrparams`, the listeners, and those that must be reported.
        let cases: [(&str, &str, &[&str], &[&str]); 12] = [
            (MX, ONE_ADDRESS, &["192.0.2.10:25", "192.0.2.11:25"], &["192.0.2.11:25"]),
            (&for_machine, ONE_ADDRESS, &["192.0.2.10:25", "192.0.2.11:25"], &["192.0.2.11:25"]),
            (&for_others, "", &["192.0.2.11:25", "0.0.0.0:587"], &[]),
            (MX, ONE_ADDRESS, &["0.0.0.0:25", "[::]:25", "192.0.2.1:3525+"], &[]),
            (MX, "", &["0.0.0.0:25", "192.0.2.1:3525+"], &["0.0.0.0:25", "192.0.2.1:3525"]),
            (MX, "", &["192.0.2.2:26"], &[]),
            (MX, ONE_ADDRESS, &["192.0.2.10:25", "192.0.2.2:25"], &["192.0.2.2:25"]),
            (MX, ONE_ADDRESS, &["192.0.2.10:25", "127.0.0.1:25", "[::1]:25"], &[]),
            (MX, ONE_ADDRESS, &["127.0.0.1:25"], &["127.0.0.1:25"]),
            (MX, ONE_ADDRESS, &["192.0.2.10:25", "192.0.2.1:25"], &["192.0.2.1:25"]),
            (&for_machine, ONE_ADDRESS, &["192.0.2.10:25", "192.0.2.1:25"], &[]),
            (&for_machine, ONE_ADDRESS, &["192.0.2.1:25"], &["192.0.2.1:25"]),
        ];
        for (policy, addrparams, listeners, expected) in cases {
            let found = reasons(policy, addrparams, listeners);
            let named: Vec<_> = found.iter().filter_map(|why| why.split(' ').nth(2)).collect();
            assert_eq!(named, expected, "{policy} {addrparams} {listeners:?}");
        }
    }
}
