//! Asks other nodes before a name counts as missing, because this node's DNS servers may be the
//! only ones that lack it. [`ppsw_healing::names`] decides whose answer counts.
//!
//! An answer is *borrowed* if that of a peer is used instead of ours. Servers *invent* addresses if
//! they give some for any name.
//!
//! Our own answer is believed unless the self-checks of our servers cast doubt on it. These checks
//! (see `checks`) ask for names whose answers are known, such as the root zone. At most two peers
//! are asked. A believed answer is replaced only if both agree against it, so the question is
//! *settled* as soon as one of them confirms it.
//!
//! [`Resolver::ask`] takes one of two paths. Normally it waits for our own servers, and uses their
//! records at once. Only a denial or a failure is compared with the answers of the peers. But if
//! our servers fail their self-checks and are silent too, the peers are asked at the same time, and
//! the first usable answer wins. [`Resolver::answer_peer`] is the other side of the exchange.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use hickory_resolver::{
    net::{DnsError, NetError},
    proto::{
        op::{DnsResponse, Message, OpCode, Query, ResponseCode},
        rr::{Name, RData, RecordType},
    },
};
use moka::sync::Cache;
use ppsw_base::{Clock as _, MutexExt as _, NodeId, SystemClock};
use ppsw_healing::{
    fitness,
    names::{DnsAnswer, Health, Question, ResolverChoice},
};
use ppsw_interface::Peers;
use ppsw_proto::control::{FaultKind, NodeFault, ResolveRequest};
use ppsw_sys::limits::DNS_QUESTIONS_MAX;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    Resolver, Verification,
    checks::{Response, addresses_in, classify_response},
};
use crate::name;

/// Time for the answers of the peers, if this node has none that it can believe.
const PEER_TIMEOUT: Duration = Duration::from_millis(2_500);

/// How long the peers have to answer if they only confirm this node's answer.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// After a peer has timed out, confirmations do not wait for it during this period.
const LATE_PEER_PERIOD: Duration = Duration::from_secs(30);

/// The second peer is asked as well if the first has not answered in this time.
const HEAD_START: Duration = Duration::from_millis(50);

/// How long servers that fail their checks have to answer before the peers are asked.
const OWN_SERVERS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long other nodes are not asked again about a name that they lack too.
const AGREEMENT_TTL: Duration = Duration::from_secs(30);
const AGREEMENTS_MAX: u64 = 10_000;

/// The number of new clients in a second whose lack of a name is confirmed. Most junk comes from
/// such clients, and each would otherwise keep two nodes and their resolvers busy.
pub(crate) const CLIENTS_CONFIRMED_MAX: u32 = 30;

/// How long a name that was wrongly denied is reported.
const FAULT_REPORT_PERIOD: Duration = Duration::from_secs(120);

/// The resolver's state for comparing its answers with those of the peers.
pub(super) struct Comparisons {
    peers: OnceLock<Arc<dyn Peers>>,
    /// Questions to which no other node has had a better answer than this one.
    agreements: Cache<(Query, Verification, DnsAnswer), ()>,
    last_miss: Mutex<Option<MissedName>>,
    /// The peer that answered first last time.
    quickest_peer: AtomicU64,
    /// The peers that have been too slow for a confirmation, and when.
    late_peers: Mutex<BTreeMap<NodeId, Instant>>,
    /// Our servers fail their checks, and have not answered the last question in time either.
    is_silent: AtomicBool,
    client_count: Mutex<ClientCount>,
    /// Questions of other nodes have their own limit, so that two busy nodes do not wait for each
    /// other.
    peer_question_permits: Semaphore,
}

/// A name that the peers have found, although our servers did not.
#[derive(Clone)]
struct MissedName {
    at: Instant,
    /// The text of the fault report.
    text: String,
}

/// The number of new clients in the current second.
struct ClientCount {
    since: Instant,
    count: u32,
}

impl ClientCount {
    fn add_client(&mut self, now: Instant) {
        if now >= self.since + Duration::from_secs(1) {
            self.since = now;
            self.count = 0;
        }
        self.count += 1;
    }
}

impl Default for Comparisons {
    fn default() -> Self {
        Self {
            peers: OnceLock::new(),
            agreements: Cache::builder()
                .time_to_live(AGREEMENT_TTL)
                .max_capacity(AGREEMENTS_MAX)
                .build(),
            last_miss: Mutex::default(),
            quickest_peer: AtomicU64::default(),
            late_peers: Mutex::default(),
            is_silent: AtomicBool::default(),
            client_count: Mutex::new(ClientCount { since: SystemClock.instant(), count: 0 }),
            peer_question_permits: Semaphore::new(DNS_QUESTIONS_MAX),
        }
    }
}

impl Comparisons {
    fn mark_late(&self, nodes: Vec<NodeId>, now: Instant) {
        self.late_peers.locked().extend(nodes.into_iter().map(|node| (node, now)));
    }

    /// Whether a peer has recently been too slow to confirm an answer.
    fn is_late(&self, node: NodeId, now: Instant) -> bool {
        self.late_peers.locked().get(&node).is_some_and(|at| now < *at + LATE_PEER_PERIOD)
    }
}

/// The answers of the peers to one question.
#[derive(Default)]
struct PeerAnswers {
    /// The kind of each response, in the order of their arrival.
    answers: Vec<(NodeId, DnsAnswer)>,
    responses: BTreeMap<NodeId, Response>,
}

impl PeerAnswers {
    /// Adds a peer's response, and notes whether its records contradict an earlier one. Only mail
    /// hosts are compared, because large providers give each resolver different addresses.
    fn add(&mut self, node: NodeId, response: Response) {
        let hosts = mail_hosts(&response);
        let mut earlier = self.responses.values().map(mail_hosts);
        let differs = !hosts.is_empty()
            && earlier.any(|other| !other.is_empty() && other.is_disjoint(&hosts));
        let answer = if differs { DnsAnswer::OtherRecords } else { classify_response(&response) };
        self.answers.push((node, answer));
        self.responses.insert(node, response);
    }

    fn take(&mut self, node: NodeId) -> Response {
        self.responses.remove(&node).unwrap_or_else(servfail)
    }
}

impl Resolver {
    /// Compares answers with these nodes from now on.
    pub fn compare_with(&self, peers: Arc<dyn Peers>) {
        self.comparisons.peers.get_or_init(|| peers);
    }

    /// Counts a new client, and returns how the lookup of its name is verified. During a flood,
    /// only a sample is confirmed, unless our servers have wrongly denied a name of late.
    pub(super) fn count_client_and_choose_verification(&self) -> Verification {
        let now = SystemClock.instant();
        let mut clients = self.comparisons.client_count.locked();
        clients.add_client(now);
        let is_flood = clients.count > CLIENTS_CONFIRMED_MAX;
        if is_flood && self.fault().is_none() {
            Verification::OwnServersOnly
        } else {
            Verification::ConfirmDenials
        }
    }

    /// Asks our servers, and the peers if they have no records.
    pub(super) async fn ask(&self, query: &Query, verification: Verification) -> Response {
        let servers = self.upstream.servers();
        let mut own = pin!(servers.ask(query, verification == Verification::WithDnssec));
        let Some(peers) = self.comparisons.peers.get().map(|peers| &**peers) else {
            return own.await;
        };

        // Healthy servers are waited for until the caller's timeout, because a slow answer may be
        // due to the name. Their health is looked at again after each `OWN_SERVERS_TIMEOUT`. All
        // questions share `is_silent`, so once one has waited for unhealthy servers in vain, the
        // later ones skip this loop and ask the peers at once.
        let is_silent = &self.comparisons.is_silent;
        while !is_silent.load(Ordering::Relaxed) || self.health(peers) == Health::Sound {
            match timeout(OWN_SERVERS_TIMEOUT, &mut own).await {
                Ok(own) => return self.compare_with_peers(peers, query, verification, own).await,
                Err(_) => is_silent.store(self.health(peers) != Health::Sound, Ordering::Relaxed),
            }
        }

        // Boxed, so that the future of every question does not grow.
        let borrowed = Box::pin(self.borrow_answer(peers, query, verification));
        tokio::select! {
            biased;
            own = own => self.compare_with_peers(peers, query, verification, own).await,
            Some(response) = borrowed => response,
        }
    }

    /// Judges our servers by their last self-check. Denials and invented addresses count against
    /// them only if the resolvers of the peers do better.
    fn health(&self, peers: &dyn Peers) -> Health {
        let findings = self.findings.locked();
        if findings.denies_root && peers.outperform_our_resolver() {
            Health::Lying
        } else if findings.has_unanswered_name
            || !findings.invented_addresses.is_empty() && peers.outperform_our_resolver()
        {
            Health::Failing
        } else {
            Health::Sound
        }
    }

    /// Returns a peer's answer in place of ours, or SERVFAIL if waiting for ours is pointless.
    /// `None` means that the caller must keep waiting for our servers.
    async fn borrow_answer(
        &self,
        peers: &dyn Peers,
        query: &Query,
        verification: Verification,
    ) -> Option<Response> {
        if !peers.may_borrow_answers() {
            return None;
        }
        let question =
            describe_question(query, verification, DnsAnswer::Failure, self.health(peers));
        let mut from_peers = self.ask_peers(peers, query, verification, question).await;
        let ResolverChoice::Borrowed(node) = question.judge(&from_peers.answers) else {
            // No answer of a peer can be used, for example because it is a denial that would make
            // mail fail, for which a peer's word is not enough. If our servers also answered
            // nothing in their last check, waiting for them would only delay the temporary error.
            let has_answer =
                from_peers.answers.iter().any(|(_, answer)| *answer != DnsAnswer::Failure);
            let is_hopeless = has_answer && self.findings.locked().answers_nothing;
            return if is_hopeless { Some(servfail()) } else { None };
        };
        self.note_missed("gives no answer for", query, &from_peers);
        Some(from_peers.take(node))
    }

    /// Returns our own response, unless the peers overrule it.
    async fn compare_with_peers(
        &self,
        peers: &dyn Peers,
        query: &Query,
        verification: Verification,
        own: Response,
    ) -> Response {
        let health = self.health(peers);
        let own = if health != Health::Sound && self.is_invented(&own) { servfail() } else { own };
        let question = describe_question(query, verification, classify_response(&own), health);
        if question.own != DnsAnswer::Failure {
            self.comparisons.is_silent.store(false, Ordering::Relaxed);
        }

        if !needs_second_opinion(query, verification, question) {
            return own;
        }
        let key = (query.clone(), verification, question.own);
        if question.is_believed() && self.comparisons.agreements.contains_key(&key) {
            return own;
        }

        let mut from_peers = Box::pin(self.ask_peers(peers, query, verification, question)).await;
        match question.judge(&from_peers.answers) {
            ResolverChoice::Own => {
                // A denial that nobody has confirmed is compared again the next time.
                if question.is_settled(&from_peers.answers) || question.own == DnsAnswer::Failure {
                    self.comparisons.agreements.insert(key, ());
                }
                own
            }
            // `Unknown` means that no answer can be trusted. SERVFAIL makes the mail wait, whereas
            // our own denial might bounce it.
            ResolverChoice::Unknown => servfail(),
            ResolverChoice::Borrowed(node) => {
                if let Some(second_response) =
                    Box::pin(self.ask_again(query, verification, question, &from_peers)).await
                {
                    return second_response;
                }
                if peers.may_borrow_answers() { from_peers.take(node) } else { servfail() }
            }
        }
    }

    /// Asks our servers once more after the peers have found records. Returns the records if ours
    /// now have them too, and otherwise notes the miss if our servers are to blame.
    async fn ask_again(
        &self,
        query: &Query,
        verification: Verification,
        question: Question,
        from_peers: &PeerAnswers,
    ) -> Option<Response> {
        if question.own == DnsAnswer::Failure {
            // A stranger can make a healthy resolver fail, by having us look up a domain with
            // broken name servers. So a failure is reported only if the self-checks fail too.
            if question.health != Health::Sound {
                self.note_missed("gives no answer for", query, from_peers);
            }
            return None;
        }
        let servers = self.upstream.servers();
        // Without a second answer in time, the verdict of the peers stands, but nobody is blamed.
        let second_response = timeout(
            OWN_SERVERS_TIMEOUT,
            servers.ask(query, verification == Verification::WithDnssec),
        )
        .await
        .ok()?;
        match classify_response(&second_response) {
            DnsAnswer::Records if !self.is_invented(&second_response) => {
                return Some(second_response);
            }
            DnsAnswer::NoName | DnsAnswer::NoRecord => {
                self.note_missed("denies", query, from_peers)
            }
            DnsAnswer::Records | DnsAnswer::OtherRecords | DnsAnswer::Failure => {}
        }
        None
    }

    /// Whether a response has an address that our servers also give for a made-up name.
    fn is_invented(&self, response: &Response) -> bool {
        let findings = self.findings.locked();
        addresses_in(response).any(|address| findings.invented_addresses.contains(&address))
    }

    /// Remembers a name that only the peers have found, for [`Self::fault`].
    ///
    /// The text reads like "has a resolver that denies example.org; nodes 2 and 3 can find it".
    fn note_missed(&self, verb: &str, query: &Query, from_peers: &PeerAnswers) {
        let finders = from_peers.answers.iter().filter(|(_, answer)| *answer == DnsAnswer::Records);
        let finders: BTreeSet<NodeId> = finders.map(|(node, _)| *node).collect();
        if finders.is_empty() {
            return;
        }
        let name = name::text(query.name());
        let finders = fitness::nodes(&finders);
        let text =
            format!("has a resolver that {verb} {}; {finders} can find it", name.escape_debug());
        *self.comparisons.last_miss.locked() = Some(MissedName { at: SystemClock.instant(), text });
    }

    /// Asks the peers until their answers settle the question, or the time is over.
    async fn ask_peers(
        &self,
        peers: &dyn Peers,
        query: &Query,
        verification: Verification,
        question: Question,
    ) -> PeerAnswers {
        let begun = SystemClock.instant();
        let is_confirmation = question.is_believed();
        let quickest_peer = self.comparisons.quickest_peer.load(Ordering::Relaxed);
        let mut unanswered = peers.nodes();
        // The quickest peer is asked first, and those that have been late last.
        unanswered.sort_by_key(|node| {
            let is_late = is_confirmation && self.comparisons.is_late(*node, begun);
            (is_late, *node != quickest_peer)
        });

        let mut unasked = unanswered.clone().into_iter();
        let mut from_peers = PeerAnswers::default();
        let mut in_flight = FuturesUnordered::new();
        let ask_all = async {
            while !unanswered.is_empty() && !question.is_settled(&from_peers.answers) {
                // A peer that has recently timed out would delay every denial, so a mere
                // confirmation does without it. But once the other peer contradicts us, the late
                // one has the deciding vote, and we wait for it after all.
                let is_disputed =
                    from_peers.answers.iter().any(|(_, answer)| question.contradicts(*answer));
                let may_skip_late_peers = is_confirmation && !is_disputed;
                if may_skip_late_peers
                    && unanswered.iter().all(|node| self.comparisons.is_late(*node, begun))
                {
                    return;
                }

                // Ask one more peer, and wait for any response until the next peer is due.
                if let Some(node) = unasked.next() {
                    in_flight.push(ask_peer(peers, node, query, verification));
                }
                let pause = if unasked.len() > 0 { HEAD_START } else { PEER_TIMEOUT };
                let Ok(Some((node, response))) = timeout(pause, in_flight.next()).await else {
                    continue;
                };
                unanswered.retain(|other| *other != node);
                if from_peers.answers.is_empty() && response.is_ok() {
                    self.comparisons.quickest_peer.store(node, Ordering::Relaxed);
                }
                from_peers.add(node, response);
            }
        };

        let limit = if is_confirmation { CONFIRMATION_TIMEOUT } else { PEER_TIMEOUT };
        let has_timed_out = timeout(limit, ask_all).await.is_err();
        // A name that has failed here is slow everywhere, which says nothing about a peer.
        if has_timed_out && question.own != DnsAnswer::Failure {
            self.comparisons.mark_late(unanswered, SystemClock.instant());
        }
        from_peers
    }

    /// Answers the question of another node, if this one has a reliable answer.
    pub async fn answer_peer(&self, request: &ResolveRequest) -> Option<Bytes> {
        let peers = self.comparisons.peers.get();
        let is_lying = peers.is_some_and(|peers| self.health(&**peers) == Health::Lying);
        let invents = !self.findings.locked().invented_addresses.is_empty();
        let servers = self.upstream.servers();
        // A `checked` request needs the DNSSEC state, for which only local servers are trusted.
        if is_lying || invents || request.checked && !servers.is_local() {
            return None;
        }

        let kind = u16::try_from(request.record_type).ok()?;
        let query = Query::query(name::parse(&request.name)?, kind.into());
        let _permit = self.comparisons.peer_question_permits.try_acquire().ok()?;
        let response = timeout(PEER_TIMEOUT, servers.ask(&query, request.checked)).await.ok()?;
        // Our servers may have begun to invent addresses since the last check.
        if addresses_in(&response).next().is_some()
            && timeout(OWN_SERVERS_TIMEOUT, self.probe_invented_addresses())
                .await
                .is_ok_and(|invented_addresses| !invented_addresses.is_empty())
        {
            return None;
        }

        to_wire_format(response)
    }

    /// Describes a name that only the peers have found lately.
    pub fn fault(&self) -> Option<NodeFault> {
        let MissedName { at, text } = self.comparisons.last_miss.locked().clone()?;
        if SystemClock.instant() >= at + FAULT_REPORT_PERIOD {
            return None;
        }
        Some(NodeFault { kind: FaultKind::Names.into(), text })
    }
}

/// Encodes records or a denial for a peer. A failure is not passed on.
fn to_wire_format(response: Response) -> Option<Bytes> {
    match response {
        Ok(response) => Some(response.into_buffer().into()),
        Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
            let denial = Message::error_msg(0, OpCode::Query, none.response_code);
            denial.to_vec().ok().map(Bytes::from)
        }
        Err(_) => None,
    }
}

/// Describes a query and our own answer in the terms of [`ppsw_healing::names`].
fn describe_question(
    query: &Query,
    verification: Verification,
    own: DnsAnswer,
    health: Health,
) -> Question {
    // These flags say which denials can make mail fail. For A and PTR, both kinds can. For MX, only
    // a missing name can, because a domain without MX records takes mail at its own address
    // (RFC 5321 §5.1). Lookups in DNS blocklists ask for A records too, but with `OwnServersOnly`,
    // and a missing record there only means that the client is not listed.
    let absence_matters = verification != Verification::OwnServersOnly;
    let needs_records =
        absence_matters && matches!(query.query_type(), RecordType::A | RecordType::PTR);
    let needs_name = needs_records || absence_matters && query.query_type() == RecordType::MX;
    Question { own, health, needs_name, needs_records }
}

/// Whether our own answer should be compared with those of the peers.
///
/// Records never are. A denial or a failure normally is, except in the three cases that make up
/// `is_final`. These exceptions hold only while our own answer is believed.
fn needs_second_opinion(query: &Query, verification: Verification, question: Question) -> bool {
    if question.own == DnsAnswer::Records {
        return false;
    }
    let lacks_only_ipv6 =
        question.own == DnsAnswer::NoRecord && query.query_type() == RecordType::AAAA;
    // A failure may mean that DNSSEC has exposed a forgery, which a peer might not notice.
    let may_be_forged =
        question.own == DnsAnswer::Failure && verification == Verification::WithDnssec;
    let is_final = verification == Verification::OwnServersOnly || lacks_only_ipv6 || may_be_forged;
    !is_final || !question.is_believed()
}

fn mail_hosts(response: &Response) -> BTreeSet<&Name> {
    let mut hosts = BTreeSet::new();
    for record in response.iter().flat_map(|response| &response.answers) {
        if let RData::MX(mx) = &record.data {
            hosts.insert(&mx.exchange);
        }
    }
    hosts
}

/// Returns SERVFAIL, in place of an answer that cannot be believed.
fn servfail() -> Response {
    Err(DnsError::ResponseCode(ResponseCode::ServFail).into())
}

async fn ask_peer(
    peers: &dyn Peers,
    node: NodeId,
    query: &Query,
    verification: Verification,
) -> (NodeId, Response) {
    let request = ResolveRequest {
        name: name::text(query.name()),
        record_type: u16::from(query.query_type()).into(),
        checked: verification == Verification::WithDnssec,
    };
    let bytes = peers.resolve(node, request).await;
    let response = bytes.and_then(|bytes| DnsResponse::from_buffer(bytes.into()).ok());
    (node, response.map_or_else(servfail, Ok))
}
