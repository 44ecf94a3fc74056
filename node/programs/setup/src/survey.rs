//! Reports what the DNS and the network say about a new site. Problems are only warnings, because
//! the machine may have no Internet access.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ppsw_client::reply::printable;
use ppsw_config::NodeConfig;
use ppsw_dial::TcpConnector;
use ppsw_dns::Resolver;
use ppsw_dns_check::{Addresses, PresentRecords, is_private};
use ppsw_mail::canonical;
use ppsw_policy::dns::{Dns, DnsError};
use ppsw_sys::{Failure, net};
use tokio::time::timeout;

use super::shell::say;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Port 25 is tested against this domain's mail server if the site's domain has no external one.
const WELL_KNOWN_DOMAIN: &str = "gmail.com";

/// Reports the domain's MX and SPF records, and returns its MX hosts.
pub(super) async fn report_domain_records(config: &NodeConfig, domain: &str) -> Vec<String> {
    let PresentRecords { mut mx, spf, .. } = match present_records(config, domain).await {
        Ok(present) => present,
        Err(error) => {
            say(&format!(
                "Warning: cannot look up the records of {domain}: {error}. Check the resolver in /etc/resolv.conf."
            ));
            return Vec::new();
        }
    };
    // A null MX (RFC 7505) names no host.
    mx.retain(|host| host != ".");

    say("The resolver answers.");
    if mx.is_empty() {
        say(&format!("{domain} has no MX host."));
    } else {
        say(&format!("Mail for {domain} now goes to {}.", mx.join(", ")));
    }
    if spf.is_empty() {
        say(&format!("{domain} has no SPF record."));
    }
    for record in spf {
        say(&format!("{domain} has the SPF record {record:?}."));
    }
    mx
}

async fn present_records(config: &NodeConfig, domain: &str) -> Result<PresentRecords, DnsError> {
    PresentRecords::of(&Resolver::configured(&config.dns)?, domain, &[]).await
}

/// Reports how other servers see the addresses from which this machine sends.
pub(super) async fn check_sending_addresses(config: &NodeConfig) {
    let name = &config.name;
    let mut addresses = Addresses::of(config).outgoing();
    // Keep the first address of each family. A configured one precedes the system's choice.
    addresses.sort_by_key(IpAddr::is_ipv6);
    addresses.dedup_by_key(|address| address.is_ipv6());

    for address in addresses {
        if is_private(address) {
            say(&format!(
                "Warning: mail leaves from the private address {address}. Behind NAT, the DNS records need the public one, which \
                 --public-address or public_address in the settings names."
            ));
            continue;
        }
        match reverse_names(config, address).await {
            Ok(names) if names.iter().any(|found| canonical(found) == canonical(name)) => {
                say(&format!("The reverse name of {address} is {name}."));
            }
            Ok(names) if names.is_empty() => say(&format!(
                "Warning: {address} has no reverse name, so many servers refuse its mail."
            )),
            Ok(names) => say(&format!(
                "Warning: the reverse name of {address} is {}, but this node greets as {name}.",
                printable(&names.join(", "))
            )),
            Err(error) => {
                say(&format!("Warning: cannot look up the reverse name of {address}: {error}."));
            }
        }
    }
}

async fn reverse_names(config: &NodeConfig, address: IpAddr) -> Result<Vec<String>, Failure> {
    let dns = Resolver::configured(&config.dns)?;
    match timeout(CHECK_TIMEOUT, dns.names(address)).await.map_err(|_| "no answer came in time")? {
        Err(DnsError::NoName | DnsError::NoRecord) => Ok(Vec::new()),
        names => Ok(names?),
    }
}

/// Reports whether port 25 is open outwards. It only connects, and sends nothing.
pub(super) async fn check_outbound_smtp(config: &NodeConfig, exchangers: &[String]) {
    let Ok(Some((host, address))) =
        timeout(CHECK_TIMEOUT, outside_server(config, exchangers)).await
    else {
        return say(
            "Warning: cannot check whether port 25 is open outwards, because no other mail server was found.",
        );
    };
    let sources = config.sources();
    let from = sources.choose(None, "*", address).ok().flatten().map(|source| source.address);
    match TcpConnector::open(from, SocketAddr::new(address, 25), CHECK_TIMEOUT).await {
        Ok(_) => say(&format!("Port 25 is open outwards to {host}.")),
        Err(error) => say(&format!(
            "Warning: cannot connect to port 25 of {host}: {error}. If your network blocks that port, have it opened, or send \
             through a provider."
        )),
    }
}

/// Finds a public mail server to test against: one of `exchangers`, or else a well-known one.
async fn outside_server(config: &NodeConfig, exchangers: &[String]) -> Option<(String, IpAddr)> {
    let dns = Resolver::configured(&config.dns).ok()?;
    for host in exchangers {
        if let Some(address) = outside_address(&dns, host).await {
            return Some((host.clone(), address));
        }
    }
    let host = dns.mx(WELL_KNOWN_DOMAIN).await.ok()?.into_iter().next()?.host;
    let address = outside_address(&dns, &host).await?;
    Some((printable(&host), address))
}

/// Returns a public address of `host` that is not our own. It prefers one that this machine has a
/// route to, and then IPv4.
async fn outside_address(dns: &Resolver, host: &str) -> Option<IpAddr> {
    let mut addresses = dns.addresses(host).await.ok()?;
    addresses.retain(|address| !is_private(*address) && !net::is_of_machine(*address));
    addresses.into_iter().min_by_key(|ip| (net::source_towards(*ip).is_none(), ip.is_ipv6()))
}
