//! Sender authentication in both directions: `verify` checks incoming mail, and `sign` signs and seals
//! outgoing mail with the keys of the cluster.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

pub mod alignment;
pub mod provenance;
pub mod sign;
pub mod verify;
