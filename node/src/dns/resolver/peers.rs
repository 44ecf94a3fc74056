//! Asks another node before a name counts as missing, because this node's resolver may be the only one that lacks it.

use std::{
    pin::pin,
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use hickory_resolver::{
    net::{DnsError as Answer, NetError},
    proto::{
        op::{DnsResponse, Message, OpCode, Query, ResponseCode},
        rr::{Name, RecordType},
    },
};
use moka::sync::Cache;
use ppsw_base::{Clock as _, MutexExt as _, NodeId, SystemClock};
use ppsw_control::Plane;
use ppsw_proto::control::{FaultKind, NodeFault, ResolveRequest};
use tokio::{sync::Semaphore, time::timeout};

use super::{Care, Resolver};
use crate::{dns::name, sys::limits::DNS_QUESTIONS_MAX};

/// Time for the answer of one other node.
const PEER_TIMEOUT: Duration = Duration::from_millis(2_500);

/// How often a question that waits for our servers looks whether they have failed their check.
const DOUBT_POLL: Duration = Duration::from_secs(1);

/// How long other nodes are not asked again about a name that they lack too.
const AGREED_FOR: Duration = Duration::from_secs(30);
const AGREED_MAX: u64 = 10_000;

/// The number of new clients in a second whose lack of a name is confirmed. Most junk comes from
/// such clients, and each would otherwise keep two nodes and their resolvers busy.
pub(crate) const CLIENTS_CONFIRMED_MAX: u32 = 30;

/// How long a name that was wrongly denied is reported.
const REPORTED_FOR: Duration = Duration::from_secs(120);

/// The other nodes, as a resolver sees them.
#[async_trait]
pub(crate) trait Peers: Send + Sync {
    fn nodes(&self) -> Vec<NodeId>;
    async fn resolve(&self, node: NodeId, request: ResolveRequest) -> Option<Bytes>;
    /// Whether their resolvers have just passed a check that ours has failed.
    fn know_better(&self) -> bool;
    /// Whether their records may be used. If not, they only turn a denial into a temporary error.
    fn may_stand_in(&self) -> bool;
}

#[async_trait]
impl Peers for Plane {
    fn nodes(&self) -> Vec<NodeId> {
        self.substitutes()
    }

    async fn resolve(&self, node: NodeId, request: ResolveRequest) -> Option<Bytes> {
        self.resolve_at(node, request).await
    }

    fn know_better(&self) -> bool {
        self.doubts_resolver()
    }

    fn may_stand_in(&self) -> bool {
        self.is_self_healing()
    }
}

pub(super) struct Comparisons {
    peers: OnceLock<Arc<dyn Peers>>,
    /// Questions to which no other node has had a better answer than this one.
    agreed: Cache<(Query, Care, Knowledge), ()>,
    /// The last name that our servers have denied, and the node that has found it.
    denied: Mutex<Option<(Instant, String, NodeId)>>,
    /// The start of the current second, and the number of new clients since then.
    clients: Mutex<(Instant, u32)>,
    /// Questions of other nodes have their own limit, so that two busy nodes do not wait for each other.
    serving: Semaphore,
}

impl Default for Comparisons {
    fn default() -> Self {
        Self {
            peers: OnceLock::new(),
            agreed: Cache::builder().time_to_live(AGREED_FOR).max_capacity(AGREED_MAX).build(),
            denied: Mutex::default(),
            clients: Mutex::new((SystemClock.instant(), 0)),
            serving: Semaphore::new(DNS_QUESTIONS_MAX),
        }
    }
}

/// The amount that an answer knows about a name, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Knowledge {
    Failure,
    NoName,
    NoRecord,
    Records,
}

type Response = Result<DnsResponse, NetError>;

impl Knowledge {
    fn of(response: &Response) -> Self {
        let (code, has_records) = match response {
            Ok(response) => (response.response_code, !response.answers.is_empty()),
            Err(NetError::Dns(Answer::NoRecordsFound(none))) => (none.response_code, false),
            Err(_) => return Self::Failure,
        };
        match (code, has_records) {
            (ResponseCode::NXDomain, _) => Self::NoName,
            (_, false) => Self::NoRecord,
            (_, true) => Self::Records,
        }
    }
}

impl Resolver {
    /// Compares answers with these nodes from now on.
    pub(crate) fn compare_with(&self, peers: Arc<dyn Peers>) {
        self.comparisons.peers.get_or_init(|| peers);
    }

    /// Counts a new client, and returns the care with which its name is looked up. During a flood,
    /// only a sample is confirmed, unless our servers have wrongly denied a name of late.
    pub(super) fn care_for_client(&self) -> Care {
        let now = SystemClock.instant();
        let (since, count) = &mut *self.comparisons.clients.locked();
        if now >= *since + Duration::from_secs(1) {
            *since = now;
            *count = 0;
        }
        *count += 1;
        let is_flood = *count > CLIENTS_CONFIRMED_MAX;
        if is_flood && self.fault().is_none() { Care::Alone } else { Care::Confirmed }
    }

    /// Asks our servers, and another node if they have no records.
    pub(super) async fn ask(&self, query: &Query, care: Care) -> Response {
        let mut own = pin!(self.servers.ask(query, care == Care::Checked));
        let Some(peers) = self.comparisons.peers.get() else { return own.await };
        while !peers.know_better() {
            if let Ok(own) = timeout(DOUBT_POLL, &mut own).await {
                return self.compare(&**peers, query, care, own).await;
            }
        }
        if peers.may_stand_in()
            && let Some((_, theirs)) = ask_peers(&**peers, query, care).await
        {
            return theirs;
        }
        let own = own.await;
        if Knowledge::of(&own) == Knowledge::Records { own } else { unreliable() }
    }

    /// Returns our own response, unless another node knows more.
    async fn compare(
        &self,
        peers: &dyn Peers,
        query: &Query,
        care: Care,
        own: Response,
    ) -> Response {
        let known = Knowledge::of(&own);
        let lacks_only_ipv6 =
            known == Knowledge::NoRecord && query.query_type() == RecordType::AAAA;
        // A failure may mean that DNSSEC has exposed a forgery, which another resolver might not notice.
        let may_be_forged = known == Knowledge::Failure && care == Care::Checked;
        if known == Knowledge::Records || care == Care::Alone || lacks_only_ipv6 || may_be_forged {
            return own;
        }
        let key = (query.clone(), care, known);
        if self.comparisons.agreed.contains_key(&key) {
            return own;
        }
        let Some((node, theirs)) = ask_peers(peers, query, care).await else {
            // A denial that nobody has confirmed is compared again the next time.
            if known == Knowledge::Failure {
                self.comparisons.agreed.insert(key, ());
            }
            return own;
        };
        // After a failure here, a denial would rest on the other node alone.
        let floor = if known == Knowledge::Failure { Knowledge::NoRecord } else { known };
        if Knowledge::of(&theirs) <= floor {
            self.comparisons.agreed.insert(key, ());
            return own;
        }
        if known != Knowledge::Failure && Knowledge::of(&theirs) == Knowledge::Records {
            let name = name::text(query.name());
            *self.comparisons.denied.locked() = Some((SystemClock.instant(), name, node));
        }
        if peers.may_stand_in() { theirs } else { unreliable() }
    }

    /// Answers the question of another node, if this one has a reliable answer.
    pub(crate) async fn answer_peer(&self, request: &ResolveRequest) -> Option<Bytes> {
        let is_doubted = self.comparisons.peers.get().is_some_and(|peers| peers.know_better());
        if is_doubted || request.checked && !self.local {
            return None;
        }
        let kind = u16::try_from(request.record_type).ok()?;
        let query = Query::query(name::parse(&request.name)?, kind.into());
        let _place = self.comparisons.serving.try_acquire().ok()?;
        match timeout(PEER_TIMEOUT, self.servers.ask(&query, request.checked)).await.ok()? {
            Ok(response) => Some(response.into_buffer().into()),
            Err(NetError::Dns(Answer::NoRecordsFound(none))) => {
                let denial = Message::error_msg(0, OpCode::Query, none.response_code);
                denial.to_vec().ok().map(Bytes::from)
            }
            Err(_) => None,
        }
    }

    /// Whether our own servers know a domain now. The caller limits the time.
    pub(crate) async fn finds(&self, domain: &str) -> bool {
        let query = match name::parse(domain) {
            Some(name) => Query::query(name, RecordType::MX),
            None => Query::query(Name::root(), RecordType::NS),
        };
        Knowledge::of(&self.servers.ask(&query, false).await) > Knowledge::NoName
    }

    /// Describes a name that only our servers have denied lately.
    pub(crate) fn fault(&self) -> Option<NodeFault> {
        let (at, name, node) = self.comparisons.denied.locked().clone()?;
        let text =
            format!("has a resolver that denies {}; node {node} finds it", name.escape_debug());
        (SystemClock.instant() < at + REPORTED_FOR)
            .then(|| NodeFault { kind: FaultKind::Names.into(), text })
    }
}

fn unreliable() -> Response {
    Err(Answer::ResponseCode(ResponseCode::ServFail).into())
}

/// Returns the first response. If the route of mail depends on it, looks further for one with records, because two nodes may
/// share a broken resolver.
async fn ask_peers(peers: &dyn Peers, query: &Query, care: Care) -> Option<(NodeId, Response)> {
    let is_for_route = matches!(query.query_type(), RecordType::MX | RecordType::A);
    let mut responses = Vec::new();
    for node in peers.nodes() {
        let request = ResolveRequest {
            name: name::text(query.name()),
            record_type: u16::from(query.query_type()).into(),
            checked: care == Care::Checked,
        };
        if let Ok(Some(bytes)) = timeout(PEER_TIMEOUT, peers.resolve(node, request)).await
            && let Ok(response) = DnsResponse::from_buffer(bytes.into())
        {
            let response = Ok(response);
            if !is_for_route || Knowledge::of(&response) == Knowledge::Records {
                return Some((node, response));
            }
            responses.push((node, response));
        }
    }
    responses.into_iter().max_by_key(|(_, response)| Knowledge::of(response))
}
