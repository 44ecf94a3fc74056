//! Checks the records by which other servers find us, and protect the mail that they send us.

use std::{net::IpAddr, time::Duration};

use ppsw_policy::dns::{Dane, Dns, DnsError};
use ppsw_spool::env::{Clock as _, SystemClock};
use rustls::pki_types::UnixTime;

use super::{
    finding::{Checked, Finding, of_version, or_none, tag},
    site::Site,
    zone,
};
use crate::client::{
    dane,
    sts::{StsPolicies, Unavailable, policy},
};

/// MX hosts of a domain that are checked.
const HOSTS_MAX: usize = 10;

/// Returns the MX hosts with their addresses. The null MX is an empty name.
async fn hosts(dns: &dyn Dns, domain: &str) -> Result<Vec<(String, Vec<IpAddr>)>, DnsError> {
    let mut hosts = Vec::new();
    for record in or_none(dns.mx(domain).await)?.into_iter().take(HOSTS_MAX) {
        let addresses = if record.host.is_empty() {
            Vec::new()
        } else {
            or_none(dns.addresses(&record.host).await)?
        };
        hosts.push((record.host, addresses));
    }
    Ok(hosts)
}

pub(super) async fn mx(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let (hosts, ours) = (hosts(dns, domain).await?, zone::mx(site, domain));
    if hosts.iter().all(|(name, _)| name.is_empty()) {
        return Ok(vec![
            Finding::error("There is no MX host, so the domain gets neither mail nor bounces.")
                .fix(ours),
        ]);
    }
    let mut findings = Vec::new();
    for (name, addresses) in &hosts {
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
        } else if own.is_some_and(|own| !addresses.iter().any(|address| own.contains(address))) {
            let text = format!(
                "{name} has no address of a node. That is right only if a load balancer has it."
            );
            findings.push(Finding::warning(text).fix(fix()));
        }
    }
    let names = Vec::from_iter(hosts.iter().map(|(name, _)| name.as_str())).join(", ");
    let is_ours = hosts.iter().any(|(name, addresses)| site.exchanger(name, addresses).is_some());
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

pub(super) async fn mta_sts(dns: &dyn Dns, sts: &StsPolicies, domain: &str) -> Checked {
    let records = or_none(dns.texts(&format!("_mta-sts.{domain}")).await)?;
    if !records.iter().any(|text| text.to_ascii_lowercase().contains("v=sts")) {
        return Ok(vec![Finding::ok("MTA-STS, which is optional, is not used.")]);
    }
    if policy::id(&records).is_none() {
        let text = "Expected one MTA-STS record, with an id of letters and digits.";
        return Ok(vec![Finding::error(text).fix(zone::mta_sts(domain))]);
    }
    let published = match sts.look_up(domain).await {
        Ok(Some(published)) => published,
        Ok(None) => return Ok(vec![Finding::ok("The policy has the mode none.")]),
        Err(Unavailable::Record(error)) => return Err(error),
        Err(Unavailable::File(_)) => {
            let url = format!("https://mta-sts.{domain}/.well-known/mta-sts.txt");
            return Ok(vec![Finding::error(format!(
                "The record announces a policy, but {url} gives no valid one."
            ))]);
        }
    };
    let hosts = or_none(dns.mx(domain).await)?;
    let lacking = hosts.iter().filter(|mx| !published.allows(&mx.host)).map(|mx| {
        Finding::error(format!(
            "The policy lacks the line \"mx: {}\". Add it, and change the id.",
            mx.host
        ))
    });
    let findings = Vec::from_iter(lacking);
    let fine = || {
        vec![Finding::ok(format!(
            "The policy has the mode {}, and lists all MX hosts.",
            published.mode()
        ))]
    };
    Ok(if findings.is_empty() { fine() } else { findings })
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
    for (host, addresses) in hosts(dns, domain).await? {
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
    // A client that names the host gets the certificate for that name, if there is one.
    let name = if site.certificates.iter().any(|shown| shown.name == *host) {
        host.as_str()
    } else {
        name
    };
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

    use super::{super::site::Shown, *};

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
