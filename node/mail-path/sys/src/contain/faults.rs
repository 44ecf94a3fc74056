//! Deliberate bugs, with which tests show that bugs are contained. They exist only in builds with
//! debug assertions, and only if the environment variable `PPSW_BUGS` is set.
//!
//! An input then triggers a bug if it contains `bug-TASK-KIND`, such as `bug-delivery-overflow`.

use std::{hint::black_box, sync::LazyLock, time::Duration};

/// The limit for endless loops, so that tests need not wait for the real ones.
const CPU_LIMIT: Duration = Duration::from_secs(3);

/// Whether there are deliberate bugs. In a release build, this is a constant `false`.
pub(crate) fn active() -> bool {
    static WANTED: LazyLock<bool> = LazyLock::new(|| {
        let wanted = std::env::var_os("PPSW_BUGS").is_some();
        if wanted {
            tracing::error!("fault injection is enabled");
        }
        wanted
    });
    cfg!(debug_assertions) && *WANTED
}

/// Returns the watchdog's limit of CPU time, which is shorter while deliberate bugs are enabled.
pub(super) fn cpu_limit(normal_limit: Duration) -> Duration {
    if active() { CPU_LIMIT } else { normal_limit }
}

/// Returns the bug that `input` triggers in a kind of task.
pub fn bug(task: &str, input: &[u8]) -> Option<fn()> {
    if !active() {
        return None;
    }
    let bugs: [(&str, fn()); 3] =
        [("panic", panic), ("overflow", || _ = overflow(0)), ("loop", endless_loop)];
    let input = String::from_utf8_lossy(input);
    for (kind, bug) in bugs {
        if input.contains(&format!("bug-{task}-{kind}")) {
            return Some(bug);
        }
    }
    None
}

/// Runs the bug that `input` triggers in a kind of task, if there is one.
pub fn provoke(task: &str, input: &[u8]) {
    if let Some(bug) = bug(task, input) {
        bug();
    }
}

#[allow(clippy::panic, reason = "this is the bug")]
fn panic() {
    panic!("a bug on purpose");
}

/// Overflows the stack. `black_box` keeps the compiler from removing the recursion.
fn overflow(depth: u64) -> u64 {
    let frame = black_box([depth; 64]);
    if black_box(true) { overflow(depth + 1) + frame[0] } else { 0 }
}

fn endless_loop() {
    while black_box(true) {}
}
