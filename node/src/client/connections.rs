//! The number of connections that a node has, and may have, with one destination.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// Counts the connections with one destination, idle or not: each of them holds a clone.
#[derive(Clone, Debug)]
pub(crate) struct Connections {
    allowed: Arc<AtomicUsize>,
}

impl Default for Connections {
    fn default() -> Self {
        Self { allowed: Arc::new(usize::MAX.into()) }
    }
}

impl Connections {
    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.allowed) - 1
    }

    pub(crate) fn allow(&self, most: usize) {
        self.allowed.store(most, Ordering::Relaxed);
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.allowed, &other.allowed)
    }

    pub(super) fn are_too_many(&self) -> bool {
        self.count() > self.allowed.load(Ordering::Relaxed)
    }
}
