//! The state cache, which survives restarts: client reputations, dead hosts, callout results and
//! failed logins.
//!
//! All of it is in memory, and `store` has a copy on disk. Losing the copy costs some lookups and
//! delays, so nothing waits for it.

mod store;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use ppsw_spool::env::Clock;
use tokio::{task::spawn_blocking, time::sleep};

use store::Store;

/// How often the copy is updated. A crash loses what was learned since.
const SAVE_PERIOD: Duration = Duration::from_secs(300);

/// A key and its value.
pub(crate) type Record = (Vec<u8>, Vec<u8>);

/// Soft state that the cache keeps across restarts.
pub(crate) trait Persistent: Send + Sync {
    /// Name of its records in the store, which never changes.
    fn name(&self) -> &'static str;
    /// Returns everything that is worth keeping.
    fn dump(&self, clock: &dyn Clock) -> Vec<Record>;
    /// Takes what [`Self::dump`] returned before a restart. Other versions may have written it, so
    /// unknown records are skipped.
    fn load(&self, records: Vec<Record>, clock: &dyn Clock);
}

/// All persistent soft state of a node, and its copy on disk.
#[derive(Clone)]
pub(crate) struct StateCache {
    parts: Arc<[Arc<dyn Persistent>]>,
    store: Arc<Store>,
    clock: Arc<dyn Clock>,
}

impl StateCache {
    pub(crate) fn new(
        dir: PathBuf,
        clock: Arc<dyn Clock>,
        parts: Vec<Arc<dyn Persistent>>,
    ) -> Self {
        Self { parts: parts.into(), store: Arc::new(Store::new(dir)), clock }
    }

    /// Reads the copy.
    pub(crate) async fn load(&self) {
        let Self { parts, store, clock } = self.clone();
        let read = spawn_blocking(move || store.load(&parts, &*clock)).await;
        self.report("read", read.map_err(io::Error::other).flatten());
    }

    /// Updates the copy periodically. Never returns.
    pub(crate) async fn upkeep(&self) {
        loop {
            sleep(SAVE_PERIOD).await;
            self.save().await;
        }
    }

    /// Saves everything. A failure only means a colder cache after the next start.
    pub(crate) async fn save(&self) {
        let Self { parts, store, clock } = self.clone();
        let saved = spawn_blocking(move || store.save(&parts, &*clock)).await;
        self.report("save", saved.map_err(io::Error::other).flatten());
    }

    fn report(&self, what: &str, done: io::Result<usize>) {
        let path = self.store.dir().display();
        match done {
            Ok(records) => tracing::debug!(records, "{what} the state cache"),
            Err(error) => tracing::warn!(%path, %error, "cannot {what} the state cache"),
        }
    }
}
