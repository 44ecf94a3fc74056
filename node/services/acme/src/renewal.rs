//! Orders the certificates that are due. This runs only on the leader of the control group.
//!
//! The state of each renewal is replicated, so a new leader continues the same order. That state is
//! called *sealed* while its keys are encrypted.
//!
//! An issued certificate is stored as `next`. The module `rollover` later makes it `active`.
//!
//! A closure that is passed to `store.change` returns whether it has changed anything.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock, UnixMs, levels::ACME_LEVEL};
use ppsw_client::https::{Call, FetchLimits};
use ppsw_control::{
    Plane, PlaneError,
    limits::URL_BYTES_MAX,
    secrets::certificates::{UnusableCertificate, read},
    state::certificates::{due_with_old_key, order_ms},
};
use ppsw_interface::Cluster as _;
use ppsw_proto::control as pb;
use ppsw_soft_state::leader::OnLeader;

use super::acme::{AcmeError, OrderAttempt};

/// Limits for one request to a CA.
pub const FETCH: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(10),
    total_timeout: Duration::from_secs(60),
    bytes_max: 64 << 10,
};

/// The interval between two checks for certificates that are due.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after the first failure. Each further pause is four times as long, so that at most
/// five orders fail in the first hour, which is the limit of Let's Encrypt.
const BACKOFF_MIN: Duration = Duration::from_secs(15);

const BACKOFF_MAX: Duration = Duration::from_secs(4 * 3600);

/// An order that is stuck at the CA is given up after this number of attempts, or about nine hours.
const ATTEMPTS_PER_ORDER: u32 = 8;

/// Characters of an error that are stored.
const ERROR_CHARS_MAX: usize = 500;

#[derive(Debug, thiserror::Error)]
enum RenewalError {
    #[error(transparent)]
    Cluster(#[from] PlaneError),
    #[error(transparent)]
    Acme(#[from] AcmeError),
    #[error("the CA has sent a useless certificate: {0}")]
    Unusable(#[from] UnusableCertificate),
    #[error("the settings have been changed in the meantime")]
    SettingsChanged,
}

impl RenewalError {
    /// Whether the order cannot be resumed, so that the next attempt must open a new one.
    fn ends_order(&self) -> bool {
        match self {
            Self::Acme(error) => !error.is_temporary(),
            Self::Unusable(_) => true,
            Self::Cluster(_) | Self::SettingsChanged => false,
        }
    }

    fn retry_after(&self) -> Duration {
        match self {
            Self::Acme(error) => error.retry_after().unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }
}

/// Orders certificates as they become due, one at a time. Never returns.
pub async fn renew(plane: Plane, web: Arc<dyn Call>, dns_command: Option<Vec<String>>) {
    let store = plane.certificates();
    let mut job = OnLeader::every(CHECK_INTERVAL, || plane.leads_control());
    loop {
        job.turn().await;
        // The one that has waited longest comes first, so that none can keep the others waiting.
        let certificates = store.all();
        let earliest_due = certificates
            .values()
            .filter_map(|certificate| Some((order_ms(certificate)?, certificate)))
            .min_by_key(|(due_ms, _)| *due_ms);
        if let Some((due_ms, certificate)) = earliest_due
            && due_ms <= SystemClock.now().0
            && let Err(error) = attempt(&plane, &web, dns_command.as_deref(), certificate).await
        {
            tracing::warn!(name = certificate.name, "cannot record an order: {error}");
        }
    }
}

fn backoff(attempts: u32) -> Duration {
    BACKOFF_MIN.saturating_mul(4_u32.saturating_pow(attempts.saturating_sub(1))).min(BACKOFF_MAX)
}

fn next_attempt_ms(attempts: u32) -> u64 {
    SystemClock.now().plus(backoff(attempts)).0
}

/// Returns the stored renewal, unless an operator has replaced it since `sealed` was read. Each
/// `certificates order` encrypts the key anew, so the encrypted key identifies the renewal.
fn same_renewal<'a>(
    stored: &'a mut Option<pb::AcmeRenewal>,
    sealed: &pb::AcmeRenewal,
) -> Option<&'a mut pb::AcmeRenewal> {
    stored.as_mut().filter(|acme| acme.key == sealed.key)
}

/// Tries to order a certificate, and records a failure with the time of the next attempt.
async fn attempt(
    plane: &Plane,
    web: &Arc<dyn Call>,
    dns_command: Option<&[String]>,
    certificate: &pb::ServerCertificate,
) -> Result<(), PlaneError> {
    let Some(sealed) = &certificate.acme else { return Ok(()) };
    let name = &certificate.name;
    let store = plane.certificates();
    let attempts = sealed.attempts.saturating_add(1);

    // The attempt counts before it begins, so that changing leaders do not order again and again.
    let count_attempt = store.change(name, |certificate| {
        let Some(acme) = certificate.acme.as_mut().filter(|acme| **acme == *sealed) else {
            return false;
        };
        acme.attempts = attempts;
        acme.retry_ms = next_attempt_ms(attempts);
        true
    });
    count_attempt.await?;

    let key = match due_with_old_key(certificate, SystemClock.now().0) {
        Some(active) => OrderKey::OfActive(active),
        None => OrderKey::Configured,
    };
    let Err(failure) = order(plane, web, dns_command, name, sealed, key).await else {
        tracing::info!(name, "TLS certificate issued");
        return Ok(());
    };

    let error: String = failure.to_string().chars().take(ERROR_CHARS_MAX).collect();
    let error = error.replace(char::is_control, " ");
    tracing::warn!(name, attempts, "cannot order a TLS certificate: {error}");
    let record_failure = store.change(name, |certificate| {
        let Some(acme) = same_renewal(&mut certificate.acme, sealed) else { return false };
        acme.error.clone_from(&error);
        acme.retry_ms =
            next_attempt_ms(attempts).max(SystemClock.now().plus(failure.retry_after()).0);
        if failure.ends_order() || attempts.is_multiple_of(ATTEMPTS_PER_ORDER) {
            acme.order_url.clear();
        }
        true
    });
    record_failure.await
}

/// The private key for which a certificate is ordered.
#[derive(Clone, Copy)]
enum OrderKey<'a> {
    /// The key of the stored renewal. This is the usual case.
    Configured,
    /// The key of this active certificate, which needs renewing while one with a new key still
    /// waits for activation. The result replaces the waiting certificate. The new key then counts
    /// as not issued, so it is ordered again once the result is in use.
    OfActive(&'a pb::IssuedCertificate),
}

/// Orders a certificate, and stores it as the next one.
async fn order(
    plane: &Plane,
    web: &Arc<dyn Call>,
    dns_command: Option<&[String]>,
    name: &str,
    sealed: &pb::AcmeRenewal,
    key: OrderKey<'_>,
) -> Result<(), RenewalError> {
    // Decrypt the keys with `open`, and check that the settings are still those of `sealed`.
    let store = plane.certificates();
    let found = store.open().await?.into_iter().find(|certificate| certificate.name == name);
    let pb::ServerCertificate { acme, active, next, .. } =
        found.ok_or(RenewalError::SettingsChanged)?;
    let mut decrypted = acme
        .filter(|acme| acme.settings == sealed.settings)
        .ok_or(RenewalError::SettingsChanged)?;
    if let OrderKey::OfActive(due) = key {
        let still_active = active.as_ref().filter(|active| active.chain == due.chain);
        decrypted.key = still_active.ok_or(RenewalError::SettingsChanged)?.key.clone();
    }

    // Open or resume the order. It names the certificate that it replaces only if the CA has
    // suggested a time for that certificate's renewal (RFC 9773).
    let settings = decrypted.settings.as_ref().ok_or(RenewalError::SettingsChanged)?;
    let renewed = match key {
        OrderKey::Configured => next.as_ref().or(active.as_ref()),
        OrderKey::OfActive(due) => Some(due),
    };
    let replaces = renewed.filter(|renewed| sealed.issued && renewed.suggested_renewal_ms != 0);
    let attempt =
        OrderAttempt { web: Arc::clone(web), settings, acme: &decrypted, replaces, dns_command };
    let order = attempt.open().await?;

    // Store the URL, so that the next attempt or leader resumes this order. CAs limit duplicates.
    let url = order.url();
    if plane.supports(ACME_LEVEL) && url != decrypted.order_url && url.len() <= URL_BYTES_MAX {
        let stored = store.change(name, |certificate| {
            let Some(acme) = same_renewal(&mut certificate.acme, sealed) else { return false };
            acme.order_url = url.to_owned();
            true
        });
        stored.await?;
    }

    // Get the chain and check it against the decrypted key, but store it with the encrypted one.
    let chain = attempt.complete(order).await?;
    let now = SystemClock.now();
    let mut received = read(&settings.names, chain.as_bytes(), &decrypted.key, now.0)?;
    received.key = match key {
        OrderKey::Configured => sealed.key.clone(),
        OrderKey::OfActive(due) => due.key.clone(),
    };
    let stored =
        store.change(name, |certificate| record_success(certificate, sealed, key, &received, now));
    Ok(stored.await?)
}

/// Ends the order, and makes `received` the next certificate. Returns whether anything has changed.
fn record_success(
    certificate: &mut pb::ServerCertificate,
    sealed: &pb::AcmeRenewal,
    key: OrderKey<'_>,
    received: &pb::IssuedCertificate,
    now: UnixMs,
) -> bool {
    let Some(acme) = same_renewal(&mut certificate.acme, sealed) else { return false };
    acme.attempts = 0;
    acme.retry_ms = now.plus(BACKOFF_MIN).0;
    acme.error.clear();
    acme.order_url.clear();

    let has_configured_key = matches!(key, OrderKey::Configured);
    if !has_configured_key && certificate.next.is_none() {
        // The new key has come into use during the order.
        return true;
    }
    acme.issued = has_configured_key;
    certificate.next = Some(received.clone());
    certificate.use_from_ms = 0;
    certificate.waits_for.clear();
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_five_orders_fail_in_the_first_hour() {
        let sixth: Duration = (1..=5).map(backoff).sum();
        assert!(sixth > Duration::from_secs(3600));
        assert_eq!((backoff(1), backoff(u32::MAX)), (BACKOFF_MIN, BACKOFF_MAX));
    }
}
