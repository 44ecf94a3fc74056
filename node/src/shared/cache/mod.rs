//! The state cache, which survives restarts: client reputations, dead hosts, callout results and
//! failed logins.
//!
//! All of it is in memory, and `store` has a copy on disk. Losing the copy costs some lookups and
//! delays, so nothing waits for it.

mod released;
mod store;

use std::{
    path::PathBuf,
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use ppsw_spool::env::Clock;
use tokio::{sync::oneshot, time::sleep};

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
///
/// One thread does all the work. The allocator keeps what a thread has freed for that thread, so a
/// pool of threads would in time keep room for one dump each.
#[derive(Clone)]
pub(crate) struct StateCache {
    jobs: mpsc::Sender<(Job, oneshot::Sender<()>)>,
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
        let (jobs, waiting) = mpsc::channel::<(Job, oneshot::Sender<()>)>();
        let work = move || {
            let (path, mut store) = (dir.display().to_string(), Store::new(dir));
            // Dropping the sender tells the caller that the job has ended.
            for (job, _ended) in waiting {
                let (what, done) = match job {
                    Job::Load => ("read", store.load(&parts, &*clock)),
                    Job::Save => ("save", store.save(&parts, &*clock)),
                };
                match done {
                    Ok(records) => tracing::debug!(records, "{what} the state cache"),
                    Err(error) => tracing::warn!(path, %error, "cannot {what} the state cache"),
                }
            }
        };
        if let Err(error) = thread::Builder::new().name("cache".to_owned()).spawn(work) {
            tracing::warn!(%error, "cannot start the thread of the state cache");
        }
        Self { jobs }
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
        let (ended, end) = oneshot::channel();
        if self.jobs.send((job, ended)).is_ok() {
            end.await.unwrap_or_default();
        }
    }
}
