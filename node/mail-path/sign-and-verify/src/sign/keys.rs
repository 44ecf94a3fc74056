//! The keys that sign mail now, by domain.

use std::{collections::HashMap, sync::Arc, time::Duration};

use ppsw_interface::dkim::SigningKey;
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// How long mail waits after the start until this node has the keys. Without them it goes on
/// unsigned.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);

/// The keys of this node, which other nodes may change at any time. Clones share them.
#[derive(Clone, Debug)]
pub struct Keys {
    /// Holds `None` until the keys have been decrypted for the first time.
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
        if let Some(ring) = &*self.ring.borrow() {
            return Arc::clone(ring);
        }
        let mut keys = self.ring.clone();
        match timeout_at(self.deadline, keys.wait_for(Option::is_some)).await {
            Ok(Ok(ring)) => ring.clone().unwrap_or_default(),
            Ok(Err(_)) | Err(_) => Arc::default(),
        }
    }

    /// Just after startup, waits for the secret that SRS needs. A new cluster has to make it first.
    pub async fn await_path_secret(&self) {
        if Instant::now() >= self.deadline {
            return;
        }
        let mut keys = self.ring.clone();
        let arrival = keys.wait_for(|ring| ring.as_ref().is_some_and(|ring| ring.has_path_secret));
        // After the deadline, mail goes on without SRS, as it does without a signature.
        let _ = timeout_at(self.deadline, arrival).await;
    }
}

impl KeyRing {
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
