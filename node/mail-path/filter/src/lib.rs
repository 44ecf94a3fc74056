//! Asks content filters about messages: clamd, rspamd, spamd and milters. [`PolicyServices`] asks
//! policy services about commands.
//!
//! As a crate of the mail path, it must not know web pages, importers, or how the control plane
//! works inside.
//!
//! [`Filters`] knows the servers. [`Filters::scan`] starts a [`Scan`] of a complete message, which
//! ends with a [`FilterResult`](ppsw_policy::FilterResult). [`Milters`] follows a whole SMTP
//! session. A slow filter slows down only the client whose message it checks, and a slow client
//! slows down nobody.
//!
//! [`dovecot`] and [`saslauthd`] use the same kinds of sockets to check passwords.

mod chunks;
mod clamd;
mod connection;
pub mod dovecot;
mod failure;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod milter;
mod policy_service;
mod rspamd;
pub mod saslauthd;
mod scan;
mod server;
mod spamd;
#[cfg(test)]
mod testing;

use std::{fmt::Debug, net::SocketAddr};

use async_trait::async_trait;
use bytes::Bytes;

pub use milter::{Event, Message, MilterResult, Milters};
pub use policy_service::PolicyServices;
use ppsw_policy::{EnvelopeAddress, Filter, FilterResult};
pub use scan::{Filters, Scan};

use failure::FilterError;

/// The facts that filters may know about a message besides its content.
#[derive(Clone, Debug)]
pub struct Facts {
    /// Name of this node.
    pub host_name: String,
    /// Name of the service that the client uses.
    pub service_name: String,
    /// The ID of the message, which is empty before `DATA`.
    pub id: String,
    pub client: SocketAddr,
    pub client_name: Option<String>,
    pub helo: String,
    pub server: SocketAddr,
    /// The authenticated user, and how it authenticated.
    pub user: Option<(String, &'static str)>,
    /// TLS version and cipher.
    pub tls: Option<String>,
    /// The subject of the client's certificate, if it is verified.
    pub certificate: Option<String>,
    pub sender: EnvelopeAddress,
    pub recipients: Vec<EnvelopeAddress>,
}

/// Returns the result for a message that a filter did not check.
#[must_use]
pub fn unchecked(filter: &Filter, why: &str) -> FilterResult {
    FilterError::Skipped(why.to_owned()).filter_result(filter)
}

/// The content of a message that was not accepted yet.
#[async_trait]
pub trait StoredBody: Debug + Send + Sync {
    /// Returns the part with this number, from 0, or `None` behind the last one.
    async fn part(&self, number: usize) -> Result<Option<Bytes>, String>;
}

/// Content in memory.
#[async_trait]
impl StoredBody for Bytes {
    async fn part(&self, number: usize) -> Result<Option<Self>, String> {
        Ok(if number == 0 { Some(self.clone()) } else { None })
    }
}

/// Stores the bodies by which filters replace those of messages.
#[async_trait]
pub trait NewBodies: Debug + Send + Sync {
    /// Adds the next chunk of the body that a filter sends.
    ///
    /// # Errors
    /// It cannot be stored now.
    async fn add(&self, filter: &str, chunk: Bytes) -> Result<(), String>;
}

/// Removes the brackets of an address, and a name before them.
pub(crate) fn bare_address(address: &str) -> String {
    let address = address.trim();
    let inner = address.strip_suffix('>').and_then(|rest| rest.split_once('<'));
    inner.map_or(address, |(_, inner)| inner).to_owned()
}

/// Whether a text can name a field (RFC 5322 §3.6.8).
pub(crate) fn is_field_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':')
}
