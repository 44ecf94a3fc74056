//! Everything that shows operators what a node does: the mail log and its search, traces, metrics,
//! and the HTTP endpoints for balancers and monitoring.

pub mod agent_check;
pub(crate) mod flow;
pub(crate) mod history;
pub mod http;
pub mod maillog;
pub(crate) mod metrics;
pub mod otlp;
pub(crate) mod search;
pub mod trace;
pub(crate) mod traffic;
