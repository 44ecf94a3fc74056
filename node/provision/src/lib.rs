//! The sources of tables besides an operator's push: web servers of managed domains, commands such
//! as `ldapsearch`, and the web pages for managers.

pub mod certificates;
mod command;
pub mod dns;
pub mod domains;
pub mod table_sources;
pub mod web;
