//! Lets `ppsw-sender-auth` ask the node's resolver.

use std::net::IpAddr;

use async_trait::async_trait;
use ppsw_policy::dns::{Dns, DnsError};
use ppsw_sender_auth::{Family, Lookup, LookupError};

/// Adapts the node's resolver to the [`Lookup`] trait of `ppsw-sender-auth`.
#[derive(Clone, Copy)]
pub struct Records<'a>(pub &'a dyn Dns);

#[async_trait]
impl Lookup for Records<'_> {
    async fn texts(&self, name: &str) -> Result<Vec<String>, LookupError> {
        self.0.texts(name).await.map_err(to_lookup_error)
    }

    async fn addresses(&self, name: &str, family: Family) -> Result<Vec<IpAddr>, LookupError> {
        self.0.family(name, matches!(family, Family::V6)).await.map_err(to_lookup_error)
    }

    async fn mail_hosts(&self, name: &str) -> Result<Vec<String>, LookupError> {
        let records = self.0.mx(name).await.map_err(to_lookup_error)?;
        Ok(records.into_iter().map(|record| record.host).collect())
    }

    async fn names(&self, address: IpAddr) -> Result<Vec<String>, LookupError> {
        self.0.names(address).await.map_err(to_lookup_error)
    }
}

fn to_lookup_error(error: DnsError) -> LookupError {
    match error {
        DnsError::NoName => LookupError::NoName,
        DnsError::NoRecord => LookupError::NoRecord,
        DnsError::Temporary(why) => LookupError::Temporary(why),
    }
}
