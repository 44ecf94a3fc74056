//! The grace period after a push, as sessions and deliveries see it.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use ppsw_base::{Clock as _, MutexExt as _, SystemClock};
use ppsw_control::Suspension;
use ppsw_policy::Configuration;

/// A time in which the failures that a push has caused are temporary.
#[derive(Debug)]
pub struct Grace {
    pub(crate) suspension: Suspension,
    /// The configuration before the push. `None`: this node does not have it.
    pub(crate) baseline: Option<Arc<Configuration>>,
    has_deferred: AtomicBool,
}

impl Grace {
    pub(crate) fn note_deferral(&self) {
        self.has_deferred.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_deferred(&self) -> bool {
        self.has_deferred.load(Ordering::Relaxed)
    }
}

/// The grace period of this node. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct CurrentGrace(Arc<Mutex<Option<Arc<Grace>>>>);

impl CurrentGrace {
    pub(crate) fn begin(&self, suspension: Suspension, baseline: Option<Arc<Configuration>>) {
        let grace = Grace { suspension, baseline, has_deferred: AtomicBool::new(false) };
        self.replace(Some(Arc::new(grace)));
    }

    pub(crate) fn end(&self) {
        self.replace(None);
    }

    pub(crate) fn get(&self) -> Option<Arc<Grace>> {
        let grace = self.0.locked().clone();
        grace.filter(|grace| SystemClock.now() < grace.suspension.until)
    }

    fn replace(&self, grace: Option<Arc<Grace>>) {
        let old = std::mem::replace(&mut *self.0.locked(), grace);
        // Outside the lock, because freeing large tables takes a while.
        drop(old);
    }
}
