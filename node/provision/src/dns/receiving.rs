//! Checks the MX records, by which other servers find us.
//!
//! Each MX host is first checked on its own, and only its first problem is reported. Then the hosts
//! are checked together: one of them should be ours, and none should draw mail away from it.

use std::net::IpAddr;

use ppsw_dns::Resolver;
use ppsw_policy::dns::{Dns, DnsError};

use super::{
    finding::{Checked, Finding, or_empty},
    scope::is_internal,
    site::Site,
    sources::local_override,
    zone,
};

/// The target of an MX record.
pub(super) struct Host {
    /// Empty for the null MX.
    pub(super) name: String,
    pub(super) preference: u16,
    pub(super) addresses: Vec<IpAddr>,
}

/// Returns the MX hosts, the preferred one first.
pub(super) async fn hosts(dns: &dyn Dns, domain: &str) -> Result<Vec<Host>, DnsError> {
    let mut hosts = Vec::new();
    for record in or_empty(dns.mx(domain).await)? {
        let addresses = if record.host.is_empty() {
            Vec::new()
        } else {
            or_empty(dns.addresses(&record.host).await)?
        };
        hosts.push(Host { name: record.host, preference: record.preference, addresses });
    }
    Ok(hosts)
}

/// Checks that the MX records of a domain are valid, and that they lead to this cluster.
pub(super) async fn mx(dns: &Resolver, site: &Site, domain: &str) -> Checked {
    let hosts = hosts(dns, domain).await?;
    let mx_records = zone::mx(site, domain);
    if hosts.iter().all(|host| host.name.is_empty()) {
        return Ok(vec![
            Finding::error("There is no MX host, so the domain gets neither mail nor bounces.")
                .fix(mx_records),
        ]);
    }

    let mut findings = Vec::new();
    // Set if an MX host has a node's name, but `/etc/hosts` hides its real addresses from us.
    let mut names_a_node = false;
    for Host { name, addresses, .. } in &hosts {
        let own = site.exchangers.get(name);
        if name.is_empty() {
            findings.push(
                Finding::error("A null MX stands beside other MX records. Remove it.")
                    .fix(mx_records.clone()),
            );
        } else if name.parse::<IpAddr>().is_ok() {
            let text = format!("An MX record has the address {name} instead of a name.");
            findings.push(Finding::error(text).fix(mx_records.clone()));
        } else if addresses.is_empty() {
            let text = format!("The MX host {name} has no address.");
            let repair =
                if own.is_some() { address_records(site, name) } else { mx_records.clone() };
            findings.push(Finding::error(text).fix(repair));
        } else if dns.is_alias(name).await? {
            let text = format!(
                "The MX host {name} is an alias (CNAME), which RFC 2181 forbids. Give it addresses, or name its target."
            );
            let repair =
                if own.is_some() { address_records(site, name) } else { mx_records.clone() };
            findings.push(Finding::error(text).fix(repair));
        } else if let Some(source) = site.sources.iter().find(|source| source.helo_name == *name)
            && let Some(finding) = local_override(dns, source, name).await
        {
            names_a_node = true;
            findings.push(finding);
        } else if let Some(finding) = unreachable(site, name, addresses) {
            findings.push(finding.fix(address_records(site, name)));
        } else if own.is_some_and(|own| !addresses.iter().any(|address| own.contains(address))) {
            let text = format!(
                "{name} has no address of a node. That is right only if a load balancer has it. \
                 Behind NAT, set public_address in ppswd.toml."
            );
            findings.push(Finding::warning(text).fix(address_records(site, name)));
        }
    }
    findings.extend(detours(site, &hosts));

    let names = Vec::from_iter(hosts.iter().map(|host| host.name.as_str())).join(", ");
    let is_ours = hosts.iter().any(|host| site.exchanger(&host.name, &host.addresses).is_some());
    if !is_ours && !names_a_node && !site.exchangers.is_empty() {
        let text = format!("Mail goes to {names}, and not to this cluster.");
        // A domain may only be signed here, and have its mailboxes elsewhere.
        let finding = Finding::error(text).error_only_if(site.hosted.contains(domain));
        findings.push(finding.fix(mx_records));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("Mail goes to {names}.")));
    }
    Ok(findings)
}

/// Returns the A and AAAA records that one of our MX hosts should have. Empty for other hosts.
fn address_records(site: &Site, name: &str) -> String {
    let addresses = site.exchangers.get(name).into_iter().flatten();
    let public = addresses.filter(|address| site.is_reachable(**address));
    Vec::from_iter(public.map(|address| zone::address(name, *address))).join("\n")
}

/// Finds a host that only the site itself can reach. This is only a warning, because the zone may
/// have another view for the outside.
pub(super) fn unreachable(site: &Site, name: &str, addresses: &[IpAddr]) -> Option<Finding> {
    if is_internal(name) {
        return Some(Finding::warning(format!(
            "Other servers cannot look up {name}. Use a public name."
        )));
    }
    let address = addresses.iter().find(|address| !site.is_reachable(**address))?;
    Some(Finding::warning(format!(
        "{name} has the private address {address}, which other servers cannot reach. \
         Make sure that the public view of the zone has a public one."
    )))
}

/// Finds the ways in which mail can miss the nodes although an MX host is ours. These are only
/// warnings, because load balancers, NAT and filtering services look the same.
fn detours(site: &Site, hosts: &[Host]) -> Vec<Finding> {
    let our_hosts =
        hosts.iter().filter(|host| site.exchanger(&host.name, &host.addresses).is_some());
    let Some(best) = our_hosts.map(|host| host.preference).min() else {
        return Vec::new();
    };

    let mut findings = Vec::new();
    for Host { name, preference, addresses } in hosts {
        let others = addresses.iter().filter(|address| !site.has_address(**address));
        let others = Vec::from_iter(others.map(ToString::to_string));
        let is_partly_ours = !others.is_empty() && others.len() < addresses.len();
        if *preference < best && !addresses.is_empty() {
            findings.push(Finding::warning(format!(
                "Senders prefer {name} to this cluster. Remove its MX record, unless it passes the mail on."
            )));
        } else if *preference == best
            && !addresses.is_empty()
            && site.exchanger(name, addresses).is_none()
        {
            findings.push(Finding::warning(format!(
                "{name} has the same preference as this cluster, and gets a share of the mail. \
                 Remove its MX record, unless it passes the mail on."
            )));
        } else if site.silent.is_empty() && is_partly_ours {
            findings.push(Finding::warning(format!(
                "{name} also leads to {}, where no node is known. Remove that, unless a load balancer or NAT has it.",
                others.join(", ")
            )));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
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
        assert_eq!(count(&[host("old.example", 10, &[other]), host(name, 10, &[own])]), 1);
        assert_eq!(count(&[host(name, 10, &[own, other])]), 1);
        assert_eq!(count(&[host(name, 10, &[other])]), 0, "a load balancer");
    }
}
