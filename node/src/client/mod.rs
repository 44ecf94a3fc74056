//! The SMTP client: connections to other servers, sessions that can be reused, and transactions.
//!
//! A `session` speaks SMTP or LMTP over a connection that a [`Connector`](connect::Connector) has
//! opened. A `transaction` sends one message to some recipients over it. The callers decide which
//! destination gets which message, and when to try again.

mod answer;
pub mod callout;
pub(crate) mod commands;
pub mod connect;
pub(crate) mod connections;
mod credentials;
pub(crate) mod dane;
pub(crate) mod diagnostic;
pub(crate) mod dot;
pub(crate) mod down;
pub(crate) mod envelope;
pub(crate) mod extensions;
pub(crate) mod hosts;
pub(crate) mod https;
pub(crate) mod identity;
mod key_exchange;
mod named;
pub(crate) mod open;
mod opportunistic;
pub(crate) mod pool;
pub(crate) mod race;
pub(crate) mod reply;
pub mod sandbox;
mod sasl;
pub(crate) mod secured;
pub(crate) mod session;
mod signature;
pub mod sts;
pub(crate) mod surplus;
pub(crate) mod tls;
pub(crate) mod tls_failure;
pub(crate) mod tls_fault;
pub(crate) mod tokens;
pub mod traits;
pub(crate) mod transaction;
pub(crate) mod utf8;
pub(crate) mod via;
pub(crate) mod xforward;
