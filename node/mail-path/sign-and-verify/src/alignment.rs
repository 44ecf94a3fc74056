//! Decides whether a post or a forwarded message can keep its author in `From` (DMARC).
//!
//! A receiver's DMARC check passes only if DKIM or SPF confirms a domain that is aligned with the
//! author's. These functions help to predict that check for the *copy* that we are about to send. A
//! *seal* is an ARC set (RFC 8617), which records the results from before forwarding.

use std::sync::Arc;

use ppsw_base::{AuthResult, Provenance, UnixMs};
use ppsw_mail::message::header_and_body;
use ppsw_policy::dns::Dns;
use ppsw_sender_auth::{
    Hashes, arc,
    dkim::{self, DkimResult},
    dmarc::{self, Policy},
};
use ppsw_spool::{log::LogError, queue::BodySource};
use ppsw_sys::blocking;

use crate::{
    sign::KeyRing,
    verify::{BodyHashes, Records},
};

/// Checks if the sender is known to be entitled to the author's address: either we may sign for
/// that address, or the message passed DMARC when it arrived.
pub fn is_proven(provenance: &Provenance) -> bool {
    provenance.signs
        || provenance
            .authentication
            .as_ref()
            .is_some_and(|results| results.dmarc == AuthResult::Pass)
}

/// Returns the domains whose DKIM signatures are valid on `copy`, whose first chunk must contain
/// the whole header. Delivery will put `prepended_fields` before that header.
pub async fn valid_signers(
    dns: &Arc<dyn Dns>,
    copy: &mut dyn BodySource,
    prepended_fields: &str,
    authors: Vec<String>,
    now: UnixMs,
) -> Result<Vec<String>, LogError> {
    let Some((header, hashes)) = read_signed(copy, prepended_fields).await? else {
        return Ok(Vec::new());
    };
    let dns = Arc::clone(dns);
    let verify = async move {
        dkim::verify(&Records(&*dns), &header, &hashes, &authors, now.0 / 1_000).await
    };
    let signatures = Box::pin(blocking::drive(verify)).await;
    let valid = signatures.into_iter().filter(|signature| signature.result == DkimResult::Pass);
    Ok(valid.map(|signature| signature.domain).collect())
}

/// Checks if a copy is unchanged since we sealed it, and had passed DMARC for `author_domain` then.
/// Returns `None` if it has no seal.
pub async fn has_own_witness(
    dns: &Arc<dyn Dns>,
    copy: &mut dyn BodySource,
    author_domain: &str,
    ring: &KeyRing,
    now: UnixMs,
) -> Result<Option<bool>, LogError> {
    let Some((header, hashes)) = read_signed(copy, "").await? else { return Ok(None) };
    let dns = Arc::clone(dns);
    let verify = async move { arc::verify(&Records(&*dns), &header, &hashes, now.0 / 1_000).await };
    let chain = Box::pin(blocking::drive(verify)).await;
    if chain.sets == 0 {
        return Ok(None);
    }
    let witness = chain.witness(author_domain, &|sealer| is_own_sealer(ring, sealer));
    Ok(Some(witness.is_some()))
}

fn is_own_sealer(ring: &KeyRing, sealer: &str) -> bool {
    // Somebody else may run a subdomain, so the key must be of exactly this domain.
    ring.of(sealer).iter().any(|key| key.domain == sealer)
}

/// Returns the header with `prepended_fields` before it, and the body hashes that its signatures
/// need. Returns `None` if it has no signature or seal.
async fn read_signed(
    copy: &mut dyn BodySource,
    prepended_fields: &str,
) -> Result<Option<(Vec<u8>, Hashes)>, LogError> {
    let first_chunk = copy.next().await?.unwrap_or_default();
    let (header, body) = header_and_body(&first_chunk);
    if !dkim::is_signed(header) {
        return Ok(None);
    }

    let header = [prepended_fields.as_bytes(), header].concat();
    let mut hashes = BodyHashes::for_header(&header);
    hashes.add(body).await;
    while let Some(chunk) = copy.next().await? {
        hashes.add(&chunk).await;
    }
    Ok(Some((header, hashes.finish())))
}

/// Checks if one of these confirmed domains makes DMARC pass for `domain`. If the DNS cannot tell,
/// the answer is no.
pub async fn passes(dns: &dyn Dns, domain: &str, confirmed: &[String]) -> bool {
    for confirmed_domain in confirmed {
        if confirmed_domain == domain
            || dmarc::are_aligned(&Records(dns), domain, confirmed_domain).await.unwrap_or(false)
        {
            return true;
        }
    }
    false
}

/// Checks if a modified message would be refused under DMARC. Assumes so if that is unknown.
pub async fn forbids_changes(dns: &dyn Dns, domain: &str) -> bool {
    let policy = dmarc::published_policy(&Records(dns), domain).await;
    !matches!(policy, Ok(None | Some(Policy::None)))
}

/// Checks if `signer` is in DMARC alignment with `domain`. Assumes so if that is unknown.
pub async fn is_vouched_for(dns: &dyn Dns, domain: &str, signer: &str) -> bool {
    is_within(domain, signer)
        || is_within(signer, domain)
        || dmarc::are_aligned(&Records(dns), domain, signer).await.unwrap_or(true)
}

/// Whether `domain` is `parent` or one of its subdomains.
fn is_within(domain: &str, parent: &str) -> bool {
    domain.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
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
