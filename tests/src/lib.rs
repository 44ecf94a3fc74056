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

pub mod bench;
pub mod browser;
pub mod campus;
pub mod cluster;
pub mod corpus;
pub mod dialogue;
pub mod dkim;
pub mod filters;
pub mod golden;
pub mod hops;
pub mod imap;
pub mod ledger;
pub mod load;
pub mod manual;
pub mod milter;
pub mod postfix;
pub mod preload;
pub mod process;
pub mod report;
pub mod shim;
pub mod sink;
pub mod stores;
pub mod tmpfs;
pub mod web;

use std::time::{Duration, Instant};

pub use ppsw_kit as client;

/// Calls `question` until it returns `Some`. Panics with `what` after `max_wait`.
pub fn wait_for<T>(what: &str, max_wait: Duration, mut question: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(answer) = question() {
            return answer;
        }
        assert!(start.elapsed() < max_wait, "after {max_wait:?} still waiting for {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
