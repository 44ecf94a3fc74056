//! Runs the log's writer as an async task instead of a thread, so that a simulation controls its
//! timing.
//!
//! Besides flushing records, the writer releases the segments before the oldest needed one, and
//! confirms the last flush of an idle log with an empty one. The driver also does the work of the
//! thread that prepares a spare file for the next segment.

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
    spare_maker: SpareMaker,
}

impl Driver {
    pub(super) fn new(writer: Writer, spare_maker: SpareMaker) -> Self {
        Self { writer, spare_maker }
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

            self.spare_maker.maintain();
            let oldest_needed = self.writer.needed();
            let work = {
                let mut state = self.writer.shared.lock();
                let has_segments_to_release = oldest_needed > self.writer.released;
                self.writer.take(&mut state, has_segments_to_release)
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
            // `perform` returns whether the writer should continue.
            match ready.and_then(|()| self.writer.perform(work, oldest_needed)) {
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
            self.spare_maker.maintain();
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
        let wants_confirmation = self.writer.wants_confirmation();
        loop {
            let has_segments_to_release = self.writer.needed() > self.writer.released;
            {
                let state = self.writer.shared.lock();
                if !state.queue.is_empty()
                    || state.closed
                    || state.failed.is_some()
                    || has_segments_to_release
                {
                    return true;
                }
            }
            let woken = self.writer.shared.driven.notified();
            if wants_confirmation {
                if timeout(LOG_CONFIRM_AFTER, woken).await.is_err() {
                    return false;
                }
            } else if timeout(SPACE_POLL, woken).await.is_err() {
                // The next measurement of free space is due.
                self.spare_maker.maintain();
            }
        }
    }
}
