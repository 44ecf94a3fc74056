//! Delivery: takes due messages from the partitions that this node leads, routes and transmits
//! them, and records what happened.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.
//!
//! The folders follow a message. `scheduling` decides when it is tried. The `attempt` routes it,
//! sends its `content` through one of the `transports`, and writes the `reports` that the results
//! require. `operations` applies the commands of operators. The traits in [`traits`] describe
//! everything that delivery needs of the rest of the node.
//!
//! Promises:
//! - A message is in one attempt at a time, and an address in one of its rounds. A round is a set
//!   of addresses that are routed and sent together.
//! - Nothing is sent without the partition's lease. Directly before the final dot, the client
//!   checks again that the lease holds and that the recipients are still open.
//! - An address is not touched again before its result is recorded.

pub mod applications;
pub mod attempt;
pub mod content;
mod context;
mod deliverer;
mod fresh_routes;
mod host_cache;
pub mod operations;
pub mod reports;
mod scheduling;
pub mod spf_of_sender;
pub mod suspects;
#[cfg(test)]
mod tests;
pub mod traits;
pub(crate) mod transports;

pub use attempt::progress::totals;
pub use context::{ActiveRulesSource, ConfirmedClock, DeliveryDeps, Programs};
pub use deliverer::Deliverer;
pub(crate) use operations::actions::into_result;
pub use reports::tls::TlsSessions;
pub use scheduling::destinations::RateSharing;
pub use traits::ConfiguredRouter;
