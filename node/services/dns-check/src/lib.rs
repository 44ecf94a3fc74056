//! Answers "will my mail be accepted?": compares the DNS with what the cluster knows about itself.
//!
//! As a service, it must not know set-up or the demo.
//!
//! `appearance` describes this node, and `site` combines all nodes. `sending`, `sources`,
//! `receiving` and `tls` are the checks, `zone` writes the records that they want to find, and
//! `daily` repeats them for the alert.

mod appearance;
mod daily;
mod finding;
mod new_keys;
mod present;
mod receiving;
mod scope;
mod sending;
mod site;
mod sources;
#[cfg(test)]
mod tests;
mod tls;
mod zone;

use std::{path::PathBuf, sync::Arc, time::Duration};

pub use appearance::Addresses;
use async_trait::async_trait;
pub use daily::check_daily;
use finding::Finding;
use futures::{FutureExt as _, StreamExt as _, future::join_all, stream};
pub use new_keys::watch_records;
use ppsw_client::{dane, https::HttpsFetcher, reply::printable, sts::StsPolicies};
use ppsw_control::{
    Plane,
    parts::{Appearances, DnsChecks},
};
use ppsw_dns::Resolver;
use ppsw_interface::parts::HookError;
use ppsw_mail::{canonical, smtp::address::is_domain};
use ppsw_policy::Configuration;
use ppsw_proto::control as pb;
use ppsw_smtp::Certificates;
pub use present::PresentRecords;
pub use scope::is_private;
use site::Site;
use tokio::{sync::watch, time::timeout};

/// Domains that are checked at once.
const DOMAINS_AT_ONCE: usize = 8;

/// Time for one check, which may need several queries and a web server.
const CHECK_TIME_MAX: Duration = Duration::from_secs(25);

/// The longest name in the DNS (RFC 1035 section 2.3.4).
const NAME_BYTES_MAX: usize = 253;

/// Answers `ppswctl dns records` and `ppswctl dns check` on a node.
pub struct DnsChecker {
    pub plane: Plane,
    pub configuration: watch::Receiver<Arc<Configuration>>,
    pub dns: Arc<Resolver>,
    pub sts: StsPolicies,
    pub certificates: Certificates,
    /// An HTTPS client that ignores `https_ca_file`, because other mail servers do not have it.
    pub public_web: HttpsFetcher,
    /// CAs that senders are taken to trust instead of the public ones.
    pub sts_ca_file: Option<PathBuf>,
    pub addresses: Addresses,
}

#[async_trait]
impl DnsChecks for DnsChecker {
    fn appearance(&self) -> Result<pb::NodeAppearance, HookError> {
        Ok(self.addresses.appearance(&self.certificates))
    }

    async fn records(&self, nodes: Appearances, domain: &str) -> Result<String, HookError> {
        let site = self.site(nodes);
        let domain = checked_name(domain)?;
        let hosts = Vec::from_iter(site.exchangers.keys().cloned());
        match PresentRecords::of(&*self.dns, &domain, &hosts).await {
            Ok(present) => Ok(zone::all(&site, &domain, &present)),
            Err(error) => Ok(format!(
                "; THE PRESENT RECORDS ARE UNKNOWN ({}). Do not replace any with these.\n\n{}",
                printable(&error.to_string()),
                zone::all(&site, &domain, &PresentRecords::default())
            )),
        }
    }

    async fn has_tlsa(&self, host: &str) -> Result<bool, HookError> {
        let answer = self.dns.own_tlsa(host).await;
        let (records, _) = answer.map_err(|error| HookError::Refused(error.to_string()))?;
        Ok(records.iter().any(dane::is_usable))
    }

    async fn check(
        &self,
        nodes: Appearances,
        domain: &str,
    ) -> Result<Vec<pb::DnsFinding>, HookError> {
        let mut site = self.site(nodes);
        let requested_domain = if domain.is_empty() { None } else { Some(checked_name(domain)?) };
        let domains =
            requested_domain.clone().map_or_else(|| site.domains(), |domain| vec![domain]);
        let configuration = Arc::clone(&self.configuration.borrow());
        for domain in &domains {
            if !site.hosted_domains.contains(domain) && configuration.knows_domain(domain) {
                site.hosted_domains.insert(domain.clone());
            }
        }

        let checks: Vec<_> =
            domains.iter().map(|domain| self.check_domain(&site, domain).boxed()).collect();
        let mut findings = stream::iter(checks).buffered(DOMAINS_AT_ONCE).concat().await;

        // Reverse DNS and block lists are checked for each source address, not for each domain.
        let dns = &*self.dns;
        let mut source_checks = Vec::new();
        for source in site.sources.iter().chain(site.unknown_direct_sources()) {
            let name = requested_domain.as_deref().unwrap_or(&source.helo_name);
            if !site.has_provider {
                source_checks
                    .push(run_check(name, "ptr", sources::ptr(dns, &site, source)).boxed());
            }
            source_checks
                .push(run_check(name, "dnsbl", sources::dnsbl(dns, &site, source)).boxed());
        }
        for host in &site.relay_names {
            let name = requested_domain.as_deref().unwrap_or(host);
            source_checks
                .push(run_check(name, "address", receiving::relay(dns, &site, host)).boxed());
        }
        findings.extend(join_all(source_checks).await.concat());

        for node in &site.unresponsive_nodes {
            let text = format!(
                "Node {node} has not answered, so its addresses and certificates were not checked."
            );
            let domain = requested_domain.as_deref().unwrap_or(&site.main_domain);
            findings.push(Finding::warning(text).into_proto(domain, "spf"));
        }
        Ok(findings)
    }
}

impl DnsChecker {
    async fn check_domain(&self, site: &Site, domain: &str) -> Vec<pb::DnsFinding> {
        let dns = &*self.dns;
        let ca_file = self.sts_ca_file.as_deref();
        let checks = [
            run_check(domain, "mx", receiving::mx(dns, site, domain)).boxed(),
            run_check(domain, "spf", sending::spf(dns, site, domain)).boxed(),
            run_check(domain, "dkim", sending::dkim(dns, site, domain)).boxed(),
            run_check(domain, "dmarc", sending::dmarc(dns, domain)).boxed(),
            run_check(
                domain,
                "mta-sts",
                tls::mta_sts(dns, &self.sts, &self.public_web, ca_file, site, domain),
            )
            .boxed(),
            run_check(domain, "tlsrpt", tls::tlsrpt(dns, domain)).boxed(),
            run_check(domain, "tlsa", tls::tlsa(dns, site, domain)).boxed(),
        ];
        join_all(checks).await.concat()
    }

    fn site(&self, nodes: Appearances) -> Site {
        let configuration = Arc::clone(&self.configuration.borrow());
        let state = self.plane.state();
        let keys = state.dkim_keys.values().cloned().collect();
        Site::new(&configuration, keys, state.balancer().as_ref(), nodes)
    }
}

/// Runs one check. A failure of the DNS is an error, because other servers get no answer either.
async fn run_check(
    domain: &str,
    check: &str,
    work: impl Future<Output = finding::Checked>,
) -> Vec<pb::DnsFinding> {
    let findings = match timeout(CHECK_TIME_MAX, work).await {
        Ok(Ok(findings)) => findings,
        Ok(Err(error)) => vec![not_checked(error)],
        Err(_) => vec![not_checked("no answer came in time")],
    };
    findings.into_iter().map(|finding| finding.into_proto(domain, check)).collect()
}

fn not_checked(reason: impl std::fmt::Display) -> Finding {
    Finding::error(format!("This could not be checked: {reason}."))
}

fn checked_name(domain: &str) -> Result<String, HookError> {
    let name = canonical(domain.trim_end_matches('.')).to_string();
    if name.len() <= NAME_BYTES_MAX && name.contains('.') && is_domain(&name) {
        return Ok(name);
    }
    Err(HookError::Invalid(format!("expected a domain such as example.org, found {domain:?}")))
}
