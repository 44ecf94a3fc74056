//! Cancels the calls into a replica before the replica itself stops. openraft would log an error
//! for each call that reaches it after its shutdown, or that it leaves unanswered.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use tokio::sync::Notify;

/// Signals that a replica is stopping. Clones share the signal.
#[derive(Clone, Default)]
pub(super) struct Stopping {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    has_begun: AtomicBool,
    waiters: Notify,
}

impl Stopping {
    pub(super) fn begin(&self) {
        self.inner.has_begun.store(true, Ordering::SeqCst);
        self.inner.waiters.notify_waiters();
    }

    pub(super) fn has_begun(&self) -> bool {
        self.inner.has_begun.load(Ordering::SeqCst)
    }

    /// Waits until the stop begins.
    pub(super) async fn begun(self) {
        // The future is created before the check, so that it cannot miss the notification.
        let notified = self.inner.waiters.notified();
        if !self.has_begun() {
            notified.await;
        }
    }

    /// Runs a call into openraft. Returns `None` if the replica stops first, in which case the call
    /// may or may not have taken effect.
    pub(super) async fn unless<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.clone().begun() => None,
            answer = call => Some(answer),
        }
    }
}
