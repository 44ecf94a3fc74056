//! Checks the records by which other servers judge our mail.

use std::net::{IpAddr, Ipv4Addr};

use ppsw_auth::{
    dmarc::{self, Policy},
    spf::{self, Query, SpfResult},
};
use ppsw_control::secrets::dkim::is_published;
use ppsw_mail::{AddrSpec, smtp::address::is_domain};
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
    let texts = or_none(dns.texts(domain).await)?;
    let is_mistyped = texts.iter().any(|text| text.to_ascii_lowercase().contains("v=spf"));
    let records = of_version(texts, "v=spf1");
    let Some(record) = records.first() else {
        let hint = if is_mistyped {
            " One TXT record looks like it, but does not begin with v=spf1 and a space."
        } else {
            ""
        };
        return Ok(vec![
            Finding::error(format!("There is no SPF record.{hint}")).fix(zone::spf(site, domain)),
        ]);
    };
    // A repair keeps the other senders of the domain.
    let terms = Vec::from_iter(records.iter().flat_map(|record| record.split_whitespace().skip(1)));
    let repaired = |ours: &[&Source], terms: &[&str]| zone::spf_with(domain, ours, terms);
    let everybody = Vec::from_iter(&site.sources);
    if records.len() > 1 {
        let text = "There are several SPF records, so none counts. Merge them.";
        return Ok(vec![Finding::error(text).fix(repaired(&everybody, &terms))]);
    }
    let (lookup, sender) = (Records(dns), format!("postmaster@{domain}"));
    let check = |client| spf::check(&lookup, Query { client, helo: domain, sender: &sender });
    // A stranger's address makes the evaluation reach every term.
    let stranger = check(NOBODY).await;
    match stranger.result {
        SpfResult::Pass => {
            let finding = Finding::error(
                "The SPF record, or one that it includes, allows everybody to send.",
            );
            let is_own = terms.iter().any(|term| matches!(*term, "all" | "+all"));
            return Ok(vec![if is_own {
                finding.fix(repaired(&everybody, &terms))
            } else {
                finding
            }]);
        }
        SpfResult::PermError => {
            let text = format!(
                "The SPF record is invalid: {}. Correct or remove that term in {record:?}.",
                stranger.why
            );
            return Ok(vec![Finding::error(text)]);
        }
        SpfResult::TempError => return Err(DnsError::Temporary(stranger.why)),
        _ => {}
    }
    let mut missing = Vec::new();
    for source in &site.sources {
        if check(source.address).await.result != SpfResult::Pass {
            missing.push(source);
        }
    }
    let finding = if let Some(first) = missing.first() {
        let named =
            Vec::from_iter(missing.iter().map(|it| format!("{} (node {})", it.address, it.node)));
        Finding::error(format!(
            "The SPF record does not allow {}.{}",
            named.join(", "),
            nat_hint(first)
        ))
    } else if terms
        .iter()
        .copied()
        .skip_while(|term| !zone::is_all(term))
        .skip(1)
        .any(|term| !term.contains('='))
    {
        Finding::warning("The SPF record has terms after all, which are never read.")
    } else {
        return Ok(vec![Finding::ok("The SPF record allows all addresses of the nodes.")]);
    };
    Ok(vec![finding.fix(repaired(&missing, &terms))])
}

pub(super) async fn dkim(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let keys = site.keys_of(domain);
    if keys.is_empty() {
        return Ok(vec![Finding::warning(format!(
            "Mail is not signed. The postmaster can create a key with: ppswctl dkim add {domain}"
        ))]);
    }
    let any_signs = keys.iter().any(|key| key.signing_ms != 0);
    let mut findings = Vec::new();
    for key in keys {
        let name = format!("{}._domainkey.{}", key.selector, key.domain);
        let texts = or_none(dns.texts(&name).await)?;
        let is_usable = |text: &String| {
            tag(text, "k").unwrap_or("rsa").eq_ignore_ascii_case(&key.algorithm)
                && tag(text, "h").is_none_or(|hashes| hashes.contains("sha256"))
        };
        if is_published(&key.value, &texts) && texts.iter().any(is_usable) {
            findings.push(Finding::ok(format!("{name} has the right key.")));
            continue;
        }
        let text = format!(
            "{name} {}.",
            if texts.is_empty() {
                "does not exist"
            } else {
                "has another key, or a wrong k= or h="
            }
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
    let records = of_version(or_none(dns.texts(&format!("_dmarc.{domain}")).await)?, "v=DMARC1");
    let first = records.first().map_or("", String::as_str);
    let wrong = |text: &str| Ok(vec![Finding::error(text).fix(zone::dmarc_like(domain, first))]);
    let is_invalid = |name| tag(first, name).is_some_and(|word| !zone::is_policy(word));
    if records.len() > 1 {
        return wrong("There are several DMARC records, so none counts.");
    } else if !records.is_empty() && !first.starts_with("v=DMARC1") {
        return wrong("The DMARC record must begin with v=DMARC1, in exactly this case.");
    } else if !records.is_empty()
        && (tag(first, "p").is_none() || is_invalid("p") || is_invalid("sp"))
    {
        return wrong("The policy in the DMARC record must be none, quarantine or reject.");
    }
    let published = dmarc::published(&Records(dns), domain).await;
    let Some(published) = published.map_err(|error| DnsError::Temporary(error.to_string()))? else {
        return wrong("There is no DMARC record, which the large providers require.");
    };
    let policy =
        if published.domain == domain { published.policy } else { published.for_subdomains };
    let mut findings = vec![Finding::ok(match policy {
        Policy::None => "The policy is none, so forged mail is not refused yet.".to_owned(),
        policy if published.is_testing => {
            format!("The policy is {}, but only as a test.", policy.word())
        }
        policy => format!("The policy is {}.", policy.word()),
    })];
    for uri in published.report_to.iter().filter(|_| published.domain == domain) {
        let uri = uri.to_ascii_lowercase();
        let Some(address) = uri.strip_prefix("mailto:") else {
            let text =
                "The rua of the DMARC record does not begin with mailto:, so no reports arrive.";
            findings.push(Finding::warning(text).fix(zone::dmarc_like(domain, first)));
            continue;
        };
        let receiver = AddrSpec::new(address.split('!').next().unwrap_or_default()).domain();
        let name = format!("{domain}._report._dmarc.{receiver}");
        if dmarc::is_aligned(&Records(dns), domain, receiver, false).await == Ok(false)
            && of_version(dns.texts(&name).await.unwrap_or_default(), "v=DMARC1").is_empty()
            && is_domain(receiver)
        {
            let text = format!("{receiver} has not agreed to get the reports, so none are sent.");
            findings.push(Finding::warning(text).fix(zone::txt(&name, "v=DMARC1")));
        }
    }
    Ok(findings)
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
