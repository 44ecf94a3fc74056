//! The sources of tables besides an operator's push: web servers of managed domains, commands such
//! as `ldapsearch`, and the web pages for managers.

pub(crate) mod certificates;
mod command;
pub(crate) mod dns;
pub mod domains;
pub(crate) mod table_sources;
pub(crate) mod web;
