//! Tests what operators and managers use: `ppswctl` and the web pages.

#![allow(clippy::disallowed_methods, reason = "tests use the machine as it is")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test fails by panicking"
)]

mod conditions;
mod console;
mod dns_check;
mod explain;
mod gitops;
mod grace;
mod log_stdout;
mod mail_log;
mod manager_pages;
mod members;
mod new_site;
mod operators;
mod owners;
mod people;
mod quarantine;
mod rehearsal;
mod replay;
mod site;
mod site_pages;
mod standing;
mod status_page;
mod top;
mod turnover;
mod user_pages;
mod user_scale;
mod verbs;
mod visitor;
mod watch;
