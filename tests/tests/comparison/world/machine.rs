//! The addresses of the node's machine, and how the rest of the world sees them.

use std::{net::IpAddr, process::Command};

const PRIVATE_IPV4: &str = "10.0.9.10";
const PUBLIC_IPV4: &str = "198.51.100.77";
pub(crate) const PUBLIC_IPV6: &str = "2001:db8:9::10";

const NAME: &str = "node.ppswitch.example";

/// Domains of senders, with their SPF records. `IPV4` and `IPV6` stand for the node's public addresses.
pub(crate) const SPF_RECORDS: [(&str, &str); 7] = [
    ("lists-ipv4.example", "ip4:IPV4 -all"),
    ("lists-ipv6.example", "ip6:IPV6 -all"),
    ("lists-both.example", "ip4:IPV4 ip6:IPV6 -all"),
    ("lists-our-name.example", "a:node.ppswitch.example -all"),
    ("lists-none.example", "ip4:192.0.2.200 -all"),
    ("doubts-all.example", "~all"),
    ("no-opinion.example", "?all"),
];

/// Destinations, with the records of their only host.
pub(crate) const DESTINATIONS: [(&str, &[&str]); 3] = [
    ("ipv4-only.example", &["A 198.51.100.4"]),
    ("dual-stack.example", &["A 198.51.100.46", "AAAA 2001:db8::46"]),
    ("ipv6-only.example", &["AAAA 2001:db8::6"]),
];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Ipv4 {
    Public,
    /// The node's name leads to the public address of the NAT.
    Nat,
    /// The node's name leads to its private address.
    NatWithPrivateName,
    /// The name leads to the private address, but `ppswd.toml` has the public one.
    NatInSettings,
}

#[derive(Clone, Copy)]
pub(crate) struct Machine {
    pub(crate) ipv4: Ipv4,
    pub(crate) has_ipv6: bool,
}

impl Machine {
    /// Returns lines for the zone.
    pub(super) fn records(self) -> String {
        let is_public = matches!(self.ipv4, Ipv4::Public | Ipv4::Nat);
        let mut lines =
            format!("{NAME} A {}\n", if is_public { PUBLIC_IPV4 } else { PRIVATE_IPV4 });
        if self.has_ipv6 {
            lines += &format!("{NAME} AAAA {PUBLIC_IPV6}\n");
        }
        for (domain, record) in SPF_RECORDS {
            let record = record.replace("IPV4", PUBLIC_IPV4).replace("IPV6", PUBLIC_IPV6);
            lines += &format!("{domain} HOST\n{domain} TXT v=spf1 {record}\n");
        }
        for (domain, records) in DESTINATIONS {
            lines.extend(records.iter().map(|record| format!("{domain} {record}\n")));
        }
        lines
    }

    /// Returns lines for `ppswd.toml`.
    pub(super) fn settings(self) -> String {
        if self.ipv4 != Ipv4::NatInSettings {
            return String::new();
        }
        let addresses = format!("address = \"{PRIVATE_IPV4}\", public_address = \"{PUBLIC_IPV4}\"");
        format!("source = [{{ personality = \"*\", {addresses} }}]\n")
    }

    /// Makes these addresses the sources of all connections in the network namespace of this thread.
    pub(super) fn set_up(self) {
        let ipv4 = if self.ipv4 == Ipv4::Public { PUBLIC_IPV4 } else { PRIVATE_IPV4 };
        ip(&format!("address add {ipv4} dev lo"));
        ip(&format!("route replace local default dev lo src {ipv4}"));
        if self.has_ipv6 {
            ip(&format!("address add {PUBLIC_IPV6} dev lo nodad"));
            ip(&format!("-6 route add local default dev lo src {PUBLIC_IPV6}"));
        }
    }
}

/// Returns the address from which a connection seems to come. A node cannot see what NAT does to its
/// packets, so it is enough that the next hops translate the address.
pub(super) fn translated(source: IpAddr) -> String {
    let source = source.to_canonical().to_string();
    if source == PRIVATE_IPV4 { PUBLIC_IPV4.to_owned() } else { source }
}

fn ip(arguments: &str) {
    let output = Command::new("ip").args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "ip {arguments}: {output:?}");
}
