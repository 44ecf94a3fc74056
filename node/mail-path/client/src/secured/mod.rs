//! Applies the TLS policies that domains publish: MTA-STS (RFC 8461) and DANE (RFC 7672). Each
//! domain decides only for its own mail, even if others have the same hosts. A sender may demand
//! more with `REQUIRETLS` (RFC 8689).
//!
//! This happens after routing and before connecting, in three steps:
//!
//! 1. Look up the TLSA records of each host.
//! 2. Look up the MTA-STS policy of each domain and, if needed, whether its MX records are signed.
//! 3. Remove the hosts that must get no mail, and note in the `demands` of the others what the
//!    handshake has to verify. An address with no host left is deferred or fails.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ppsw_mail::{AddrSpec, message::Status};
use ppsw_policy::{
    dns::{Dane, Dns, DnsError, concurrently},
    route::{Destination, Host, Protocol, RouteResult, Sts, Target, Tls},
};
use tokio::time::{Instant, timeout_at};

use crate::{
    dane::is_trust_anchor_record,
    sts::{PublishedPolicy, StsPolicies, Unavailable},
    tls_failure::{PolicyFailure, TlsResultType},
};

/// Domains or hosts of one message about which the DNS is asked at the same time.
const CONCURRENT_LOOKUPS: usize = 32;

/// Where domains publish their requirements.
#[derive(Clone, Copy)]
pub struct TlsPolicySources<'a> {
    pub dns: &'a dyn Dns,
    pub sts: &'a StsPolicies,
}

/// The MTA-STS policy of one domain, and the DNSSEC status of its MX records.
struct DomainTlsPolicy {
    policy: Result<Option<PublishedPolicy>, Unavailable>,
    /// The name that owns the MX records, if DNSSEC authenticates them. It is also `Ok(None)` if
    /// the lookup was not needed.
    signed_mx: Result<Option<String>, DnsError>,
}

impl DomainTlsPolicy {
    /// Checks that DNSSEC vouches for the MX hosts of a domain that has no usable MTA-STS policy.
    ///
    /// `REQUIRETLS` needs one of the two. A valid certificate proves only the host's name, and
    /// whoever forges an MX record can name a host for which they have one.
    fn require_signed_mx(&self) -> Result<(), HostRejection> {
        match &self.signed_mx {
            Ok(Some(_)) => Ok(()),
            Ok(None) => match &self.policy {
                Ok(_) => Err(HostRejection::Unproven),
                Err(why) => Err(HostRejection::Unavailable(why.clone())),
            },
            Err(error) => Err(HostRejection::DnssecLookupFailed(error.clone())),
        }
    }
}

/// TLSA records by name and port of a host.
type TlsaRecords = BTreeMap<(String, u16), Result<Dane, DnsError>>;

/// Reasons why a host gets no mail.
enum HostRejection {
    /// Its TLSA records cannot be read now (RFC 7672 §2.1.2).
    TlsaLookupFailed(String),
    /// The MTA-STS policy does not list it.
    Unlisted,
    /// The sender requires TLS, and nothing proves that the host belongs to the domain.
    Unproven,
    /// Like `Unproven`, but the DNSSEC lookup has failed, and may give the proof later.
    DnssecLookupFailed(DnsError),
    /// Like `Unproven`, but the MTA-STS policy is unavailable, and may give the proof later.
    Unavailable(Unavailable),
}

impl TlsPolicySources<'_> {
    /// Restricts destinations to the hosts and certificates that their domains allow. With
    /// `requires_tls`, the message must not be sent without verified TLS (RFC 8689 §4.2.1). Returns
    /// the failures that should be reported to the domains.
    pub async fn apply_tls_policies(
        self,
        routed: &mut [Vec<Target>],
        requires_tls: bool,
    ) -> BTreeSet<PolicyFailure> {
        let records = self.look_up_tlsa_records(routed).await;
        let published = self.look_up_domain_policies(routed, &records, requires_tls).await;

        let failures = policy_file_failures(&published);
        let mut check = TlsPolicyCheck { records, published, requires_tls, failures };
        for target in routed.iter_mut().flatten() {
            if let RouteResult::Deliver(destination) = &mut target.result
                && let Err(result) =
                    check.restrict(destination, AddrSpec::new(&target.address).domain())
            {
                target.result = result;
            }
        }
        check.failures
    }

    /// Like [`Self::apply_tls_policies`], but defers the addresses whose domains do not answer
    /// within `limit`.
    ///
    /// This lets the other addresses of a message go ahead while one lookup is slow. It returns no
    /// failures for TLS reports, because the complete routing runs beside it and finds them too.
    pub async fn apply_tls_policies_within(
        self,
        routed: &mut [Vec<Target>],
        requires_tls: bool,
        limit: Duration,
    ) {
        let deadline = Instant::now() + limit;
        let mut domains: BTreeMap<String, Vec<&mut Target>> = BTreeMap::new();
        for target in routed.iter_mut().flatten() {
            let domain = AddrSpec::new(&target.address).domain().to_owned();
            domains.entry(domain).or_default().push(target);
        }
        let domains = Vec::from_iter(domains.into_values());

        // Each domain is checked separately, on copies of its targets, so that a slow domain times
        // out alone.
        let copies: Vec<Vec<Target>> = domains
            .iter()
            .map(|targets| targets.iter().map(|it| (**it).clone()).collect())
            .collect();
        let secured = concurrently(copies, CONCURRENT_LOOKUPS, |targets| async move {
            let mut routed = [targets];
            timeout_at(deadline, self.apply_tls_policies(&mut routed, requires_tls)).await.ok()?;
            routed.into_iter().next()
        });

        for (targets, secured) in domains.into_iter().zip(secured.await) {
            copy_results_back(targets, secured);
        }
    }

    /// Like [`Self::apply_tls_policies`], for one address and a sender without demands.
    ///
    /// # Errors
    /// No host remains, for this reason.
    pub(crate) async fn apply_tls_policy(
        self,
        address: String,
        destination: Destination,
    ) -> Result<Box<Destination>, String> {
        let result = RouteResult::Deliver(Box::new(destination));
        let parents = Vec::new();
        let target = Target {
            missing_hop: None,
            address,
            copy: None,
            is_blind: false,
            parents,
            errors_to: None,
            result,
            status: None,
        };
        let mut routed = [vec![target]];
        self.apply_tls_policies(&mut routed, false).await;
        match routed.into_iter().flatten().next().map(|target| target.result) {
            Some(RouteResult::Deliver(destination)) => Ok(destination),
            Some(RouteResult::Defer(why) | RouteResult::Fail(why)) => Err(why),
            Some(RouteResult::Expand(_)) | None => Err("the address has no host".to_owned()),
        }
    }

    /// Looks up the TLSA records of all hosts to which a policy can apply.
    async fn look_up_tlsa_records(self, routed: &[Vec<Target>]) -> TlsaRecords {
        let mut hosts = BTreeSet::new();
        for (_, host) in hosts_with_policy_domains(routed) {
            hosts.insert((host.name.clone(), host.port));
        }
        let found = concurrently(hosts, CONCURRENT_LOOKUPS, |host| async move {
            let found = self.dns.tlsa(&host.0, host.1).await;
            (host, found)
        });
        found.await.into_iter().collect()
    }

    /// Looks up the policy of each domain. Whether its MX records are signed matters only with
    /// `requires_tls`, or if DANE checks the names in the certificate of one of its hosts.
    async fn look_up_domain_policies(
        self,
        routed: &[Vec<Target>],
        records: &TlsaRecords,
        requires_tls: bool,
    ) -> BTreeMap<String, DomainTlsPolicy> {
        let mut domains = BTreeMap::new();
        for (domain, host) in hosts_with_policy_domains(routed) {
            let dane = records.get(&(host.name.clone(), host.port));
            let checks_names = matches!(dane, Some(Ok(dane)) if needs_name_check(dane));
            let needs_signed_mx = domains.entry(domain.to_owned()).or_insert(requires_tls);
            *needs_signed_mx |= checks_names;
        }
        let published =
            concurrently(domains, CONCURRENT_LOOKUPS, |(domain, needs_signed_mx)| async move {
                let signed = async {
                    if needs_signed_mx { self.dns.signed_mx(&domain).await } else { Ok(None) }
                };
                let (policy, signed_mx) = tokio::join!(self.sts.look_up(&domain), signed);
                (domain, DomainTlsPolicy { policy, signed_mx })
            });
        published.await.into_iter().collect()
    }
}

/// Gives the targets of one domain the results of their checked copies. If the check has timed out,
/// there are no copies, and the targets are deferred.
fn copy_results_back(targets: Vec<&mut Target>, copies: Option<Vec<Target>>) {
    let Some(copies) = copies else {
        for target in targets {
            target.result = RouteResult::Defer("the domain has not answered yet".to_owned());
        }
        return;
    };
    for (target, copy) in targets.into_iter().zip(copies) {
        target.result = copy.result;
    }
}

/// Returns a failure for each unusable policy file. It concerns a whole domain, and names no host.
fn policy_file_failures(policies: &BTreeMap<String, DomainTlsPolicy>) -> BTreeSet<PolicyFailure> {
    let mut failures = BTreeSet::new();
    for (domain, published) in policies {
        if let Err(Unavailable::File(Some(failure))) = published.policy {
            let domain = domain.clone();
            let host = String::new();
            failures.insert(PolicyFailure { domain, host, failure });
        }
    }
    failures
}

/// Applies the records and policies that were looked up to the destinations of one message.
struct TlsPolicyCheck {
    records: TlsaRecords,
    /// The policies, by domain.
    published: BTreeMap<String, DomainTlsPolicy>,
    requires_tls: bool,
    /// The failures found so far, for TLS reports to the domains.
    failures: BTreeSet<PolicyFailure>,
}

impl TlsPolicyCheck {
    /// Removes the hosts that may get no mail. If none is left, returns the result for the address.
    /// `recipient_domain` is the domain of that address.
    fn restrict(
        &mut self,
        destination: &mut Destination,
        recipient_domain: &str,
    ) -> Result<(), RouteResult> {
        // The domains must be determined before `destination` is modified below. `policy_domain`
        // looks at the whole list of hosts, and would find no domain once `tls` is `Verify`.
        let mut domains = Vec::with_capacity(destination.hosts.len());
        for host in &destination.hosts {
            let domain = policy_domain(destination, host, recipient_domain);
            domains.push(domain.map(str::to_owned));
        }
        if self.requires_tls && destination.obeys_requiretls() {
            destination.tls = Tls::Verify;
        }

        // Take all hosts out, and put back those that have no policy or satisfy it.
        let mut decisive_rejection = None;
        for (host, domain) in std::mem::take(&mut destination.hosts).into_iter().zip(domains) {
            let Some(domain) = domain else {
                destination.hosts.push(host);
                continue;
            };
            let Err(rejection) = self.admit_host(destination, host, &domain) else { continue };
            // `Unproven` is the only permanent rejection. Any other overrides it, so that the mail
            // is deferred if some host may become usable.
            if matches!(decisive_rejection, None | Some(HostRejection::Unproven)) {
                decisive_rejection = Some(rejection);
            }
        }

        match decisive_rejection {
            Some(rejection) if destination.hosts.is_empty() => Err(rejection.into_result()),
            _ => Ok(()),
        }
    }

    /// Adds a host to `destination` if the policies of `domain` allow it. Otherwise, notes the
    /// failure for TLS reports.
    fn admit_host(
        &mut self,
        destination: &mut Destination,
        mut host: Host,
        domain: &str,
    ) -> Result<(), HostRejection> {
        let Some(published) = self.published.get(domain) else {
            destination.hosts.push(host);
            return Ok(());
        };
        // This node's CA file for MTA-STS applies, unless the transport has its own.
        if let Ok(Some(policy)) = &published.policy
            && destination.client.tls_ca_file.is_none()
        {
            destination.client.tls_ca_file.clone_from(&policy.ca_file);
        }
        let Err(rejection) = self.add_demands(&mut host, domain, published) else {
            destination.hosts.push(host);
            return Ok(());
        };

        // The rejection is not reported if a host with a better MX preference remains. For example,
        // a backup MX that the policy does not list has caused no failure, because the mail goes to
        // the primary one anyway.
        let is_reported =
            destination.hosts.first().is_none_or(|best| best.preference >= host.preference);
        if is_reported && let Some(failure) = rejection.failure() {
            let domain = domain.to_owned();
            self.failures.insert(PolicyFailure { domain, host: host.name, failure });
        }
        Err(rejection)
    }

    /// Sets what MTA-STS and DANE demand of a host, or returns why the host must not be used.
    fn add_demands(
        &self,
        host: &mut Host,
        domain: &str,
        published: &DomainTlsPolicy,
    ) -> Result<(), HostRejection> {
        host.demands.sts = self.sts_demand(host, published)?;
        host.demands.dane = self.dane_demand(host, domain, published)?;
        Ok(())
    }

    /// Returns how strictly MTA-STS applies to a host.
    fn sts_demand(&self, host: &Host, published: &DomainTlsPolicy) -> Result<Sts, HostRejection> {
        let Ok(Some(policy)) = &published.policy else {
            if self.requires_tls {
                published.require_signed_mx()?;
            }
            return Ok(Sts::None);
        };
        // A policy in testing mode is enforced too if the sender requires TLS.
        if !policy.is_enforced() && !self.requires_tls {
            return Ok(Sts::Tested);
        }
        if policy.allows(&host.name) { Ok(Sts::Enforced) } else { Err(HostRejection::Unlisted) }
    }

    /// Returns the TLSA records and the names that a host's certificate must match.
    fn dane_demand(
        &self,
        host: &Host,
        domain: &str,
        published: &DomainTlsPolicy,
    ) -> Result<Dane, HostRejection> {
        let mut dane = match self.records.get(&(host.name.clone(), host.port)) {
            Some(Ok(dane)) => dane.clone(),
            Some(Err(error)) => {
                return Err(HostRejection::TlsaLookupFailed(format!(
                    "TLSA records of {}: {error}",
                    host.name
                )));
            }
            None => Dane::default(),
        };
        // Add the domains that the certificate may name, but only if names are checked. Otherwise
        // the demands stay equal for all domains, so they can share transactions and connections.
        if needs_name_check(&dane) {
            // Besides the host, the certificate may name the mail domain, if the step from the
            // domain to the host cannot be forged (RFC 7672 §3.2.2). That is so if the domain is
            // its own host, or if its MX records are signed. `owner` differs from `domain` if that
            // is a CNAME.
            dane.domains = match &published.signed_mx {
                _ if !host.mx => vec![domain.to_owned()],
                Ok(Some(owner)) => vec![domain.to_owned(), owner.clone()],
                Ok(None) | Err(_) => Vec::new(),
            };
        }
        Ok(dane)
    }
}

impl HostRejection {
    /// Returns the result type for a TLS report, or `None` if only the sender's demand is unmet.
    const fn failure(&self) -> Option<TlsResultType> {
        match self {
            Self::TlsaLookupFailed(_) => Some(TlsResultType::Dnssec),
            Self::Unlisted => Some(TlsResultType::Validation),
            Self::Unproven | Self::DnssecLookupFailed(_) | Self::Unavailable(_) => None,
        }
    }

    fn into_result(self) -> RouteResult {
        match self {
            Self::TlsaLookupFailed(why) => tls_deferral(&why),
            Self::Unlisted => {
                tls_deferral("the MTA-STS policy of the domain lists none of its mail servers")
            }
            Self::DnssecLookupFailed(error) => {
                tls_deferral(&format!("is the domain signed? {error}"))
            }
            Self::Unavailable(why) => tls_deferral(&format!("the sender requires TLS; {why}")),
            Self::Unproven => {
                let why = "the sender requires TLS, but neither DNSSEC nor MTA-STS authenticates \
                           the domain's MX records";
                RouteResult::Fail(format!("{} {why}", Status::NO_REQUIRETLS))
            }
        }
    }
}

fn tls_deferral(why: &str) -> RouteResult {
    RouteResult::Defer(format!("{} {why}", Status::NO_TLS))
}

/// Whether the names in a server's certificate may decide (RFC 7672 §3.2.2).
fn needs_name_check(dane: &Dane) -> bool {
    dane.records.iter().any(is_trust_anchor_record)
}

/// Returns the hosts that come from the DNS, each with the domain whose policies apply.
fn hosts_with_policy_domains(routed: &[Vec<Target>]) -> impl Iterator<Item = (&str, &Host)> {
    let destinations = routed.iter().flatten().filter_map(|target| match &target.result {
        RouteResult::Deliver(destination) => {
            Some((AddrSpec::new(&target.address).domain(), &**destination))
        }
        _ => None,
    });
    destinations.flat_map(|(recipient_domain, destination)| {
        destination.hosts.iter().filter_map(move |host| {
            Some((policy_domain(destination, host, recipient_domain)?, host))
        })
    })
}

/// Returns the domain whose published policies apply to a host, or `None` if none do.
///
/// This is normally the recipient's domain. A route such as `relay.example/mx` sends mail to the MX
/// hosts of a *gateway* instead, and then the gateway's policies apply (RFC 8461 §3.4). Published
/// policies do not override a transport that forbids TLS or has its own verification.
fn policy_domain<'a>(
    destination: &Destination,
    host: &'a Host,
    recipient_domain: &'a str,
) -> Option<&'a str> {
    if destination.protocol != Protocol::Smtp || !matches!(destination.tls, Tls::May | Tls::Must) {
        return None;
    }
    // A host is "public" if the domain has chosen it, unlike a smarthost that our own route names.
    // That includes a domain without MX records, which is its own host. Otherwise, an attacker
    // could switch off the policy by suppressing those records.
    let is_public = host.mx
        || destination
            .hosts
            .iter()
            .all(|it| it.mx || it.name.eq_ignore_ascii_case(recipient_domain));
    if !is_public {
        return None;
    }
    Some(host.demands.gateway.as_deref().unwrap_or(recipient_domain))
}

#[cfg(test)]
mod tests;
