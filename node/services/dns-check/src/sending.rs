//! Checks the records by which other servers authenticate our mail: SPF, DKIM and DMARC.
//!
//! Each check returns *findings* for `ppswctl dns check`. A finding may carry a *fix*, which is the
//! record that the operator should publish.

use std::net::{IpAddr, Ipv4Addr};

use ppsw_interface::dkim::is_published;
use ppsw_policy::dns::{Dns, DnsError};
use ppsw_proto::control as pb;
use ppsw_sender_auth::{
    dkim::check_record,
    dmarc::{self, Policy},
    spf::{self, Query, SpfResult},
};
use ppsw_sign_and_verify::verify::Records;

use super::{
    finding::{Checked, Finding, mailto_domain, or_empty, tag, temporary, with_version},
    receiving::hosts,
    site::Site,
    sources::{hosts_file_warning, private_source_warning},
    zone,
};

/// An address that nobody can send from (RFC 1112 §4).
const IMPOSSIBLE_SENDER: IpAddr = IpAddr::V4(Ipv4Addr::new(240, 0, 0, 1));

/// Checks that a domain has one valid SPF record, which allows all nodes but not everybody.
pub(super) async fn spf(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let mut findings = spf_problems(dns, site, domain).await?;
    findings.extend(site.unknown_direct_sources().iter().map(private_source_warning));
    if findings.is_empty() {
        findings.push(if site.has_provider {
            Finding::ok(
                "The SPF record is valid. All mail leaves through the hosts that your policy \
                 names, and it was not checked whether the record allows those.",
            )
        } else if site.sources.is_empty() {
            Finding::warning("No node knows its source address. Add a [[source]] to ppswd.toml.")
        } else {
            site.ok_if_all_nodes_answered("The SPF record allows all addresses of the nodes.")
        });
    }
    Ok(findings)
}

/// Returns the first problem with a domain's SPF record, or no findings if there is none. The
/// record is evaluated as a receiver would do it: first for [`IMPOSSIBLE_SENDER`], which must not
/// pass, and then for each of our source addresses, which must.
async fn spf_problems(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    let texts = or_empty(dns.texts(domain).await)?;
    let is_mistyped = texts.iter().any(|text| text.to_ascii_lowercase().contains("v=spf"));
    let records = with_version(texts, "v=spf1");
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

    // A suggested record keeps the published terms, so that the domain's other senders still pass.
    let terms = Vec::from_iter(records.iter().flat_map(|record| record.split_whitespace().skip(1)));
    if records.len() > 1 {
        let all_sources = Vec::from_iter(site.direct_sources());
        let text = "There are several SPF records, so none counts. Merge them.";
        return Ok(vec![Finding::error(text).fix(zone::merged_spf(domain, &all_sources, &terms))]);
    }

    let sender = format!("postmaster@{domain}");
    if let Some(error) = spf_stranger_error(dns, site, domain, &sender, record, &terms).await? {
        return Ok(vec![error]);
    }
    spf_source_problems(dns, site, domain, &sender, &terms).await
}

/// Checks that an SPF `record`, which consists of `terms`, is valid and does not allow a stranger.
async fn spf_stranger_error(
    dns: &dyn Dns,
    site: &Site,
    domain: &str,
    sender: &str,
    record: &str,
    terms: &[&str],
) -> Result<Option<Finding>, DnsError> {
    let lookup = Records(dns);
    // A stranger's address makes the evaluation reach every term.
    let stranger =
        spf::check(&lookup, Query { client: IMPOSSIBLE_SENDER, helo: domain, sender }).await;
    match stranger.result {
        SpfResult::Pass => {
            let finding = Finding::error(
                "The SPF record, or one that it includes, allows everybody to send.",
            );
            // The suggested record replaces `+all`. If the cause is another term, such as an
            // `include:`, it would keep that term and repair nothing.
            let has_pass_all = terms.iter().any(|term| matches!(*term, "all" | "+all"));
            Ok(Some(if has_pass_all {
                finding.fix(zone::merged_spf(domain, &Vec::from_iter(site.direct_sources()), terms))
            } else {
                finding
            }))
        }
        SpfResult::PermError => {
            let text = format!(
                "The SPF record is invalid: {}. Correct or remove that term in {record:?}.",
                stranger.why
            );
            Ok(Some(Finding::error(text)))
        }
        SpfResult::TempError => Err(DnsError::Temporary(stranger.why)),
        _ => Ok(None),
    }
}

/// Checks that a valid SPF record, which consists of `terms`, allows all our source addresses.
async fn spf_source_problems(
    dns: &dyn Dns,
    site: &Site,
    domain: &str,
    sender: &str,
    terms: &[&str],
) -> Checked {
    let lookup = Records(dns);
    let mut unauthorized_sources = Vec::new();
    for source in site.direct_sources() {
        let query = Query { client: source.address, helo: domain, sender };
        let checked = spf::check(&lookup, query).await;
        match checked.result {
            SpfResult::Pass => {}
            SpfResult::TempError => return Err(DnsError::Temporary(checked.why)),
            _ => unauthorized_sources.push(source),
        }
    }
    // The failure may be a false alarm. If the record allows a node by name, as in
    // `a:mx1.example.org`, our resolver may answer with a loopback address from `/etc/hosts`, while
    // receivers see the right one. That file usually overrides only the name of its own machine, so
    // it can be the cause only if all missing addresses belong to one node.
    if let [source, others @ ..] = unauthorized_sources.as_slice()
        && others.iter().all(|other| other.node == source.node)
        && allows_by_name(dns, domain, terms, &source.helo_name).await
        && let Some(finding) = hosts_file_warning(dns, source, &source.helo_name).await
    {
        return Ok(vec![finding]);
    }

    let finding = if !unauthorized_sources.is_empty() {
        let named = Vec::from_iter(
            unauthorized_sources
                .iter()
                .map(|source| format!("{} (node {})", source.address, source.node)),
        );
        Finding::error(format!("The SPF record does not allow {}.", named.join(", ")))
    } else if has_mechanism_after_all(terms) {
        Finding::warning("The SPF record has terms after all, which are never read.")
    } else {
        return Ok(Vec::new());
    };
    Ok(vec![finding.fix(zone::merged_spf(domain, &unauthorized_sources, terms))])
}

/// Modifiers, which contain `=`, may follow `all`. Mechanisms after it are ignored.
fn has_mechanism_after_all(terms: &[&str]) -> bool {
    let mut after_all = terms.iter().skip_while(|term| !zone::is_all(term)).skip(1);
    after_all.any(|term| !term.contains('='))
}

/// Whether the terms of an SPF record allow the addresses of `name`, with `a:NAME` or with `mx`.
async fn allows_by_name(dns: &dyn Dns, domain: &str, terms: &[&str], name: &str) -> bool {
    let mut allowing_terms = vec![format!("a:{name}")];
    let exchangers = hosts(dns, domain).await.unwrap_or_default();
    if exchangers.iter().any(|host| host.name.eq_ignore_ascii_case(name)) {
        allowing_terms.push("mx".to_owned());
    }
    let mut mechanisms = terms.iter().map(|term| term.trim_start_matches('+'));
    mechanisms
        .any(|mechanism| allowing_terms.iter().any(|term| term.eq_ignore_ascii_case(mechanism)))
}

/// Checks that the keys which sign for a domain are published, and are aligned for DMARC.
pub(super) async fn dkim(dns: &dyn Dns, site: &Site, domain: &str) -> Checked {
    // A domain without keys uses those of its nearest parent, so `signer` may differ from `domain`.
    let keys = site.keys_of(domain);
    let Some(signer) = keys.iter().find(|key| key.retired_ms == 0).map(|key| &key.domain) else {
        return Ok(vec![Finding::warning(format!(
            "Mail is not signed. The postmaster can create a key with: ppswctl dkim add {domain}"
        ))]);
    };

    // A key's `signing_ms` is 0 until it signs, and `retired_ms` is 0 until it is retired. A bad
    // record is only a warning if the key is retired, or waits while another has begun to sign.
    let any_signs = keys.iter().any(|key| key.signing_ms != 0);
    let mut findings = Vec::new();
    for key in &keys {
        let is_retired = key.retired_ms != 0;
        let is_waiting = key.signing_ms == 0 && any_signs;
        let is_spare = is_retired || is_waiting;
        findings.push(check_key_record(dns, key).await?.error_only_if(!is_spare));
    }
    if keys.iter().all(|key| key.algorithm != "rsa" || key.retired_ms != 0) {
        findings.push(Finding::warning(format!(
            "Few receivers verify Ed25519. Add an RSA key with: ppswctl dkim add {signer}"
        )));
    }

    if signer != domain
        && let Some(warning) = alignment_warning(dns, domain, signer).await?
    {
        findings.push(warning);
    }
    Ok(findings)
}

/// Warns if DMARC does not count the signatures of `signer`, a parent domain, for `domain`.
async fn alignment_warning(
    dns: &dyn Dns,
    domain: &str,
    signer: &str,
) -> Result<Option<Finding>, DnsError> {
    let lookup = Records(dns);
    let Some(published) = dmarc::published(&lookup, domain).await.map_err(temporary)? else {
        return Ok(None);
    };
    if dmarc::are_aligned(&lookup, domain, signer).await.map_err(temporary)? {
        return Ok(None);
    }
    let why =
        if published.is_dkim_strict { "has adkim=s" } else { "makes it a separate organisation" };
    Ok(Some(Finding::warning(format!(
        "Signatures of {signer} are not aligned with {domain}, whose DMARC record {why}, so \
         forwarded mail fails DMARC. Create a key with: ppswctl dkim add {domain}"
    ))))
}

/// Checks the TXT record that publishes one DKIM key.
async fn check_key_record(dns: &dyn Dns, key: &pb::DkimKey) -> Result<Finding, DnsError> {
    let name = format!("{}._domainkey.{}", key.selector, key.domain);
    let texts = or_empty(dns.texts(&name).await)?;
    let ours = texts.iter().find(|text| is_published(&key.value, std::slice::from_ref(*text)));
    let Some(record) = ours else {
        let problem = if texts.is_empty() {
            "does not exist"
        } else {
            "has another key, or only a part of ours"
        };
        return Ok(Finding::error(format!("{name} {problem}.")).fix(zone::dkim(key)));
    };

    let finding = if let Err(why) = check_record(record, &key.algorithm) {
        Finding::error(format!("Receivers cannot use {name}: {why}."))
    } else if texts.len() > 1 {
        Finding::warning(format!(
            "{name} has several TXT records, and receivers may read any. Keep one."
        ))
    } else if tag(record, "v").is_some() && !record.trim_start().starts_with('v') {
        Finding::warning(format!("{name} does not begin with its v=, so receivers may ignore it."))
    } else if tag(record, "t").is_some_and(|flags| flags.split(':').any(|flag| flag.trim() == "y"))
    {
        Finding::warning(format!(
            "{name} has t=y, which tells receivers to treat mail as unsigned."
        ))
    } else {
        return Ok(Finding::ok(format!("{name} has the right key.")));
    };
    Ok(finding.fix(zone::dkim(key)))
}

/// Checks the DMARC record that applies to a domain, and its addresses for reports.
pub(super) async fn dmarc(dns: &dyn Dns, domain: &str) -> Checked {
    let records = with_version(or_empty(dns.texts(&format!("_dmarc.{domain}")).await)?, "v=DMARC1");
    // This is empty if the domain has no record, although it may still inherit that of a parent.
    // For an empty record, `repaired_dmarc` suggests a new one.
    let own_record = records.first().map_or("", String::as_str);
    if let Some(error) = dmarc_syntax_error(&records) {
        return Ok(vec![Finding::error(error).fix(zone::repaired_dmarc(domain, own_record))]);
    }
    let published = dmarc::published(&Records(dns), domain).await;
    let Some(published) = published.map_err(temporary)? else {
        let error = "There is no DMARC record, which the large providers require.";
        return Ok(vec![Finding::error(error).fix(zone::repaired_dmarc(domain, own_record))]);
    };

    let mut findings = vec![Finding::ok(describe_policy(&published, domain))];
    findings.extend(own_record.split(';').filter(|tag| is_malformed_tag(tag)).map(|faulty| {
        Finding::warning(format!(
            "Receivers ignore {:?} in the DMARC record, or the whole record. Correct or remove it.",
            faulty.trim()
        ))
    }));

    // Check the addresses for aggregate reports (`rua`). The record may be that of a parent domain.
    let owner = &published.domain;
    for uri in &published.report_to {
        let Some(receiver) = mailto_domain(uri) else {
            let finding = Finding::warning(format!(
                "Expected mailto: and an address in the rua of {owner}, found {uri:?}, which gets no reports."
            ));
            // The only repair that we can offer is to add a forgotten `mailto:`, and only in the
            // domain's own record.
            let is_repairable = owner == domain && !uri.contains(':');
            findings.push(if is_repairable {
                finding.fix(zone::repaired_dmarc(domain, own_record))
            } else {
                finding
            });
            continue;
        };
        findings.extend(check_report_consent(dns, owner, &receiver).await);
    }
    Ok(findings)
}

/// Describes the DMARC policy for `domain`, which may inherit the record of a parent.
fn describe_policy(published: &dmarc::Published, domain: &str) -> String {
    let policy =
        if published.domain == domain { published.policy } else { published.for_subdomains };
    match policy {
        Policy::None => "The policy is none, so forged mail is not refused yet.".to_owned(),
        policy if published.is_testing => {
            format!("The policy is {}, but only as a test.", policy.word())
        }
        policy if published.percent < 100 => {
            format!("The policy is {}, for {}% of the mail.", policy.word(), published.percent)
        }
        policy => format!("The policy is {}.", policy.word()),
    }
}

/// Returns the error that makes a domain's own DMARC records invalid, if there is one.
fn dmarc_syntax_error(records: &[String]) -> Option<&'static str> {
    let record = records.first()?;
    if records.len() > 1 {
        return Some("There are several DMARC records, so none counts.");
    }
    if !record.starts_with("v=DMARC1") {
        return Some("The DMARC record must begin with v=DMARC1, in exactly this case.");
    }
    let has_valid_policies = tag(record, "p").is_some_and(zone::is_policy)
        && tag(record, "sp").is_none_or(zone::is_policy);
    if !has_valid_policies {
        return Some("The policy in the DMARC record must be none, quarantine or reject.");
    }
    None
}

/// Warns if `receiver` is another organisation that has not agreed to get the reports of `owner`.
///
/// Without such consent, anybody could direct a flood of reports at a stranger. For example,
/// `b.example` agrees to get those of `a.example` with a TXT record at
/// `a.example._report._dmarc.b.example`.
async fn check_report_consent(dns: &dyn Dns, owner: &str, receiver: &str) -> Option<Finding> {
    let is_strict = false;
    if dmarc::is_aligned(&Records(dns), owner, receiver, is_strict).await == Ok(true) {
        return None;
    }
    let name = format!("{owner}._report._dmarc.{receiver}");
    match or_empty(dns.texts(&name).await) {
        Ok(texts) if texts.iter().any(|text| text.starts_with("v=DMARC1")) => None,
        Ok(_) => {
            let text = format!("{receiver} has not agreed to get the reports, so none are sent.");
            Some(Finding::warning(text).fix(zone::txt(&name, "v=DMARC1")))
        }
        Err(error) => Some(Finding::warning(format!(
            "It could not be checked whether {receiver} has agreed to get the reports: {error}."
        ))),
    }
}

/// Whether an optional tag of a DMARC record is malformed.
fn is_malformed_tag(tag: &str) -> bool {
    let tag = tag.trim().to_ascii_lowercase();
    let Some((name, value)) = tag.split_once('=') else { return !tag.is_empty() };
    let value = value.trim();
    match name.trim() {
        "adkim" | "aspf" => !matches!(value, "r" | "s"),
        "np" => !zone::is_policy(value),
        "pct" => !matches!(value.parse::<u8>(), Ok(0..=100)),
        "t" => !matches!(value, "y" | "n"),
        _ => false,
    }
}
