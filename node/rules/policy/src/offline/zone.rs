//! The DNS of an offline evaluation: the records that were given, and assumptions for other names.
//!
//! An offline evaluation runs the policy without a network. This module also describes the
//! resulting routes, in which an assumed mail server appears as "the MX of" its domain.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use ppsw_base::MutexExt as _;

use crate::{
    acl::guess::{Guesses, Unknown},
    dns::{Dns, DnsError, FixedDns, Mx},
    route::{Host, Protocol, RouteResult, Target},
};

/// The address of every host that is assumed to exist. It is a public one, so that it neither looks
/// like a hit on a DNS list nor matches a list of reserved networks.
pub const ASSUMED_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(9, 9, 9, 10));

/// The suffix that turns a domain into the name of its assumed mail server.
const ASSUMED_MX: &str = ".mx.invalid";

/// Given DNS records. Other names exist, have a mail server, and are on no DNS list.
#[derive(Clone, Debug, Default)]
pub struct Zone {
    pub(super) records: FixedDns,
    /// Names that do not exist, nor does anything below them. `*` stands for all without records.
    pub(super) missing: BTreeSet<String>,
}

impl Zone {
    /// Whether a name or one of its parent domains is declared as `missing`.
    fn is_declared_missing(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase();
        let mut parents = std::iter::successors(Some(&*name), |name| Some(name.split_once('.')?.1));
        self.missing.contains("*") || parents.any(|name| self.missing.contains(name))
    }
}

/// The ways in which a name can be of no use for mail.
#[derive(Clone, Copy)]
enum DnsFault {
    Missing,
    NoAnswer,
    NullMx,
}

/// A resolver that answers from a [`Zone`], and can simulate a failure for one name.
#[derive(Default)]
pub(super) struct OfflineDns {
    pub(super) zone: Arc<Zone>,
    /// Chooses the kind of fault for the name in `faulty`.
    pub(super) guesses: Arc<Guesses>,
    /// The name or client address whose lookups are made to fail, if any.
    pub(super) faulty: Mutex<Option<String>>,
}

impl OfflineDns {
    /// Guesses how lookups of a name fail. Returns `None` unless it is the `faulty` one.
    fn guess_fault(&self, name: &str) -> Option<DnsFault> {
        let is_faulty =
            self.faulty.locked().as_ref().is_some_and(|faulty| faulty.eq_ignore_ascii_case(name));
        if !is_faulty {
            return None;
        }
        self.guesses
            .choose(Unknown::Dns, 0, &[DnsFault::Missing, DnsFault::NoAnswer, DnsFault::NullMx])
            .copied()
    }

    /// Returns the guessed fault of a name, or else the zone's answer, or else the assumed one.
    fn answer<T>(
        &self,
        name: &str,
        zone_answer: Result<T, DnsError>,
        assumed: impl FnOnce() -> Result<T, DnsError>,
    ) -> Result<T, DnsError> {
        match (self.guess_fault(name), zone_answer) {
            (Some(DnsFault::Missing), _) => Err(DnsError::NoName),
            (Some(DnsFault::NoAnswer), _) => Err(DnsError::Temporary("SERVFAIL".to_owned())),
            (Some(DnsFault::NullMx), _) => Err(DnsError::NoRecord),
            (None, Err(DnsError::NoName)) if !self.zone.is_declared_missing(name) => assumed(),
            (None, zone_answer) => zone_answer,
        }
    }
}

#[async_trait]
impl Dns for OfflineDns {
    async fn mx(&self, domain: &str) -> Result<Vec<Mx>, DnsError> {
        if matches!(self.guess_fault(domain), Some(DnsFault::NullMx)) {
            return Ok(vec![Mx { preference: 0, host: String::new() }]);
        }
        let zone_answer = self.zone.records.mx(domain).await;
        self.answer(domain, zone_answer, || {
            Ok(vec![Mx { preference: 10, host: format!("{domain}{ASSUMED_MX}") }])
        })
    }

    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, DnsError> {
        self.answer(host, self.zone.records.addresses(host).await, || Ok(vec![ASSUMED_ADDRESS]))
    }

    async fn names(&self, address: IpAddr) -> Result<Vec<String>, DnsError> {
        let zone_answer = self.zone.records.names(address).await;
        // The assumed name does not lead back to the address, so the client stays unverified.
        self.answer(&address.to_string(), zone_answer, || Ok(vec!["client.ptr.invalid".to_owned()]))
    }

    async fn texts(&self, name: &str) -> Result<Vec<String>, DnsError> {
        self.answer(name, self.zone.records.texts(name).await, || Err(DnsError::NoRecord))
    }
}

/// Returns the domain whose MX records a host stands for, if these were assumed.
#[must_use]
pub fn assumed_mx(host: &Host) -> Option<&str> {
    host.name.strip_suffix(ASSUMED_MX)
}

/// Whether a router has accepted an address only to drop its mail.
#[must_use]
pub fn is_discarded(target: &Target) -> bool {
    matches!(&target.result, RouteResult::Deliver(to) if to.protocol == Protocol::Discard)
}

/// Says where the mail for a final address goes, in words that can follow the address.
#[must_use]
pub fn describe(target: &Target) -> String {
    match &target.result {
        _ if is_discarded(target) => "is discarded".to_owned(),
        RouteResult::Deliver(to) if to.hosts.is_empty() => {
            format!("goes to the transport {}", to.transport)
        }
        RouteResult::Deliver(to) => {
            format!("goes to {}", to.hosts.iter().map(describe_host).collect::<Vec<_>>().join(", "))
        }
        RouteResult::Fail(why) => format!("bounces: {why}"),
        RouteResult::Defer(why) => format!("stays in the queue: {why}"),
        RouteResult::Expand(_) => "is expanded".to_owned(),
    }
}

fn describe_host(host: &Host) -> String {
    match assumed_mx(host) {
        Some(domain) if host.port == 25 => format!("the MX of {domain}"),
        Some(domain) => format!("port {} at the MX of {domain}", host.port),
        None => format!("{}:{}", host.name, host.port),
    }
}
