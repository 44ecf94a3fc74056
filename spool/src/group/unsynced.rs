//! Tracks how long the entries of a group have been waiting for the disk.
//!
//! openraft answers a heartbeat even if the disk hangs. Leaders take an answer to mean that the
//! follower works, so a follower with overdue entries must not give one.

use std::{collections::VecDeque, sync::Mutex, time::Duration};

use ppsw_base::MutexExt as _;
use tokio::time::Instant;

/// The start time of each append that is not durable yet. The log finishes them in order.
#[derive(Debug, Default)]
pub(super) struct Unsynced(Mutex<VecDeque<Instant>>);

impl Unsynced {
    /// Records that an append starts now.
    pub(super) fn begin(&self) {
        self.0.locked().push_back(Instant::now());
    }

    /// Records that the oldest append has finished.
    pub(super) fn end(&self) {
        self.0.locked().pop_front();
    }

    /// How long the oldest append has waited.
    pub(super) fn age(&self) -> Duration {
        self.0.locked().front().map_or(Duration::ZERO, Instant::elapsed)
    }
}
