//! Offline evaluation: what a node would do with an envelope, found without a cluster or a network.
//!
//! A [`Session`] drives the same transaction as a real session, and [`Simulator::run`] then asks
//! the real routers. [`Zone`] stands in for the DNS, [`Content`] for the checks of a message, and
//! [`Guesses`] for everything else. `ppswctl policy test` and `policy replay` use this, and so do
//! `route` and `session` with `--offline`.

pub mod cases;
mod comparison;
mod content;
mod expectation;
mod session;
mod simulator;
mod zone;

pub use comparison::{Comparison, Difference, changed_targets, rerouted_keys};
pub use content::Content;
pub use session::Session;
pub use simulator::{Client, Envelope, Fate, Recipient, SimulationResult, Simulator};
pub use zone::{ASSUMED_ADDRESS, Zone, assumed_mx, describe, is_discarded};

pub use crate::acl::guess::{Guesses, Unknown, Unknowns};

#[cfg(test)]
mod tests;

#[cfg(test)]
mod rule_slot_tests;
#[cfg(test)]
mod seeded_slot_tests;
