//! The records of what a node does with mail: the mail log and its search, the message history, live
//! traces, and their export to OpenTelemetry.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

pub mod history;
pub mod maillog;
pub mod otlp;
pub mod proxies;
pub mod search;
pub mod trace;
