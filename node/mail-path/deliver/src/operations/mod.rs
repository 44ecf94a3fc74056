//! Changes to queued mail that no attempt makes: by operators, by their standing rules, and by
//! content filters.

pub(crate) mod actions;
pub(crate) mod commands;
mod error;
pub mod hold_expiry;
pub mod recheck;
pub(crate) mod release;
mod requests;
pub(crate) mod standing_rules;
