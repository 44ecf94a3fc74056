//! Asks content filters about messages while they arrive: clamd, rspamd, spamd and milters.
//!
//! [`Filters`] knows the servers. [`Filters::begin`] starts a [`Scan`] for each filter, which gets
//! the message chunk by chunk and ends with a [`FilterResult`](ppsw_policy::FilterResult). A slow filter slows
//! down only the client whose message it checks.

mod chunks;
mod clamd;
mod connection;
mod failure;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod milter;
mod rspamd;
mod scan;
mod server;
mod spamd;
#[cfg(test)]
mod testing;

use std::{net::SocketAddr, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;

use ppsw_policy::{Filter, FilterResult};
pub use scan::{Filters, Scan};

use failure::Failure;

/// The facts that filters may know about a message besides its content.
#[derive(Clone, Debug)]
pub struct Facts {
    /// Name of this node.
    pub host_name: String,
    /// Name of the service that the client uses.
    pub service_name: String,
    pub id: String,
    pub client: SocketAddr,
    pub client_name: Option<String>,
    pub helo: String,
    pub server: SocketAddr,
    /// The authenticated user, and how it authenticated.
    pub user: Option<(String, &'static str)>,
    /// TLS version and cipher.
    pub tls: Option<String>,
    /// Reverse-path; empty for a bounce.
    pub sender: String,
    pub recipients: Vec<String>,
    pub new_bodies: Arc<dyn NewBodies>,
}

/// Returns the result for a message that a filter did not check.
#[must_use]
pub fn unchecked(filter: &Filter, why: &str) -> FilterResult {
    Failure::Skipped(why.to_owned()).filter_result(filter)
}

/// Stores the bodies by which filters replace those of messages.
#[async_trait]
pub trait NewBodies: std::fmt::Debug + Send + Sync {
    /// Adds the next chunk of the body that a filter sends.
    ///
    /// # Errors
    /// It cannot be stored now.
    async fn add(&self, filter: &str, chunk: Bytes) -> Result<(), String>;
}

/// Removes the brackets of an address.
pub(crate) fn bare(address: &str) -> String {
    address.trim().trim_start_matches('<').trim_end_matches('>').to_owned()
}
