//! Runs the log's writer as an async task instead of a thread, so that a simulation controls its
//! timing.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{
    LogError,
    space::SpareMaker,
    writer::{Work, Writer},
};
use crate::limits::{LOG_CONFIRM_AFTER, LOG_FULL_RETRY_MIN, SPACE_POLL};

/// Writer of a log that was opened with [`super::Log::open_driven`].
pub struct Driver {
    writer: Writer,
    spare: SpareMaker,
}

impl Driver {
    pub(super) fn new(writer: Writer, spare: SpareMaker) -> Self {
        Self { writer, spare }
    }

    /// Writes queued records until the last handle is dropped and the queue is empty, or until the
    /// disk fails. Before each flush it sleeps for the time that `latency` returns; records that
    /// arrive meanwhile join the flush.
    pub async fn run(mut self, mut latency: impl FnMut() -> Duration) {
        self.writer.report();
        loop {
            let is_idle = !self.wait_for_work().await;
            if !is_idle {
                sleep(latency()).await;
            }

            self.spare.maintain();
            let needed = self.writer.needed();
            let work = {
                let mut state = self.writer.shared.lock();
                self.writer.take(&mut state, needed > self.writer.released)
            };
            let work = match work {
                Some(work) => work,
                None if is_idle => Work::Confirm,
                None => continue,
            };

            let ready = match work {
                Work::Rotate(_) => self.wait_for_file().await,
                _ => Ok(()),
            };
            match ready.and_then(|()| self.writer.perform(work, needed)) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => return self.writer.fail(&error),
            }
        }
    }

    /// Waits until there is a file for the next segment. The writer thread does the same on a full
    /// disk.
    async fn wait_for_file(&mut self) -> Result<(), LogError> {
        loop {
            self.spare.maintain();
            self.writer.release_early()?;
            if self.writer.shared.has_file() || self.writer.shared.lock().closed {
                return Ok(());
            }
            sleep(LOG_FULL_RETRY_MIN).await;
        }
    }

    /// Waits for work. Returns false if none came for `LOG_CONFIRM_AFTER`, so that the last flush
    /// is due for its confirmation.
    async fn wait_for_work(&mut self) -> bool {
        let confirm = self.writer.wants_confirmation();
        loop {
            let release = self.writer.needed() > self.writer.released;
            {
                let state = self.writer.shared.lock();
                if !state.queue.is_empty() || state.closed || state.failed.is_some() || release {
                    return true;
                }
            }
            let woken = self.writer.shared.driven.notified();
            if confirm {
                if timeout(LOG_CONFIRM_AFTER, woken).await.is_err() {
                    return false;
                }
            } else if timeout(SPACE_POLL, woken).await.is_err() {
                // The next measurement of free space is due.
                self.spare.maintain();
            }
        }
    }
}
