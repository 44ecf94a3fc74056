//! Soft state: what a node learns, keeps over a restart, and shares with the other nodes outside the
//! replicated logs. Also the loop for work that only one node of the cluster does.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

pub mod batv;
pub mod broadcast;
pub mod cache;
pub mod daily;
mod flow;
pub mod grace;
pub mod leader;
pub mod password_uses;
pub mod rate_file;
pub mod rates;
pub mod received;
pub mod refresh;
pub mod reputation;
pub mod tickets;
pub mod traffic;
pub(crate) mod traffic_hours;
mod worker;
