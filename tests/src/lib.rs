//! Shared code of the tests with real processes: a cluster of release binaries, an SMTP client, and
//! real peers from Debian.
//!
//! Nothing here uses the crates of `ppswd`, so tests see only programs, files and wire protocols.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test harness fails by panicking"
)]

pub mod applications;
pub mod bench;
pub mod browser;
pub mod callgrind;
pub mod campus;
pub mod cluster;
pub mod corpus;
pub mod dialogue;
pub mod dkim;
pub mod envelopes;
pub mod filters;
pub mod folders;
pub mod golden;
pub mod hops;
pub mod imap;
pub mod leap;
pub mod ledger;
pub mod load;
pub mod manual;
pub mod milter;
pub mod postfix;
pub mod preload;
pub mod process;
pub mod recipes;
pub mod report;
pub mod shim;
pub mod sink;
pub mod stores;
pub mod tmpfs;
pub mod web;

use std::time::{Duration, Instant};

pub use ppsw_smtp_kit::{self as client, patient};

/// Limits of the pause between two questions.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Calls `question` until it returns `Some`. Gives up after `max_wait` times `PPSW_PATIENCE`.
///
/// During a long wait, an expensive question is asked less often, because it takes the processor
/// from the work that the test waits for.
pub fn poll<T>(max_wait: Duration, question: impl FnMut() -> Option<T>) -> Option<T> {
    poll_with_pauses(max_wait, PAUSE_MAX, question)
}

/// Like [`poll`], but panics with `what` when it gives up.
#[track_caller]
pub fn wait_for<T>(what: &str, max_wait: Duration, question: impl FnMut() -> Option<T>) -> T {
    in_time(what, max_wait, poll(max_wait, question))
}

/// Like [`wait_for`], with short pauses only: for measurements, and for states that pass quickly.
#[track_caller]
pub fn watch_for<T>(what: &str, max_wait: Duration, question: impl FnMut() -> Option<T>) -> T {
    in_time(what, max_wait, poll_with_pauses(max_wait, PAUSE_MIN, question))
}

fn poll_with_pauses<T>(
    max_wait: Duration,
    pause_max: Duration,
    mut question: impl FnMut() -> Option<T>,
) -> Option<T> {
    let start = Instant::now();
    loop {
        let asked = Instant::now();
        let answer = question();
        if answer.is_some() || asked - start >= patient(max_wait) {
            return answer;
        }
        let pause = (asked.elapsed() * 10).min(start.elapsed() / 4);
        std::thread::sleep(pause.clamp(PAUSE_MIN, pause_max));
    }
}

#[track_caller]
fn in_time<T>(what: &str, max_wait: Duration, answer: Option<T>) -> T {
    let Some(answer) = answer else {
        panic!("after {:?} still waiting for {what}", patient(max_wait));
    };
    answer
}

/// Returns the position of a text in a large file. Unlike a loop over the bytes or `memmem`, which
/// are compiled into their caller, `memchr` is fast in an unoptimised test.
pub fn find(bytes: &[u8], text: &str) -> Option<usize> {
    let text = text.as_bytes();
    memchr::memchr_iter(text[0], bytes).find(|at| bytes[*at..].starts_with(text))
}
