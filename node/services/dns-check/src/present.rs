//! Looks up the records that a domain already has, so that suggested ones can take them into
//! account.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use ppsw_client::reply::printable;
use ppsw_policy::dns::{Dns, DnsError};
use ppsw_sender_auth::dmarc;
use ppsw_sign_and_verify::verify::Records;
use tokio::time::timeout;

use super::finding::{or_empty, temporary, with_version};

/// This is short, because an operator is waiting, perhaps on a machine without Internet access.
const LOOKUP_TIME_MAX: Duration = Duration::from_secs(8);

/// The mail-related records that a domain publishes now.
#[derive(Debug, Default)]
pub struct PresentRecords {
    /// The MX hosts, the preferred one first. A null MX is `.`.
    pub mx: Vec<String>,
    pub spf: Vec<String>,
    pub(super) dmarc: Vec<String>,
    /// Whether the domain has no DMARC record of its own, but that of a parent domain applies.
    pub(super) inherits_dmarc: bool,
    pub(super) tlsrpt: Vec<String>,
    /// The addresses of the hosts that the caller has named.
    pub(super) addresses: BTreeMap<String, Vec<IpAddr>>,
}

impl PresentRecords {
    /// Looks up the records of a domain, and the addresses of some hosts.
    ///
    /// # Errors
    /// If a lookup fails temporarily.
    pub async fn of(dns: &dyn Dns, domain: &str, hosts: &[String]) -> Result<Self, DnsError> {
        let found = timeout(LOOKUP_TIME_MAX, Self::look_up(dns, domain, hosts)).await;
        found.map_err(|_| DnsError::Temporary("no answer came in time".into()))?
    }

    async fn look_up(dns: &dyn Dns, domain: &str, hosts: &[String]) -> Result<Self, DnsError> {
        let mut found = Self::default();
        for record in or_empty(dns.mx(domain).await)? {
            found.mx.push(printable(if record.host.is_empty() { "." } else { &record.host }));
        }
        found.spf = texts(dns, domain, "v=spf1").await?;
        found.dmarc = texts(dns, &format!("_dmarc.{domain}"), "v=DMARC1").await?;
        found.tlsrpt = texts(dns, &format!("_smtp._tls.{domain}"), "v=TLSRPTv1").await?;
        if found.dmarc.is_empty() {
            let inherited = dmarc::published(&Records(dns), domain).await;
            found.inherits_dmarc = inherited.map_err(temporary)?.is_some();
        }
        for host in hosts {
            found.addresses.insert(host.clone(), or_empty(dns.addresses(host).await)?);
        }
        Ok(found)
    }
}

async fn texts(dns: &dyn Dns, name: &str, version: &str) -> Result<Vec<String>, DnsError> {
    Ok(with_version(or_empty(dns.texts(name).await)?, version))
}
