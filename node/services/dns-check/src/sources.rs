//! Checks the names and the reputation of the addresses that the nodes send from.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use futures::future::join_all;
use ppsw_policy::dns::{Dns, DnsError};
use tokio::time::timeout;

use super::{
    finding::{Checked, Finding, or_empty},
    scope::{is_internal, is_private},
    site::{Site, Source},
    zone,
};

/// Most large providers use this DNSBL, so it is asked whatever the policy uses.
const COMMON_BLOCKLIST: &str = "zen.spamhaus.org";

/// The name of [`COMMON_BLOCKLIST`] for subscribers, who put their account key in front of it.
const SUBSCRIBED_BLOCKLIST: &str = ".zen.dq.spamhaus.net";

/// Every working DNSBL lists this address (RFC 5782 §5).
const TEST_ENTRY: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// Less than the time for the whole check, so that a silent list does not hide the others' answers.
const LIST_TIME_MAX: Duration = Duration::from_secs(20);

/// A first label of at least this length is taken for a subscriber's key.
const ACCOUNT_KEY_BYTES_MIN: usize = 16;

/// Warns that a source cannot be checked, because its public address is unknown.
pub(super) fn private_source_warning(Source { node, address, .. }: &Source) -> Finding {
    Finding::warning(format!(
        "{address} (node {node}) is private, so the address that other servers see was not checked. \
         Set public_address in a [[source]] of its ppswd.toml."
    ))
}

/// Recognises an answer that comes from `/etc/hosts`. Debian gives the machine's own name a
/// loopback address there, and systemd-resolved answers with that instead of asking the DNS, even
/// for the other address family.
pub(super) async fn hosts_file_warning(
    dns: &dyn Dns,
    source: &Source,
    name: &str,
) -> Option<Finding> {
    // In a demo, loopback addresses stand in for public ones.
    if source.address.is_loopback() {
        return None;
    }
    let resolved = dns.addresses(name).await.ok()?;
    let loopback = resolved.into_iter().find(IpAddr::is_loopback)?;
    Some(Finding::warning(format!(
        "The resolver answers {loopback} for {name}, probably from /etc/hosts, so it was not checked \
         whether that name leads to {} (node {}). Remove the name from that file, or set dns in \
         ppswd.toml to another resolver.",
        source.address, source.node
    )))
}

/// Checks that a source's PTR record leads back to its address, and matches its HELO name.
pub(super) async fn ptr(dns: &dyn Dns, site: &Site, source: &Source) -> Checked {
    if is_private(source.address) {
        return Ok(vec![private_source_warning(source)]);
    }
    let Source { node, address, helo_name } = source;
    let names = or_empty(dns.names(*address).await)?;
    let Some(first) = names.first() else {
        let text = format!("{address} (node {node}) has no PTR record.");
        return Ok(vec![Finding::error(text).fix(zone::ptr(source))]);
    };

    let name = names.iter().find(|name| name.eq_ignore_ascii_case(helo_name)).unwrap_or(first);
    let mut findings = vec![check_ptr_name(dns, source, name).await?];
    for other in site.sources_sharing_address.iter().filter(|other| other.address == *address) {
        if let Some(warning) = shared_address_warning(dns, other, name).await {
            findings.push(warning);
        }
    }
    Ok(findings)
}

/// Checks that the `name` in a source's PTR record leads back to it, and is its HELO name.
async fn check_ptr_name(dns: &dyn Dns, source: &Source, name: &str) -> Result<Finding, DnsError> {
    let Source { node, address, helo_name } = source;
    let resolved = or_empty(dns.family(name, address.is_ipv6()).await)?;
    if let Some(warning) = hosts_file_warning(dns, source, name).await {
        return Ok(warning);
    }

    let finding = if !resolved.contains(address) {
        let mut text =
            format!("{address} (node {node}) has the name {name}, which does not lead back to it.");
        if let Some(other) = resolved.first() {
            text += &format!(" It leads to {other}.");
        }
        Finding::error(text).fix(zone::address(name, *address))
    } else if is_internal(name) && !address.is_loopback() {
        Finding::warning(format!(
            "{address} (node {node}) has the name {name}, which other servers cannot look up. \
             Give it a public name."
        ))
    } else if name.eq_ignore_ascii_case(helo_name) {
        Finding::ok(format!("{address} (node {node}) has the name {name}, which leads back to it."))
    } else {
        let text = format!(
            "Node {node} greets as {helo_name} from {address}, whose name is {name}. \
             Change the record, or set name or helo_name in ppswd.toml."
        );
        Finding::warning(text).fix(zone::ptr(source))
    };
    Ok(finding)
}

/// Checks a source that shares its address with another, but greets with a different name. The PTR
/// record, which has `name`, cannot match both, so this HELO name only has to lead to the address.
async fn shared_address_warning(dns: &dyn Dns, source: &Source, name: &str) -> Option<Finding> {
    let Source { node, address, helo_name } = source;
    if let Some(warning) = hosts_file_warning(dns, source, helo_name).await {
        return Some(warning);
    }
    let resolved = dns.family(helo_name, address.is_ipv6()).await;
    if resolved.is_ok_and(|resolved| resolved.contains(address)) {
        return None;
    }
    Some(Finding::warning(format!(
        "Node {node} greets as {helo_name}, which does not lead to its address {address}. \
         Publish that address, or set helo_name in ppswd.toml to {name}."
    )))
}

/// Checks that a source is on none of the policy's block lists, nor on the most common one.
pub(super) async fn dnsbl(dns: &dyn Dns, site: &Site, source: &Source) -> Checked {
    let Source { node, address, .. } = *source;
    if is_private(address) {
        return Ok(vec![private_source_warning(source)]);
    }

    let lists = lists_to_ask(site, address);
    if lists.is_empty() {
        return Ok(vec![Finding::warning(format!(
            "{address} (node {node}) was not looked up, because the policy uses no DNSBL."
        ))]);
    }

    let lookups = Vec::from_iter(
        lists.iter().map(|list| timeout(LIST_TIME_MAX, look_up_listing(dns, list, address))),
    );
    let answers = join_all(lookups).await;
    let mut findings = Vec::new();
    for (list, answer) in lists.iter().zip(answers) {
        let list_name = without_account_key(list);
        match answer.unwrap_or(Listing::Unknown) {
            Listing::Absent => {}
            Listing::Present { why } => {
                let text = format!(
                    "{address} (node {node}) is listed by {list_name}. Stop the cause, and ask for removal. {why}"
                );
                findings.push(Finding::error(text.trim_end()));
            }
            Listing::Unknown => findings.push(Finding::warning(format!(
                "{list_name} gives this resolver no answer about {address}, or none for its test entry. \
                 Check the name of the list, and use a resolver of your own."
            ))),
        }
    }
    if findings.is_empty() {
        findings.push(Finding::ok(format!("{address} (node {node}) is not listed.")));
    }
    Ok(findings)
}

/// Returns the policy's block lists, and [`COMMON_BLOCKLIST`] unless the address is a loopback one.
fn lists_to_ask(site: &Site, address: IpAddr) -> Vec<&str> {
    let mut lists: Vec<&str> = site.blocklists.iter().map(String::as_str).collect();
    let has_common =
        lists.iter().any(|list| *list == COMMON_BLOCKLIST || list.ends_with(SUBSCRIBED_BLOCKLIST));
    if !address.is_loopback() && !has_common {
        lists.push(COMMON_BLOCKLIST);
    }
    lists
}

/// Removes a subscriber's key from the name of a list, because domain managers must not see it.
fn without_account_key(list: &str) -> &str {
    match list.split_once('.') {
        Some((key, rest)) if key.len() >= ACCOUNT_KEY_BYTES_MIN => rest,
        _ => list,
    }
}

async fn ipv4_addresses(dns: &dyn Dns, name: &str) -> Result<Vec<IpAddr>, DnsError> {
    let is_ipv6 = false;
    dns.family(name, is_ipv6).await
}

fn query_name(list: &str, address: IpAddr) -> String {
    format!("{}.{list}", zone::reversed(address))
}

enum Listing {
    Absent,
    Present { why: String },
    Unknown,
}

/// Looks up an address in one DNSBL.
///
/// A list that has closed, or that refuses this resolver, may deny every name. So an absence counts
/// only if the test entry is present.
async fn look_up_listing(dns: &dyn Dns, list: &str, address: IpAddr) -> Listing {
    let name = query_name(list, address);
    match or_empty(ipv4_addresses(dns, &name).await) {
        Ok(answers) if answers.is_empty() => {
            if has_test_entry(dns, list).await {
                Listing::Absent
            } else {
                Listing::Unknown
            }
        }
        Ok(answers) if answers.iter().any(is_listing) => {
            let why = dns.texts(&name).await.unwrap_or_default().join(" ");
            Listing::Present { why }
        }
        _ => Listing::Unknown,
    }
}

async fn has_test_entry(dns: &dyn Dns, list: &str) -> bool {
    for entry in [IpAddr::V4(TEST_ENTRY), IpAddr::V6(TEST_ENTRY.to_ipv6_mapped())] {
        let answers = ipv4_addresses(dns, &query_name(list, entry)).await;
        if answers.is_ok_and(|answers| answers.iter().any(is_listing)) {
            return true;
        }
    }
    false
}

/// Whether an answer means "listed": it is in 127.0.0.0/8, but not in 127.255.255.0/24, which
/// lists use to refuse a query.
fn is_listing(answer: &IpAddr) -> bool {
    matches!(answer, IpAddr::V4(v4) if v4.is_loopback() && v4.octets()[..3] != [127, 255, 255])
}
