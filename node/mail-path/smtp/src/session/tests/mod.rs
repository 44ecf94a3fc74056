//! Sessions over pipes in memory, with fakes.

mod actions;
mod auth;
mod certificate;
mod choices;
mod client_name;
mod commands;
mod content;
mod dmarc_counts;
mod extensions;
mod limits;
mod loose;
mod offline;
mod own_clients;
mod rates;
mod settings;
mod statuses;
mod synchronisation;
mod trace;
mod users;
mod variables;
