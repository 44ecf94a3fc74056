//! A DNS for the targets that check senders.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::atomic::{AtomicUsize, Ordering},
};

use async_trait::async_trait;
use ppsw_sender_auth::{Family, Lookup, LookupError};
use tokio::runtime::Builder;

/// Has the same records at every name.
pub struct Everywhere {
    text: String,
    queries: AtomicUsize,
}

impl Everywhere {
    /// Creates a DNS with this TXT record.
    #[must_use]
    pub const fn new(text: String) -> Self {
        Self { text, queries: AtomicUsize::new(0) }
    }

    /// Returns the number of queries so far.
    pub fn queries(&self) -> usize {
        self.queries.load(Ordering::Relaxed)
    }

    fn answer<T>(&self, name: &str, record: T) -> Result<Vec<T>, LookupError> {
        assert!(name.len() <= 253 && name.split('.').all(|label| (1..64).contains(&label.len())));
        self.queries.fetch_add(1, Ordering::Relaxed);
        Ok(vec![record])
    }
}

#[async_trait]
impl Lookup for Everywhere {
    async fn texts(&self, name: &str) -> Result<Vec<String>, LookupError> {
        self.answer(name, self.text.clone())
    }

    async fn addresses(&self, name: &str, family: Family) -> Result<Vec<IpAddr>, LookupError> {
        match family {
            Family::V4 => self.answer(name, Ipv4Addr::new(192, 0, 2, 1).into()),
            Family::V6 => self.answer(name, Ipv6Addr::LOCALHOST.into()),
        }
    }

    async fn mail_hosts(&self, name: &str) -> Result<Vec<String>, LookupError> {
        self.answer(name, "mx.x.example".to_owned())
    }

    async fn names(&self, _: IpAddr) -> Result<Vec<String>, LookupError> {
        self.answer("arpa", "client.example".to_owned())
    }
}

/// Runs a check that has time limits.
pub fn block_on(check: impl Future<Output = ()>) {
    Builder::new_current_thread().enable_time().build().expect("a runtime starts").block_on(check);
}
