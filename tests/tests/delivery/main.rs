//! Tests how mail gets out: routing, TLS, next hops, return paths and notifications.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod applications;
mod bounces;
mod comparison;
mod crashes;
mod dane;
mod dmarc_reports;
mod dns_faults;
mod dsn;
mod from_exim;
mod from_postfix;
mod https_domains;
mod labels;
mod next_hops;
mod pacing;
mod relay;
mod reputation;
mod restarts;
mod return_paths;
mod routes;
mod secrets;
mod short_names;
mod soft_bounce;
mod sts;
mod tables;
