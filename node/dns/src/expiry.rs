//! Tells a caller until when the DNS answers that it has used are valid, so that it can keep what it made of them.

use std::{cell::Cell, time::Instant};

tokio::task_local! {
    /// The lookups are far below their caller, in routers that know nothing of time.
    static EARLIEST: Cell<Instant>;
}

/// Runs `work`, and also returns when the first of its DNS answers expires, or `latest` if that is sooner.
pub async fn with_expiry<T>(latest: Instant, work: impl Future<Output = T>) -> (T, Instant) {
    let observed = async { (work.await, EARLIEST.with(Cell::get)) };
    EARLIEST.scope(Cell::new(latest), observed).await
}

/// Notes that the current task uses an answer that expires at this time.
pub(super) fn note(expiry: Instant) {
    // Most tasks keep nothing, and so do not ask.
    let _ = EARLIEST.try_with(|earliest| earliest.set(earliest.get().min(expiry)));
}
