//! A DNS and a key for tests.

use std::{net::IpAddr, sync::Mutex};

use async_trait::async_trait;
use aws_lc_rs::{
    digest::{SHA256, digest},
    signature::{Ed25519KeyPair, KeyPair as _},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};

use crate::{
    BodyHashes, Family, Hashes, Lookup, LookupError,
    dkim::{DkimResult, Key, Signature},
    spf::{Spf, SpfResult},
};

pub(crate) const NOW: u64 = 5_000;

/// Answers from lines of the form `name TYPE value`. The types `SERVFAIL` and `SILENT` apply to all
/// queries for a name. The name of a `PTR` record is the address.
pub(crate) struct Zone {
    lines: String,
    queried_names: Mutex<Vec<String>>,
}

impl Zone {
    pub(crate) fn new(lines: &str) -> Self {
        Self { lines: lines.to_owned(), queried_names: Mutex::default() }
    }

    pub(crate) fn queried_names(&self) -> Vec<String> {
        self.queried_names.lock().unwrap().clone()
    }

    async fn ask(&self, name: &str, record_type: &str) -> Result<Vec<String>, LookupError> {
        assert!(crate::name::fits_dns(name), "{name}");
        self.queried_names.lock().unwrap().push(name.to_owned());
        let mut values = Vec::new();
        let mut error = LookupError::NoName;
        for line in self.lines.lines() {
            let Some(record) = line.trim_start().strip_prefix(&format!("{name} ")) else {
                continue;
            };
            match record.split_once(' ').unwrap_or((record, "")) {
                ("SILENT", _) => std::future::pending().await,
                ("SERVFAIL", _) => return Err(LookupError::Temporary("SERVFAIL".into())),
                (kind, value) if kind == record_type => values.push(value.to_owned()),
                _ => error = LookupError::NoRecord,
            }
        }
        if values.is_empty() { Err(error) } else { Ok(values) }
    }
}

#[async_trait]
impl Lookup for Zone {
    async fn texts(&self, name: &str) -> Result<Vec<String>, LookupError> {
        self.ask(name, "TXT").await
    }

    async fn addresses(&self, name: &str, family: Family) -> Result<Vec<IpAddr>, LookupError> {
        let values = self.ask(name, if family == Family::V4 { "A" } else { "AAAA" }).await?;
        Ok(values.iter().map(|value| value.parse().unwrap()).collect())
    }

    async fn mail_hosts(&self, name: &str) -> Result<Vec<String>, LookupError> {
        self.ask(name, "MX").await
    }

    async fn names(&self, address: IpAddr) -> Result<Vec<String>, LookupError> {
        self.ask(&address.to_string(), "PTR").await
    }
}

/// The key `s` of a domain. All domains have the same one.
pub(crate) struct TestKey<'a>(pub(crate) &'a str);

impl TestKey<'_> {
    fn pair() -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
    }

    /// Returns the line for a [`Zone`], with further `tags` at its beginning.
    pub(crate) fn record(&self, tags: &str) -> String {
        let public = BASE64_STANDARD.encode(Self::pair().public_key());
        format!("s._domainkey.{} TXT {tags}k=ed25519; p={public}\n", self.0)
    }
}

impl Key for TestKey<'_> {
    fn domain(&self) -> &str {
        self.0
    }

    fn selector(&self) -> &str {
        "s"
    }

    fn algorithm(&self) -> &str {
        "ed25519-sha256"
    }

    fn sign(&self, text: &[u8]) -> Result<Vec<u8>, String> {
        Ok(Self::pair().sign(digest(&SHA256, text).as_ref()).as_ref().to_vec())
    }
}

pub(crate) fn hashed(mut hashes: BodyHashes, body: &str) -> Hashes {
    hashes.add(body.as_bytes());
    hashes.finish()
}

/// Does not compile unless a future can move between threads.
pub(crate) const fn sendable<F: Future + Send>(future: F) -> F {
    future
}

pub(crate) fn spf(result: SpfResult, domain: &str) -> Spf {
    Spf { result, domain: domain.into(), is_helo: false, why: String::new() }
}

pub(crate) fn signature(result: DkimResult, domain: &str) -> Signature {
    let [selector, identity, start, why] = Default::default();
    Signature { result, domain: domain.into(), selector, identity, start, why }
}
