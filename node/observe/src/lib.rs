//! Everything that shows operators what a node does: the mail log and its search, traces, metrics,
//! and the HTTP endpoints for balancers and monitoring.

pub mod agent_check;
pub mod flow;
pub mod history;
pub mod http;
pub mod maillog;
pub mod metrics;
pub mod otlp;
pub mod search;
pub mod trace;
pub mod traffic;
