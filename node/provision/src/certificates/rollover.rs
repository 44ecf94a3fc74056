//! Puts new certificates into use when servers that use DANE accept them (RFC 7671 §8.1). One node does this for all.

use std::{slice, sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_base::{Clock as _, SystemClock};
use ppsw_client::dane;
use ppsw_control::{Plane, PlaneError, listing::rfc3339};
use ppsw_dns::Resolver;
use ppsw_policy::dns::{Dane, DnsError, Tlsa};
use ppsw_proto::control as pb;
use ppsw_shared::leader::OnLeader;
use ppsw_smtp::Certificates;
use rustls::pki_types::{CertificateDer, UnixTime};

/// Pause between two looks for new certificates.
const TURN: Duration = Duration::from_millis(500);

/// The DNS is asked again for a certificate that waits after this number of turns.
const RECHECK_TURNS: u64 = 10;

/// Longest wait for caches. Resolvers keep no records for longer.
const CACHE_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

type Chain = [CertificateDer<'static>];

/// When a certificate can be used for one name.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// When caches have forgotten earlier records, which takes this long.
    After(Duration),
    /// Not before the described thing exists.
    Needs(String),
}

/// Never returns.
pub async fn activate(plane: Plane, dns: Arc<Resolver>, certificates: Certificates) {
    let mut job = OnLeader::every(TURN, || plane.leads_control());
    for turn in 0_u64.. {
        job.turn().await;
        let all = plane.certificates().all();
        for certificate in all.values() {
            if (certificate.waits_for.is_empty() || turn.is_multiple_of(RECHECK_TURNS))
                && let Err(error) = check(&plane, &dns, &certificates, certificate).await
            {
                tracing::warn!(name = certificate.name, "cannot activate a certificate: {error}");
            }
        }
    }
}

async fn check(
    plane: &Plane,
    dns: &Resolver,
    certificates: &Certificates,
    certificate: &pb::ServerCertificate,
) -> Result<(), PlaneError> {
    let Some(next) = &certificate.next else { return Ok(()) };
    let questions = Vec::from_iter(next.names.iter().map(|it| dns.own_tlsa(it)));
    let answers = join_all(questions).await;
    let (now, shown) = (SystemClock.now(), certificates.chains());
    let chain = Vec::from_iter(next.chain.iter().map(|der| CertificateDer::from(der.to_vec())));
    let at = UnixTime::since_unix_epoch(Duration::from_millis(now.0.max(next.valid_from_ms)));
    let (mut needed, mut delay) = (None, Duration::ZERO);
    for (host, answer) in next.names.iter().zip(answers) {
        // A name without a certificate of its own gets that of the personality that answers, which may be any.
        let has_own = shown.iter().any(|(name, _)| name == host);
        let old = shown.iter().filter(|(name, _)| !has_own || name == host);
        let old = Vec::from_iter(old.map(|(_, old)| old.as_slice()));
        match judge(host, answer, &old, &chain, at) {
            Verdict::After(time) => delay = delay.max(time),
            Verdict::Needs(what) => needed = needed.or(Some(what)),
        }
    }
    let use_from_ms = match certificate.use_from_ms {
        _ if needed.is_some() => 0,
        0 => now.plus(delay).0,
        known if delay.is_zero() => known.min(now.0),
        known => known,
    };
    let time = |ms: u64| rfc3339(ms).as_str().unwrap_or_default().to_owned();
    let waits_for = match needed {
        Some(what) => what,
        None if now.0 < next.valid_from_ms => {
            format!("the start of its validity at {}", time(next.valid_from_ms))
        }
        None if now.0 >= next.expires_ms => "a replacement, because it has expired".to_owned(),
        None if now.0 < use_from_ms => {
            format!("caches to forget earlier TLSA records, until {}", time(use_from_ms))
        }
        None => String::new(),
    };
    let is_ready = waits_for.is_empty();
    if !is_ready && waits_for == certificate.waits_for && use_from_ms == certificate.use_from_ms {
        return Ok(());
    }
    let store = plane.certificates();
    let changed = store.change(&certificate.name, |it| {
        if it.next.as_ref() != Some(next) {
            return false;
        }
        (it.waits_for, it.use_from_ms) = (waits_for.clone(), use_from_ms);
        if is_ready {
            (it.active, it.use_from_ms) = (it.next.take(), 0);
            // A failure to renew the previous certificate no longer matters.
            if let Some(acme) = &mut it.acme {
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

/// Compares a new chain with the TLSA records of a host. It shows one of `old` now, or something unknown if that is empty.
fn judge(
    host: &str,
    answer: Result<(Vec<Tlsa>, Duration), DnsError>,
    old: &[&Chain],
    new: &Chain,
    now: UnixTime,
) -> Verdict {
    let key = |chain: &Chain| chain.first().and_then(|own| dane::record_for(own));
    let keeps_key = !old.is_empty() && old.iter().all(|old| key(old) == key(new));
    let (published, time) = match answer {
        Ok(answer) => answer,
        // A failing DNS must not let a certificate expire, and the recommended records name only the key.
        Err(_) if keeps_key => return Verdict::After(Duration::ZERO),
        Err(_) => return Verdict::Needs(format!("an answer of the DNS for _25._tcp.{host} TLSA")),
    };
    let accept = |records: &[Tlsa], chain: &Chain| {
        let records = records.to_vec();
        dane::accepts(&Dane { base: host.to_owned(), records, domains: Vec::new() }, chain, now)
    };
    let (fitting, others): (Vec<Tlsa>, Vec<Tlsa>) = dane::decisive_records(&published)
        .into_iter()
        .partition(|it| accept(slice::from_ref(it), new));
    // Waiting protects only a certificate that works now, through records that caches may have without the new ones.
    let is_protected =
        old.is_empty() || old.iter().any(|old| accept(&others, old) && !accept(&fitting, old));
    if others.is_empty() {
        Verdict::After(Duration::ZERO)
    } else if fitting.is_empty() {
        let record =
            new.first().and_then(|own| dane::record_with_published_digest(own, &published));
        let content = record.map(|it| it.to_string()).unwrap_or_default();
        Verdict::Needs(format!("the record _25._tcp.{host}. IN TLSA {content}"))
    } else if is_protected {
        Verdict::After(time.min(CACHE_TIME_MAX))
    } else {
        Verdict::After(Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "mx.example.org";
    const TTL: Duration = Duration::from_secs(300);
    const AT_ONCE: Verdict = Verdict::After(Duration::ZERO);

    fn make() -> (Tlsa, Vec<CertificateDer<'static>>) {
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        (dane::record_for(made.cert.der()).unwrap(), vec![made.cert.der().clone()])
    }

    /// Without records, the DNS fails.
    fn verdict(records: Option<Vec<&Tlsa>>, old: &[&Chain], new: &Chain) -> Verdict {
        let answer = records.map(|records| (Vec::from_iter(records.into_iter().cloned()), TTL));
        let answer = answer.ok_or_else(|| DnsError::Temporary(String::new()));
        judge(HOST, answer, old, new, UnixTime::since_unix_epoch(Duration::ZERO))
    }

    #[test]
    fn new_key_waits_for_its_record_and_for_caches() {
        let ((old_record, old), (new_record, new)) = (make(), make());
        let shown = [old.as_slice()];
        assert_eq!(verdict(Some(Vec::new()), &shown, &new), AT_ONCE);
        assert_eq!(verdict(Some(vec![&old_record, &new_record]), &shown, &old), AT_ONCE);
        let needed = Verdict::Needs(format!("the record _25._tcp.{HOST}. IN TLSA {new_record}"));
        assert_eq!(verdict(Some(vec![&old_record]), &shown, &new), needed);
        assert_eq!(
            verdict(Some(vec![&old_record, &new_record]), &shown, &new),
            Verdict::After(TTL)
        );
        assert_eq!(verdict(None, &shown, &old), AT_ONCE);
        assert!(matches!(verdict(None, &shown, &new), Verdict::Needs(_)));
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
            assert!(matches!(verdict(None, &shown, &new), Verdict::Needs(_)));
            let both = Some(vec![&old_record, &new_record]);
            assert_eq!(verdict(both, &shown, &new), Verdict::After(TTL));
        }
    }

    #[test]
    fn new_key_needs_the_strongest_digest() {
        let ((_, old), (new_record, new)) = (make(), make());
        let strong = Tlsa { matching: 2, data: vec![0; 64], ..new_record };
        let found = verdict(Some(vec![&strong, &new_record]), &[old.as_slice()], &new);
        assert!(matches!(found, Verdict::Needs(what) if what.contains("TLSA 3 1 2 ")));
    }
}
