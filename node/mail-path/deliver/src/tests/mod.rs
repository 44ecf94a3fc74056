//! Delivery against scripted servers on loopback and a queue in memory.

mod bad_day;
mod client;
mod contain;
mod detours;
mod dialogue;
pub(crate) mod fake;
mod families;
mod hints;
mod leaders;
#[allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
mod lists;
mod members;
mod model;
mod operate;
mod patience;
mod queue;
mod reports;
mod slow;
mod spans;
mod standing;
mod timeouts;
mod tls;
mod trace;
mod troubles;
mod utf8;
mod verdict;
mod waits;
mod world;
