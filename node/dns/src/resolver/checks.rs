//! Self-checks of this node's DNS servers.
//!
//! They are asked for names whose answers are known, and which no stranger controls: the root zone
//! and one of our domains must exist, and a made-up name must not.

use std::net::IpAddr;

use hickory_resolver::{
    net::{DnsError, NetError},
    proto::{
        op::{DnsResponse, Query, ResponseCode},
        rr::{Name, RecordType},
    },
};
use ppsw_base::MutexExt as _;
use ppsw_control::limits::SELF_CHECK_TIMEOUT;
use ppsw_healing::{fitness::MISSING_NAME, names::DnsAnswer};
use ppsw_proto::control::{FaultKind, SelfCheck};
use tokio::time::timeout;

use super::Resolver;
use crate::name;

pub(super) type Response = Result<DnsResponse, NetError>;

/// The results of the last checks.
#[derive(Clone, Debug, Default)]
pub(super) struct Findings {
    /// The servers say that the root zone does not exist. If they say so of our own domain, they
    /// may be right, so the majority of the nodes judges that.
    pub(super) denies: bool,
    /// A name that must exist got no answer.
    pub(super) fails: bool,
    /// None of these names got an answer.
    pub(super) is_dead: bool,
    /// The addresses that were given for a name that cannot exist.
    pub(super) invented: Vec<IpAddr>,
}

/// The evidence on whether the servers work at all.
#[derive(Debug, Default)]
pub(super) struct Outage {
    /// A question has got no answer since the last check.
    pub(super) is_suspected: bool,
    /// The servers have confirmed the root zone before. Those of a closed network never do.
    has_had_root: bool,
    /// The last check has found neither the root zone nor our own domain.
    is_confirmed: bool,
}

pub(super) fn answer_of(response: &Response) -> DnsAnswer {
    let (code, has_records) = match response {
        Ok(response) => (response.response_code, !response.answers.is_empty()),
        Err(NetError::Dns(DnsError::NoRecordsFound(none))) => (none.response_code, false),
        Err(_) => return DnsAnswer::Failure,
    };
    if code == ResponseCode::NXDomain {
        return DnsAnswer::NoName;
    }
    if has_records { DnsAnswer::Records } else { DnsAnswer::NoRecord }
}

pub(super) fn addresses_in(response: &Response) -> impl Iterator<Item = IpAddr> {
    let records = response.iter().flat_map(|response| &response.answers);
    records.filter_map(|record| record.data.ip_addr())
}

fn self_check(subject: &str, passed: bool) -> SelfCheck {
    SelfCheck { kind: FaultKind::Resolver.into(), subject: subject.to_owned(), passed }
}

impl Resolver {
    /// Runs all checks, remembers their findings, and returns the results for the other nodes.
    /// `domain` is one of our own.
    pub async fn check(&self, domain: &str) -> Vec<SelfCheck> {
        let ((root, own_domain), missing) =
            tokio::join!(self.ask_for_known_names(domain), self.ask_for_missing_name());
        // DNS firewalls refuse questions about the root zone, which no mail needs.
        let is_root_refused =
            matches!(root, Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused))));
        let root = answer_of(&root);
        let own_domain = answer_of(&own_domain);
        let is_dead = root == DnsAnswer::Failure && own_domain == DnsAnswer::Failure;

        let mut results = vec![
            self_check(".", root != DnsAnswer::NoName && !is_dead),
            self_check(domain, own_domain != DnsAnswer::NoName && !is_dead),
        ];
        let invented: Vec<IpAddr> = addresses_in(&missing).collect();
        // A timeout must not count as a pass, which other nodes would take as proof that their own
        // resolvers are worse.
        if matches!(missing, Ok(_) | Err(NetError::Dns(_))) {
            results.push(self_check(MISSING_NAME, invented.is_empty()));
        }

        let denies = root == DnsAnswer::NoName;
        let fails =
            own_domain == DnsAnswer::Failure || root == DnsAnswer::Failure && !is_root_refused;
        *self.findings.locked() = Findings { denies, fails, is_dead, invented };
        results
    }

    /// Checks the servers of a node without peers, if an outage is suspected or known. This updates
    /// [`Self::is_broken`], but does not affect the answers to lookups.
    pub async fn check_alone(&self, domain: &str) {
        let is_suspected = std::mem::take(&mut self.outage.locked().is_suspected);
        if is_suspected || self.is_broken() {
            drop(self.ask_for_known_names(domain).await);
        }
    }

    /// Whether the last check has found neither the root zone nor our own domain.
    pub fn is_broken(&self) -> bool {
        self.outage.locked().is_confirmed
    }

    /// Returns the responses for the root zone and for one of our domains, and notes whether they
    /// show an outage.
    async fn ask_for_known_names(&self, domain: &str) -> (Response, Response) {
        let root = Query::query(Name::root(), RecordType::NS);
        let own_domain = match name::parse(domain) {
            Some(name) => Query::query(name, RecordType::MX),
            None => root.clone(),
        };
        let (root, own_domain) = tokio::join!(self.ask_in_time(root), self.ask_in_time(own_domain));

        let mut outage = self.outage.locked();
        outage.has_had_root |= matches!(answer_of(&root), DnsAnswer::Records | DnsAnswer::NoRecord);
        outage.is_confirmed = match (answer_of(&root), answer_of(&own_domain)) {
            (DnsAnswer::Failure, DnsAnswer::Failure) => true,
            (DnsAnswer::NoName, DnsAnswer::NoName) => outage.has_had_root,
            _ => false,
        };
        (root, own_domain)
    }

    /// Returns the addresses that our servers give now for a name that cannot exist.
    pub(super) async fn invented(&self) -> Vec<IpAddr> {
        addresses_in(&self.ask_for_missing_name().await).collect()
    }

    async fn ask_for_missing_name(&self) -> Response {
        let name = name::parse(MISSING_NAME).ok_or(NetError::NoConnections)?;
        self.ask_in_time(Query::query(name, RecordType::A)).await
    }

    async fn ask_in_time(&self, query: Query) -> Response {
        let servers = self.upstream.servers();
        let response = timeout(SELF_CHECK_TIMEOUT, servers.ask(&query, false)).await;
        response.unwrap_or(Err(NetError::Timeout))
    }
}
