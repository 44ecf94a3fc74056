//! Orders the certificates that are due. One node does this for all.

use std::{sync::Arc, time::Duration};

use ppsw_base::{Clock as _, SystemClock};
use ppsw_control::{
    Plane, PlaneError,
    secrets::certificates::{CertificateStore, Unfit, read},
    state::certificates::{due_with_old_key, order_ms},
};
use ppsw_proto::control as pb;
use tokio::time::timeout;

use super::acme::{self, AcmeError, ORDER_TIME_MAX};
use crate::{
    client::https::{FetchLimits, HttpsFetcher},
    shared::leader::OnLeader,
};

/// Limits for one request to a CA.
pub(crate) const FETCH: FetchLimits = FetchLimits {
    connect: Duration::from_secs(10),
    whole: Duration::from_secs(60),
    bytes: 64 << 10,
};

/// Pause between two looks for certificates that are due.
const TURN: Duration = Duration::from_secs(1);

/// Pause after the first failure. Each further one is four times as long, so that at most five orders fail in the first
/// hour: Let's Encrypt allows no more.
const BACKOFF_MIN: Duration = Duration::from_secs(15);

const BACKOFF_MAX: Duration = Duration::from_secs(4 * 3600);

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
    #[error("the CA has not finished the order in time")]
    Timeout,
    #[error("the settings have been changed in the meantime")]
    Changed,
}

/// Never returns.
pub(crate) async fn renew(plane: Plane, web: HttpsFetcher) {
    let web = Arc::new(web);
    let store = plane.certificates();
    let mut job = OnLeader::every(TURN, || plane.leads_control());
    loop {
        job.turn().await;
        // The one that has waited longest comes first, so that none can keep the others waiting.
        let all = store.all();
        let first = all.values().filter_map(|it| Some((order_ms(it)?, it))).min_by_key(|it| it.0);
        if let Some((due_ms, certificate)) = first
            && due_ms <= SystemClock.now().0
            && let Err(error) = attempt(&store, &web, certificate).await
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
    store: &CertificateStore,
    web: &Arc<HttpsFetcher>,
    certificate: &pb::ServerCertificate,
) -> Result<(), PlaneError> {
    let (name, Some(sealed)) = (&certificate.name, &certificate.acme) else { return Ok(()) };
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
    let Err(failure) = order(store, web, name, sealed, old).await else {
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
        (acme.error, acme.retry_ms) = (error.clone(), retry_ms());
        true
    });
    recorded.await
}

/// Orders a certificate, and stores it as the next one.
///
/// With `old`, it is for the key of that active certificate, and takes the place of the one that waits. The new key then counts
/// as not issued, so it is ordered again as soon as this certificate is in use.
async fn order(
    store: &CertificateStore,
    web: &Arc<HttpsFetcher>,
    name: &str,
    sealed: &pb::AcmeRenewal,
    old: Option<&pb::IssuedCertificate>,
) -> Result<(), Failure> {
    let opened = store.open().await?.into_iter().find(|it| it.name == name);
    let pb::ServerCertificate { acme: opened, active, .. } = opened.ok_or(Failure::Changed)?;
    let mut opened = opened.filter(|it| it.settings == sealed.settings).ok_or(Failure::Changed)?;
    if let Some(old) = old {
        opened.key = active.filter(|it| it.chain == old.chain).ok_or(Failure::Changed)?.key;
    }
    let settings = opened.settings.as_ref().ok_or(Failure::Changed)?;
    let chain = timeout(ORDER_TIME_MAX, acme::order(web.clone(), settings, &opened)).await;
    let chain = chain.map_err(|_| Failure::Timeout)??;
    let now = SystemClock.now();
    let mut issued = read(&settings.names, chain.as_bytes(), &opened.key, now.0)?;
    issued.key = old.map_or(&sealed.key, |old| &old.key).clone();
    let stored = store.change(name, |it| {
        let Some(acme) = it.acme.as_mut().filter(|acme| is_same(acme, sealed)) else {
            return false;
        };
        (acme.attempts, acme.retry_ms) = (0, now.plus(BACKOFF_MIN).0);
        acme.error.clear();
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
