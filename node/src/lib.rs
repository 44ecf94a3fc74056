//! `ppswd`: each node is SMTP server, policy engine, router and deliverer.
//!
//! As part of a program, it must not know anything below `tests`.
//!
//! The crates beside this one do that work (`docs/internals/architecture.md`). [`run`] starts and
//! stops them.

pub mod run;
pub mod runner;
pub mod salvage;
