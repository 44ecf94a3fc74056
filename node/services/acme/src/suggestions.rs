//! Stores the times at which CAs want their certificates to be renewed, for example before they
//! revoke them (RFC 9773). This runs only on the leader of the control group.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use ppsw_base::{Clock as _, SystemClock, UnixMs, levels::ACME_LEVEL};
use ppsw_client::https::Call;
use ppsw_control::Plane;
use ppsw_interface::Cluster as _;
use ppsw_proto::control as pb;
use ppsw_soft_state::leader::OnLeader;

use super::acme::{RenewalInfo, renewal_info};

/// The interval between two checks for requests that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause between two requests, unless the CA names one (RFC 9773 §4.3).
const DEFAULT_PAUSE: Duration = Duration::from_secs(6 * 3600);

const PAUSE_MIN: Duration = Duration::from_secs(60);

const PAUSE_AFTER_OUTAGE: Duration = Duration::from_secs(30 * 60);

/// Polls the CAs for the renewal windows of the certificates that they have issued. Never returns.
pub async fn follow_suggestions(plane: Plane, web: Arc<dyn Call>) {
    let mut job =
        OnLeader::every(CHECK_INTERVAL, || plane.leads_control() && plane.supports(ACME_LEVEL));
    // The times of the next requests, by encrypted key. That key stays the same over renewals, but
    // changes with each `certificates order`.
    let mut next_request_at = BTreeMap::<Bytes, UnixMs>::new();
    loop {
        job.turn().await;
        let certificates = plane.certificates().all();
        next_request_at.retain(|key, _| {
            certificates
                .values()
                .flat_map(|certificate| &certificate.acme)
                .any(|acme| acme.key == *key)
        });

        for certificate in certificates.values() {
            let now = SystemClock.now();
            if let Some(acme) = &certificate.acme
                && acme.issued
                && next_request_at.get(&acme.key).is_none_or(|at| *at <= now)
                && let Some(settings) = &acme.settings
            {
                let pause = refresh_unexpired(&plane, &*web, certificate, settings, now).await;
                next_request_at.insert(acme.key.clone(), now.plus(pause));
            }
        }
    }
}

/// Asks the CA about the active and the next version of a certificate, unless they have expired.
/// Returns the longest of their pauses.
async fn refresh_unexpired(
    plane: &Plane,
    web: &dyn Call,
    certificate: &pb::ServerCertificate,
    settings: &pb::AcmeSettings,
    now: UnixMs,
) -> Duration {
    let mut longest_pause = PAUSE_MIN;
    for issued in certificate.active.iter().chain(&certificate.next) {
        if issued.expires_ms > now.0 {
            let pause = refresh_suggestion(plane, web, &certificate.name, settings, issued).await;
            longest_pause = longest_pause.max(pause);
        }
    }
    longest_pause
}

/// Asks the CA about one certificate, stores the time for its renewal, and returns the pause before
/// the next request.
async fn refresh_suggestion(
    plane: &Plane,
    web: &dyn Call,
    name: &str,
    settings: &pb::AcmeSettings,
    issued: &pb::IssuedCertificate,
) -> Duration {
    let info = match renewal_info(web, settings, issued).await {
        Ok(Some(info)) => info,
        Ok(None) => return DEFAULT_PAUSE,
        Err(error) => {
            tracing::warn!(name, error = error.to_string(), "cannot get renewal information");
            let fallback_pause =
                if error.is_temporary() { PAUSE_AFTER_OUTAGE } else { DEFAULT_PAUSE };
            return error.retry_after().unwrap_or(fallback_pause);
        }
    };
    let (renewal_ms, pause) = plan_renewal(info, issued.suggested_renewal_ms, SystemClock.now());
    if renewal_ms == issued.suggested_renewal_ms {
        return pause;
    }

    let store = plane.certificates();
    let stored =
        store.change(name, |certificate| set_renewal_time(certificate, issued, renewal_ms));
    if let Err(error) = stored.await {
        tracing::warn!(name, "cannot store renewal information: {error}");
        return PAUSE_MIN;
    }
    pause
}

/// Sets the time for renewing `issued`. Returns false if `certificate` no longer has that version.
fn set_renewal_time(
    certificate: &mut pb::ServerCertificate,
    issued: &pb::IssuedCertificate,
    renewal_ms: u64,
) -> bool {
    let mut candidates = certificate.active.iter_mut().chain(&mut certificate.next);
    let stored_copy = candidates.find(|candidate| candidate.chain == issued.chain);
    let Some(stored_copy) = stored_copy else { return false };
    stored_copy.suggested_renewal_ms = renewal_ms;
    true
}

/// Returns a random time in the window, and the pause before the next request. The stored time is
/// kept if it is still in the window.
fn plan_renewal(info: RenewalInfo, stored_ms: u64, now: UnixMs) -> (u64, Duration) {
    let is_kept = info.window_ms.contains(&stored_ms);
    let renewal_ms = if is_kept { stored_ms } else { rand::random_range(info.window_ms) };
    let mut pause = info.retry_after.unwrap_or(DEFAULT_PAUSE).max(PAUSE_MIN);
    if renewal_ms <= now.plus(pause).0 {
        // A CA that calls every certificate due must not make us order one after another.
        pause = pause.max(DEFAULT_PAUSE);
    }
    // A stored time of 0 would mean that the CA has suggested none.
    (renewal_ms.max(1), pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_stays_while_the_window_has_it_and_renewals_cannot_loop() {
        let info =
            || RenewalInfo { window_ms: 500_000..600_000, retry_after: Some(Duration::ZERO) };
        assert_eq!(plan_renewal(info(), 512_345, UnixMs(0)), (512_345, PAUSE_MIN));
        let (renewal_ms, pause) = plan_renewal(info(), 900_000, UnixMs(700_000));
        assert!(info().window_ms.contains(&renewal_ms));
        assert_eq!(pause, DEFAULT_PAUSE);
    }
}
