//! The checks by which a node finds out whether its own resolver can be believed. No stranger controls their names.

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
use ppsw_healing::{fitness::MISSING_NAME, names::Answer};
use ppsw_proto::control::{FaultKind, SelfCheck};
use tokio::time::timeout;

use super::Resolver;
use crate::name;

pub(super) type Response = Result<DnsResponse, NetError>;

/// The results of the last checks.
#[derive(Clone, Debug, Default)]
pub(super) struct Findings {
    /// The root zone was denied. A denial of our own domain is left to the majority, because it may be right.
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
    is_confirmed: bool,
}

pub(super) fn answer_of(response: &Response) -> Answer {
    let (code, has_records) = match response {
        Ok(response) => (response.response_code, !response.answers.is_empty()),
        Err(NetError::Dns(DnsError::NoRecordsFound(none))) => (none.response_code, false),
        Err(_) => return Answer::Failure,
    };
    match (code, has_records) {
        (ResponseCode::NXDomain, _) => Answer::NoName,
        (_, false) => Answer::NoRecord,
        (_, true) => Answer::Records,
    }
}

pub(super) fn addresses_in(response: &Response) -> impl Iterator<Item = IpAddr> {
    response.iter().flat_map(|it| &it.answers).filter_map(|record| record.data.ip_addr())
}

impl Resolver {
    /// Asks this node's servers for the root zone, for one of our domains, and for a name that cannot exist.
    pub async fn check(&self, domain: &str) -> Vec<SelfCheck> {
        let ((root, ours), missing) =
            tokio::join!(self.ask_for_known_names(domain), self.ask_for_missing_name());
        // DNS firewalls refuse questions about the root zone, which no mail needs.
        let is_root_refused =
            matches!(root, Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused))));
        let (root, ours) = (answer_of(&root), answer_of(&ours));
        let is_dead = root == Answer::Failure && ours == Answer::Failure;
        let result = |subject: &str, passed| SelfCheck {
            kind: FaultKind::Resolver.into(),
            subject: subject.to_owned(),
            passed,
        };
        let mut results = vec![
            result(".", root != Answer::NoName && !is_dead),
            result(domain, ours != Answer::NoName && !is_dead),
        ];
        let invented: Vec<IpAddr> = addresses_in(&missing).collect();
        // Silence is no pass. Other nodes would take it as proof that their own resolvers are worse.
        if matches!(missing, Ok(_) | Err(NetError::Dns(_))) {
            results.push(result(MISSING_NAME, invented.is_empty()));
        }
        let denies = root == Answer::NoName;
        let fails = ours == Answer::Failure || root == Answer::Failure && !is_root_refused;
        *self.findings.locked() = Findings { denies, fails, is_dead, invented };
        results
    }

    /// Checks the servers of a node without peers, if there is a reason to. This changes no answer.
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

    /// Returns the responses for the root zone and for one of our domains, and notes whether they show an outage.
    async fn ask_for_known_names(&self, domain: &str) -> (Response, Response) {
        let root = Query::query(Name::root(), RecordType::NS);
        let ours =
            name::parse(domain).map_or_else(|| root.clone(), |it| Query::query(it, RecordType::MX));
        let (root, ours) = tokio::join!(self.ask_in_time(root), self.ask_in_time(ours));
        let mut outage = self.outage.locked();
        outage.has_had_root |= matches!(answer_of(&root), Answer::Records | Answer::NoRecord);
        outage.is_confirmed = match (answer_of(&root), answer_of(&ours)) {
            (Answer::Failure, Answer::Failure) => true,
            (Answer::NoName, Answer::NoName) => outage.has_had_root,
            _ => false,
        };
        (root, ours)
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
