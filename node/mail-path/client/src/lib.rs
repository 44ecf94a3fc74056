//! The SMTP client: connections to other servers, sessions that can be reused, and transactions.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.
//!
//! A `session` speaks SMTP or LMTP over a connection that a [`Connector`](connect::Connector) has
//! opened. A `transaction` sends one message to some recipients over it. The callers decide which
//! destination gets which message, and when to try again.

mod answer;
pub mod callout;
pub mod commands;
pub mod connect;
pub mod connections;
mod credentials;
pub mod dane;
pub mod diagnostic;
pub mod down;
pub mod envelope;
pub(crate) mod extensions;
pub mod hosts;
pub mod https;
pub(crate) mod identity;
mod key_exchange;
mod named;
pub mod open;
mod opportunistic;
pub mod pool;
pub mod race;
pub mod reply;
pub mod sandbox;
mod sasl;
pub mod secured;
pub mod session;
mod signature;
pub mod sts;
pub mod surplus;
pub mod tls;
pub mod tls_failure;
pub(crate) mod tls_fault;
pub mod tokens;
pub mod traits;
pub mod transaction;
pub(crate) mod utf8;
pub mod via;
pub mod waiters;
pub mod xforward;
