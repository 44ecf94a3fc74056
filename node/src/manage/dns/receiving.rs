//! Checks the records by which other servers find us, and protect the mail that they send us.

use std::{net::IpAddr, time::Duration};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_policy::dns::{Dane, Dns, DnsError};
use rustls::{
    client::verify_server_name,
    pki_types::{ServerName, UnixTime},
    server::ParsedCertificate,
};

use super::{
    finding::{Checked, Finding, of_version, or_none, tag},
    site::{Shown, Site},
    zone,
};
use crate::{
    client::{
        dane,
        sts::{
            StsPolicies,
            policy::{self, Mode},
        },
    },
    dns::Resolver,
};

/// MX hosts of a domain that are checked.
const HOSTS_MAX: usize = 10;

/// The target of an MX record.
struct Host {
    /// Empty for the null MX.
    name: String,
    preference: u16,
    addresses: Vec<IpAddr>,
}

/// Returns the MX hosts, the preferred one first.
async fn hosts(dns: &dyn Dns, domain: &str) -> Result<Vec<Host>, DnsError> {
    let mut hosts = Vec::new();
    for record in or_none(dns.mx(domain).await)?.into_iter().take(HOSTS_MAX) {
        let addresses = if record.host.is_empty() {
            Vec::new()
        } else {
            or_none(dns.addresses(&record.host).await)?
        };
        hosts.push(Host { name: record.host, preference: record.preference, addresses });
    }
    Ok(hosts)
}

pub(super) async fn mx(dns: &Resolver, site: &Site, domain: &str) -> Checked {
    let (hosts, ours) = (hosts(dns, domain).await?, zone::mx(site, domain));
    if hosts.iter().all(|host| host.name.is_empty()) {
        return Ok(vec![
            Finding::error("There is no MX host, so the domain gets neither mail nor bounces.")
                .fix(ours),
        ]);
    }
    let mut findings = Vec::new();
    for Host { name, addresses, .. } in &hosts {
        let own = site.exchangers.get(name);
        let fix = || {
            Vec::from_iter(own.into_iter().flatten().map(|it| zone::address(name, *it))).join("\n")
        };
        if name.is_empty() {
            findings.push(
                Finding::error("A null MX stands beside other MX records. Remove it.")
                    .fix(ours.clone()),
            );
        } else if name.parse::<IpAddr>().is_ok() {
            let text = format!("An MX record has the address {name} instead of a name.");
            findings.push(Finding::error(text).fix(ours.clone()));
        } else if addresses.is_empty() {
            let fix = if own.is_some() { fix() } else { ours.clone() };
            findings.push(Finding::error(format!("The MX host {name} has no address.")).fix(fix));
        } else if dns.is_alias(name).await? {
            let text = format!(
                "The MX host {name} is an alias (CNAME), which RFC 2181 forbids. Give it addresses, or name its target."
            );
            findings.push(Finding::error(text).fix(if own.is_some() {
                fix()
            } else {
                ours.clone()
            }));
        } else if own.is_some_and(|own| !addresses.iter().any(|address| own.contains(address))) {
            let text = format!(
                "{name} has no address of a node. That is right only if a load balancer has it."
            );
            findings.push(Finding::warning(text).fix(fix()));
        }
    }
    findings.extend(detours(site, &hosts));
    let names = Vec::from_iter(hosts.iter().map(|host| host.name.as_str())).join(", ");
    let is_ours = hosts.iter().any(|host| site.exchanger(&host.name, &host.addresses).is_some());
    if !is_ours && !site.exchangers.is_empty() {
        let text = format!("Mail goes to {names}, and not to this cluster.");
        // A domain may only be signed here, and have its mailboxes elsewhere.
        let finding = if site.hosted.contains(domain) {
            Finding::error(text)
        } else {
            Finding::warning(text)
        };
        findings.push(finding.fix(ours));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("Mail goes to {names}.")));
    }
    Ok(findings)
}

/// Finds the ways by which mail can miss the nodes although an MX host is ours. These are only warnings, because load
/// balancers, NAT and filtering services look the same.
fn detours(site: &Site, hosts: &[Host]) -> Vec<Finding> {
    let is_ours = |host: &&Host| site.exchanger(&host.name, &host.addresses).is_some();
    let Some(best) = hosts.iter().filter(is_ours).map(|host| host.preference).min() else {
        return Vec::new();
    };
    let mut findings = Vec::new();
    for Host { name, preference, addresses } in hosts {
        let others = addresses.iter().filter(|address| !site.has_address(**address));
        let others = Vec::from_iter(others.map(ToString::to_string));
        if *preference < best && !addresses.is_empty() {
            findings.push(Finding::warning(format!(
                "Senders prefer {name} to this cluster. Remove its MX record, unless it passes the mail on."
            )));
        } else if site.silent.is_empty() && (1..addresses.len()).contains(&others.len()) {
            findings.push(Finding::warning(format!(
                "{name} also leads to {}, where no node is known. Remove that, unless a load balancer or NAT has it.",
                others.join(", ")
            )));
        }
    }
    findings
}

pub(super) async fn mta_sts(
    dns: &dyn Dns,
    sts: &StsPolicies,
    site: &Site,
    domain: &str,
) -> Checked {
    let records = or_none(dns.texts(&format!("_mta-sts.{domain}")).await)?;
    if !records.iter().any(|text| text.to_ascii_lowercase().contains("v=sts")) {
        return Ok(vec![Finding::ok("MTA-STS, which is optional, is not used.")]);
    }
    let Some(id) = policy::id(&records) else {
        let text = "Expected one MTA-STS record, with an id of letters and digits.";
        return Ok(vec![Finding::error(text).fix(zone::mta_sts(domain))]);
    };
    let (published, has_changed) = match sts.inspect(domain, &id).await {
        Ok(inspected) => inspected,
        Err(why) => {
            tracing::info!(domain, why, "cannot fetch an MTA-STS policy");
            let url = format!("https://mta-sts.{domain}/.well-known/mta-sts.txt");
            return Ok(vec![Finding::error(format!(
                "The record announces a policy, but {url} gives no valid one."
            ))]);
        }
    };
    let mut findings = Vec::new();
    if has_changed {
        findings.push(Finding::warning(format!(
            "The policy has changed, but its id is still {id}, so senders keep the old one. Change the id."
        )));
    }
    let listed = if published.mode == Mode::None { Vec::new() } else { hosts(dns, domain).await? };
    for Host { name: host, addresses, .. } in &listed {
        if !published.allows(host) {
            findings.push(Finding::error(format!(
                "The policy lacks the line \"mx: {host}\". Add it, and change the id."
            )));
        }
        if let Some(text) =
            site.exchanger(host, addresses).and_then(|name| uncertified(site, host, name))
        {
            let is_enforced = published.mode == Mode::Enforce;
            findings.push(if is_enforced { Finding::error(text) } else { Finding::warning(text) });
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(match published.mode {
            Mode::Enforce => "The policy has the mode enforce, and lists all MX hosts.",
            Mode::Testing => "The policy has the mode testing, and lists all MX hosts.",
            Mode::None => "The policy has the mode none.",
        }));
    }
    Ok(findings)
}

/// Describes the problem if our exchanger `name` shows no certificate that is issued for the MX host `host`.
fn uncertified(site: &Site, host: &str, name: &str) -> Option<String> {
    let (name, server) = (site.certificate_name(host, name), ServerName::try_from(host).ok()?);
    let is_for_host = |shown: &Shown| {
        let own = shown.chain.first().and_then(|own| ParsedCertificate::try_from(own).ok());
        own.is_some_and(|own| verify_server_name(&own, &server).is_ok())
    };
    let shown = Vec::from_iter(site.certificates.iter().filter(|shown| shown.name == name));
    let wrong = shown.iter().filter(|shown| !is_for_host(shown));
    let wrong = Vec::from_iter(wrong.map(|shown| shown.node.to_string())).join(", ");
    if shown.is_empty() {
        Some(format!(
            "The policy requires a certificate for {host}, but the nodes have none. Install one."
        ))
    } else if wrong.is_empty() {
        None
    } else {
        Some(format!(
            "The policy requires a certificate for {host}, but that of node {wrong} lacks this name. Add it."
        ))
    }
}

pub(super) async fn tlsrpt(dns: &dyn Dns, domain: &str) -> Checked {
    let records =
        of_version(or_none(dns.texts(&format!("_smtp._tls.{domain}")).await)?, "v=TLSRPTv1");
    let is_uri =
        |to: &str| ["mailto:", "https://"].iter().any(|scheme| to.trim().starts_with(scheme));
    let finding = match records.as_slice() {
        [] => Finding::warning(
            "There is no record for TLS reports, so nobody tells you when TLS fails.",
        ),
        [record] if tag(record, "rua").is_some_and(|to| to.split(',').all(is_uri)) => {
            return Ok(vec![Finding::ok("Other servers can report failures of TLS.")]);
        }
        _ => Finding::error(
            "Expected one record for TLS reports, with a rua that begins with mailto: or https://.",
        ),
    };
    Ok(vec![finding.fix(zone::tlsrpt(domain))])
}

pub(super) async fn tlsa(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let now = UnixTime::since_unix_epoch(Duration::from_millis(SystemClock.now().0));
    let mut findings = Vec::new();
    for Host { name: host, addresses, .. } in hosts(dns, domain).await? {
        if let Some(name) = site.exchanger(&host, &addresses) {
            let dane = Dane { domains: vec![domain.to_owned()], ..dns.tlsa(&host, 25).await? };
            findings.extend(compare(site, &dane, name, now));
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(
            "DANE, which is optional, is not used, or this resolver does not validate DNSSEC.",
        ));
    }
    Ok(findings)
}

/// Compares the TLSA records of a host with the certificates for our name `name`.
fn compare(site: &Site, dane: &Dane, name: &str, now: UnixTime) -> Option<Finding> {
    dane.records.first()?;
    let host = &dane.base;
    let name = site.certificate_name(host, name);
    let shown = Vec::from_iter(site.certificates.iter().filter(|shown| shown.name == name));
    let refused = shown.iter().filter(|shown| !dane::accepts(dane, &shown.chain, now));
    let refused = Vec::from_iter(refused.map(|shown| shown.node.to_string())).join(", ");
    let usable = dane.records.iter().filter(|it| dane::is_usable(it)).count();
    let finding = if shown.is_empty() {
        Finding::error(format!(
            "{host} has TLSA records but no certificate, so servers that use DANE send nothing."
        ))
    } else if usable == 0 {
        Finding::warning(format!(
            "No TLSA record of {host} can be used for mail, which needs usage 2 or 3."
        ))
    } else if refused.is_empty() {
        return Some(Finding::ok(format!(
            "The TLSA records of {host} match the certificates of all nodes."
        )));
    } else if dane::decisive(&dane.records).len() < usable {
        Finding::error(format!(
            "No TLSA record of {host} matches the certificate of node {refused}. Senders ignore SHA-256 beside SHA-512."
        ))
    } else {
        Finding::error(format!(
            "No TLSA record of {host} matches the certificate of node {refused}."
        ))
    };
    Some(finding.fix(zone::tlsa(site, host, name, &dane.records)))
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::dns_finding::State;

    use super::*;

    #[test]
    fn other_addresses_and_preferred_hosts_are_reported() {
        let (name, own, other) =
            ("mx.example.org", IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 9]));
        let mut site = Site::default();
        site.exchangers.entry(name.to_owned()).or_default().insert(own);
        let host = |name: &str, preference: u16, addresses: &[IpAddr]| Host {
            name: name.to_owned(),
            preference,
            addresses: addresses.to_vec(),
        };
        let count = |hosts: &[Host]| detours(&site, hosts).len();
        assert_eq!(count(&[host(name, 10, &[own]), host("backup.example", 20, &[other])]), 0);
        assert_eq!(count(&[host("old.example", 5, &[other]), host(name, 10, &[own])]), 1);
        assert_eq!(count(&[host(name, 10, &[own, other])]), 1);
        assert_eq!(count(&[host(name, 10, &[other])]), 0, "a load balancer");
    }

    #[test]
    fn certificate_must_have_the_name_in_the_mx_record() {
        let name = "mx.example.org";
        assert!(uncertified(&Site::default(), name, name).is_some());
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
        let shown = Shown { node: 1, name: name.to_owned(), chain: vec![made.cert.der().clone()] };
        let site = Site { certificates: vec![shown], ..Site::default() };
        assert_eq!(uncertified(&site, name, name), None);
        assert!(uncertified(&site, "mail.example.net", name).is_some());
    }

    #[test]
    fn tlsa_records_must_match_every_node() {
        let name = "mx.example.org";
        let shown = |node| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            Shown { node, name: name.to_owned(), chain: vec![made.cert.der().clone()] }
        };
        let site = Site { certificates: vec![shown(1), shown(2)], ..Site::default() };
        let all = Vec::from_iter(
            site.certificates.iter().filter_map(|it| dane::record_for(&it.chain[0])),
        );
        let found = |count: usize| {
            let dane =
                Dane { base: name.to_owned(), records: all[..count].to_vec(), domains: Vec::new() };
            let finding = compare(&site, &dane, name, UnixTime::since_unix_epoch(Duration::ZERO));
            finding.map(|finding| finding.of("example.org", "tlsa"))
        };
        assert_eq!(found(0), None);
        assert_eq!(found(2).unwrap().state(), State::Ok);
        let wrong = found(1).unwrap();
        assert_eq!(wrong.state(), State::Error);
        assert!(wrong.message.ends_with("of node 2."), "{wrong:?}");
        assert!(wrong.fix.contains(&format!("_25._tcp.{name}. IN TLSA {}", all[1])), "{wrong:?}");
    }
}
