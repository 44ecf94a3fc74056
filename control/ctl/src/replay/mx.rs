//! Compares the hosts in the logs with the MX records by which a policy would route.
//!
//! The replay itself does not use the real DNS. Where the policy routes by MX records, it only
//! notes the domain and the logged host in `Report::by_mx`. Afterwards, [`check`] looks these
//! domains up, or [`check_offline`] picks out the implausible hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use futures::{StreamExt as _, stream};
use hickory_resolver::{Resolver, TokioResolver, proto::rr::RData};
use ppsw_mail::AddrSpec;
use ppsw_policy::offline::{Client, Envelope, Simulator};

use super::{
    compare::{Change, ChangeKind},
    report::{MxHostUsage, Report},
};
use crate::Failure;

/// The most DNS lookups that run at the same time.
const LOOKUPS_MAX: usize = 32;

/// A simulated client from the Internet.
const EXTERNAL_CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::new(9, 9, 9, 9));

/// Reports the hosts that MX records are unlikely to name, without asking the DNS.
pub(super) async fn check_offline(report: &mut Report, simulator: &Simulator) {
    for ((domain, host), usage) in std::mem::take(&mut report.by_mx) {
        let is_private = usage.host_address.is_some_and(|address| match address {
            IpAddr::V4(address) => address.is_private(),
            IpAddr::V6(address) => address.is_unique_local(),
        });
        let cause = if host.parse::<IpAddr>().is_ok() {
            format!("the policy uses MX records, and these cannot name the address {host}")
        } else if is_private && is_inbound(simulator, &domain, &usage.recipient).await {
            format!(
                "the policy uses the MX records of its own domain instead of the internal host \
                 {host}; if your DNS names that host, confirm it with --check-mx"
            )
        } else {
            continue;
        };

        let change = Change {
            kind: ChangeKind::NextHop,
            cause,
            recipient: usage.recipient,
            was: format!("it went to {host}"),
            now: format!("it goes to the MX hosts of {domain}"),
            routed_address: None,
        };
        report.mx_unchecked -= usage.count;
        report.add_change(usage.place, &usage.origin, &change, usage.count);
    }
}

/// Whether the policy takes mail for a recipient in this domain from anybody.
async fn is_inbound(simulator: &Simulator, domain: &str, recipient: &str) -> bool {
    let envelope = Envelope {
        recipients: vec![recipient.to_owned()],
        ..Envelope::new(Client::new(EXTERNAL_CLIENT))
    };
    AddrSpec::new(recipient).domain().eq_ignore_ascii_case(domain)
        && simulator.refusal(&envelope).await.is_none()
}

/// Compares the logged hosts with the MX records from this machine's resolver, for `--check-mx`.
pub(super) async fn check(report: &mut Report) -> Result<(), Failure> {
    let resolver = Resolver::builder_tokio().and_then(|builder| builder.build());
    let resolver = resolver.map_err(|error| {
        Failure::Usage(format!("--check-mx: cannot use /etc/resolv.conf: {error}"))
    })?;
    compare(report, async |domain: &str| mail_servers(&resolver, domain).await).await;
    Ok(())
}

/// Returns the names of a domain's mail servers, or `None` if the DNS does not answer.
async fn mail_servers(resolver: &TokioResolver, domain: &str) -> Option<Vec<String>> {
    match resolver.mx_lookup(format!("{domain}.")).await {
        Ok(found) => {
            let names = found.answers().iter().filter_map(|record| match &record.data {
                RData::MX(mx) => {
                    Some(mx.exchange.to_ascii().trim_end_matches('.').to_ascii_lowercase())
                }
                _ => None,
            });
            Some(names.collect())
        }
        Err(error) if error.is_nx_domain() => Some(Vec::new()),
        // Without MX records, the domain is its own mail server.
        Err(error) if error.is_no_records_found() => Some(vec![domain.to_ascii_lowercase()]),
        Err(_) => None,
    }
}

/// Reports the logged hosts that are not among the mail servers of their domains.
/// `look_up_mx` returns the mail servers of a domain, or `None` if the DNS does not answer.
pub(super) async fn compare(
    report: &mut Report,
    look_up_mx: impl AsyncFn(&str) -> Option<Vec<String>>,
) {
    let usages = std::mem::take(&mut report.by_mx);
    let domains: BTreeSet<&str> = usages.keys().map(|(domain, _)| domain.as_str()).collect();
    let look_up_mx = &look_up_mx;
    let lookups =
        stream::iter(domains).map(|domain| async move { (domain, look_up_mx(domain).await) });
    let found: BTreeMap<&str, Option<Vec<String>>> =
        lookups.buffer_unordered(LOOKUPS_MAX).collect().await;

    report.has_checked_mx = true;
    for ((domain, host), MxHostUsage { count, place, origin, recipient, .. }) in &usages {
        let Some(Some(names)) = found.get(domain.as_str()) else { continue };
        report.mx_unchecked -= count;
        if names.contains(host) {
            continue;
        }
        let now = match names.as_slice() {
            [] => format!("it bounces, because {domain} does not exist"),
            names => format!("it goes to {}", names.join(", ")),
        };
        let change = Change {
            kind: ChangeKind::NextHop,
            cause: format!("the policy uses MX records, and these do not name {host}"),
            recipient: recipient.clone(),
            was: format!("it went to {host}"),
            now,
            routed_address: None,
        };
        report.add_change(*place, origin, &change, *count);
    }
}
