//! Tests that a cluster keeps its mail and its configuration through faults and changes.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod backlog;
mod backup;
mod build_info;
mod certificates;
mod clocks;
mod cost;
mod credentials;
mod damage;
mod demo;
mod dev;
mod disk;
mod drain;
mod failures;
mod fencing;
mod journal;
mod leaving;
mod membership;
mod quorum;
mod recipes;
mod recovery;
mod reload;
mod rolling;
mod salvage;
mod sites;
mod table_sources;
mod token_file;
mod unknown;
mod upgrade;
mod versions;
