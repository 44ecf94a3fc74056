//! Limits the damage of bugs that we have not found yet: they may delay one message, but must not
//! stop the cluster (docs/internals/containment.md).
//!
//! * `scope` runs sessions, attempts and web requests so that a panic ends only one of them.
//! * `watchdog` turns an endless loop in such a task into a crash.
//! * `journal` leaves a record of the messages that a crash interrupts.
//! * `faults` has deliberate bugs for tests.

pub mod faults;
pub mod journal;
mod scope;
mod watchdog;

pub use scope::{Panicked, SLED_THREADS, Scope, Task, handle_panics, inherit};
pub use watchdog::start as start_watchdog;
