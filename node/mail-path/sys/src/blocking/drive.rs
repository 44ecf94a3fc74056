//! Runs futures off the async threads.

use std::{
    ops::ControlFlow,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use tokio::sync::{Notify, Semaphore};

use super::run_with_permit;

/// How many futures may be polled at once.
const CONCURRENT_POLLS_MAX: usize = 8;

/// The permits for polling. They are separate from those of [`super::run`], because a driven future
/// that is granted one of those can use it only when it is polled again. With one semaphore, such
/// futures could wait for each other forever.
static POLL_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_POLLS_MAX);

tokio::task_local! {
    /// Set within [`drive`].
    static DRIVEN: ();
}

/// Like [`super::run`], for work that both computes and waits. The future is polled on a blocking
/// thread, but occupies none while it waits.
pub async fn drive<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let mut work = Box::pin(DRIVEN.scope((), work));
    if DRIVEN.try_with(|()| ()).is_ok() {
        // The caller is already being polled on a blocking thread.
        return work.await;
    }

    let wake_signal = Arc::new(WakeSignal(Notify::new()));
    loop {
        let waker = Waker::from(Arc::clone(&wake_signal));
        match run_with_permit(&POLL_PERMITS, move || poll_once(work, &waker)).await {
            ControlFlow::Break(result) => return result,
            ControlFlow::Continue(unfinished) => work = unfinished,
        }
        wake_signal.0.notified().await;
    }
}

/// Polls a future, and hands it back if it has not finished.
fn poll_once<F: Future>(
    mut work: Pin<Box<F>>,
    waker: &Waker,
) -> ControlFlow<F::Output, Pin<Box<F>>> {
    match work.as_mut().poll(&mut Context::from_waker(waker)) {
        Poll::Ready(result) => ControlFlow::Break(result),
        Poll::Pending => ControlFlow::Continue(work),
    }
}

/// Tells [`drive`] that its future can go on.
struct WakeSignal(Notify);

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::{thread, time::Duration};

    use futures::future::join_all;
    use tokio::{sync::Barrier, time::sleep};

    use super::{super::run, *};

    #[tokio::test]
    async fn driven_futures_compute_elsewhere_and_wait_without_a_turn() {
        let (here, count) = (thread::current().id(), 4 * CONCURRENT_POLLS_MAX);
        let all_wait = Arc::new(Barrier::new(count));
        let one = |_| {
            let all_wait = Arc::clone(&all_wait);
            drive(async move {
                let first = thread::current().id();
                all_wait.wait().await;
                drive(sleep(Duration::from_millis(1))).await;
                [first, run(|| thread::current().id()).await, thread::current().id()]
            })
        };
        let threads = join_all((0..count).map(one)).await;
        assert!(threads.iter().flatten().all(|thread| *thread != here));
    }
}
