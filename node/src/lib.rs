//! `ppswd`: each node is SMTP server, policy engine, router and deliverer.
//!
//! Each folder uses only those that come before it in this list:
//!
//! * [`sys`]: files, sockets, threads and limits.
//! * [`dns`]: the resolver.
//! * [`observe`]: the mail log, traces, metrics and the status page.
//! * `shared`: soft state that nodes share, such as reputations and rates.
//! * [`client`]: connections to other servers, by SMTP and HTTPS.
//! * [`auth`]: SPF, DKIM, DMARC and ARC.
//! * [`config`]: the settings in `ppswd.toml`.
//! * [`smtp`]: the server, which accepts mail if `ppsw-policy` agrees.
//! * [`deliver`]: routes queued mail, transmits it, and records the results.
//! * `lists`: the program for mailing lists.
//! * [`manage`]: managed domains, table sources and the web pages.
//! * [`run`]: starts and stops all of these.
//! * [`tools`]: `dev`, `salvage`, `sendmail` and `explode-list`.

pub mod auth;
pub mod client;
pub mod config;
pub mod deliver;
pub mod dns;
mod lists;
pub mod manage;
pub mod observe;
pub mod run;
mod shared;
pub mod smtp;
pub mod sys;
pub mod tools;
