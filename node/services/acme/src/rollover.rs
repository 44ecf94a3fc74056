//! Activates a new certificate once servers that use DANE would accept it (RFC 7671 §8.1).
//!
//! If a host has TLSA records, one of them must match the new certificate, and older answers must
//! have expired from the caches. This runs only on the leader of the control group.
//!
//! The new certificate is stored as `next`. Until it becomes `active`, `waits_for` tells operators
//! the reason for the delay.

use std::{slice, sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{Clock as _, SystemClock};
use ppsw_client::dane;
use ppsw_control::{Plane, PlaneError, listing::rfc3339};
use ppsw_dns::Resolver;
use ppsw_interface::Cluster as _;
use ppsw_policy::dns::{Dane, DnsError, Tlsa};
use ppsw_proto::control as pb;
use ppsw_smtp::Certificates;
use ppsw_soft_state::leader::OnLeader;
use rustls::pki_types::{CertificateDer, UnixTime};

/// The interval between two checks for new certificates.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// For a certificate that is waiting, the DNS is asked again after this many check intervals.
const RECHECK_TURNS: u64 = 10;

/// Longest wait for caches. Resolvers keep no records for longer.
const CACHE_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

type Chain = [CertificateDer<'static>];

/// When a certificate can be used for one name.
#[derive(Debug, PartialEq, Eq)]
enum Readiness {
    /// When caches have forgotten earlier records, which takes this long.
    After(Duration),
    /// Not until a record or a DNS answer appears, which the text describes for operators.
    Needs(String),
}

/// Activates each new certificate as soon as that is safe. Never returns.
pub async fn activate(plane: Plane, dns: Arc<Resolver>, certificates: Certificates) {
    let mut job = OnLeader::every(CHECK_INTERVAL, || plane.leads_control());
    for turn in 0..=u64::MAX {
        job.turn().await;
        let all = plane.certificates().all();
        for certificate in all.values() {
            let is_due = certificate.waits_for.is_empty() || turn.is_multiple_of(RECHECK_TURNS);
            if is_due
                && let Err(error) =
                    activate_if_ready(&plane, &dns, &certificates, certificate).await
            {
                tracing::warn!(name = certificate.name, "cannot activate a certificate: {error}");
            }
        }
    }
}

/// Activates the next certificate, or records what it is waiting for.
async fn activate_if_ready(
    plane: &Plane,
    dns: &Resolver,
    certificates: &Certificates,
    certificate: &pb::ServerCertificate,
) -> Result<(), PlaneError> {
    let Some(next) = &certificate.next else { return Ok(()) };
    let lookups = Vec::from_iter(next.names.iter().map(|host| dns.own_tlsa(host)));
    let answers = join_all(lookups).await;
    let now = SystemClock.now();
    let served_chains = certificates.chains();
    let new_chain = Vec::from_iter(next.chain.iter().map(|der| CertificateDer::from(der.to_vec())));
    let verification_time =
        UnixTime::since_unix_epoch(Duration::from_millis(now.0.max(next.valid_from_ms)));

    // All names must be ready, so keep the first unmet need and the longest delay.
    let mut unmet_need = None;
    let mut cache_delay = Duration::ZERO;
    for (host, answer) in next.names.iter().zip(answers) {
        // A host without its own certificate may be served with any of this node's certificates.
        let has_own = served_chains.iter().any(|(name, _)| name == host);
        let old = served_chains.iter().filter(|(name, _)| !has_own || name == host);
        let old = Vec::from_iter(old.map(|(_, old)| old.as_slice()));
        match readiness_for_host(host, answer, &old, &new_chain, verification_time) {
            Readiness::After(time) => cache_delay = cache_delay.max(time),
            Readiness::Needs(what) => unmet_need = unmet_need.or(Some(what)),
        }
    }

    // The wait for caches begins when all records are first seen to fit. Until then, its end is
    // stored as 0. Later checks keep that end, unless there is no longer a reason to wait.
    let use_from_ms = if unmet_need.is_some() {
        0
    } else if certificate.use_from_ms == 0 {
        now.plus(cache_delay).0
    } else if cache_delay.is_zero() {
        certificate.use_from_ms.min(now.0)
    } else {
        certificate.use_from_ms
    };
    let waits_for = unmet_need.unwrap_or_else(|| reason_to_wait(next, use_from_ms, now.0));
    let is_ready = waits_for.is_empty();
    if !is_ready && waits_for == certificate.waits_for && use_from_ms == certificate.use_from_ms {
        return Ok(());
    }

    store_progress(plane, certificate, next, &waits_for, use_from_ms).await
}

/// Stores the reason why `next` waits, or activates it if `waits_for` is empty. Nothing is stored
/// if another certificate has taken its place in the meantime.
async fn store_progress(
    plane: &Plane,
    certificate: &pb::ServerCertificate,
    next: &pb::IssuedCertificate,
    waits_for: &str,
    use_from_ms: u64,
) -> Result<(), PlaneError> {
    let is_ready = waits_for.is_empty();
    let store = plane.certificates();
    let changed = store.change(&certificate.name, |stored| {
        if stored.next.as_ref() != Some(next) {
            return false;
        }
        waits_for.clone_into(&mut stored.waits_for);
        stored.use_from_ms = use_from_ms;
        if is_ready {
            stored.active = stored.next.take();
            stored.use_from_ms = 0;
            // A failure to renew the previous certificate no longer matters.
            if let Some(acme) = &mut stored.acme {
                acme.attempts = 0;
                acme.error.clear();
            }
        }
        true
    });
    changed.await?;
    if is_ready {
        tracing::info!(name = certificate.name, "TLS certificate activated");
    }
    Ok(())
}

/// Says what a certificate with suitable TLSA records still waits for. Empty if it is ready.
fn reason_to_wait(next: &pb::IssuedCertificate, use_from_ms: u64, now_ms: u64) -> String {
    if now_ms < next.valid_from_ms {
        format!("the start of its validity at {}", format_time(next.valid_from_ms))
    } else if now_ms >= next.expires_ms {
        "a replacement, because it has expired".to_owned()
    } else if now_ms < use_from_ms {
        format!("caches to forget earlier TLSA records, until {}", format_time(use_from_ms))
    } else {
        String::new()
    }
}

fn format_time(unix_ms: u64) -> String {
    rfc3339(unix_ms).as_str().unwrap_or_default().to_owned()
}

/// Returns the TLSA record that identifies the key of a chain's first certificate.
fn key_record(chain: &Chain) -> Option<Tlsa> {
    dane::record_for(chain.first()?)
}

fn dane_accepts(host: &str, records: &[Tlsa], chain: &Chain, now: UnixTime) -> bool {
    let policy = Dane { base: host.to_owned(), records: records.to_vec(), domains: Vec::new() };
    dane::accepts(&policy, chain, now)
}

/// Compares a new chain with the TLSA records of a host. The host currently presents one of the
/// chains in `old`, or an unknown one if `old` is empty.
fn readiness_for_host(
    host: &str,
    answer: Result<(Vec<Tlsa>, Duration), DnsError>,
    old: &[&Chain],
    new: &Chain,
    now: UnixTime,
) -> Readiness {
    let keeps_key = !old.is_empty() && old.iter().all(|old| key_record(old) == key_record(new));
    let (published, ttl) = match answer {
        Ok(answer) => answer,
        // A DNS failure must not let a certificate expire. The recommended records name only the
        // key, so they still match.
        Err(_) if keeps_key => return Readiness::After(Duration::ZERO),
        Err(_) => {
            return Readiness::Needs(format!("an answer of the DNS for _25._tcp.{host} TLSA"));
        }
    };

    let (matching_new, other_records): (Vec<Tlsa>, Vec<Tlsa>) = dane::decisive_records(&published)
        .into_iter()
        .partition(|record| dane_accepts(host, slice::from_ref(record), new, now));
    // Waiting helps only if the current certificate depends on the other records. A cache may still
    // hold those without the records that fit the new certificate.
    let must_wait = old.is_empty()
        || old.iter().any(|old| {
            dane_accepts(host, &other_records, old, now)
                && !dane_accepts(host, &matching_new, old, now)
        });

    if other_records.is_empty() {
        Readiness::After(Duration::ZERO)
    } else if matching_new.is_empty() {
        let record =
            new.first().and_then(|own| dane::record_with_published_digest(own, &published));
        let content = record.map(|record| record.to_string()).unwrap_or_default();
        Readiness::Needs(format!("the record _25._tcp.{host}. IN TLSA {content}"))
    } else if must_wait {
        Readiness::After(ttl.min(CACHE_TIME_MAX))
    } else {
        Readiness::After(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "mx.example.org";
    const TTL: Duration = Duration::from_secs(300);
    const AT_ONCE: Readiness = Readiness::After(Duration::ZERO);

    fn make() -> (Tlsa, Vec<CertificateDer<'static>>) {
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        (dane::record_for(made.cert.der()).unwrap(), vec![made.cert.der().clone()])
    }

    /// Without records, the DNS fails.
    fn verdict(records: Option<Vec<&Tlsa>>, old: &[&Chain], new: &Chain) -> Readiness {
        let answer = records.map(|records| (Vec::from_iter(records.into_iter().cloned()), TTL));
        let answer = answer.ok_or_else(|| DnsError::Temporary(String::new()));
        readiness_for_host(HOST, answer, old, new, UnixTime::since_unix_epoch(Duration::ZERO))
    }

    #[test]
    fn new_key_waits_for_its_record_and_for_caches() {
        let ((old_record, old), (new_record, new)) = (make(), make());
        let shown = [old.as_slice()];
        assert_eq!(verdict(Some(Vec::new()), &shown, &new), AT_ONCE);
        assert_eq!(verdict(Some(vec![&old_record, &new_record]), &shown, &old), AT_ONCE);
        let needed = Readiness::Needs(format!("the record _25._tcp.{HOST}. IN TLSA {new_record}"));
        assert_eq!(verdict(Some(vec![&old_record]), &shown, &new), needed);
        assert_eq!(
            verdict(Some(vec![&old_record, &new_record]), &shown, &new),
            Readiness::After(TTL)
        );
        assert_eq!(verdict(None, &shown, &old), AT_ONCE);
        assert!(matches!(verdict(None, &shown, &new), Readiness::Needs(_)));
    }

    #[test]
    fn refused_key_is_replaced_at_once() {
        let ((_, old), (stale_record, _), (new_record, new)) = (make(), make(), make());
        let shown = [old.as_slice()];
        assert_eq!(verdict(Some(vec![&stale_record, &new_record]), &shown, &new), AT_ONCE);
    }

    #[test]
    fn name_without_its_own_certificate_waits_too() {
        let ((old_record, old), (_, other), (new_record, new)) = (make(), make(), make());
        for shown in [vec![other.as_slice(), old.as_slice()], Vec::new()] {
            assert_eq!(verdict(Some(Vec::new()), &shown, &new), AT_ONCE);
            assert!(matches!(verdict(None, &shown, &new), Readiness::Needs(_)));
            let both = Some(vec![&old_record, &new_record]);
            assert_eq!(verdict(both, &shown, &new), Readiness::After(TTL));
        }
    }

    #[test]
    fn new_key_needs_the_strongest_digest() {
        let ((_, old), (new_record, new)) = (make(), make());
        let strong = Tlsa { matching: 2, data: vec![0; 64], ..new_record };
        let found = verdict(Some(vec![&strong, &new_record]), &[old.as_slice()], &new);
        assert!(matches!(found, Readiness::Needs(what) if what.contains("TLSA 3 1 2 ")));
    }
}
