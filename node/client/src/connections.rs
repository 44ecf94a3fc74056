//! The number of connections that a node has, and may have, with one destination.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Counts the connections with one destination, idle or not: each of them holds a clone.
#[derive(Clone, Debug)]
pub struct ConnectionCounter {
    limit: Arc<AtomicUsize>,
}

impl Default for ConnectionCounter {
    fn default() -> Self {
        Self { limit: Arc::new(usize::MAX.into()) }
    }
}

impl ConnectionCounter {
    pub fn count(&self) -> usize {
        Arc::strong_count(&self.limit) - 1
    }

    pub fn set_limit(&self, most: usize) {
        self.limit.store(most, Ordering::Relaxed);
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.limit, &other.limit)
    }

    pub(super) fn are_too_many(&self) -> bool {
        self.count() > self.limit.load(Ordering::Relaxed)
    }
}
