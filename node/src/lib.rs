//! `ppswd`: each node is SMTP server, policy engine, router and deliverer.
//!
//! The crates beside this one do that work (`docs/internals/architecture.md`). [`run`] starts and
//! stops them.

pub mod run;
pub mod runner;
pub mod salvage;
