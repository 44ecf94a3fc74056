//! The interface to the DNS.

mod fixed;

use std::{fmt, net::IpAddr};

use async_trait::async_trait;
use data_encoding::HEXLOWER;
use futures::{StreamExt as _, stream};

pub use fixed::FixedDns;

/// Does work that may wait for the DNS for each item, at most `limit` at a time. Returns the results
/// in the order of the items.
pub async fn concurrently<I, F>(
    items: I,
    limit: usize,
    work: impl Fn(I::Item) -> F,
) -> Vec<F::Output>
where
    I: IntoIterator<IntoIter: ExactSizeIterator>,
    F: Future,
{
    let mut items = items.into_iter();
    // Most messages have one recipient, and a stream would cost more than a cached answer.
    if items.len() == 1
        && let Some(only) = items.next()
    {
        return vec![work(only).await];
    }
    let indexed = stream::iter(items.enumerate()).map(|(index, item)| {
        let future = work(item);
        async move { (index, future.await) }
    });
    let mut results: Vec<_> = indexed.buffer_unordered(limit).collect().await;
    results.sort_unstable_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// The reason why a query has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DnsError {
    /// The name does not exist (NXDOMAIN).
    #[error("no such domain")]
    NoName,
    /// The name exists, but has no record of this type.
    #[error("no such record")]
    NoRecord,
    /// No answer at the moment (SERVFAIL, timeout). Try again later.
    #[error("DNS gave no answer: {0}")]
    Temporary(String),
}

/// One MX record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mx {
    pub preference: u16,
    /// Host name in lower case, without the final dot. Empty for the null MX (RFC 7505).
    pub host: String,
}

/// A TLSA record (RFC 6698 §2.1): what the certificate of a server must fit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tlsa {
    pub usage: u8,
    pub selector: u8,
    pub matching: u8,
    pub data: Vec<u8>,
}

impl fmt::Display for Tlsa {
    /// Writes the record as in a zone file.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {} ", self.usage, self.selector, self.matching)?;
        HEXLOWER.encode_write(&self.data, f)
    }
}

/// The TLSA records of a server, and the names that its certificate may have (RFC 7672 §3.2.2).
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dane {
    /// The TLSA base domain: the name of the host, or the target of its aliases.
    pub base: String,
    /// If there are no records, DANE does not apply.
    pub records: Vec<Tlsa>,
    /// Domains whose signed MX records lead to the host. Delivery adds them.
    pub domains: Vec<String>,
}

/// DNS queries that mail needs. Implementations cache the answers.
#[async_trait]
pub trait Dns: Send + Sync + 'static {
    /// MX records, sorted by preference.
    async fn mx(&self, domain: &str) -> Result<Vec<Mx>, DnsError>;
    /// AAAA and A records.
    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, DnsError>;
    /// All AAAA records (`v6`) or all A records, as SPF needs them.
    async fn family(&self, host: &str, v6: bool) -> Result<Vec<IpAddr>, DnsError> {
        let mut addresses = self.addresses(host).await?;
        addresses.retain(|address| address.is_ipv6() == v6);
        if addresses.is_empty() { Err(DnsError::NoRecord) } else { Ok(addresses) }
    }

    /// The addresses of an entry in a DNS list. Most names have none, so no other node is asked to
    /// confirm that.
    async fn listing(&self, name: &str) -> Result<Vec<IpAddr>, DnsError> {
        self.addresses(name).await
    }

    /// The addresses that `/etc/hosts` has for a name.
    fn in_hosts_file(&self, _host: &str) -> Vec<IpAddr> {
        Vec::new()
    }

    /// The names that the short name of a service may stand for, by the search list of
    /// `/etc/resolv.conf`. No query applies that list by itself.
    fn completions(&self, _host: &str) -> Vec<String> {
        Vec::new()
    }

    /// PTR names.
    async fn names(&self, address: IpAddr) -> Result<Vec<String>, DnsError>;
    /// The PTR names of a client that has just connected. During a flood of clients, no other node
    /// is asked to confirm that there are none.
    async fn client_names(&self, address: IpAddr) -> Result<Vec<String>, DnsError> {
        self.names(address).await
    }

    /// TXT records. The strings of each record are joined.
    async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError>;

    /// TLSA records of a server. There are none if DNSSEC does not protect them and the host's name,
    /// or if nobody has checked that. An error means that the host may have some.
    async fn tlsa(&self, _host: &str, _port: u16) -> Result<Dane, DnsError> {
        Ok(Dane::default())
    }

    /// Returns the owner of a domain's MX records, if DNSSEC protects them: the domain itself, or
    /// the target of its aliases.
    async fn signed_mx(&self, _domain: &str) -> Result<Option<String>, DnsError> {
        Ok(None)
    }
}
