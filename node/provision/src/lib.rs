//! Provides a node with what it needs besides the pushed policy.
//!
//! [`certificates`] orders and activates TLS certificates, and [`dns`] checks the site's DNS
//! records. The other modules update tables: from web servers ([`domains`]), from commands such as
//! `ldapsearch` ([`table_sources`]), and through the pages for managers ([`web`]).

pub mod certificates;
mod command;
pub mod dns;
pub mod domains;
pub mod table_sources;
pub mod web;
