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
use ppsw_healing::{fitness::MISSING_NAME, names::DnsAnswer};
use ppsw_interface::limits::SELF_CHECK_TIMEOUT;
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
    pub(super) denies_root: bool,
    /// A name that must exist got no answer.
    pub(super) has_unanswered_name: bool,
    /// Neither the root zone nor our own domain got an answer.
    pub(super) answers_nothing: bool,
    /// The addresses that were given for a name that cannot exist.
    pub(super) invented_addresses: Vec<IpAddr>,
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

pub(super) fn classify_response(response: &Response) -> DnsAnswer {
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
        let ((root, own_domain), missing_name_response) =
            tokio::join!(self.probe_for_outage(domain), self.ask_for_missing_name());
        // DNS firewalls refuse questions about the root zone, which no mail needs.
        let is_root_refused =
            matches!(root, Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused))));
        let root = classify_response(&root);
        let own_domain = classify_response(&own_domain);
        let answers_nothing = root == DnsAnswer::Failure && own_domain == DnsAnswer::Failure;

        let mut results = vec![
            self_check(".", root != DnsAnswer::NoName && !answers_nothing),
            self_check(domain, own_domain != DnsAnswer::NoName && !answers_nothing),
        ];
        let invented_addresses: Vec<IpAddr> = addresses_in(&missing_name_response).collect();
        // A timeout must not count as a pass, which other nodes would take as proof that their own
        // resolvers are worse.
        if matches!(missing_name_response, Ok(_) | Err(NetError::Dns(_))) {
            results.push(self_check(MISSING_NAME, invented_addresses.is_empty()));
        }

        let denies_root = root == DnsAnswer::NoName;
        let has_unanswered_name =
            own_domain == DnsAnswer::Failure || root == DnsAnswer::Failure && !is_root_refused;
        *self.findings.locked() =
            Findings { denies_root, has_unanswered_name, answers_nothing, invented_addresses };
        results
    }

    /// Checks the servers of a node without peers, if an outage is suspected or known. This updates
    /// [`Self::is_broken`], but does not affect the answers to lookups.
    pub async fn check_alone(&self, domain: &str) {
        let is_suspected = std::mem::take(&mut self.outage.locked().is_suspected);
        if is_suspected || self.is_broken() {
            // Only the update of `self.outage` is needed, not the responses.
            drop(self.probe_for_outage(domain).await);
        }
    }

    /// Whether the last check has found neither the root zone nor our own domain.
    pub fn is_broken(&self) -> bool {
        self.outage.locked().is_confirmed
    }

    /// Returns the responses for the root zone and for one of our domains, and notes whether they
    /// show an outage.
    async fn probe_for_outage(&self, domain: &str) -> (Response, Response) {
        let root = Query::query(Name::root(), RecordType::NS);
        let own_domain = match name::parse(domain) {
            Some(name) => Query::query(name, RecordType::MX),
            None => root.clone(),
        };
        let (root, own_domain) =
            tokio::join!(self.ask_with_timeout(root), self.ask_with_timeout(own_domain));

        let mut outage = self.outage.locked();
        outage.has_had_root |=
            matches!(classify_response(&root), DnsAnswer::Records | DnsAnswer::NoRecord);
        outage.is_confirmed = match (classify_response(&root), classify_response(&own_domain)) {
            (DnsAnswer::Failure, DnsAnswer::Failure) => true,
            (DnsAnswer::NoName, DnsAnswer::NoName) => outage.has_had_root,
            _ => false,
        };
        (root, own_domain)
    }

    /// Returns the addresses that our servers give now for a name that cannot exist.
    pub(super) async fn probe_invented_addresses(&self) -> Vec<IpAddr> {
        addresses_in(&self.ask_for_missing_name().await).collect()
    }

    async fn ask_for_missing_name(&self) -> Response {
        let name = name::parse(MISSING_NAME).ok_or(NetError::NoConnections)?;
        self.ask_with_timeout(Query::query(name, RecordType::A)).await
    }

    async fn ask_with_timeout(&self, query: Query) -> Response {
        let servers = self.upstream.servers();
        let wants_dnssec = false;
        let response = timeout(SELF_CHECK_TIMEOUT, servers.ask(&query, wants_dnssec)).await;
        response.unwrap_or(Err(NetError::Timeout))
    }
}
