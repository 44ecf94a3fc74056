//! The domains and addresses of the day, and their DNS records.
//!
//! Clients have addresses that are reserved for documentation (RFC 5737), which they announce by the
//! PROXY protocol. They cannot use their real ones, because the SPF library of OpenDMARC lets every
//! loopback address pass without asking the DNS.

use std::{fmt::Write as _, net::Ipv4Addr};

/// Domain of the site whose relay is measured.
pub(super) const SITE: &str = "site.example";
/// Number of other domains, which send mail to the site and receive mail from it.
pub(super) const DOMAINS: u8 = 40;
/// The site's own machines.
pub(super) const INSIDE: &str = "198.51.100.0/24";
/// One of them, whose mail skips the milters of Postfix.
pub(super) const UNFILTERED: Ipv4Addr = inside(200);
/// A client that no SPF record allows.
pub(super) const FORGER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 250);
/// Port of all next hops.
pub(super) const PORT: u16 = 2_525;
/// The site's mail store.
pub(super) const STORE: Ipv4Addr = next_hop(0);

/// Returns the name of another domain. Their numbers begin at 1.
pub(super) fn domain(number: u8) -> String {
    format!("domain{number}.example")
}

/// Returns the client that sends the mail of another domain.
pub(super) const fn outside(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, number)
}

/// Returns one of the site's own machines.
pub(super) const fn inside(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(198, 51, 100, number)
}

/// Returns the MX host of another domain. Each has its own, so that no server can save deliveries
/// by combining domains.
pub(super) const fn next_hop(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 14, 0, number + 1)
}

/// Returns the name and the text of each zone. `key` is a DKIM record, relative to its domain.
pub(super) fn zones(key: &str) -> [(&'static str, String); 3] {
    let head = "$TTL 3600\n@ SOA ns.example.org. postmaster.example.org. 1 3600 3600 3600 3600\n\
                @ NS ns.example.org.\n";
    let [mut names, mut others, mut ours] = [head; 3].map(str::to_owned);
    writeln!(names, "$ORIGIN {SITE}.\n@ MX 10 store\nstore A {STORE}\n{key}").unwrap();
    for number in 1..=DOMAINS {
        let (domain, client, hop) = (domain(number), outside(number), next_hop(number));
        writeln!(
            names,
            "$ORIGIN {domain}.\n@ MX 10 mx\nmx A {hop}\nout A {client}\n\
             @ TXT \"v=spf1 include:spf.{domain} -all\"\nspf TXT \"v=spf1 ip4:{client} -all\"\n\
             _dmarc TXT \"v=DMARC1; p=reject\"\n{key}host{number}.{SITE}. A {}",
            inside(number)
        )
        .unwrap();
        writeln!(others, "{number} PTR out.{domain}.").unwrap();
        writeln!(ours, "{number} PTR host{number}.{SITE}.").unwrap();
    }
    [("example", names), ("2.0.192.in-addr.arpa", others), ("100.51.198.in-addr.arpa", ours)]
}
