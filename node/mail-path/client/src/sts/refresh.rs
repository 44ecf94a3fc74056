//! Fetches policies again long before they expire. Otherwise, an attacker would have to block only
//! the one fetch after the expiry to remove a policy (RFC 8461 §3.3, §10.2).

use std::{sync::Arc, time::Duration};

use futures::{StreamExt as _, stream};
use ppsw_base::UnixMs;
use tokio::time::sleep;

use super::{CacheEntry, FETCH_PAUSE, Mode, StsPolicies, fetch_time, policy};

/// How often a node looks for policies that are due.
const CHECK_PERIOD: Duration = Duration::from_secs(10);

/// Age at which a policy is refreshed, unless half of its lifetime is shorter.
const REFRESH_AGE: Duration = Duration::from_secs(86_400);

/// Policies that no mail has needed for this long are left to expire, so that they make room.
const UNUSED_MAX: Duration = Duration::from_secs(35 * 86_400);

/// Maximum number of policies that are refreshed at the same time.
const CONCURRENT_FETCHES_MAX: usize = 8;

impl CacheEntry {
    /// Returns the id and the mode of the policy, if it is time to refresh it.
    fn policy_to_refresh(&self, now: UnixMs) -> Option<(String, Mode)> {
        let (policy, file) = self.policy.as_ref()?;
        let refresh_age = REFRESH_AGE.min(policy.max_age / 2);
        let pause_after_failure = FETCH_PAUSE.max(refresh_age / 8);
        let is_due = now.0 < file.expires_ms
            && now.since(self.last_used?) < UNUSED_MAX
            && now.since(fetch_time(policy, file)) >= refresh_age
            && self
                .failed
                .as_ref()
                .is_none_or(|failed| now.since(failed.at) >= pause_after_failure);
        if is_due { Some((file.id.clone(), policy.mode)) } else { None }
    }
}

impl StsPolicies {
    /// Refreshes policies in the background. Never returns.
    pub async fn refresh(self) {
        loop {
            sleep(CHECK_PERIOD).await;
            self.refresh_due().await;
        }
    }

    pub(super) async fn refresh_due(&self) {
        let due = self.due_domains(self.now());
        stream::iter(due)
            .for_each_concurrent(CONCURRENT_FETCHES_MAX, |domain| self.refresh_one(domain))
            .await;
    }

    fn due_domains(&self, now: UnixMs) -> Vec<String> {
        let cache = self.lock();
        let mut domains = Vec::new();
        for (domain, entry) in cache.iter() {
            if entry.policy_to_refresh(now).is_some() {
                domains.push(domain.clone());
            }
        }
        domains
    }

    async fn refresh_one(&self, domain: String) {
        let fetch_lock = self.lock().get(&domain).map(|entry| Arc::clone(&entry.fetch_lock));
        let Some(fetch_lock) = fetch_lock else { return };
        let _fetch_guard = fetch_lock.lock().await;
        // A delivery or another node may have fetched it meanwhile.
        let due = self.lock().get(&domain).and_then(|entry| entry.policy_to_refresh(self.now()));
        let Some((cached_id, mode)) = due else { return };
        // An attacker can hide the record, so the fetch does not depend on it.
        let records = self.0.dns.texts(&format!("_mta-sts.{domain}")).await.unwrap_or_default();
        let id = policy::id(&records).unwrap_or(cached_id);
        if let Err(why) = self.fetch(&domain, &id).await
            && mode != Mode::None
        {
            tracing::warn!(
                domain,
                why,
                "cannot refresh an MTA-STS policy; using the cached one until it expires"
            );
        }
    }
}
