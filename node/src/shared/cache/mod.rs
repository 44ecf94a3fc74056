//! The state cache, which survives restarts: client reputations, dead hosts, callout results and
//! failed logins.
//!
//! All of it is in memory, and `store` has a copy on disk. Losing the copy costs some lookups and
//! delays, so nothing waits for it.

mod released;
mod store;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use ppsw_control::sync::MutexExt as _;
use ppsw_spool::env::Clock;
use tokio::time::sleep;

use super::worker::Worker;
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
    worker: Worker,
    work: Arc<dyn Fn(Job) + Send + Sync>,
}

#[derive(Clone, Copy)]
enum Job {
    Load,
    Save,
}

impl StateCache {
    pub(crate) fn new(
        dir: PathBuf,
        clock: Arc<dyn Clock>,
        parts: Vec<Arc<dyn Persistent>>,
    ) -> Self {
        let (path, store) = (dir.display().to_string(), Mutex::new(Store::new(dir)));
        let work = move |job| {
            let (what, done) = match job {
                Job::Load => ("read", store.locked().load(&parts, &*clock)),
                Job::Save => ("save", store.locked().save(&parts, &*clock)),
            };
            match done {
                Ok(records) => tracing::debug!(records, "{what} the state cache"),
                Err(error) => tracing::warn!(path, %error, "cannot {what} the state cache"),
            }
        };
        Self { worker: Worker::new("cache"), work: Arc::new(work) }
    }

    /// Reads the copy.
    pub(crate) async fn load(&self) {
        self.run(Job::Load).await;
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
        self.run(Job::Save).await;
    }

    async fn run(&self, job: Job) {
        let work = Arc::clone(&self.work);
        self.worker.run(move || work(job)).await;
    }
}
