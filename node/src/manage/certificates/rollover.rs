//! Puts new certificates into use when servers that use DANE accept them (RFC 7671 §8.1). One node does this for all.

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_control::{Plane, PlaneError, listing::rfc3339};
use ppsw_policy::dns::{Dane, DnsError, Tlsa};
use ppsw_proto::control as pb;
use ppsw_spool::env::{Clock as _, SystemClock};
use rustls::pki_types::{CertificateDer, UnixTime};

use crate::{client::dane, dns::Resolver, shared::leader::OnLeader, smtp::Certificates};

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
pub(crate) async fn activate(plane: Plane, dns: Arc<Resolver>, certificates: Certificates) {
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
        let old = shown.iter().find(|(name, _)| name == host).map(|(_, old)| old.as_slice());
        match judge(host, answer, old, &chain, at) {
            Verdict::After(time) => delay = delay.max(time),
            Verdict::Needs(what) => needed = needed.or(Some(what)),
        }
    }
    let use_from_ms = match certificate.use_from_ms {
        _ if needed.is_some() => 0,
        0 => now.plus(delay).0,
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
        }
        true
    });
    changed.await?;
    if is_ready {
        tracing::info!(name = certificate.name, "TLS certificate activated");
    }
    Ok(())
}

/// Compares a new chain with the TLSA records of a host, which shows `old` now.
fn judge(
    host: &str,
    answer: Result<(Vec<Tlsa>, Duration), DnsError>,
    old: Option<&Chain>,
    new: &Chain,
    now: UnixTime,
) -> Verdict {
    let record = |chain: &Chain| chain.first().and_then(|own| dane::record_for(own));
    let (mut records, time) = match answer {
        Ok(answer) => answer,
        // A failing DNS must not let a certificate expire, and the recommended records name only the key.
        Err(_) if old.is_none_or(|old| record(old) == record(new)) => (Vec::new(), Duration::ZERO),
        Err(_) => return Verdict::Needs(format!("an answer of the DNS for _25._tcp.{host} TLSA")),
    };
    records.retain(dane::is_usable);
    let accepts = |record: &Tlsa, chain: &Chain| {
        let records = vec![record.clone()];
        dane::accepts(&Dane { base: host.to_owned(), records, domains: Vec::new() }, chain, now)
    };
    let fitting = Vec::from_iter(records.iter().filter(|it| accepts(it, new)));
    if records.is_empty() || fitting.iter().any(|it| old.is_none_or(|old| accepts(it, old))) {
        Verdict::After(Duration::ZERO)
    } else if fitting.is_empty() {
        let content = record(new).map(|it| it.to_string()).unwrap_or_default();
        Verdict::Needs(format!("the record _25._tcp.{host}. IN TLSA {content}"))
    } else {
        Verdict::After(time.min(CACHE_TIME_MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_key_waits_for_its_record_and_for_caches() {
        let (host, ttl) = ("mx.example.org", Duration::from_secs(300));
        let make = || {
            let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
            (dane::record_for(made.cert.der()).unwrap(), vec![made.cert.der().clone()])
        };
        let ((old_record, old), (new_record, new)) = (make(), make());
        let verdict = |records: Option<Vec<Tlsa>>, next: &Chain| {
            let answer = records.map(|records| (records, ttl));
            let answer = answer.ok_or_else(|| DnsError::Temporary(String::new()));
            let now = UnixTime::since_unix_epoch(Duration::ZERO);
            judge(host, answer, Some(old.as_slice()), next, now)
        };
        let at_once = Verdict::After(Duration::ZERO);
        assert_eq!(verdict(Some(Vec::new()), &new), at_once);
        assert_eq!(verdict(Some(vec![old_record.clone()]), &old), at_once);
        let needed = Verdict::Needs(format!("the record _25._tcp.{host}. IN TLSA {new_record}"));
        assert_eq!(verdict(Some(vec![old_record.clone()]), &new), needed);
        assert_eq!(verdict(Some(vec![old_record, new_record]), &new), Verdict::After(ttl));
        assert_eq!(verdict(None, &old), at_once);
        assert!(matches!(verdict(None, &new), Verdict::Needs(_)));
    }
}
