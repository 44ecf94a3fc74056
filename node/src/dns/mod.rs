//! The DNS: a resolver that asks recursive servers.

mod answers;
mod hosts_file;
pub(crate) mod name;
mod resolver;
mod servers;
#[cfg(test)]
mod tests;

pub use resolver::{Resolver, system_servers};
