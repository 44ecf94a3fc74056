//! Everything that shows operators what a node does: the mail log and its search, traces, metrics,
//! and the HTTP endpoints for balancers and monitoring.

pub mod agent_check;
pub mod history;
pub mod http;
pub mod maillog;
pub mod metrics;
pub mod otlp;
pub mod proxies;
pub mod readiness;
pub mod search;
pub mod trace;
pub mod traffic;

// The SMTP server records its results with these, and knows nothing else of the control plane.
pub use ppsw_control::flow::{FlowRecords, counts};
