//! Checks the MX records, by which other servers find us.
//!
//! Each MX host is first checked on its own, and only its first problem is reported. Then the hosts
//! are checked together: one of them should be ours, and none should draw mail away from it.
//!
//! `site.exchangers` maps the cluster's own MX host names to their addresses.

use std::net::IpAddr;

use ppsw_dns::Resolver;
use ppsw_policy::dns::{Dns, DnsError};

use super::{
    finding::{Checked, Finding, or_empty},
    scope::is_internal,
    site::Site,
    sources::hosts_file_warning,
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
    let suggested_mx = zone::mx(site, domain);
    if hosts.iter().all(|host| host.name.is_empty()) {
        return Ok(vec![
            Finding::error("There is no MX host, so the domain gets neither mail nor bounces.")
                .fix(suggested_mx),
        ]);
    }

    let mut findings = Vec::new();
    // Set if an MX host has a node's name, but `/etc/hosts` hides its real addresses from us.
    let mut names_a_node = false;
    for host in &hosts {
        if let Some(error) = invalid_host_error(dns, site, host, &suggested_mx).await? {
            findings.push(error);
        } else if let Some(source) =
            site.sources.iter().find(|source| source.helo_name == host.name)
            && let Some(warning) = hosts_file_warning(dns, source, &host.name).await
        {
            names_a_node = true;
            findings.push(warning);
        } else if let Some(warning) = address_warning(site, host) {
            findings.push(warning.fix(address_records(site, &host.name)));
        }
    }
    findings.extend(bypass_warnings(site, &hosts));

    let names = Vec::from_iter(hosts.iter().map(|host| host.name.as_str())).join(", ");
    let is_ours = hosts.iter().any(|host| site.exchanger(&host.name, &host.addresses).is_some());
    if !is_ours && !names_a_node && !site.exchangers.is_empty() {
        let text = format!("Mail goes to {names}, and not to this cluster.");
        // A domain may only be signed here, and have its mailboxes elsewhere.
        let finding = Finding::error(text).error_only_if(site.hosted_domains.contains(domain));
        findings.push(finding.fix(suggested_mx));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("Mail goes to {names}.")));
    }
    Ok(findings)
}

/// Checks that clients can find a relay, which no MX record names. Problems are only
/// warnings, because they may use another resolver than the nodes.
pub(super) async fn relay(dns: &dyn Dns, site: &Site, name: &str) -> Checked {
    let addresses = match or_empty(dns.addresses(name).await) {
        Ok(addresses) => addresses,
        Err(error) => {
            let text = format!("The address of {name} could not be checked: {error}.");
            return Ok(vec![Finding::warning(text)]);
        }
    };
    if addresses.is_empty() {
        let text = format!("{name} has no address, so clients cannot find the relay by its name.");
        return Ok(vec![Finding::warning(text).fix(zone::relay(site, name))]);
    }
    let listed = Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(", ");
    let own = site.relay_addresses();
    if addresses.iter().any(|ip| own.contains(ip) || site.has_address(*ip)) {
        return Ok(vec![Finding::ok(format!("{name} leads to {listed}."))]);
    }
    let text = if addresses.iter().all(IpAddr::is_loopback) {
        format!(
            "The resolver answers {listed} for {name}, probably from /etc/hosts, so the published \
             address was not checked."
        )
    } else {
        format!(
            "{name} leads to {listed}, which is not a node. If a load balancer has that address, \
             say so with `ppswctl balancer set`."
        )
    };
    Ok(vec![Finding::warning(text).fix(zone::relay(site, name))])
}

/// Checks that the target of an MX record is a host name with addresses of its own.
async fn invalid_host_error(
    dns: &Resolver,
    site: &Site,
    Host { name, addresses, .. }: &Host,
    suggested_mx: &str,
) -> Result<Option<Finding>, DnsError> {
    if name.is_empty() {
        let text = "A null MX stands beside other MX records. Remove it.";
        return Ok(Some(Finding::error(text).fix(suggested_mx.to_owned())));
    }
    if name.parse::<IpAddr>().is_ok() {
        let text = format!("An MX record has the address {name} instead of a name.");
        return Ok(Some(Finding::error(text).fix(suggested_mx.to_owned())));
    }

    let text = if addresses.is_empty() {
        format!("The MX host {name} has no address.")
    } else if dns.is_alias(name).await? {
        format!(
            "The MX host {name} is an alias (CNAME), which RFC 2181 forbids. Give it addresses, or name its target."
        )
    } else {
        return Ok(None);
    };
    let is_our_name = site.exchangers.contains_key(name);
    let repair = if is_our_name { address_records(site, name) } else { suggested_mx.to_owned() };
    Ok(Some(Finding::error(text).fix(repair)))
}

/// Warns if other servers cannot reach an MX host, or if it has our name but leads to no node.
fn address_warning(site: &Site, Host { name, addresses, .. }: &Host) -> Option<Finding> {
    if let Some(warning) = unreachable_warning(site, name, addresses) {
        return Some(warning);
    }
    let node_addresses = site.exchangers.get(name)?;
    let mut public = site.service_addresses.intersection(node_addresses);
    if let Some(missing) = public.find(|ip| site.is_reachable(**ip) && !addresses.contains(ip)) {
        let text = format!("{name} does not lead to the service address {missing}.");
        return Some(Finding::warning(text));
    }
    if addresses.iter().any(|address| node_addresses.contains(address)) {
        return None;
    }
    Some(Finding::warning(format!(
        "{name} has no address of a node. If a load balancer has it, say so with `ppswctl balancer set`. \
         Behind NAT, set public_address in ppswd.toml."
    )))
}

/// Returns the A and AAAA records that one of our MX hosts should have. Empty for other hosts.
fn address_records(site: &Site, name: &str) -> String {
    let addresses = site.exchangers.get(name).into_iter().flatten();
    let public = addresses.filter(|address| site.is_reachable(**address));
    Vec::from_iter(public.map(|address| zone::address(name, *address))).join("\n")
}

/// Finds a host that only the site itself can reach. This is only a warning, because the zone may
/// have another view for the outside.
pub(super) fn unreachable_warning(
    site: &Site,
    name: &str,
    addresses: &[IpAddr],
) -> Option<Finding> {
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
fn bypass_warnings(site: &Site, hosts: &[Host]) -> Vec<Finding> {
    let our_hosts =
        hosts.iter().filter(|host| site.exchanger(&host.name, &host.addresses).is_some());
    let Some(our_best_preference) = our_hosts.map(|host| host.preference).min() else {
        return Vec::new();
    };
    hosts.iter().filter_map(|host| bypass_warning(site, host, our_best_preference)).collect()
}

/// Warns if one MX host draws mail away from the nodes. Senders try the lowest preference first.
fn bypass_warning(site: &Site, host: &Host, our_best_preference: u16) -> Option<Finding> {
    let Host { name, preference, addresses } = host;
    if addresses.is_empty() {
        return None;
    }
    if *preference < our_best_preference {
        return Some(Finding::warning(format!(
            "Senders prefer {name} to this cluster. Remove its MX record, unless it passes the mail on."
        )));
    }
    if *preference == our_best_preference && site.exchanger(name, addresses).is_none() {
        return Some(Finding::warning(format!(
            "{name} has the same preference as this cluster, and gets a share of the mail. \
             Remove its MX record, unless it passes the mail on."
        )));
    }

    let foreign_addresses = addresses.iter().filter(|address| !site.has_address(**address));
    let foreign_addresses = Vec::from_iter(foreign_addresses.map(ToString::to_string));
    let is_partly_ours = !foreign_addresses.is_empty() && foreign_addresses.len() < addresses.len();
    // An unknown address could belong to a node that has not answered.
    if !is_partly_ours || !site.unresponsive_nodes.is_empty() {
        return None;
    }
    Some(Finding::warning(format!(
        "{name} also leads to {}, where no node is known. Remove that, unless a load balancer or NAT has it.",
        foreign_addresses.join(", ")
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mx_host_needs_every_service_address() {
        let name = "mx.example.org".to_owned();
        let both = ["192.0.2.25", "2001:db8::25"].map(|text| text.parse::<IpAddr>().unwrap());
        let mut site = Site { service_addresses: both.into(), ..Site::default() };
        site.exchangers.insert(name.clone(), both.into());
        let mut host = Host { name, preference: 10, addresses: both.to_vec() };
        assert!(address_warning(&site, &host).is_none());
        host.addresses.pop();
        assert!(address_warning(&site, &host).is_some());
    }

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
        let count = |hosts: &[Host]| bypass_warnings(&site, hosts).len();
        assert_eq!(count(&[host(name, 10, &[own]), host("backup.example", 20, &[other])]), 0);
        assert_eq!(count(&[host("old.example", 5, &[other]), host(name, 10, &[own])]), 1);
        assert_eq!(count(&[host("old.example", 10, &[other]), host(name, 10, &[own])]), 1);
        assert_eq!(count(&[host(name, 10, &[own, other])]), 1);
        assert_eq!(count(&[host(name, 10, &[other])]), 0, "a load balancer");
    }
}
