//! The DNS: a resolver that asks recursive servers.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.

mod answers;
mod hosts_file;
pub mod name;
mod referrals;
mod resolv_conf;
mod resolver;
mod scoped;
mod search_list;
mod servers;
#[cfg(test)]
mod tests;
mod upstream;

pub use resolver::Resolver;
