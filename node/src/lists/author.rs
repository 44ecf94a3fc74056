//! Decides whether a post can keep its author in `From` (DMARC).

use ppsw_auth::dmarc::{self, Policy};
use ppsw_policy::dns::Dns;

use crate::auth::verify::Records;

/// Checks if a modified message would be refused under DMARC. Assumes so if that is unknown.
pub(super) async fn forbids_changes(dns: &dyn Dns, domain: &str) -> bool {
    let policy = dmarc::published_policy(&Records(dns), domain).await;
    !matches!(policy, Ok(None | Some(Policy::None)))
}

/// Checks if `signer` is in DMARC alignment with `domain`. Assumes so if that is unknown.
pub(super) async fn is_vouched_for(dns: &dyn Dns, domain: &str, signer: &str) -> bool {
    let is_below = |inner: &str, outer: &str| {
        inner.strip_suffix(outer).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    is_below(domain, signer)
        || is_below(signer, domain)
        || dmarc::are_aligned(&Records(dns), domain, signer).await.unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use ppsw_policy::dns::FixedDns;

    use super::*;

    #[tokio::test]
    async fn policy_of_the_nearest_domain_counts() {
        let dns = FixedDns::default()
            .with_text("_dmarc.strict.example", "v=DMARC1; p=reject; sp=none")
            .with_text("_dmarc.loose.example", "v=DMARC1; p=none; sp=quarantine")
            .with_text("_dmarc.own.strict.example", "v=DMARC1;p=Quarantine")
            .empty("_dmarc.other.example")
            .broken("_dmarc.broken.example");
        for (domain, expected) in [
            ("strict.example", true),
            ("sub.strict.example", false),
            ("own.strict.example", true),
            ("loose.example", false),
            ("a.b.loose.example", true),
            ("other.example", false),
            ("broken.example", true),
        ] {
            assert_eq!(forbids_changes(&dns, domain).await, expected, "{domain}");
        }
    }
}
