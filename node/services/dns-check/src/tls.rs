//! Checks the records by which other servers protect the mail that they send us: MTA-STS, TLS
//! reports and DANE.
//!
//! MTA-STS (RFC 8461) announces a policy on a web server, which lists the MX hosts and requires
//! certificates from a trusted CA. DANE (RFC 7672) pins the certificates in signed TLSA records.
//! Both checks judge the certificates that the nodes have reported as a sender would. A bad one is
//! an error if the policy is enforced or the records are validated, and otherwise a warning.
//!
//! An MX record may refer to an exchanger by another name that leads to one of its addresses. An MX
//! host that matches no exchanger is *foreign*, such as a provider's backup MX. These checks do not
//! connect to MX hosts, so its certificate is unknown.

use std::{path::Path, time::Duration};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_client::{
    dane,
    https::Fetch,
    sts::{
        StsPolicies,
        policy::{self, Mode},
    },
    tls::verifier,
};
use ppsw_dns::Resolver;
use ppsw_policy::dns::{Dane, Dns, DnsError};
use rustls::{
    CertificateError, Error,
    client::danger::ServerCertVerifier,
    pki_types::{ServerName, UnixTime},
};
use x509_parser::parse_x509_certificate;

use super::{
    finding::{Checked, Finding, mailto_domain, or_empty, tag, with_version},
    receiving::{Host, hosts, unreachable_warning},
    site::{NodeCertificate, Site},
    zone,
};

/// The longest notice that is given of a certificate's expiry.
const NOTICE_SECONDS: i64 = 14 * 86_400;

fn now() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_millis(SystemClock.now().0))
}

/// Checks that a domain's MTA-STS policy can be fetched, and that its MX hosts satisfy it.
///
/// `ca_file` is the setting `sts_ca_file`, with the CAs that senders are assumed to trust. `None`
/// stands for the public CAs.
pub(super) async fn mta_sts(
    dns: &dyn Dns,
    sts: &StsPolicies,
    public_web: &dyn Fetch,
    ca_file: Option<&Path>,
    site: &Site,
    domain: &str,
) -> Checked {
    let records = or_empty(dns.texts(&format!("_mta-sts.{domain}")).await)?;
    // This test is loose, so that a mistyped record is reported below rather than taken for none.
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
    findings.extend(web_server_problems(dns, sts, public_web, ca_file, site, domain).await?);

    let mx_hosts =
        if published.mode == Mode::None { Vec::new() } else { hosts(dns, domain).await? };
    findings.extend(mx_host_problems(site, &published, &mx_hosts, ca_file));

    if findings.is_empty() {
        findings.push(match published.mode {
            Mode::None => Finding::ok("The policy has the mode none."),
            _ if mx_hosts.is_empty() => {
                Finding::warning("There is no MX host to compare with the policy.")
            }
            Mode::Enforce => policy_is_satisfied(site, "enforce", ca_file),
            Mode::Testing => policy_is_satisfied(site, "testing", ca_file),
        });
    }
    Ok(findings)
}

/// Checks that the policy lists each MX host, and that senders would accept its certificates.
fn mx_host_problems(
    site: &Site,
    published: &policy::Policy,
    mx_hosts: &[Host],
    ca_file: Option<&Path>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    let authorities = verifier(ca_file);
    for host in mx_hosts {
        if !published.allows(&host.name) {
            findings.push(Finding::error(format!(
                "The policy lacks the line \"mx: {}\". Add it, and change the id.",
                host.name
            )));
        }
        let problems = match &authorities {
            Ok(authorities) => certificate_problems(site, host, &**authorities, now()),
            Err(why) => vec![Finding::warning(format!("No certificate was checked: {why}."))],
        };
        let is_enforced = published.mode == Mode::Enforce;
        findings.extend(problems.into_iter().map(|problem| problem.error_only_if(is_enforced)));
    }
    findings
}

/// Checks that senders can reach and trust the web server from which we have fetched the policy.
async fn web_server_problems(
    dns: &dyn Dns,
    sts: &StsPolicies,
    public_web: &dyn Fetch,
    ca_file: Option<&Path>,
    site: &Site,
    domain: &str,
) -> Checked {
    let web_server = format!("mta-sts.{domain}");
    let addresses = or_empty(dns.addresses(&web_server).await)?;
    let mut findings = Vec::from_iter(unreachable_warning(site, &web_server, &addresses));
    // The first fetch may have succeeded only thanks to this node's `https_ca_file`, which senders
    // do not have. `public_web` repeats it without that file.
    if ca_file.is_none() && !sts.is_fetchable_with_cas(public_web, domain).await {
        findings.push(Finding::warning(format!(
            "The policy could not be fetched with only the public CAs, which senders trust. \
             Check the certificate of {web_server}."
        )));
    }
    Ok(findings)
}

fn policy_is_satisfied(site: &Site, mode: &str, ca_file: Option<&Path>) -> Finding {
    let trusted = if ca_file.is_some() { "a CA in sts_ca_file" } else { "a public CA" };
    site.ok_if_all_nodes_answered(&format!(
        "The policy has the mode {mode}, and lists all MX hosts. They have valid certificates from {trusted}."
    ))
}

/// Verifies the certificates of an MX host as a sender does under MTA-STS (RFC 8461 §4.2).
pub(super) fn certificate_problems(
    site: &Site,
    host: &Host,
    authorities: &dyn ServerCertVerifier,
    now: UnixTime,
) -> Vec<Finding> {
    let Some(exchanger) = site.exchanger(&host.name, &host.addresses) else {
        return vec![foreign_host_warning(host)];
    };
    let required = format!("The policy requires a certificate for {}", host.name);
    let certificates = site.presented_certificates(&host.name, exchanger);
    if certificates.is_empty() {
        return vec![Finding::error(format!("{required}, but the nodes have none. Install one."))];
    }
    let mut findings = missing_certificates(site, host, exchanger);
    for certificate in certificates {
        let prefix = format!("{required}, but that of node {}", certificate.node);
        if let Err(error) = verify_chain(certificate, &host.name, authorities, now) {
            findings.push(Finding::error(format!("{prefix} {}", explain_rejection(&error))));
        } else if expires_soon(certificate, now) {
            findings.push(Finding::warning(format!("{prefix} expires soon. Renew it.")));
        }
    }
    findings
}

fn verify_chain(
    certificate: &NodeCertificate,
    host: &str,
    authorities: &dyn ServerCertVerifier,
    now: UnixTime,
) -> Result<(), Error> {
    let (leaf, intermediates) =
        certificate.chain.split_first().ok_or(Error::NoCertificatesPresented)?;
    let server = ServerName::try_from(host).map_err(|_| Error::UnsupportedNameType)?;
    authorities.verify_server_cert(leaf, intermediates, &server, &[], now).map(|_| ())
}

/// Completes the sentence "the certificate …" with the problem and its repair.
fn explain_rejection(error: &Error) -> String {
    let text = match error {
        Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        ) => "lacks this name. Add it.",
        Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => "has expired. Renew it.",
        Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => "is not valid yet. Check the clock.",
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            "is not trusted. Install one from a public CA, with its intermediate certificates."
        }
        _ => return format!("is not trusted ({error}). Install one from a public CA."),
    };
    text.to_owned()
}

/// Short-lived certificates are always near their end, so only the last fifth of a lifetime counts.
/// A certificate for 90 days gets the full notice of 14 days, and one for 5 days gets 1 day.
fn expires_soon(certificate: &NodeCertificate, now: UnixTime) -> bool {
    let Some(der) = certificate.chain.first() else { return false };
    let Ok((_, leaf)) = parse_x509_certificate(der) else { return false };
    let end = leaf.validity().not_after.timestamp();
    let lifetime = end - leaf.validity().not_before.timestamp();
    end.saturating_sub_unsigned(now.as_secs()) < NOTICE_SECONDS.min(lifetime / 5)
}

/// Finds the nodes that lack the certificate which others show for an MX host.
///
/// If the host resolves directly to addresses on which nodes listen, only those nodes need the
/// certificate, and its absence is an error. Otherwise there is presumably a load balancer in
/// between. We cannot tell which nodes it uses, so each node without the certificate gets a
/// warning. If no node has one, the callers report that themselves.
fn missing_certificates(site: &Site, host: &Host, exchanger: &str) -> Vec<Finding> {
    let presented = site.presented_certificates(&host.name, exchanger);
    if presented.is_empty() {
        return Vec::new();
    }

    let is_direct =
        site.listeners.values().flatten().any(|address| host.addresses.contains(address));
    let mut findings = Vec::new();
    for (node, listeners) in &site.listeners {
        let is_reached =
            !is_direct || listeners.iter().any(|address| host.addresses.contains(address));
        let has_certificate = presented.iter().any(|certificate| certificate.node == *node);
        if is_reached && !has_certificate {
            let text = format!("Node {node} has no certificate for {}. Install one.", host.name);
            findings.push(Finding::error(text).error_only_if(is_direct));
        }
    }
    findings
}

fn foreign_host_warning(Host { name, .. }: &Host) -> Finding {
    Finding::warning(format!(
        "{name} is not part of this cluster, so its certificate was not checked."
    ))
}

fn is_report_uri(uri: &str) -> bool {
    let is_web = uri.trim().strip_prefix("https://").is_some_and(|rest| !rest.is_empty());
    is_web || mailto_domain(uri).is_some()
}

/// Checks the record that requests TLS reports (RFC 8460).
pub(super) async fn tlsrpt(dns: &dyn Dns, domain: &str) -> Checked {
    let records =
        with_version(or_empty(dns.texts(&format!("_smtp._tls.{domain}")).await)?, "v=TLSRPTv1");
    let finding = match records.as_slice() {
        [] => Finding::warning(
            "There is no record for TLS reports, so nobody tells you when TLS fails.",
        ),
        [record] if !record.starts_with("v=TLSRPTv1") => Finding::warning(
            "The record for TLS reports must begin with v=TLSRPTv1, in exactly this case.",
        ),
        [record] if tag(record, "rua").is_some_and(|uris| uris.split(',').all(is_report_uri)) => {
            return Ok(vec![Finding::ok("Other servers can report failures of TLS.")]);
        }
        _ => Finding::error(
            "Expected one record for TLS reports, whose rua has mailto: addresses or https:// URLs.",
        ),
    };
    Ok(vec![finding.fix(zone::tlsrpt(domain))])
}

/// Checks that the TLSA records of our MX hosts match the certificates of all nodes.
pub(super) async fn tlsa(dns: &Resolver, site: &Site, domain: &str) -> Checked {
    let mut findings = Vec::new();
    for host in hosts(dns, domain).await? {
        if let Some(exchanger) = site.exchanger(&host.name, &host.addresses) {
            check_host_tlsa(dns, site, domain, &host, exchanger, &mut findings).await?;
        } else if let Ok((records, _)) = dns.own_tlsa(&host.name).await
            && !records.is_empty()
        {
            findings.push(foreign_host_warning(&host));
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok("DANE, which is optional, is not used for this cluster."));
    }
    Ok(findings)
}

/// Adds the findings about the TLSA records of one of our MX hosts.
async fn check_host_tlsa(
    dns: &Resolver,
    site: &Site,
    domain: &str,
    host: &Host,
    exchanger: &str,
    findings: &mut Vec<Finding>,
) -> Result<(), DnsError> {
    // `tlsa` returns only records that DNSSEC has validated, while `own_tlsa` returns any.
    let mut dane = Dane { domains: vec![domain.to_owned()], ..dns.tlsa(&host.name, 25).await? };
    let is_validated = !dane.records.is_empty();
    if !is_validated {
        // The resolvers of senders may validate what ours does not.
        dane.base.clone_from(&host.name);
        match dns.own_tlsa(&host.name).await {
            Ok((records, _)) => dane.records = records,
            Err(error) => findings.push(Finding::warning(format!(
                "The TLSA records of {} could not be checked: {error}.",
                host.name
            ))),
        }
    }

    let Some(compared) = compare_tlsa(site, &dane, exchanger, now()) else { return Ok(()) };
    let host_findings =
        std::iter::once(compared).chain(missing_certificates(site, host, exchanger));
    findings.extend(host_findings.map(|finding| finding.error_only_if(is_validated)));
    if !is_validated {
        findings.push(Finding::warning(format!(
            "The TLSA records of {} are not validated. Sign the zone with DNSSEC, and run a \
             validating resolver on each node.",
            host.name
        )));
    }
    Ok(())
}

/// Compares the TLSA records of a host with the certificates that the nodes present as `exchanger`.
/// Returns `None` if there are no records.
fn compare_tlsa(site: &Site, dane: &Dane, exchanger: &str, now: UnixTime) -> Option<Finding> {
    if dane.records.is_empty() {
        return None;
    }

    let host = &dane.base;
    let presented = site.presented_certificates(host, exchanger);
    let mismatched_nodes =
        presented.iter().filter(|certificate| !dane::accepts(dane, &certificate.chain, now));
    let mismatched_nodes =
        Vec::from_iter(mismatched_nodes.map(|certificate| certificate.node.to_string())).join(", ");
    let usable_count = dane.records.iter().filter(|record| dane::is_usable(record)).count();
    let finding = if presented.is_empty() {
        Finding::error(format!(
            "{host} has TLSA records but no certificate, so servers that use DANE send nothing."
        ))
    } else if usable_count == 0 {
        Finding::warning(format!(
            "No TLSA record of {host} can be used for mail, which needs usage 2 or 3."
        ))
    } else if mismatched_nodes.is_empty() {
        return Some(site.ok_if_all_nodes_answered(&format!(
            "The TLSA records of {host} match the certificates of all nodes."
        )));
    } else if dane::decisive_records(&dane.records).len() < usable_count {
        // Some senders ignore a SHA-256 record if there is a SHA-512 record of the same kind (RFC
        // 7671 §9). The operator may be looking at a correct record that does not count, so the
        // message mentions this rule.
        Finding::error(format!(
            "No TLSA record of {host} matches the certificate of node {mismatched_nodes}. Senders ignore SHA-256 beside SHA-512."
        ))
    } else {
        Finding::error(format!(
            "No TLSA record of {host} matches the certificate of node {mismatched_nodes}."
        ))
    };
    Some(finding.fix(zone::tlsa(site, host, exchanger, &dane.records)))
}

#[cfg(test)]
mod tests {
    use ppsw_proto::control::dns_finding::State;

    use super::*;

    #[test]
    fn tlsa_records_must_match_every_node() {
        let name = "mx.example.org";
        let shown = |node| {
            let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
            NodeCertificate { node, name: name.to_owned(), chain: vec![made.cert.der().clone()] }
        };
        let site = Site { certificates: vec![shown(1), shown(2)], ..Site::default() };
        let all = Vec::from_iter(
            site.certificates.iter().filter_map(|it| dane::record_for(&it.chain[0])),
        );
        let found = |count: usize| {
            let dane =
                Dane { base: name.to_owned(), records: all[..count].to_vec(), domains: Vec::new() };
            let finding =
                compare_tlsa(&site, &dane, name, UnixTime::since_unix_epoch(Duration::ZERO));
            finding.map(|finding| finding.into_proto("example.org", "tlsa"))
        };
        assert_eq!(found(0), None);
        assert_eq!(found(2).unwrap().state(), State::Ok);
        let wrong = found(1).unwrap();
        assert_eq!(wrong.state(), State::Error);
        assert!(wrong.message.ends_with("of node 2."), "{wrong:?}");
        assert!(wrong.fix.contains(&format!("_25._tcp.{name}. IN TLSA {}", all[1])), "{wrong:?}");
    }
}
