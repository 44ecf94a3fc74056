//! Decides when messages and their transactions start. docs/internals/scheduler.md explains it.
//!
//! `dispatch` borrows due messages from the spool, and the `scheduler` knows the state of each. An
//! attempt runs under a `claim`, and asks `destinations` for a slot for each transaction. `wakeups`
//! ends the waits. `reasons` and `rerouted` find the addresses that an order or a change concerns.

pub(crate) mod claim;
pub(crate) mod destinations;
pub(crate) mod dispatch;
mod inherited;
pub(crate) mod reasons;
pub(crate) mod rerouted;
pub(crate) mod scheduler;
pub(crate) mod wakeups;
