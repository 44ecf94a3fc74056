//! Tests how mail gets in: SMTP, the policy, authentication, signing and content filters.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod abuse;
mod balancer;
mod bare;
mod clauses;
mod client_names;
mod corpus;
mod delegation;
mod dialogues;
mod dkim_peer;
mod dmarc;
mod filters;
mod garbage;
mod history;
mod milters;
mod one_address;
mod peers;
mod reputation;
mod resets;
mod satellite;
mod senders;
mod sendmail;
mod sendmail_peer;
mod sendmail_runner;
mod service_address;
mod signing;
mod submitters;
mod trust;
