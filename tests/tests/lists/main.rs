//! Tests mailing lists: the built-in ones, and external list managers.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod builtin;
mod edits;
mod expansion;
mod external;
