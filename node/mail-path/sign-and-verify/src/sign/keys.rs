//! The keys that sign mail now, by domain.

use std::{collections::HashMap, sync::Arc, time::Duration};

use ppsw_interface::dkim::SigningKey;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// How long attempts wait after the start until this node has the keys. Afterwards, the mail that
/// needs them is deferred, and other mail goes on.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);

/// The keys of this node, which other nodes may change at any time. Clones share them.
#[derive(Clone, Debug)]
pub struct Keys {
    /// Holds `None` until the node knows the state of the cluster.
    ring: watch::Receiver<Option<Arc<KeyRing>>>,
    /// The time at which [`Self::current`] stops waiting for the first keys.
    deadline: Instant,
}

/// Keys by domain. A domain may have one of each algorithm.
#[derive(Debug, Default)]
pub struct KeyRing {
    by_domain: HashMap<String, Vec<SigningKey>>,
    /// Whether the node has got a secret for return paths together with these keys.
    pub has_path_secret: bool,
    /// Set while the ring is empty only because the node has yet to decrypt the keys.
    missing: Option<MissingSecrets>,
}

/// The state of a node that has not decrypted the cluster's secrets yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MissingSecrets {
    pub may_have_signing_keys: bool,
}

impl Default for Keys {
    /// Returns a handle that has no keys and never waits for any.
    fn default() -> Self {
        Self { ring: watch::channel(Some(Arc::default())).1, deadline: Instant::now() }
    }
}

impl Keys {
    /// Returns the handle, and the channel that supplies its keys. They are unknown at first.
    pub fn new() -> (Self, watch::Sender<Option<Arc<KeyRing>>>) {
        let (sender, ring) = watch::channel(None);
        (Self { ring, deadline: Instant::now() + KEYS_TIMEOUT }, sender)
    }

    /// Whether a key signs for authors in this domain now. Does not wait for the keys.
    pub fn cover(&self, domain: &str) -> bool {
        self.ring.borrow().as_ref().is_some_and(|ring| !ring.of(domain).is_empty())
    }

    /// Returns the current keys. Just after startup, it waits for them to be loaded, and returns an
    /// empty ring if that takes too long.
    pub async fn current(&self) -> Arc<KeyRing> {
        self.missing().await;
        self.ring.borrow().clone().unwrap_or_default()
    }

    /// Returns `None` if this node has decrypted the secrets. Just after startup, it waits for that.
    pub async fn missing(&self) -> Option<MissingSecrets> {
        missing_in(self.ring.borrow().as_deref())?;
        let mut keys = self.ring.clone();
        let arrival = keys.wait_for(|ring| missing_in(ring.as_deref()).is_none());
        // However the wait ends, the ring tells the result.
        let _ = Box::pin(timeout_at(self.deadline, arrival)).await;
        missing_in(self.ring.borrow().as_deref())
    }

    /// Just after startup, waits for the secret that SRS needs. A new cluster has to make it first.
    pub async fn await_path_secret(&self) {
        if Instant::now() >= self.deadline {
            return;
        }
        let mut keys = self.ring.clone();
        let arrival = keys.wait_for(|ring| ring.as_ref().is_some_and(|ring| ring.has_path_secret));
        // After the deadline, mail goes on without SRS if the cluster has no such secret.
        let _ = timeout_at(self.deadline, arrival).await;
    }
}

fn missing_in(ring: Option<&KeyRing>) -> Option<MissingSecrets> {
    ring.map_or(Some(MissingSecrets { may_have_signing_keys: true }), |ring| ring.missing)
}

impl KeyRing {
    /// Returns the ring of a node that has not decrypted the secrets yet.
    pub fn lacking(missing: MissingSecrets) -> Self {
        Self { missing: Some(missing), ..Self::default() }
    }

    pub fn new(keys: Vec<SigningKey>) -> Self {
        let mut ring = Self::default();
        for key in keys {
            ring.by_domain.entry(key.domain.clone()).or_default().push(key);
        }
        ring
    }

    pub fn is_empty(&self) -> bool {
        self.by_domain.is_empty()
    }

    /// Returns the keys for authors in a domain: its own, or those of the nearest domain above it,
    /// which DMARC accepts as well (RFC 7489 §3.1.1).
    pub fn of(&self, author_domain: &str) -> &[SigningKey] {
        let mut domain = author_domain;
        loop {
            if let Some(keys) = self.by_domain.get(domain) {
                return keys;
            }
            let Some((_, parent)) = domain.split_once('.') else { return &[] };
            domain = parent;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn forwarded_mail_waits_for_the_first_path_secret() {
        let (keys, sender) = Keys::new();
        sender.send_replace(Some(Arc::default()));
        assert!(keys.await_path_secret().now_or_never().is_none());
        sender.send_replace(Some(Arc::new(KeyRing { has_path_secret: true, ..<_>::default() })));
        assert!(keys.await_path_secret().now_or_never().is_some());
    }
}
