//! Orders the certificates that are due. One node does this for all.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock, levels::ACME_LEVEL};
use ppsw_client::https::{Call, FetchLimits};
use ppsw_control::{
    Plane, PlaneError,
    limits::URL_BYTES_MAX,
    secrets::certificates::{Unfit, read},
    state::certificates::{due_with_old_key, order_ms},
};
use ppsw_proto::control as pb;
use ppsw_shared::leader::OnLeader;

use super::acme::{AcmeError, Attempt};

/// Limits for one request to a CA.
pub const FETCH: FetchLimits = FetchLimits {
    connect_timeout: Duration::from_secs(10),
    total_timeout: Duration::from_secs(60),
    bytes_max: 64 << 10,
};

/// Pause between two looks for certificates that are due.
const TURN: Duration = Duration::from_secs(1);

/// Pause after the first failure. Each further one is four times as long, so that at most five orders fail in the first
/// hour: Let's Encrypt allows no more.
const BACKOFF_MIN: Duration = Duration::from_secs(15);

const BACKOFF_MAX: Duration = Duration::from_secs(4 * 3600);

/// An order that is stuck at the CA is given up after this number of attempts, or about nine hours.
const ATTEMPTS_PER_ORDER: u32 = 8;

/// Characters of an error that are stored.
const ERROR_CHARS_MAX: usize = 500;

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Cluster(#[from] PlaneError),
    #[error(transparent)]
    Acme(#[from] AcmeError),
    #[error("the CA has sent a useless certificate: {0}")]
    Unfit(#[from] Unfit),
    #[error("the settings have been changed in the meantime")]
    Changed,
}

impl Failure {
    fn ends_order(&self) -> bool {
        match self {
            Self::Acme(error) => !error.is_temporary(),
            Self::Unfit(_) => true,
            Self::Cluster(_) | Self::Changed => false,
        }
    }

    fn retry_after(&self) -> Duration {
        match self {
            Self::Acme(error) => error.retry_after().unwrap_or_default(),
            _ => Duration::ZERO,
        }
    }
}

/// Never returns.
pub async fn renew(plane: Plane, web: Arc<dyn Call>, dns_command: Option<Vec<String>>) {
    let store = plane.certificates();
    let mut job = OnLeader::every(TURN, || plane.leads_control());
    loop {
        job.turn().await;
        // The one that has waited longest comes first, so that none can keep the others waiting.
        let all = store.all();
        let first = all.values().filter_map(|it| Some((order_ms(it)?, it))).min_by_key(|it| it.0);
        if let Some((due_ms, certificate)) = first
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

/// Whether two renewals come from the same command of an operator. Each one encrypts the key anew.
fn is_same(one: &pb::AcmeRenewal, other: &pb::AcmeRenewal) -> bool {
    one.key == other.key
}

async fn attempt(
    plane: &Plane,
    web: &Arc<dyn Call>,
    dns_command: Option<&[String]>,
    certificate: &pb::ServerCertificate,
) -> Result<(), PlaneError> {
    let (name, Some(sealed)) = (&certificate.name, &certificate.acme) else { return Ok(()) };
    let store = plane.certificates();
    let attempts = sealed.attempts.saturating_add(1);
    let retry_ms = || SystemClock.now().plus(backoff(attempts)).0;
    // The attempt counts before it begins, so that changing leaders do not order again and again.
    let begun = store.change(name, |it| {
        let Some(acme) = it.acme.as_mut().filter(|acme| **acme == *sealed) else { return false };
        (acme.attempts, acme.retry_ms) = (attempts, retry_ms());
        true
    });
    begun.await?;
    let old = due_with_old_key(certificate, SystemClock.now().0);
    let Err(failure) = order(plane, web, dns_command, name, sealed, old).await else {
        tracing::info!(name, "TLS certificate issued");
        return Ok(());
    };
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    let error: String = failure.to_string().chars().take(ERROR_CHARS_MAX).map(plain).collect();
    tracing::warn!(name, attempts, "cannot order a TLS certificate: {error}");
    let recorded = store.change(name, |it| {
        let Some(acme) = it.acme.as_mut().filter(|acme| is_same(acme, sealed)) else {
            return false;
        };
        acme.error.clone_from(&error);
        acme.retry_ms = retry_ms().max(SystemClock.now().plus(failure.retry_after()).0);
        if failure.ends_order() || attempts.is_multiple_of(ATTEMPTS_PER_ORDER) {
            acme.order_url.clear();
        }
        true
    });
    recorded.await
}

/// Orders a certificate, and stores it as the next one.
///
/// With `old`, it is for the key of that active certificate, and takes the place of the one that waits. The new key then counts
/// as not issued, so it is ordered again as soon as this certificate is in use.
async fn order(
    plane: &Plane,
    web: &Arc<dyn Call>,
    dns_command: Option<&[String]>,
    name: &str,
    sealed: &pb::AcmeRenewal,
    old: Option<&pb::IssuedCertificate>,
) -> Result<(), Failure> {
    let store = plane.certificates();
    let opened = store.open().await?.into_iter().find(|it| it.name == name);
    let pb::ServerCertificate { acme: opened, active, next, .. } =
        opened.ok_or(Failure::Changed)?;
    let mut opened = opened.filter(|it| it.settings == sealed.settings).ok_or(Failure::Changed)?;
    if let Some(old) = old {
        let same = active.as_ref().filter(|it| it.chain == old.chain);
        opened.key = same.ok_or(Failure::Changed)?.key.clone();
    }
    let settings = opened.settings.as_ref().ok_or(Failure::Changed)?;
    let renewed = [old, next.as_ref(), active.as_ref()].into_iter().flatten().next();
    let replaces = renewed.filter(|it| sealed.issued && it.suggested_renewal_ms != 0);
    let attempt = Attempt { web: Arc::clone(web), settings, acme: &opened, replaces, dns_command };
    let order = attempt.open().await?;
    let url = order.url();
    // CAs limit duplicates, so the next attempt or leader must not have a second certificate issued.
    if plane.supports(ACME_LEVEL) && url != opened.order_url && url.len() <= URL_BYTES_MAX {
        let stored = store.change(name, |it| {
            let Some(acme) = it.acme.as_mut().filter(|acme| is_same(acme, sealed)) else {
                return false;
            };
            acme.order_url = url.to_owned();
            true
        });
        stored.await?;
    }
    let chain = attempt.complete(order).await?;
    let now = SystemClock.now();
    let mut issued = read(&settings.names, chain.as_bytes(), &opened.key, now.0)?;
    issued.key = old.map_or(&sealed.key, |old| &old.key).clone();
    let stored = store.change(name, |it| {
        let Some(acme) = it.acme.as_mut().filter(|acme| is_same(acme, sealed)) else {
            return false;
        };
        (acme.attempts, acme.retry_ms) = (0, now.plus(BACKOFF_MIN).0);
        acme.error.clear();
        acme.order_url.clear();
        if old.is_some() && it.next.is_none() {
            // The new key has come into use during the order.
            return true;
        }
        acme.issued = old.is_none();
        (it.next, it.use_from_ms) = (Some(issued.clone()), 0);
        it.waits_for.clear();
        true
    });
    Ok(stored.await?)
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
