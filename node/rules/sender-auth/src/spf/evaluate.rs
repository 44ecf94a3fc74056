//! The function `check_host()` of RFC 7208 §4 to §6.
//!
//! The mechanisms of a domain's record are tried in order, and the first that matches the client
//! gives the result. `include` and `redirect` evaluate another record recursively. One
//! [`Evaluation`] counts the terms that query the DNS across all these records, and the *void* ones
//! among them, whose query finds nothing.

use std::{net::IpAddr, time::Duration};

use futures::future::{BoxFuture, join_all};

use super::{
    SpfResult,
    macros::{DomainSpec, Sender},
    record::{self, Mechanism, Prefixes, Record},
};
use crate::{Family, Lookup, LookupError, lookup::with_timeout, name};

/// Terms that may query the DNS in one check (RFC 7208 §4.6.4). This also bounds the recursion.
const TERMS_MAX: usize = 10;

/// Terms whose query may find nothing.
const VOID_TERMS_MAX: usize = 2;

/// The most hosts that one `mx` mechanism may have, and the most PTR names that are validated.
const HOSTS_MAX: usize = 10;

/// Time for each of the two steps that validate the client's names. The client controls those
/// answers, and must not be able to turn a `fail` into a `temperror` by delaying them.
const CLIENT_NAME_TIME_MAX: Duration = Duration::from_secs(4);

/// Longest part of a faulty term that an error repeats.
const SHOWN_CHARS_MAX: usize = 60;

/// An error that ends the whole check. Only [`SpfError::Dns`] is temporary.
#[derive(Debug, thiserror::Error)]
pub(super) enum SpfError {
    #[error("{0}")]
    Dns(String),
    #[error("{0} has several SPF records")]
    SeveralRecords(String),
    #[error("the SPF record of {domain} has the invalid term {term}")]
    Syntax { domain: String, term: String },
    #[error("the SPF record of {0} refers to {1}, which has none")]
    MissingRecord(String, String),
    #[error("the SPF records need more than {TERMS_MAX} DNS lookups")]
    TooManyTerms,
    #[error("the SPF records cause more than {VOID_TERMS_MAX} void lookups")]
    TooManyVoidTerms,
    #[error("{0} has more than {HOSTS_MAX} MX records")]
    TooManyHosts(String),
}

/// The state of one check.
pub(super) struct Evaluation<'a> {
    dns: &'a dyn Lookup,
    sender: Sender<'a>,
    dns_term_count: usize,
    void_term_count: usize,
    /// The validated names of the client, once a term has needed them.
    client_names: Option<Vec<String>>,
}

impl<'a> Evaluation<'a> {
    pub(super) const fn new(dns: &'a dyn Lookup, sender: Sender<'a>) -> Self {
        Self { dns, sender, dns_term_count: 0, void_term_count: 0, client_names: None }
    }

    /// Evaluates the record of `domain`. The future is boxed because the evaluation is recursive.
    pub(super) fn check_host<'b>(
        &'b mut self,
        domain: &'b str,
    ) -> BoxFuture<'b, Result<SpfResult, SpfError>> {
        Box::pin(async move {
            let texts = query_records(domain, |name| self.dns.texts(name)).await?;
            let mut records = texts.iter().filter_map(|text| record::terms(text));
            let Some(terms) = records.next() else { return Ok(SpfResult::None) };
            if records.next().is_some() {
                return Err(SpfError::SeveralRecords(domain.to_owned()));
            }
            let record = Record::parse(terms).map_err(|term| SpfError::Syntax {
                domain: domain.to_owned(),
                term: term.escape_default().take(SHOWN_CHARS_MAX).collect(),
            })?;

            for (result, mechanism) in &record.directives {
                if self.matches(mechanism, domain).await? {
                    return Ok(*result);
                }
            }
            match &record.redirect {
                Some(target) => self.check_referenced_record(target, domain).await,
                None => Ok(SpfResult::Neutral),
            }
        })
    }

    /// Evaluates the record that `include` or `redirect` names.
    async fn check_referenced_record(
        &mut self,
        spec: &DomainSpec<'_>,
        domain: &str,
    ) -> Result<SpfResult, SpfError> {
        let target = self.count_term_and_expand(Some(spec), domain).await?;
        match self.check_host(&target).await? {
            SpfResult::None => Err(SpfError::MissingRecord(domain.to_owned(), target.clone())),
            result => Ok(result),
        }
    }

    /// Whether a mechanism in the record of `domain` matches the client.
    async fn matches(&mut self, mechanism: &Mechanism<'_>, domain: &str) -> Result<bool, SpfError> {
        match mechanism {
            Mechanism::All => Ok(true),
            Mechanism::Ip(network, prefixes) => Ok(prefixes.matches(*network, self.sender.client)),
            Mechanism::Include(spec) => {
                Ok(self.check_referenced_record(spec, domain).await? == SpfResult::Pass)
            }
            Mechanism::A(spec, prefixes) => {
                let target = self.count_term_and_expand(spec.as_ref(), domain).await?;
                let addresses = self.addresses(&target).await?;
                self.count_if_void(&addresses)?;
                Ok(self.any_network_contains_client(&addresses, *prefixes))
            }
            Mechanism::Mx(spec, prefixes) => {
                let target = self.count_term_and_expand(spec.as_ref(), domain).await?;
                self.is_mail_host(target, *prefixes).await
            }
            Mechanism::Ptr(spec) => {
                let target = self.count_term_and_expand(spec.as_ref(), domain).await?;
                Ok(self.client_names().await.iter().any(|host| name::is_within(host, &target)))
            }
            Mechanism::Exists(spec) => {
                let target = self.count_term_and_expand(Some(spec), domain).await?;
                let addresses =
                    query_records(&target, |name| self.dns.addresses(name, Family::V4)).await?;
                self.count_if_void(&addresses)?;
                Ok(!addresses.is_empty())
            }
        }
    }

    /// Whether the client is in the network of one of the domain's MX hosts.
    async fn is_mail_host(&mut self, domain: String, prefixes: Prefixes) -> Result<bool, SpfError> {
        let hosts = query_records(&domain, |name| self.dns.mail_hosts(name)).await?;
        self.count_if_void(&hosts)?;
        if hosts.len() > HOSTS_MAX {
            return Err(SpfError::TooManyHosts(domain));
        }
        // The order of the hosts is arbitrary, so a failure of one must not hide a match of another.
        let mut outcome = Ok(false);
        for host in hosts {
            match self.addresses(&name::normalized(&host)).await {
                Ok(addresses) if self.any_network_contains_client(&addresses, prefixes) => {
                    return Ok(true);
                }
                Ok(_) => {}
                Err(failure) => outcome = Err(failure),
            }
        }
        outcome
    }

    /// Counts a term towards the limit of DNS queries, and returns the name to query: the expansion
    /// of `spec`, or `domain` if the term has none.
    async fn count_term_and_expand(
        &mut self,
        spec: Option<&DomainSpec<'_>>,
        domain: &str,
    ) -> Result<String, SpfError> {
        self.dns_term_count += 1;
        if self.dns_term_count > TERMS_MAX {
            return Err(SpfError::TooManyTerms);
        }

        let Some(spec) = spec else { return Ok(domain.to_owned()) };
        let sender = self.sender;
        let names = if spec.needs_client_name() { self.client_names().await } else { &[] };
        // The macro `p` prefers the domain itself, and then a name below it.
        let preferred_name =
            names.iter().min_by_key(|host| (*host != domain, !name::is_within(host, domain)));
        Ok(spec.expand(&sender, domain, preferred_name.map_or("unknown", String::as_str)))
    }

    /// Counts an empty answer towards [`VOID_TERMS_MAX`], and fails if that limit is exceeded.
    fn count_if_void<T>(&mut self, records: &[T]) -> Result<(), SpfError> {
        self.void_term_count += usize::from(records.is_empty());
        if self.void_term_count > VOID_TERMS_MAX { Err(SpfError::TooManyVoidTerms) } else { Ok(()) }
    }

    fn any_network_contains_client(&self, addresses: &[IpAddr], prefixes: Prefixes) -> bool {
        addresses.iter().any(|address| prefixes.matches(*address, self.sender.client))
    }

    /// Returns the addresses of a host in the family of the client.
    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, SpfError> {
        query_records(host, |name| self.dns.addresses(name, self.family())).await
    }

    const fn family(&self) -> Family {
        if self.sender.client.is_ipv4() { Family::V4 } else { Family::V6 }
    }

    async fn client_names(&mut self) -> &[String] {
        if self.client_names.is_none() {
            self.client_names = Some(self.validate_client_names().await);
        }
        self.client_names.as_deref().unwrap_or_default()
    }

    /// Returns the names of the client that lead back to it. A DNS failure here only means that a
    /// name is not validated (RFC 7208 §5.5).
    async fn validate_client_names(&self) -> Vec<String> {
        let client = self.sender.client;
        let names =
            with_timeout(CLIENT_NAME_TIME_MAX, self.dns.names(client)).await.unwrap_or_default();
        let validations = names.into_iter().take(HOSTS_MAX).map(|host| self.validate_name(host));
        join_all(validations).await.into_iter().flatten().collect()
    }

    /// Returns the normalized name if one of its addresses is that of the client.
    async fn validate_name(&self, host: String) -> Option<String> {
        let host = name::normalized(&host);
        if !name::fits_dns(&host) {
            return None;
        }
        let query = self.dns.addresses(&host, self.family());
        let addresses = with_timeout(CLIENT_NAME_TIME_MAX, query).await.ok()?;
        if addresses.contains(&self.sender.client) { Some(host) } else { None }
    }
}

/// Makes a query. A name that cannot exist has no records, like one that does not exist.
async fn query_records<'a, T>(
    name: &'a str,
    query: impl FnOnce(&'a str) -> BoxFuture<'a, Result<Vec<T>, LookupError>>,
) -> Result<Vec<T>, SpfError> {
    if !name::fits_dns(name) {
        return Ok(Vec::new());
    }
    match query(name).await {
        Ok(records) => Ok(records),
        Err(LookupError::NoName | LookupError::NoRecord) => Ok(Vec::new()),
        Err(LookupError::Temporary(why)) => Err(SpfError::Dns(format!("{name}: {why}"))),
    }
}
