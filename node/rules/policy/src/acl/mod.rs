//! ACLs decide which clients and addresses are accepted, stage by stage. They do not depend on
//! routes: a [`Verifier`](context::Verifier) tells them whether an address can be delivered.

pub(crate) mod access;
pub(crate) mod author;
pub(crate) mod barriers;
pub(crate) mod callout;
pub(crate) mod check;
pub(crate) mod condition;
pub(crate) mod connection;
pub(crate) mod content;
pub(crate) mod context;
pub(crate) mod cycles;
pub(crate) mod dead_ends;
pub(crate) mod decision;
mod dns_list;
pub(crate) mod evaluate;
pub(crate) mod explanation;
pub(crate) mod field_change;
pub(crate) mod filter;
pub(crate) mod guess;
pub(crate) mod observation;
mod rate_key;
pub(crate) mod reach;
pub(crate) mod relay;
pub(crate) mod repeated;
pub(crate) mod rule;
pub(crate) mod settings;
pub(crate) mod stage_check;
pub(crate) mod tolerance;
pub(crate) mod variables;
