//! A thread for work that needs much memory for a moment.
//!
//! The allocator reserves freed memory for the thread that has freed it. On a pool, each thread
//! would therefore end up holding enough memory for the largest job.

use std::{sync::mpsc, thread};

use tokio::task::spawn_blocking;

type Job = Box<dyn FnOnce() + Send>;

/// A handle to a thread that runs jobs in order. The thread ends after the last clone is dropped.
#[derive(Clone)]
pub(super) struct Worker(mpsc::Sender<Job>);

impl Worker {
    pub(super) fn new(name: &str) -> Self {
        let (jobs, job_receiver) = mpsc::channel::<Job>();
        let builder = thread::Builder::new().name(name.to_owned());
        if let Err(error) = builder.spawn(move || run_jobs(job_receiver)) {
            tracing::warn!(name, %error, "cannot start a thread");
        }
        Self(jobs)
    }

    /// Queues a job for which no shutdown waits. It is dropped if the thread is not running.
    pub(super) fn spawn(&self, job: impl FnOnce() + Send + 'static) {
        drop(self.0.send(Box::new(job)));
    }

    /// Runs a job after those before it. Returns `None` if the thread is not running.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (result_sender, result_receiver) = mpsc::channel();
        // The caller may have stopped waiting.
        self.spawn(move || drop(result_sender.send(job())));
        // Waiting in a blocking task makes the runtime wait for the job when it shuts down.
        spawn_blocking(move || result_receiver.recv().ok()).await.ok()?
    }
}

fn run_jobs(jobs: mpsc::Receiver<Job>) {
    for job in jobs {
        job();
        // The allocator returns memory only during its calls, and this thread now sleeps.
        mimalloc::collect(true);
    }
}
