//! The state cache, which survives restarts: client reputations, dead hosts, callout results and
//! failed logins.
//!
//! All of it is in memory, and `store` has a copy on disk. Losing the copy costs some lookups and
//! delays, so nothing waits for it.

mod released;
mod store;

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use ppsw_base::Clock;
use ppsw_sys::contain::SLED_THREADS;
use store::Store;
use tokio::{
    sync::{Mutex, oneshot},
    time::{sleep, timeout},
};

use super::worker::Worker;

/// How often the copy is updated. A crash loses what was learned since.
const SAVE_PERIOD: Duration = Duration::from_secs(300);

/// After this time, the node goes on without waiting for the disk or for sled.
const JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// A key and its value.
pub type Record = (Vec<u8>, Vec<u8>);

/// Soft state that the cache keeps across restarts.
pub trait Persistent: Send + Sync {
    /// Name of its records in the store, which never changes.
    fn name(&self) -> &'static str;
    /// Returns everything that is worth keeping. Keys must be unique, and the order is not kept.
    fn dump(&self, clock: &dyn Clock) -> Vec<Record>;
    /// Takes what [`Self::dump`] returned before a restart. Other versions may have written it, so
    /// unknown records are skipped.
    fn load(&self, records: Vec<Record>, clock: &dyn Clock);
}

/// All persistent soft state of a node, and its copy on disk.
#[derive(Clone)]
pub struct StateCache {
    worker: Worker,
    dir: PathBuf,
    store: Arc<Mutex<Store>>,
}

impl StateCache {
    pub fn new(dir: PathBuf, clock: Arc<dyn Clock>, parts: Vec<Arc<dyn Persistent>>) -> Self {
        let store = Arc::new(Mutex::new(Store::new(dir.clone(), clock, parts)));
        Self { worker: Worker::new(SLED_THREADS), dir, store }
    }

    /// Restores the state in memory from the copy on disk.
    pub async fn load(&self) {
        self.run_job("read", Store::load).await;
    }

    /// Updates the copy periodically. Never returns.
    pub async fn upkeep(&self) {
        loop {
            sleep(SAVE_PERIOD).await;
            self.save().await;
        }
    }

    /// Saves everything. A failure only means a colder cache after the next start.
    pub async fn save(&self) {
        self.run_job("save", Store::save).await;
    }

    /// Runs a job on the worker thread, and logs its result. `verb` names it in the log.
    async fn run_job(&self, verb: &str, job: fn(&mut Store) -> io::Result<()>) {
        let work = async {
            // Locking first keeps jobs from piling up behind one that hangs.
            let mut store = Arc::clone(&self.store).lock_owned().await;
            let (result_sender, result_receiver) = oneshot::channel();
            // Sending fails only if the caller has stopped waiting.
            self.worker.spawn(move || drop(result_sender.send(job(&mut store))));
            result_receiver.await.map_err(|_| io::Error::other("its thread is not running"))?
        };

        let path = self.dir.display();
        match timeout(JOB_TIMEOUT, work).await {
            Ok(Ok(())) => tracing::debug!("{verb} the state cache"),
            Ok(Err(error)) => tracing::warn!(%path, %error, "cannot {verb} the state cache"),
            Err(_) => tracing::warn!(%path, "cannot {verb} the state cache within {JOB_TIMEOUT:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use ppsw_base::SystemClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hanging_job_holds_up_neither_its_caller_nor_the_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let cache = StateCache::new(dir.path().to_owned(), Arc::new(SystemClock), Vec::new());
        let start = tokio::time::Instant::now();
        cache
            .run_job("read", |_| {
                loop {
                    std::thread::park()
                }
            })
            .await;
        cache.save().await;
        assert_eq!(start.elapsed(), 2 * JOB_TIMEOUT);
    }
}
