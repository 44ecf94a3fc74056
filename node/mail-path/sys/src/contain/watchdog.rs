//! Ends the process if a contained task is in an endless loop. A thread cannot be stopped, but a
//! crash is attributed to a message.
//!
//! Only the CPU time that a thread uses for one step of work counts. It does not grow while the
//! process is stopped, waits for a disk, or waits for its turn on an overloaded machine.
//!
//! A *step* is one poll of a task, or one blocking computation. Each thread publishes the number of
//! its current step in an atomic. The watchdog samples these numbers, and adds up a thread's CPU
//! time for as long as its number stays the same.

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use ppsw_base::MutexExt as _;

use super::faults;
use crate::files;

/// CPU time for one poll of a task, which normally needs less than a millisecond. The other nodes
/// have taken over long before.
const POLL_CPU_MAX: Duration = Duration::from_secs(10);

/// CPU time for one computation on a blocking thread. The largest list post needs about 2 s.
const COMPUTATION_CPU_MAX: Duration = Duration::from_secs(60);

/// Pause between two samples of the threads.
const SAMPLE_PERIOD: Duration = Duration::from_millis(500);

/// The threads that have executed contained tasks.
static WATCHED: Mutex<Vec<WatchedThread>> = Mutex::new(Vec::new());

thread_local! {
    static CURRENT_STEP: Arc<AtomicU64> = register();
}

/// The kind of thread that executes a step of work. The values are the low bits of a step.
#[derive(Clone, Copy)]
pub(super) enum Thread {
    Async = 1,
    Blocking = 2,
}

/// The bits of a step that hold its [`Thread`], or 0 between steps. The others count the steps.
const THREAD_KIND_MASK: u64 = 3;

struct WatchedThread {
    /// The kernel's id of the thread.
    thread: i32,
    /// The number of the thread's current step, which is dropped when the thread ends.
    step: Weak<AtomicU64>,
    meter: Meter,
}

/// Measures the CPU time of the step that a thread is executing.
#[derive(Default)]
struct Meter {
    step: u64,
    /// CPU time of the thread at the last sample, if it was in this step.
    previous_cpu_total: Option<Duration>,
    used: Duration,
}

impl Meter {
    /// Returns the CPU time that the step has used, as far as it was seen.
    fn sample(&mut self, step: u64, cpu_time: impl FnOnce() -> Option<Duration>) -> Duration {
        if step != self.step || step & THREAD_KIND_MASK == 0 {
            *self = Self { step, ..Self::default() };
        } else if let Some(cpu_total) = cpu_time() {
            let increase = cpu_total.saturating_sub(self.previous_cpu_total.unwrap_or(cpu_total));
            // Some hypervisors charge the time of a suspension to the threads that were running.
            self.used += increase.min(2 * SAMPLE_PERIOD);
            self.previous_cpu_total = Some(cpu_total);
        }
        self.used
    }
}

/// Ends a step of work when it is dropped.
pub(super) struct Step {
    /// Steps can be nested, and only the outermost one counts.
    is_outermost: bool,
}

/// Begins a step of work on this thread.
pub(super) fn watch(thread: Thread) -> Step {
    CURRENT_STEP.with(|step| {
        // Only this thread writes the value.
        let before = step.load(Ordering::Relaxed);
        let is_outermost = before & THREAD_KIND_MASK == 0;
        if is_outermost {
            step.store(before + thread as u64, Ordering::Relaxed);
        }
        Step { is_outermost }
    })
}

impl Drop for Step {
    fn drop(&mut self) {
        if self.is_outermost {
            // This clears the kind and increments the count.
            CURRENT_STEP.with(|step| {
                step.store((step.load(Ordering::Relaxed) | THREAD_KIND_MASK) + 1, Ordering::Relaxed)
            });
        }
    }
}

/// Adds the calling thread to the watched ones, and returns the atomic for its steps.
fn register() -> Arc<AtomicU64> {
    let step = Arc::default();
    let thread = rustix::thread::gettid().as_raw_nonzero().get();
    let mut watched = watched();
    watched.retain(|thread| thread.step.strong_count() > 0);
    watched.push(WatchedThread { thread, step: Arc::downgrade(&step), meter: Meter::default() });
    step
}

fn watched() -> MutexGuard<'static, Vec<WatchedThread>> {
    WATCHED.locked()
}

/// Starts the thread that watches the others.
pub fn start() -> io::Result<()> {
    thread::Builder::new().name("watchdog".to_owned()).spawn(run)?;
    Ok(())
}

fn run() {
    loop {
        thread::sleep(SAMPLE_PERIOD);
        for thread in watched().iter_mut() {
            check(thread);
        }
    }
}

/// Samples one thread, and aborts the process if its step has used too much CPU time.
fn check(watched: &mut WatchedThread) {
    let Some(step) = watched.step.upgrade().map(|step| step.load(Ordering::Relaxed)) else {
        return;
    };
    let used = watched.meter.sample(step, || cpu_time(watched.thread));
    let limit = if step & THREAD_KIND_MASK == Thread::Async as u64 {
        POLL_CPU_MAX
    } else {
        COMPUTATION_CPU_MAX
    };
    if used >= faults::cpu_limit(limit) {
        tracing::error!(
            thread = watched.thread,
            "one step of a task has used {used:?} of CPU time, so it must be in an endless loop; \
             this is a bug in ppswd; exiting"
        );
        std::process::abort();
    }
}

/// Returns the user and system time of a thread (proc_pid_stat(5)).
fn cpu_time(thread: i32) -> Option<Duration> {
    /// Number of fields between the thread's name and `utime`, which `stime` follows.
    const FIELDS_BEFORE_UTIME: usize = 11;

    let stat = files::read_proc(&format!("self/task/{thread}/stat"))?;
    // The name of the thread may contain anything.
    let (_, fields) = stat.rsplit_once(") ")?;
    let times = fields.split(' ').skip(FIELDS_BEFORE_UTIME).take(2);
    let ticks: u64 = times.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<_>>()?;
    Some(Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cpu_time_of_one_step_counts() {
        let mut meter = Meter::default();
        let mut sample =
            |step, ms| meter.sample(step, || Some(Duration::from_millis(ms))).as_millis();
        assert_eq!([sample(1, 7_000), sample(1, 7_500), sample(1, 8_000)], [0, 0, 500]);
        // The process is stopped, or waits for its disk.
        assert_eq!([sample(1, 8_000), sample(1, 8_000)], [500, 500]);
        // The machine was suspended for an hour.
        assert_eq!(sample(1, 3_608_000), 1_500);
        // Many short steps, and work outside of steps.
        assert_eq!([sample(5, 3_609_000), sample(9, 3_610_000)], [0, 0]);
        assert_eq!(
            [sample(12, 3_611_000), sample(12, 3_612_000), sample(12, 3_613_000)],
            [0, 0, 0]
        );
    }
}
