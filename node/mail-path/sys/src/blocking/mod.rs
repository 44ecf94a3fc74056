//! Runs long computations off the async threads, which also keep the Raft leases.

mod drive;

use std::{future::pending, num::NonZero, panic::resume_unwind, sync::LazyLock, thread};

use tokio::{sync::Semaphore, task::spawn_blocking};

pub use self::drive::drive;
use crate::contain::Scope;

/// Even on a small machine, a few slow computations must not make all others wait.
const PERMITS_MIN: usize = 8;

/// Limits the computations that run at once. More would only need more memory, and take the CPU
/// from the async threads.
static PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cores().max(PERMITS_MIN)));

/// Limits the brief computations that run at once. None is slow, so one for each core is enough.
static BRIEF_PERMITS: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(cores()));

fn cores() -> usize {
    thread::available_parallelism().map_or(1, NonZero::get)
}

/// Runs `work` on a blocking thread, as a part of the calling task: if it panics, that task panics,
/// and a crash or an endless loop is attributed to the task's message.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_with_permit(&PERMITS, work).await
}

/// Like [`run`], for work of a few milliseconds that must not wait behind long computations.
pub async fn run_brief<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    run_with_permit(&BRIEF_PERMITS, work).await
}

async fn run_with_permit<T: Send + 'static>(
    permits: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    // The permit moves into the closure, because the work goes on if the caller is cancelled.
    let permit = permits.acquire().await;
    run_at_once(move || {
        let _permit = permit;
        work()
    })
    .await
}

/// Like [`run`], for callers that have their own limit of computations.
pub async fn run_at_once<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let scope = Scope::current();
    let task = spawn_blocking(move || match scope {
        Some(scope) => scope.compute(work),
        None => work(),
    });
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => resume_unwind(panic),
        // The runtime is shutting down, and drops the calling task too.
        Err(Err(_)) => pending().await,
    }
}

/// Like [`run`], but does short work here, because the change of threads would cost more.
pub async fn run_if<T: Send + 'static>(
    is_long: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if is_long { Box::pin(run(work)).await } else { work() }
}
