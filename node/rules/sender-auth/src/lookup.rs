//! The trait through which all checks query the DNS. The caller of this crate implements it.

use std::{net::IpAddr, time::Duration};

use async_trait::async_trait;

/// Answers DNS queries.
///
/// Names have no final dot, and fit the length limits of the DNS. Their labels may contain any
/// printable ASCII character, without escapes, because SPF macros produce such names.
#[async_trait]
pub trait Lookup: Send + Sync {
    /// Returns the TXT records, each with its strings joined.
    async fn texts(&self, name: &str) -> Result<Vec<String>, LookupError>;

    /// Returns the A or AAAA records.
    async fn addresses(&self, name: &str, family: Family) -> Result<Vec<IpAddr>, LookupError>;

    /// Returns the hosts in the MX records. A null MX is an empty string.
    async fn mail_hosts(&self, name: &str) -> Result<Vec<String>, LookupError>;

    /// Returns the names in the PTR records.
    async fn names(&self, address: IpAddr) -> Result<Vec<String>, LookupError>;
}

/// An address family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    V4,
    V6,
}

/// The reason why a query returned no records.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LookupError {
    #[error("the name does not exist")]
    NoName,
    #[error("the name has no such record")]
    NoRecord,
    #[error("{0}")]
    Temporary(String),
}

/// Turns work that takes too long into a temporary failure.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, LookupError>>,
) -> Result<T, LookupError> {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => Err(LookupError::Temporary("no answer from the DNS in time".into())),
    }
}
