//! The number of connections that a node has, and may have, with one destination.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Counts the connections with one destination, idle or not: each of them holds a clone.
#[derive(Clone, Debug)]
pub struct ConnectionCounter {
    /// The value is the limit, while the reference count of the `Arc` counts the connections.
    limit: Arc<AtomicUsize>,
}

impl Default for ConnectionCounter {
    fn default() -> Self {
        Self { limit: Arc::new(usize::MAX.into()) }
    }
}

impl ConnectionCounter {
    /// Returns the number of connections. The destination's queue holds the original counter, which
    /// is not a connection and is subtracted.
    pub fn count(&self) -> usize {
        Arc::strong_count(&self.limit) - 1
    }

    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    pub fn set_limit(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Whether both are clones of the same counter.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.limit, &other.limit)
    }

    pub(super) fn is_over_limit(&self) -> bool {
        self.count() > self.limit()
    }
}
