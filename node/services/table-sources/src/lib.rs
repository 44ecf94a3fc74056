//! Updates tables from web servers ([`domains`]) and from commands such as `ldapsearch` ([`commands`]).

pub mod commands;
pub mod domains;
