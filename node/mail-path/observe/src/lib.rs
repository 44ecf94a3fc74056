//! The records of what a node does with mail: the mail log and its search, the message history, live
//! traces, and their export to OpenTelemetry.

pub mod history;
pub mod maillog;
pub mod otlp;
pub mod proxies;
pub mod search;
pub mod trace;
