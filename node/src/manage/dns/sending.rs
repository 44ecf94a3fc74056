//! Checks the records by which other servers judge our mail.

use std::net::{IpAddr, Ipv4Addr};

use ppsw_auth::{
    dmarc::{self, Policy},
    spf::{self, Query, SpfResult},
};
use ppsw_control::secrets::dkim::is_published;
use ppsw_policy::dns::{Dns, DnsError};

use super::{
    finding::{Checked, Finding, of_version, or_none, tag},
    site::{Site, Source},
    zone,
};
use crate::auth::verify::Records;

/// Most large providers use this DNSBL, so public addresses are looked up there whatever the policy uses.
const COMMON_BLOCKLIST: &str = "zen.spamhaus.org";

/// An address that nobody can send from (RFC 1112 §4).
const NOBODY: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1));

pub(super) async fn spf(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let fresh = zone::spf(site, domain);
    let records = of_version(or_none(dns.texts(domain).await)?, "v=spf1");
    let record = match records.as_slice() {
        [] => return Ok(vec![Finding::error("There is no SPF record.").fix(fresh)]),
        [record] => record,
        _ => {
            return Ok(vec![
                Finding::error("There are several SPF records, so none counts. Merge them.")
                    .fix(fresh),
            ]);
        }
    };
    let (lookup, sender) = (Records(dns), format!("postmaster@{domain}"));
    let check = |client| spf::check(&lookup, Query { client, helo: domain, sender: &sender });
    // A stranger's address makes the evaluation reach every term.
    let stranger = check(NOBODY).await;
    match stranger.result {
        SpfResult::Pass => {
            return Ok(vec![Finding::error("The SPF record allows everybody to send.").fix(fresh)]);
        }
        SpfResult::PermError => {
            return Ok(vec![
                Finding::error(format!("The SPF record is invalid: {}.", stranger.why)).fix(fresh),
            ]);
        }
        _ => {}
    }
    let mut missing = Vec::new();
    for source in &site.sources {
        let found = check(source.address).await;
        match found.result {
            SpfResult::Pass => {}
            SpfResult::TempError => return Err(DnsError::Temporary(found.why)),
            _ => missing.push(source),
        }
    }
    let Some(first) = missing.first() else {
        return Ok(vec![Finding::ok("The SPF record allows all addresses of the nodes.")]);
    };
    let named: Vec<String> =
        missing.iter().map(|it| format!("{} (node {})", it.address, it.node)).collect();
    let text = format!("The SPF record does not allow {}.{}", named.join(", "), nat_hint(first));
    let terms = zone::spf_terms(missing.iter().map(|source| source.address));
    let rest = record.split_once(' ').map_or("~all", |(_, rest)| rest);
    Ok(vec![Finding::error(text).fix(zone::txt(domain, &format!("v=spf1 {terms}{rest}")))])
}

pub(super) async fn dkim(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let keys = site.keys_of(domain);
    if keys.is_empty() {
        return Ok(vec![Finding::warning(format!(
            "Mail is not signed. Run `ppswctl dkim add {domain}`."
        ))]);
    }
    let any_signs = keys.iter().any(|key| key.signing_ms != 0);
    let mut findings = Vec::new();
    for key in keys {
        let name = format!("{}._domainkey.{}", key.selector, key.domain);
        let texts = or_none(dns.texts(&name).await)?;
        if is_published(&key.value, &texts) {
            findings.push(Finding::ok(format!("{name} has the right key.")));
            continue;
        }
        let text = format!(
            "{name} {}.",
            if texts.is_empty() { "does not exist" } else { "has another key" }
        );
        let is_spare = key.retired_ms != 0 || key.signing_ms == 0 && any_signs;
        findings.push(
            if is_spare { Finding::warning(text) } else { Finding::error(text) }
                .fix(zone::dkim(key)),
        );
    }
    Ok(findings)
}

pub(super) async fn dmarc(dns: &dyn Dns, domain: &str) -> Checked {
    let wrong = |text: &str| Ok(vec![Finding::error(text).fix(zone::dmarc(domain))]);
    let records = of_version(or_none(dns.texts(&format!("_dmarc.{domain}")).await)?, "v=DMARC1");
    let is_policy = |word: &str| {
        ["none", "quarantine", "reject"].iter().any(|it| word.eq_ignore_ascii_case(it))
    };
    match records.as_slice() {
        [_, _, ..] => return wrong("There are several DMARC records, so none counts."),
        [record] if !tag(record, "p").is_some_and(is_policy) => {
            return wrong("The DMARC record needs p=none, p=quarantine or p=reject.");
        }
        [record]
            if tag(record, "rua")
                .is_some_and(|to| !to.to_ascii_lowercase().starts_with("mailto:")) =>
        {
            let text =
                "The rua of the DMARC record does not begin with mailto:, so no reports arrive.";
            return Ok(vec![Finding::warning(text).fix(zone::dmarc(domain))]);
        }
        _ => {}
    }
    match dmarc::published_policy(&Records(dns), domain).await {
        Ok(None) => wrong("There is no DMARC record, which the large providers require."),
        Ok(Some(Policy::None)) => {
            Ok(vec![Finding::ok("The policy is none, so forged mail is not refused yet.")])
        }
        Ok(Some(policy)) => Ok(vec![Finding::ok(format!("The policy is {}.", policy.word()))]),
        Err(error) => Err(DnsError::Temporary(error.to_string())),
    }
}

pub(super) async fn ptr(dns: &dyn Dns, source: &Source) -> Checked {
    let Source { node, address, helo_name } = source;
    let names = or_none(dns.names(*address).await)?;
    let Some(first) = names.first() else {
        let text = format!("{address} (node {node}) has no PTR record.{}", nat_hint(source));
        return Ok(vec![Finding::error(text).fix(zone::ptr(source))]);
    };
    let name = names.iter().find(|name| name.eq_ignore_ascii_case(helo_name)).unwrap_or(first);
    let finding = if !or_none(dns.family(name, address.is_ipv6()).await)?.contains(address) {
        let text =
            format!("{address} (node {node}) has the name {name}, which does not lead back to it.");
        Finding::error(text).fix(zone::address(name, *address))
    } else if name.eq_ignore_ascii_case(helo_name) {
        Finding::ok(format!("{address} (node {node}) has the name {name}, which leads back to it."))
    } else {
        let text = format!(
            "Node {node} greets as {helo_name} from {address}, whose name is {name}. \
             Change the record, or set name or helo_name in ppswd.toml."
        );
        Finding::warning(text).fix(zone::ptr(source))
    };
    Ok(vec![finding])
}

pub(super) async fn dnsbl(dns: &dyn Dns, site: &Site, source: &Source) -> Checked {
    let Source { node, address, .. } = *source;
    let mut lists: Vec<&str> = site.blocklists.iter().map(String::as_str).collect();
    if !is_private(address) && !address.is_loopback() && !lists.contains(&COMMON_BLOCKLIST) {
        lists.push(COMMON_BLOCKLIST);
    }
    let mut findings = Vec::new();
    for list in &lists {
        // The name of a zone can contain the key of an account, which managers must not see.
        let shown =
            list.split_once('.').filter(|(key, _)| key.len() >= 16).map_or(*list, |(_, rest)| rest);
        let name = format!("{}.{list}", zone::reversed(address));
        match or_none(dns.family(&name, false).await).map(|answers| answers.first().copied()) {
            Ok(None) => {}
            Ok(Some(IpAddr::V4(answer)))
                if answer.is_loopback() && answer.octets()[..3] != [127, 255, 255] =>
            {
                let why = dns.texts(&name).await.unwrap_or_default().join(" ");
                let text = format!(
                    "{address} (node {node}) is listed by {shown}. Stop the cause, and ask for removal. {why}"
                );
                findings.push(Finding::error(text.trim_end()));
            }
            _ => findings.push(Finding::warning(format!(
                "{shown} gives this resolver no answer about {address}."
            ))),
        }
    }
    if findings.is_empty() {
        let asked = if lists.is_empty() {
            "was not looked up, because the policy uses no DNSBL"
        } else {
            "is not listed"
        };
        findings.push(Finding::ok(format!("{address} (node {node}) {asked}.")));
    }
    Ok(findings)
}

const fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private(),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

const fn nat_hint(source: &Source) -> &'static str {
    if is_private(source.address) {
        " If NAT translates this address, set public_address in ppswd.toml."
    } else {
        ""
    }
}
