//! Updates tables from web servers ([`domains`]) and from commands such as `ldapsearch` ([`commands`]).
//!
//! As a service, it must not know set-up or the demo.

pub mod commands;
pub mod domains;
