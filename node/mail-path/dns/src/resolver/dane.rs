//! The questions of DANE (RFC 7672 §2). A question that fails is always an error: otherwise,
//! whoever can suppress an answer could switch DANE off (§2.1.2).
//!
//! DANE applies to a host if DNSSEC protects both its name and the TLSA records at `_PORT._tcp`
//! below it. This resolver validates nothing itself. It believes its servers, but only if they run
//! on this machine. The caches hold lists, so a result is stored as a list of at most one.

use std::{net::IpAddr, time::Duration};

use hickory_resolver::proto::rr::{Name, RData, RecordType};
use ppsw_base::{Clock as _, SystemClock};
use ppsw_policy::dns::{Dane, DnsError, Tlsa};

use super::{NoRecords, RecordSet, Resolver, Verification};
use crate::name;

/// At most this many of a server's TLSA records are used. Some publish four while changing keys.
const TLSA_RECORDS_MAX: usize = 32;

/// A series of questions that lead to one result, which may be cached for their shortest TTL.
struct Inquiry<'a> {
    resolver: &'a Resolver,
    /// Time for which all answers so far are valid.
    ttl: Duration,
}

impl Resolver {
    /// Returns the TLSA records of a server. There are none if DANE does not apply to it.
    pub(super) async fn dane(&self, host: &str, port: u16) -> Result<Dane, DnsError> {
        let Some(generation) = self.trusted_generation() else { return Ok(Dane::default()) };
        let key = format!("{generation} _{port}._tcp.{host}");
        let answer = match self.tlsa_cache.get(&key, SystemClock.instant()) {
            Some(cached) => cached,
            None => {
                let mut inquiry = Inquiry { resolver: self, ttl: Duration::MAX };
                let answer = Box::pin(inquiry.dane(host, port)).await.map(Vec::from_iter);
                self.ensure_servers_unchanged(generation)?;
                self.tlsa_cache.put(&key, &answer, SystemClock.instant(), inquiry.ttl);
                answer
            }
        };
        Ok(answer?.pop().unwrap_or_default())
    }

    /// Returns the TLSA records of one of our own mail servers, and for how long caches may keep
    /// them. They count even without DNSSEC, because other servers may validate them although our
    /// resolver does not.
    pub async fn own_tlsa(&self, host: &str) -> Result<(Vec<Tlsa>, Duration), DnsError> {
        let mut inquiry = Inquiry { resolver: self, ttl: Duration::MAX };
        let found = match name::parse(&format!("_25._tcp.{host}")) {
            Some(owner) => inquiry.ask(owner, RecordType::TLSA).await?,
            None => None,
        };
        let records = found.iter().flat_map(|found| found.records.iter()).filter_map(to_tlsa);
        Ok((records.take(TLSA_RECORDS_MAX).collect(), inquiry.ttl))
    }

    /// Returns the name that owns a domain's MX records, if DNSSEC protects them.
    pub(super) async fn owner_of_signed_mx(
        &self,
        domain: &str,
    ) -> Result<Option<String>, DnsError> {
        let Some(generation) = self.trusted_generation() else { return Ok(None) };
        let key = format!("{generation} {domain}");
        if let Some(cached) = self.signed_mx_cache.get(&key, SystemClock.instant()) {
            return Ok(cached?.pop());
        }

        let name = name::parse(domain).ok_or(DnsError::NoName)?;
        let mut inquiry = Inquiry { resolver: self, ttl: Duration::MAX };
        let found = inquiry.ask(name, RecordType::MX).await?;
        self.ensure_servers_unchanged(generation)?;

        let owner = found.filter(|found| found.signed).map(|found| name::text(&found.name));
        let answer = Ok(Vec::from_iter(owner.clone()));
        self.signed_mx_cache.put(&key, &answer, SystemClock.instant(), inquiry.ttl);
        Ok(owner)
    }

    /// Returns the generation of the current DNS servers, a number that rises whenever they change,
    /// if they can be trusted about DNSSEC. It is part of the cache keys, because earlier servers
    /// may not have validated anything.
    fn trusted_generation(&self) -> Option<u64> {
        let servers = self.upstream.servers();
        if servers.is_local() { Some(servers.generation) } else { None }
    }

    /// Fails if the servers have changed, because some answers may then come from untrusted ones.
    fn ensure_servers_unchanged(&self, generation: u64) -> Result<(), DnsError> {
        if self.trusted_generation() == Some(generation) {
            return Ok(());
        }
        Err(DnsError::Temporary("the DNS servers have changed during the lookup".to_owned()))
    }
}

impl Inquiry<'_> {
    /// Returns the first signed TLSA records among the host's base domains, if there are any.
    async fn dane(&mut self, host: &str, port: u16) -> Result<Option<Dane>, DnsError> {
        if host.parse::<IpAddr>().is_ok() {
            return Ok(None);
        }
        let Some(host) = name::parse(host) else { return Ok(None) };

        for base in self.base_domains(host).await? {
            let base = name::text(&base);
            let Some(owner) = name::parse(&format!("_{port}._tcp.{base}")) else { continue };
            if let Some(found) = self.ask(owner, RecordType::TLSA).await?
                && found.signed
            {
                let records =
                    found.records.iter().filter_map(to_tlsa).take(TLSA_RECORDS_MAX).collect();
                return Ok(Some(Dane { base, records, domains: Vec::new() }));
            }
        }
        Ok(None)
    }

    /// Returns the names that may have a host's TLSA records, in the order in which they are tried
    /// (§2.2.2). An unsigned zone has none, and some of its servers would never answer.
    async fn base_domains(&mut self, host: Name) -> Result<Vec<Name>, DnsError> {
        let addresses = match self.ask(host.clone(), RecordType::A).await {
            Ok(Some(found)) => Some(found),
            // Either family tells whether the name is signed.
            ipv4 => match self.ask(host.clone(), RecordType::AAAA).await? {
                Some(found) => Some(found),
                None => ipv4?,
            },
        };
        // `name` owns the address records. It differs from `host` if `host` is an alias.
        Ok(match addresses {
            Some(RecordSet { signed: true, name, .. }) if name == host => vec![host],
            Some(RecordSet { signed: true, name, .. }) => vec![name, host],
            Some(RecordSet { name, .. }) if name == host => Vec::new(),
            // An alias may be signed although its target is not, or seems to have gone.
            _ => match self.ask(host.clone(), RecordType::CNAME).await? {
                Some(RecordSet { signed: true, .. }) => vec![host],
                _ => Vec::new(),
            },
        })
    }

    /// Asks for records and their DNSSEC state. Returns `None` if they do not exist.
    async fn ask(&mut self, name: Name, kind: RecordType) -> Result<Option<RecordSet>, DnsError> {
        let (answer, ttl) =
            match self.resolver.ask_within_limits(name, kind, Verification::WithDnssec).await {
                Ok(found) => {
                    let ttl = found.ttl;
                    (Some(found), ttl)
                }
                Err(NoRecords { error: DnsError::NoName | DnsError::NoRecord, ttl }) => (None, ttl),
                Err(NoRecords { error, .. }) => return Err(error),
            };
        self.ttl = self.ttl.min(ttl);
        Ok(answer)
    }
}

fn to_tlsa(data: &RData) -> Option<Tlsa> {
    let RData::TLSA(tlsa) = data else { return None };
    Some(Tlsa {
        usage: tlsa.cert_usage.into(),
        selector: tlsa.selector.into(),
        matching: tlsa.matching.into(),
        data: tlsa.cert_data.clone(),
    })
}

/// Returns the memory that an entry of the cache uses in addition to its own size.
pub(super) fn heap_bytes(dane: &Dane) -> usize {
    let records = dane.records.iter().map(|record| size_of::<Tlsa>() + record.data.len());
    dane.base.len() + records.sum::<usize>()
}
