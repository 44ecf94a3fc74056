//! `ppswd`: each node is SMTP server, policy engine, router and deliverer.
//!
//! * [`smtp`] accepts mail. `ppsw-policy` decides whether to accept it, and where it goes.
//! * [`dmarc`] checks who has sent a message: SPF, DKIM and DMARC.
//! * [`deliver`] sends it there with the SMTP client in [`client`].
//! * [`callout`] asks other hosts whether they accept an address.
//! * `ppsw-mail` creates the headers and bounces that we write ourselves.
//! * [`maillog`] records what happens, and [`trace`] shows SMTP sessions live. `search` finds messages
//!   in the mail log, and in what `history` has recorded about those of other nodes.
//! * [`otlp`] sends metrics and traces to a collector of OpenTelemetry.
//! * `rates` shares rate limits with the other nodes, and `clients` what clients have done.
//! * `broadcast` keeps soft state, such as that of `clients` and `tagged`, in step on all nodes.
//! * `recheck` asks filters again that were not available when a message arrived.
//! * `expiry` returns mail that has been held for too long.
//! * [`contain`] keeps a bug that one message triggers from harming others.
//! * `learned` keeps what the node has learned over a restart.
//! * [`domains`] fetches and checks the aliases of managed domains.
//! * [`run`] starts all of them, and [`salvage`] saves the mail of nodes that never start again.

pub mod agent_check;
mod blocking;
mod broadcast;
pub mod callout;
pub mod client;
mod clients;
pub mod config;
pub mod contain;
pub mod deliver;
pub mod dev;
pub mod dkim;
pub mod dmarc;
pub mod dns;
pub mod domains;
mod expiry;
pub mod explain;
pub mod explode;
pub mod files;
mod history;
pub mod http;
mod learned;
pub mod limits;
mod lists;
pub mod load;
pub mod maillog;
mod metrics;
pub mod net;
pub mod otlp;
mod own_mail;
mod provenance;
mod rates;
mod recheck;
pub mod run;
pub mod salvage;
mod search;
mod secrets;
pub mod sendmail;
pub mod service;
pub mod smtp;
pub mod sts;
mod table_sources;
mod tagged;
mod tls;
pub mod tls_reports;
pub mod trace;
mod via;
mod web;
