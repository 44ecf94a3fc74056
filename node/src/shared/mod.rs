//! Soft state: what a node learns, keeps over a restart, and shares with the other nodes outside the
//! replicated logs. Also the loop for work that only one node of the cluster does.

pub(crate) mod batv;
pub(crate) mod broadcast;
pub(crate) mod cache;
pub(crate) mod daily;
pub(crate) mod grace;
pub(crate) mod leader;
pub(crate) mod password_uses;
pub(crate) mod rate_file;
pub(crate) mod rates;
pub(crate) mod received;
pub(crate) mod reputation;
pub(crate) mod tickets;
pub(crate) mod traffic;
pub(crate) mod traffic_hours;
mod worker;
