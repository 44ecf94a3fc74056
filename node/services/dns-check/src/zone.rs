//! Formats the records that a domain should publish as lines of a zone file.
//!
//! [`all`] writes the output of `ppswctl dns records`, and the checks use the functions for single
//! records to suggest repairs. A function returns the empty string if it has nothing to suggest,
//! and sections without records are left out.
//!
//! The *present* records are those in the DNS now.

use std::{collections::BTreeSet, net::IpAddr};

use ppsw_client::dane;
use ppsw_interface::dkim::zone_text;
use ppsw_policy::dns::Tlsa;
use ppsw_proto::control as pb;

use super::{
    finding::tag,
    present::PresentRecords,
    site::{Site, Source},
};

/// Returns all records. Those that belong in another zone, or need preparation, are comments.
///
/// Each section is a title with its records, as in this extract:
///
/// ```text
/// ; Incoming mail
/// example.org. IN MX 10 mx.example.org.
///
/// ; MTA-STS is optional. Serve the policy before you publish this.
/// ; _mta-sts.example.org. IN TXT "v=STSv1; id=1"
/// ```
pub(super) fn all(site: &Site, domain: &str, present: &PresentRecords) -> String {
    let AddressRecords { own_zone, other_zones } = address_records(site, domain);
    let sections = [
        ("THESE RECORDS ARE INCOMPLETE", missing_addresses(site)),
        (
            "THESE RECORDS MOVE THE DOMAIN'S MAIL",
            comment_out(migration_warnings(site, domain, present)),
        ),
        ("Incoming mail", mx(site, domain)),
        (addresses_title(site), own_zone),
        spf_section(site, domain, present),
        ("DKIM", dkim_records(site, domain)),
        dmarc_section(domain, present),
        tlsrpt_section(domain, present),
        (
            "MTA-STS is optional. Serve the policy before you publish this.",
            comment_out(mta_sts(domain)),
        ),
        (
            "DANE is optional, and needs DNSSEC.",
            comment_out(join_lines(site.exchangers.keys().map(|host| tlsa(site, host, host, &[])))),
        ),
        ("These belong in the zones of the host names.", comment_out(other_zones)),
        ("These belong in your internal DNS.", comment_out(internal_relay_records(site))),
        (
            "Ask the owner of the addresses for these.",
            comment_out(join_lines(site.direct_sources().iter().map(ptr))),
        ),
    ];
    let filled = sections.into_iter().filter(|(_, records)| !records.is_empty());
    join_lines(filled.map(|(title, records)| format!("; {title}\n{records}\n")))
}

fn addresses_title(site: &Site) -> &'static str {
    if site.service_addresses.is_empty() {
        "Addresses of the nodes. If a load balancer has the MX host's, run `ppswctl balancer set` first."
    } else {
        "The service address, and the addresses from which the nodes send"
    }
}

/// The A and AAAA records of our hosts, divided by whether their names are within the domain.
struct AddressRecords {
    own_zone: String,
    other_zones: String,
}

fn address_records(site: &Site, domain: &str) -> AddressRecords {
    let mut inside = Vec::new();
    let mut outside = Vec::new();
    for (name, ip) in reachable_hosts(site) {
        if name == domain || name.ends_with(&format!(".{domain}")) {
            inside.push(address(name, ip));
        } else {
            outside.push(address(name, ip));
        }
    }
    AddressRecords { own_zone: inside.join("\n"), other_zones: outside.join("\n") }
}

/// Pairs our MX and HELO names with each of their addresses that other servers can reach.
fn reachable_hosts(site: &Site) -> BTreeSet<(&String, IpAddr)> {
    let mut hosts = BTreeSet::new();
    for (name, addresses) in &site.exchangers {
        hosts.extend(addresses.iter().map(|ip| (name, *ip)));
    }
    for name in &site.relay_names {
        hosts.extend(site.relay_addresses().into_iter().map(|ip| (name, ip)));
    }
    for source in site.sources.iter().chain(&site.sources_sharing_address) {
        if source.helo_name.contains('.') {
            hosts.insert((&source.helo_name, source.address));
        }
    }
    hosts.retain(|(_, ip)| site.is_reachable(*ip));
    hosts
}

fn dkim_records(site: &Site, domain: &str) -> String {
    let keys = site.keys_of(domain);
    match keys.first() {
        None => format!(
            "; There is no key yet: run `ppswctl dkim add {domain}`, and this command again."
        ),
        Some(key) if key.domain != domain => {
            format!("; The keys of {} sign for this domain.", key.domain)
        }
        Some(_) => join_lines(keys.into_iter().map(dkim)),
    }
}

/// Returns a comment for each node or MX host whose public address is unknown.
fn missing_addresses(site: &Site) -> String {
    let mut notes = Vec::new();
    for node in &site.unresponsive_nodes {
        notes.push(format!("; Node {node} has not answered: its addresses are missing."));
    }
    for Source { node, .. } in site.unknown_direct_sources() {
        notes.push(format!(
            "; Node {node} sends from a private address: set public_address in its ppswd.toml."
        ));
    }
    for (name, addresses) in &site.exchangers {
        if !addresses.iter().any(|ip| site.is_reachable(*ip)) {
            notes.push(format!("; No public address of {name} is known."));
        }
    }
    notes.join("\n")
}

/// Returns the records by which the site's own machines find a relay that has no public address.
fn internal_relay_records(site: &Site) -> String {
    if site.relay_addresses().iter().any(|ip| site.is_reachable(*ip)) {
        return String::new();
    }
    join_lines(site.relay_names.iter().map(|name| relay(site, name)))
}

/// Returns the address records for a name of a relay: its public addresses, or else its private ones.
pub(super) fn relay(site: &Site, name: &str) -> String {
    let (public, mut private): (Vec<IpAddr>, Vec<IpAddr>) =
        site.relay_addresses().into_iter().partition(|ip| site.is_reachable(*ip));
    private.retain(|ip| !ip.is_loopback());
    let addresses = if public.is_empty() { private } else { public };
    join_lines(addresses.into_iter().map(|ip| address(name, ip)))
}

fn comment_out(text: String) -> String {
    join_lines(text.lines().map(|line| format!("; {line}")))
}

/// Names the present records that lead incoming mail to other servers.
fn migration_warnings(site: &Site, domain: &str, present: &PresentRecords) -> String {
    let mut notes = Vec::new();
    let mut foreign_mx_hosts = present.mx.clone();
    foreign_mx_hosts.retain(|host| !site.exchangers.contains_key(host));
    if !foreign_mx_hosts.is_empty() && !site.exchangers.is_empty() {
        notes.push(format!("{domain} now has MX records for {}.", foreign_mx_hosts.join(", ")));
    }
    for (host, addresses) in &present.addresses {
        // A loopback address comes from the hosts file of this machine.
        for address in addresses.iter().filter(|ip| !ip.is_loopback() && !site.has_address(**ip)) {
            notes.push(format!("{host} now leads to {address}, which is not a node."));
        }
    }
    if !notes.is_empty() {
        notes.push("Change that only when this cluster knows all recipients.".to_owned());
    }
    notes.join("\n")
}

/// A title and its records.
type Section = (&'static str, String);

fn spf_section(site: &Site, domain: &str, present: &PresentRecords) -> Section {
    if site.has_provider {
        let advice = "; All mail leaves through the hosts that your policy names. The domain's \
                      record must allow their servers, as your provider describes.";
        return ("SPF", advice.to_owned());
    }
    if present.spf.is_empty() || site.sources.is_empty() {
        return ("SPF. Add any other servers that send for this domain.", spf(site, domain));
    }
    let terms = present.spf.iter().flat_map(|record| record.split_whitespace().skip(1));
    let terms = Vec::from_iter(terms);
    let record = merged_spf(domain, &Vec::from_iter(&site.sources), &terms);
    let lines = [other_senders(site, &terms), record];
    ("SPF. This replaces the present record, and keeps its senders.", join_lines(lines.into_iter()))
}

/// Returns a comment that names the single addresses in an SPF record from which no node sends. A
/// removed node cannot be told from another server of the domain, so they stay in the record.
fn other_senders(site: &Site, terms: &[&str]) -> String {
    let addresses = terms.iter().filter_map(|term| {
        let term = term.trim_start_matches('+');
        term.strip_prefix("ip4:").or_else(|| term.strip_prefix("ip6:"))?.parse::<IpAddr>().ok()
    });
    let others = addresses.filter(|ip| site.sources.iter().all(|source| source.address != *ip));
    let others = Vec::from_iter(others.map(|ip| ip.to_string())).join(", ");
    if others.is_empty() {
        return others;
    }
    format!("; No node is known to send from {others}. Take out any machine that you have retired.")
}

fn dmarc_section(domain: &str, present: &PresentRecords) -> Section {
    if present.inherits_dmarc {
        return ("DMARC", "; The record of a parent domain applies.".to_owned());
    }
    match present.dmarc.first() {
        Some(record) => ("DMARC, as it is published now", txt(&format!("_dmarc.{domain}"), record)),
        None => (
            "DMARC. Change the policy to quarantine, and then to reject, when the reports are clean.",
            dmarc(domain),
        ),
    }
}

fn tlsrpt_section(domain: &str, present: &PresentRecords) -> Section {
    let Some(record) = present.tlsrpt.first() else { return ("TLS reports", tlsrpt(domain)) };
    ("TLS reports, as they are requested now", txt(&format!("_smtp._tls.{domain}"), record))
}

/// Joins the lines that are not empty.
fn join_lines(lines: impl Iterator<Item = String>) -> String {
    Vec::from_iter(lines.filter(|line| !line.is_empty())).join("\n")
}

pub(super) fn txt(name: &str, text: &str) -> String {
    format!("{name}. IN TXT {}", zone_text(text))
}

pub(super) fn mx(site: &Site, domain: &str) -> String {
    join_lines(site.exchangers.keys().map(|name| format!("{domain}. IN MX 10 {name}.")))
}

pub(super) fn address(name: &str, address: IpAddr) -> String {
    format!("{name}. IN {} {address}", if address.is_ipv4() { "A" } else { "AAAA" })
}

/// Returns an SPF record for the nodes. It is left out if no public address is known, because it
/// would then allow no sender at all.
pub(super) fn spf(site: &Site, domain: &str) -> String {
    if site.direct_sources().is_empty() {
        return String::new();
    }
    merged_spf(domain, &Vec::from_iter(site.direct_sources()), &[])
}

/// Returns an SPF record with these sources, and with the terms that the domain has already.
///
/// For example, the source 192.0.2.1 and the terms `-all mx` give `v=spf1 ip4:192.0.2.1 mx -all`.
/// Receivers stop at the first term that matches, so our addresses come first and `all` comes last.
pub(super) fn merged_spf(domain: &str, sources: &[&Source], terms: &[&str]) -> String {
    let mut merged = Vec::new();
    for Source { address, .. } in sources {
        let mechanism = if address.is_ipv4() { "ip4" } else { "ip6" };
        merged.push(format!("{mechanism}:{address}"));
    }
    for term in terms.iter().filter(|term| !is_all(term)) {
        if !merged.iter().any(|known| known == term) {
            merged.push((*term).to_owned());
        }
    }

    if let Some(all) = closing_all(terms) {
        merged.push(all.to_owned());
    }
    txt(domain, &format!("v=spf1 {}", merged.join(" ")))
}

/// Chooses the `all` that ends a merged record. A published one is kept unless it allows everybody.
fn closing_all<'a>(terms: &[&'a str]) -> Option<&'a str> {
    if let Some(&all) = terms.iter().find(|term| is_all(term) && term.starts_with(['-', '~', '?']))
    {
        return Some(all);
    }
    // Receivers ignore `redirect=` in a record that has an `all`, so none may be added there.
    let redirects = terms.iter().any(|term| term.starts_with("redirect="));
    if redirects { None } else { Some("~all") }
}

/// Whether an SPF term is the mechanism `all`, with any qualifier.
pub(super) fn is_all(term: &str) -> bool {
    term.trim_start_matches(['+', '-', '~', '?']).eq_ignore_ascii_case("all")
}

/// Whether a word is a valid DMARC policy.
pub(super) fn is_policy(word: &str) -> bool {
    ["none", "quarantine", "reject"].iter().any(|policy| word.eq_ignore_ascii_case(policy))
}

/// Returns a valid DMARC record that keeps everything that is right in `record`.
///
/// For example, `v=dmarc1; p=reject rua=x@a.example` becomes
/// `v=DMARC1; p=reject; rua=mailto:x@a.example`. An empty `record` means that the domain has none,
/// and yields the record that we suggest for a start.
pub(super) fn repaired_dmarc(domain: &str, record: &str) -> String {
    if record.is_empty() {
        return dmarc(domain);
    }

    let record = restore_semicolons(record);
    let policy = tag(&record, "p").filter(|word| is_policy(word)).unwrap_or("none");
    let mut tags = vec!["v=DMARC1".to_owned(), format!("p={policy}")];
    for (name, value) in record.split(';').filter_map(|tag| tag.split_once('=')) {
        let name = name.trim().to_ascii_lowercase();
        let value = value.trim();
        match name.as_str() {
            "v" | "p" => {}
            "sp" if !is_policy(value) => {}
            "rua" => {
                let uris = Vec::from_iter(value.split(',').map(report_uri));
                tags.push(format!("rua={}", uris.join(",")));
            }
            _ => tags.push(format!("{name}={value}")),
        }
    }
    txt(&format!("_dmarc.{domain}"), &tags.join("; "))
}

/// Restores forgotten semicolons in a DMARC record. Spaces may also surround the `=` of a tag, so
/// only a space before `NAME=` is replaced.
fn restore_semicolons(record: &str) -> String {
    let mut record = record.to_owned();
    for name in ["p", "sp", "np", "rua", "ruf", "adkim", "aspf", "pct", "fo", "t"] {
        record = record.replace(&format!(" {name}="), &format!(";{name}="));
    }
    record
}

/// Adds `mailto:` to a destination for reports that has no scheme.
fn report_uri(destination: &str) -> String {
    let scheme = if destination.contains(':') { "" } else { "mailto:" };
    format!("{scheme}{}", destination.trim())
}

pub(super) fn dkim(key: &pb::DkimKey) -> String {
    txt(&format!("{}._domainkey.{}", key.selector, key.domain), &key.value)
}

fn dmarc(domain: &str) -> String {
    txt(&format!("_dmarc.{domain}"), &format!("v=DMARC1; p=none; rua=mailto:postmaster@{domain}"))
}

pub(super) fn tlsrpt(domain: &str) -> String {
    txt(&format!("_smtp._tls.{domain}"), &format!("v=TLSRPTv1; rua=mailto:postmaster@{domain}"))
}

pub(super) fn mta_sts(domain: &str) -> String {
    txt(&format!("_mta-sts.{domain}"), "v=STSv1; id=1")
}

/// Returns the TLSA records to add to the `published` ones of `host`: one for each key that the
/// nodes present as our exchanger `name`.
///
/// `host` is the name in the MX record, which may be another name for that exchanger. `published`
/// only chooses the digest: beside a SHA-512 record, some senders would ignore one with SHA-256.
pub(super) fn tlsa(site: &Site, host: &str, name: &str, published: &[Tlsa]) -> String {
    let shown = site.presented_certificates(host, name).into_iter();
    let records =
        BTreeSet::from_iter(shown.filter_map(|shown| {
            dane::record_with_published_digest(shown.chain.first()?, published)
        }));
    join_lines(records.iter().map(|record| format!("_25._tcp.{host}. IN TLSA {record}")))
}

pub(super) fn ptr(source: &Source) -> String {
    let zone = if source.address.is_ipv4() { "in-addr.arpa" } else { "ip6.arpa" };
    format!("{}.{zone}. IN PTR {}.", reversed(source.address), source.helo_name)
}

/// Returns the labels under which the reverse zones and DNSBLs have an address (RFC 5782 §2).
pub(super) fn reversed(address: IpAddr) -> String {
    let labels: Vec<String> = match address {
        IpAddr::V4(v4) => v4.octets().iter().rev().map(u8::to_string).collect(),
        IpAddr::V6(v6) => {
            format!("{:032x}", v6.to_bits()).chars().rev().map(String::from).collect()
        }
    };
    labels.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_keep_what_is_right() {
        let ours = Source { node: 1, address: [192, 0, 2, 1].into(), helo_name: String::new() };
        let spf =
            |terms: &str| merged_spf("a.example", &[&ours], &Vec::from_iter(terms.split(' ')));
        let expected = |terms: &str| txt("a.example", &format!("v=spf1 ip4:192.0.2.1 {terms}"));
        assert_eq!(
            spf("ip4:192.0.2.1 -all include:b.example ~all"),
            expected("include:b.example -all")
        );
        assert_eq!(spf("mx +all"), expected("mx ~all"));
        assert_eq!(spf("redirect=b.example"), expected("redirect=b.example"));
        assert_eq!(
            repaired_dmarc("a.example", "v=dmarc1; p=reject; sp=nope; rua=x@a.example; adkim=s"),
            txt("_dmarc.a.example", "v=DMARC1; p=reject; rua=mailto:x@a.example; adkim=s")
        );
        assert_eq!(
            repaired_dmarc("a.example", "v=DMARC1; p=reject rua=mailto:x@a.example"),
            txt("_dmarc.a.example", "v=DMARC1; p=reject; rua=mailto:x@a.example")
        );
    }
}
