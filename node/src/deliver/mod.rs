//! Delivery: takes due messages from the partitions that this node leads, routes and transmits
//! them, and records what happened.
//!
//! [`Deliverer`] takes messages (`schedule`) and starts an `attempt` for each, which routes the
//! recipients and makes a `plan`. The plan has one `delivery` for each destination: it waits in the
//! destination's queue (`destinations`) and sends the message to one of the hosts (`transmit`, with
//! the SMTP client in `client`). `progress` runs the deliveries, `result` makes one outcome of their
//! answers, and `record` records it. If a delivery needs several transactions, `partial` records
//! what one of them has delivered before the next begins. `operate` applies the commands of
//! operators. A message whose turn has not come is left `waiting` without an attempt, until `calls` takes it up again.
//! The traits in [`traits`] describe everything that delivery needs of the rest of the
//! node.
//!
//! Promises:
//! - A message is in one attempt at a time.
//! - Nothing is sent without the partition's lease. Directly before the final dot, the client
//!   checks again that the lease holds and that the recipients are still open.
//! - A message is not touched again before its outcome is recorded.

mod attachment;
mod attempt;
mod calls;
mod changed;
mod claim;
mod contained;
mod context;
mod deliverer;
mod delivery;
pub(crate) mod derived;
mod destinations;
mod dispatch;
pub(crate) mod dmarc_reports;
mod grace;
mod journal;
mod learned;
mod lease;
mod list;
pub(crate) mod loops;
mod notifications;
mod operate;
pub(crate) mod own_mail;
mod partial;
mod pipe;
pub(crate) mod plan;
mod program;
mod progress;
mod read_reports;
pub(crate) mod recheck;
mod record;
mod release;
mod reports;
mod result;
mod scheduler;
mod signed;
mod spellings;
mod standing;
#[cfg(test)]
pub(crate) mod tests;
pub mod tls_reports;
pub mod traits;
pub(crate) mod transmit;
mod turns;
mod verbs;
mod waiting;
mod widened;

pub use context::{ActiveRulesSource, ConfirmedClock, DeliveryDeps, Programs};
pub use deliverer::Deliverer;
pub(crate) use destinations::Pacing;
pub(crate) use progress::totals;
pub use traits::ConfiguredRouter;
pub(crate) use verbs::done;
