//! Finds faults in SPF records that `mail-auth` skips. It ignores mechanisms that it does not know, so
//! the mail of a domain that wrote `ipv4:` for `ip4:` would fail. RFC 7208 §4.6 calls that an error.

use hickory_resolver::{TokioResolver, proto::rr::RData};

const MECHANISMS: [&str; 8] = ["all", "include", "a", "mx", "ptr", "ip4", "ip6", "exists"];

/// Records of one check, by `include` and `redirect` (RFC 7208 §4.6.4 allows ten).
const RECORDS_MAX: usize = 11;

/// Whether the record of a domain, or one that it refers to, has an unknown mechanism.
pub(super) async fn has_unknown_mechanism(resolver: &TokioResolver, domain: &str) -> bool {
    let mut domains = vec![domain.to_ascii_lowercase()];
    let mut at = 0;
    while let Some(domain) = domains.get(at) {
        at += 1;
        let Ok(answer) = resolver.txt_lookup(format!("{domain}.")).await else { continue };
        for record in answer.answers() {
            let RData::TXT(text) = &record.data else { continue };
            let Ok(others) = referred(&text.txt_data.concat()) else { return true };
            for other in others {
                if domains.len() < RECORDS_MAX && !domains.contains(&other) {
                    domains.push(other);
                }
            }
        }
    }
    false
}

/// A record has an unknown mechanism.
pub(super) struct UnknownMechanism;

/// Returns the domains that a TXT record refers to, if it is an SPF record.
pub(super) fn referred(text: &[u8]) -> Result<Vec<String>, UnknownMechanism> {
    let text = String::from_utf8_lossy(text).to_ascii_lowercase();
    let (mut terms, mut domains) = (text.split_ascii_whitespace(), Vec::new());
    if terms.next() != Some("v=spf1") {
        return Ok(domains);
    }
    for term in terms {
        let term = term.trim_start_matches(['+', '-', '?', '~']);
        if is_unknown(term) {
            return Err(UnknownMechanism);
        }
        let other = term.strip_prefix("include:").or_else(|| term.strip_prefix("redirect="));
        domains.extend(other.filter(|other| !other.contains('%')).map(str::to_owned));
    }
    Ok(domains)
}

/// Whether a term is neither a known mechanism nor a modifier, which has `=` behind its name.
fn is_unknown(term: &str) -> bool {
    let end = term.find([':', '/', '=']).unwrap_or(term.len());
    !term[end..].starts_with('=') && !MECHANISMS.contains(&&term[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mechanisms_must_be_known() {
        for term in
            ["all", "a", "a/24", "mx:x.example/24", "exists:%{i}.x", "redirect=x", "new=a:b"]
        {
            assert!(!is_unknown(term), "{term}");
        }
        for term in ["ipv4:192.0.2.1", "alll", "", "includes:x", "v"] {
            assert!(is_unknown(term), "{term}");
        }
    }
}
