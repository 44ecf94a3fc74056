//! Runs futures off the async threads.

use std::{
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use tokio::sync::{Notify, Semaphore};

use super::run_in_turn;

/// Steps that run at once.
const STEPS_MAX: usize = 8;

/// Not the turns of [`super::run`]: a future that has been given one of those can use it only in its next step, so such futures
/// could wait for each other forever.
static STEPS: Semaphore = Semaphore::const_new(STEPS_MAX);

tokio::task_local! {
    /// Set within [`drive`].
    static DRIVEN: ();
}

/// Like [`super::run`], for work that both computes and waits. Each step runs on a blocking thread, and the waits occupy none.
pub async fn drive<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let mut work = Box::pin(DRIVEN.scope((), work));
    if DRIVEN.try_with(|()| ()).is_ok() {
        return work.await;
    }
    let woken = Arc::new(Woken(Notify::new()));
    loop {
        let waker = Waker::from(Arc::clone(&woken));
        let step = move || match work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => Ok(result),
            Poll::Pending => Err(work),
        };
        match run_in_turn(&STEPS, step).await {
            Ok(result) => return result,
            Err(unfinished) => work = unfinished,
        }
        woken.0.notified().await;
    }
}

/// Tells [`drive`] that its future can go on.
struct Woken(Notify);

impl Wake for Woken {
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
        let (here, count) = (thread::current().id(), 4 * STEPS_MAX);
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
