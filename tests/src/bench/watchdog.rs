//! Ends a benchmark that is stuck. `smtp-source`, `ppswctl` and the end of a process are waited for
//! without a time limit of their own, so one server that hangs would block a benchmark for ever.

use std::{
    sync::mpsc::{RecvTimeoutError, channel},
    time::Duration,
};

use rustix::process::Signal;

use crate::process::{family, signal};

/// Time limit for one step, such as a start or a run, beyond the time that it is meant to take.
pub const STEP_MAX: Duration = Duration::from_secs(15 * 60);

/// Does `work`. If that takes longer than `limit`, kills the processes that the main thread has
/// started, with their descendants, and ends the program with an error.
pub fn within<T>(limit: Duration, what: &str, work: impl FnOnce() -> T) -> T {
    std::thread::scope(|scope| {
        // A panic drops the sender, too.
        let (_working, ended) = channel::<()>();
        scope.spawn(move || {
            if ended.recv_timeout(limit) == Err(RecvTimeoutError::Timeout) {
                eprintln!("giving up: {what} has not ended after {limit:?}");
                for pid in &family(std::process::id())[1..] {
                    signal(*pid, Signal::KILL);
                }
                std::process::exit(1);
            }
        });
        work()
    })
}

/// Returns the time limit for a step that handles this many messages. Even an unoptimised build
/// needs less than 10 ms for each.
pub fn time_for(messages: usize) -> Duration {
    STEP_MAX + Duration::from_millis(10 * messages as u64)
}
