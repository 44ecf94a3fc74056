//! The sending side: one [`Peer`] per group, target and purpose.
//!
//! Entries go through a bidirectional stream on the bulk connection; heartbeats, votes and
//! transfers are single calls on the control connection, which entries cannot delay.
//!
//! A stream has two halves. [`RequestEncoder`] paces and encodes the requests, and notes when each
//! was sent. [`ReplyReader`] pairs each reply with the oldest of these notes, because the lease
//! counts from the time of sending. Every failure is reported to openraft as an unreachable peer,
//! which makes it pause before it tries again.

use std::{
    future::{Future, ready},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use openraft::{
    AnyError, OptionalSend,
    base::{BoxFuture, BoxStream},
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use ppsw_base::{Clock, NodeId};
use ppsw_proto::raft::{self as wire, raft_client::RaftClient};
use tokio::{sync::mpsc, time::timeout};
use tonic::transport::Channel;

use super::{
    Dial, GroupId, PeerChannel, ProposeError, Reply, TrimError,
    catch_up::{self, Piece},
    ends::LogEnds,
    heartbeats::Heartbeats,
    history,
    links::{Links, Unanswered},
    notifications,
    peers::Peers,
    promises::{Promises, Sent},
    space::PeerHeadroom,
    store::Store,
    types::{
        self, PROTOCOL_VERSION, Snapshot, TypeConfig, Vote, append_to_wire, log_id_from_wire,
        log_id_to_wire, vote_from_wire, vote_to_wire,
    },
};
use crate::{
    faults::{self, Fault},
    limits,
    rate::RateLimit,
};

/// Makes the [`Peer`]s of one group, and holds the state that they share.
#[derive(Clone)]
pub(crate) struct PeerFactory {
    pub(super) dial: Arc<dyn Dial>,
    pub(super) store: Store,
    pub(super) clock: Arc<dyn Clock>,
    /// The free disk space that other nodes have reported.
    pub(super) peer_headroom: Arc<PeerHeadroom>,
    /// Tracks which peers do not answer, for the log.
    pub(super) peers: Arc<Peers>,
    /// The round-trip time and traffic of the link to each node.
    pub(super) links: Arc<Links>,
    /// While this is set, the peers send no requests, so that other nodes take over as leaders.
    pub(super) abstains: Arc<AtomicBool>,
    /// Limits the rate at which lagging followers are sent old entries.
    pub(super) catch_up: Arc<RateLimit>,
    /// How far each node's log is known to be synced. Nodes exchange these positions to detect an
    /// old copy.
    pub(super) ends: Arc<LogEnds>,
    /// The newest request that each follower has accepted. By accepting, a follower promises to
    /// elect nobody else for a while.
    pub(super) promises: Arc<Promises>,
    /// How long after sending a request the leader may rely on the resulting promise.
    pub(super) lease: Duration,
    /// Whether a request that only announces a commit may be held back briefly, so that the next
    /// request with entries can carry the news instead.
    pub(super) delays_notifications: bool,
}

impl PeerFactory {
    /// A client for this group's replica on a node.
    pub(super) fn peer(&self, node: NodeId) -> Peer {
        Peer { shared: self.clone(), node, heartbeats: None }
    }

    /// Notes the promise, the free space and the end of the log that a reply reports.
    fn note_reply(&self, node: NodeId, sent: Sent, reply: &wire::AppendReply) {
        self.promises.note(node, sent, reply);
        self.peer_headroom.note(node, reply.headroom, self.clock.instant());
        // An error means that this node's log is an old copy. The log has then failed, which stops
        // the node.
        let _ = self.ends.receive(reply.ends.as_ref());
    }

    /// Notes whether a node has answered, and logs it if that has changed.
    fn track_result<T>(
        &self,
        node: NodeId,
        channel_kind: PeerChannel,
        answer: RpcResult<T>,
    ) -> RpcResult<T> {
        let key = (self.store.group(), channel_kind);
        let now = self.clock.instant();
        let (event, why) = match &answer {
            Ok(_) => (self.peers.answered(node, key, now), None),
            Err(error) => (self.peers.failed(node, key, now), Some(error)),
        };
        if let Some(event) = event {
            event.log(node, &why.map(ToString::to_string).unwrap_or_default());
        }
        answer
    }
}

/// A client for one group's replica on one node.
pub(crate) struct Peer {
    shared: PeerFactory,
    node: NodeId,
    /// Set if this client sends heartbeats. They are single calls, because openraft would open a
    /// stream for each of them.
    heartbeats: Option<Heartbeats>,
}

impl RaftNetworkFactory<TypeConfig> for PeerFactory {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, _: &openraft::EmptyNode) -> Peer {
        self.peer(target)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, _: &openraft::EmptyNode) -> Peer {
        Peer { heartbeats: Some(Heartbeats::default()), ..self.peer(target) }
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl Peer {
    fn client(&self, channel_kind: PeerChannel) -> RpcResult<RaftClient<Channel>> {
        if self.shared.abstains.load(Ordering::Relaxed) {
            return Err(unreachable_peer("this node leaves the leadership to others".to_owned()));
        }
        let Some(channel) = self.shared.dial.channel(self.node, channel_kind) else {
            let unknown = unreachable_peer(format!("node {} has no known address", self.node));
            return self.shared.track_result(self.node, channel_kind, Err(unknown));
        };
        Ok(RaftClient::new(channel)
            .max_decoding_message_size(limits::RPC_BYTES_MAX)
            .max_encoding_message_size(limits::RPC_BYTES_MAX))
    }

    fn target(&self) -> Option<wire::Target> {
        let group = self.shared.store.group();
        Some(wire::Target { version: PROTOCOL_VERSION, node: self.node, group })
    }

    /// Waits a limited time for an answer, and notes the result.
    async fn call<T>(
        &self,
        channel_kind: PeerChannel,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> RpcResult<T> {
        let answer = self.with_timeout(limits::RPC_ANSWER_MAX, call).await;
        self.shared.track_result(self.node, channel_kind, answer)
    }

    async fn with_timeout<T>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> RpcResult<T> {
        match timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(refused(&status)),
            Err(_) => Err(unreachable_peer(format!("node {} does not answer", self.node))),
        }
    }

    /// Sends one heartbeat, and waits for its own answer.
    async fn heartbeat(
        self,
        rpc: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let mut client = self.client(PeerChannel::Control)?;
        let sent = Sent::now(&rpc);
        let request = append_to_wire(self.target(), rpc, self.shared.ends.for_request(self.node));
        let reply = self.call(PeerChannel::Control, client.heartbeat(request)).await?;

        let took = sent.at.elapsed();
        self.shared.links.note_round_trip(self.node, took);
        // Late answers never give a lease. If they counted, a very distant leader would keep
        // its group without being able to take any mail.
        if took >= self.shared.lease {
            return Err(unreachable_peer(format!(
                "node {} has answered after {took:.1?}",
                self.node
            )));
        }
        self.shared.note_reply(self.node, sent, &reply);
        reply_from_wire(&reply)
    }

    async fn ask_for_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = wire::VoteRequest {
            target: self.target(),
            vote: Some(vote_to_wire(&rpc.vote)),
            last: rpc.last_log_id.as_ref().map(log_id_to_wire),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
            ends: self.shared.ends.for_request(self.node),
        };
        let mut client = self.client(PeerChannel::Control)?;
        let reply = self.call(PeerChannel::Control, client.vote(request)).await?;

        // The voter's reply may reveal that our own log was rolled back. This node may then have
        // forgotten votes and entries, so it must not count this vote and become the leader.
        self.shared
            .ends
            .receive(reply.ends.as_ref())
            .map_err(|old| unreachable_peer(old.to_string()))?;
        let vote = reply.vote.as_ref().map(vote_from_wire).ok_or_else(incomplete_reply)?;
        Ok(VoteResponse::new(vote, reply.last.as_ref().map(log_id_from_wire), reply.granted))
    }

    /// Asks this peer to propose an entry as the leader.
    pub(super) async fn propose(
        &self,
        payload: Bytes,
        deadline: Duration,
    ) -> Result<Reply, ProposeError> {
        let request = wire::ProposeRequest {
            target: self.target(),
            payload,
            deadline_ms: u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX),
        };
        // A call can fail after the leader has received it, so the entry may still be committed.
        // Every failure is therefore reported as `Timeout`, which means that the result is unknown.
        let mut client =
            self.client(PeerChannel::Control).map_err(|_| ProposeError::Timeout(deadline))?;
        let response =
            client.propose(request).await.map_err(|_| ProposeError::Timeout(deadline))?;
        let reply = response.into_inner();
        match reply.kind() {
            wire::propose_reply::Kind::Done => Ok(Reply::Done),
            wire::propose_reply::Kind::Value => Ok(Reply::Value(reply.value)),
            wire::propose_reply::Kind::Refused => Ok(Reply::Refused(reply.why)),
            wire::propose_reply::Kind::NotLeader => Err(ProposeError::NotLeader {
                // On the wire, 0 stands for an unknown leader.
                leader: Some(reply.leader).filter(|node| *node != 0),
            }),
            wire::propose_reply::Kind::Unknown => Err(ProposeError::Timeout(deadline)),
        }
    }

    /// Sends append requests on one stream, and returns the stream of their results.
    async fn stream<'s, S>(
        &'s self,
        mut input: S,
    ) -> RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>>
            + OptionalSend
            + Unpin
            + 'static,
    {
        // Wait for the first request before connecting, because `input` waits out openraft's
        // back-off. Otherwise a connection that fails would be tried again at once, for ever.
        let Some(first) = input.next().await else { return Ok(Box::pin(stream::empty())) };
        // If the next entry for this follower is damaged here and a checkpoint has replaced it, the
        // store withholds it, and openraft produces a request without entries. The follower needs
        // the checkpoint, but openraft sends that only after a stream has failed. So a running
        // stream ends at such a request, and the next one, which begins with it, fails on purpose.
        if needs_checkpoint(&self.shared.store, &first) {
            return Err(unreachable_peer(format!("node {} needs the checkpoint", self.node)));
        }
        let store = self.shared.store.clone();
        let input = input.take_while(move |request| ready(!needs_checkpoint(&store, request)));
        if faults::active(Fault::OneVoterMajority) && !first.entries.is_empty() {
            return Ok(self.pretend_replicated(first));
        }

        // The channel grows no longer than openraft's own list of unanswered requests.
        let (in_flight, in_flight_receiver) = mpsc::unbounded_channel();
        let encoder = Arc::new(RequestEncoder {
            shared: self.shared.clone(),
            node: self.node,
            target: self.target(),
            follower: Mutex::default(),
            in_flight,
        });
        let input = notifications::delayed(input, self.shared.delays_notifications);
        // A request continues the previous one if it begins right after that one's last entry.
        let mut last_sent = None;
        let requests = stream::iter([first]).chain(input).then(move |request| {
            let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            let continues = last_sent == Some(request.prev_log_id);
            last_sent = Some(last);
            Arc::clone(&encoder).encode(request, continues)
        });

        let mut client = self.client(PeerChannel::Bulk)?;
        // The peer accepts a stream before it looks at any request, so success does not show that
        // its replica works. Only a failure is tracked here, and `ReplyReader` tracks the replies.
        let limit = limits::RPC_ANSWER_MAX + self.shared.links.time_to_send(self.node);
        let replies = match self.with_timeout(limit, client.append(requests)).await {
            Err(error) => {
                return self.shared.track_result(self.node, PeerChannel::Bulk, Err(error));
            }
            Ok(replies) => replies,
        };

        let reader = ReplyReader {
            shared: self.shared.clone(),
            node: self.node,
            replies,
            in_flight: in_flight_receiver,
        };
        Ok(reader.into_stream())
    }

    /// Implements `one-voter-majority`, a bug that is injected to check that the tests detect it.
    /// The entries count as replicated, whatever happens to them.
    fn pretend_replicated(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> BoxStream<'static, RpcResult<AppendResult<TypeConfig>>> {
        let last = request.entries.last().map(|e| e.log_id);
        if let Ok(mut client) = self.client(PeerChannel::Control) {
            let request =
                append_to_wire(self.target(), request, self.shared.ends.for_request(self.node));
            tokio::spawn(async move { client.heartbeat(request).await });
        }
        Box::pin(stream::iter([Ok(Ok(last))]))
    }
}

/// The sending half of one stream of append requests.
struct RequestEncoder {
    shared: PeerFactory,
    node: NodeId,
    target: Option<wire::Target>,
    /// The state by which requests are throttled while the follower catches up.
    follower: Mutex<catch_up::Follower>,
    /// Tells the receiving half which requests await a reply.
    in_flight: mpsc::UnboundedSender<(Sent, Unanswered)>,
}

impl RequestEncoder {
    /// Waits until a request may be sent, and encodes it. Unless it `continues` the previous
    /// request, it also carries the leader's history.
    async fn encode(
        self: Arc<Self>,
        request: AppendEntriesRequest<TypeConfig>,
        continues: bool,
    ) -> wire::AppendRequest {
        let PeerFactory { catch_up: rate_limit, links, ends, store, .. } = &self.shared;
        let piece = piece(&request);
        catch_up::admit(rate_limit, &self.follower, piece).await;

        // Fails if nobody reads the replies any longer.
        let _ = self
            .in_flight
            .send((Sent::now(&request), links.track_unanswered(self.node, piece.bytes)));
        let mut request = append_to_wire(self.target, request, ends.for_request(self.node));
        if !continues {
            add_history(store, &mut request).await;
        }
        request
    }
}

/// The receiving half of one stream of append requests.
struct ReplyReader {
    shared: PeerFactory,
    node: NodeId,
    replies: tonic::Streaming<wire::AppendReply>,
    /// The requests that are not answered yet, with the size of their entries. The peer answers
    /// each of them, in order.
    in_flight: mpsc::UnboundedReceiver<(Sent, Unanswered)>,
}

impl ReplyReader {
    /// Yields the results up to and including the first one that is not a success, or until this
    /// node abstains.
    fn into_stream(self) -> BoxStream<'static, RpcResult<AppendResult<TypeConfig>>> {
        Box::pin(stream::unfold(Some(self), |reader| async {
            let mut reader = reader?;
            let answer = reader.next().await?;
            // After an error, a conflict or a higher vote, the remaining replies are useless.
            let can_continue =
                matches!(answer, Ok(Ok(_))) && !reader.shared.abstains.load(Ordering::Relaxed);
            Some((answer, if can_continue { Some(reader) } else { None }))
        }))
    }

    /// The next reply, or an error if a request has waited too long for it. `None` if the peer has
    /// ended the stream.
    async fn next(&mut self) -> Option<RpcResult<AppendResult<TypeConfig>>> {
        let reply = self.receive().await?;
        let reply = self.shared.track_result(self.node, PeerChannel::Bulk, reply);
        Some(reply.and_then(|reply| reply_from_wire(&reply)))
    }

    /// Waits for a reply, and credits it to the oldest unanswered request.
    async fn receive(&mut self) -> Option<RpcResult<wire::AppendReply>> {
        let mut next_message = std::pin::pin!(self.replies.message());
        let mut oldest = self.in_flight.try_recv().ok();
        let message = loop {
            let limit = limits::APPEND_IDLE_MAX + self.shared.links.time_to_send(self.node);
            match timeout(limit, &mut next_message).await {
                Ok(message) => break message,
                // No request was outstanding when this wait began, so the silence is no fault. If
                // one has been sent since, it gets a full wait of its own.
                Err(_) if oldest.is_none() => oldest = self.in_flight.try_recv().ok(),
                Err(_) => {
                    return Some(Err(unreachable_peer(format!(
                        "node {} does not answer",
                        self.node
                    ))));
                }
            }
        };
        let reply = match message {
            Ok(reply) => reply?,
            Err(status) => return Some(Err(refused(&status))),
        };
        let Some((sent, unanswered)) = oldest.or_else(|| self.in_flight.try_recv().ok()) else {
            return Some(Err(incomplete_reply()));
        };
        self.shared.links.note_arrival(self.node, unanswered.bytes, || self.shared.clock.instant());
        self.shared.note_reply(self.node, sent, &reply);
        Some(Ok(reply))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Bytes;

    /// Sends a heartbeat. Despite openraft's name for this method, entries use [`Peer::stream`].
    ///
    /// The result may be that of an earlier heartbeat, because [`Heartbeats`] keeps several of them
    /// under way.
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let previous = rpc.prev_log_id;
        let is_distant = self.shared.links.round_trip(self.node) > limits::ROUND_TRIP_SHORT;
        // The lease counts from the sending of a heartbeat, so a long round trip uses up much of it
        // before the answer arrives. A distant follower therefore gets a second heartbeat in the
        // middle of each interval, which renews the lease in time.
        let second_request = if is_distant { Some(rpc.clone()) } else { None };
        // Boxed, because moving so large a future into its task costs more than the allocation.
        let heartbeat = Box::pin(self.shared.peer(self.node).heartbeat(rpc));
        let Some(heartbeats) = &mut self.heartbeats else { return heartbeat.await };
        // openraft passes the heartbeat interval as the time limit of the call.
        let interval = option.hard_ttl();
        if let Some(second_request) = second_request {
            heartbeats.start(
                interval / 2,
                Box::pin(self.shared.peer(self.node).heartbeat(second_request)),
            );
        }
        heartbeats.send(heartbeat, previous, interval).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: futures::Stream<Item = AppendEntriesRequest<TypeConfig>>
            + OptionalSend
            + Unpin
            + 'static,
    {
        if self.heartbeats.is_some() {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(self.stream(input))
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.ask_for_vote(rpc, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.ask_for_vote(rpc, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let store = &self.shared.store;
        let bytes = snapshot.snapshot.len();
        let mut checkpoint = types::checkpoint_to_wire(&snapshot.meta, snapshot.snapshot);
        checkpoint.terms = history::to_wire(&history::lineage(store.log(), store.group()));
        let request = wire::CheckpointRequest {
            target: self.target(),
            vote: Some(vote_to_wire(&vote)),
            checkpoint: Some(checkpoint),
        };
        // While this guard lives, the checkpoint's size extends the timeouts on this link.
        let _unanswered = self.shared.links.track_unanswered(self.node, bytes);
        let limit = limits::RPC_ANSWER_MAX + self.shared.links.time_to_send(self.node);
        let mut client = self.client(PeerChannel::Bulk)?;
        let answer = self.with_timeout(limit, client.checkpoint(request)).await;
        let reply = self.shared.track_result(self.node, PeerChannel::Bulk, answer)?;
        let vote = reply.vote.as_ref().map(vote_from_wire);
        Ok(SnapshotResponse::new(vote.ok_or_else(incomplete_reply)?))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = wire::TransferRequest {
            target: self.target(),
            from: Some(vote_to_wire(req.from_leader())),
            to: *req.to_node_id(),
            last: req.last_log_id().map(log_id_to_wire),
        };
        let mut client = self.client(PeerChannel::Control)?;
        let reply = self.call(PeerChannel::Control, client.transfer(request)).await?;
        Ok(match reply.kind() {
            wire::transfer_reply::Kind::Accepted => Ok(()),
            wire::transfer_reply::Kind::VoteChanged => Err(TransferLeaderError::VoteChanged {
                expected: *req.from_leader(),
                actual: reply
                    .actual_vote
                    .as_ref()
                    .map(vote_from_wire)
                    .ok_or_else(incomplete_reply)?,
            }),
            wire::transfer_reply::Kind::LogNotFlushed => Err(TransferLeaderError::LogNotFlushed {
                expected: req.last_log_id().cloned(),
                actual: reply.actual_log.as_ref().map(log_id_from_wire),
            }),
            wire::transfer_reply::Kind::Unknown => return Err(incomplete_reply()),
        })
    }
}

/// Asks a group's leader to make the log up to `upto` dispensable, so that it can be purged.
pub(super) async fn ask_trim(
    dial: &dyn Dial,
    leader: NodeId,
    group: GroupId,
    upto: u64,
) -> Result<(), TrimError> {
    let channel = dial.channel(leader, PeerChannel::Control).ok_or(TrimError::NoAddress(leader))?;
    let target = Some(wire::Target { version: PROTOCOL_VERSION, node: leader, group });
    let mut client = RaftClient::new(channel);
    let call = client.trim(wire::TrimRequest { target, upto });
    match timeout(limits::RPC_ANSWER_MAX, call).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(TrimError::Refused(status)),
        Err(_) => Err(TrimError::Timeout(leader)),
    }
}

/// Whether a request has no entries because a checkpoint has replaced the next ones.
fn needs_checkpoint(store: &Store, request: &AppendEntriesRequest<TypeConfig>) -> bool {
    let next = request.prev_log_id.map_or(0, |previous| previous.index.saturating_add(1));
    request.entries.is_empty() && store.is_replaced(next)
}

/// The properties of a request that decide how fast it may be sent.
fn piece(request: &AppendEntriesRequest<TypeConfig>) -> Piece {
    Piece {
        bytes: request.entries.iter().map(|e| types::encode_payload(&e.payload).len()).sum(),
        last: request.entries.last().map(|e| e.log_id.index),
        commit: request.leader_commit.as_ref().map(|id| id.index),
    }
}

fn reply_from_wire(reply: &wire::AppendReply) -> RpcResult<AppendResult<TypeConfig>> {
    let log_id = reply.log_id.as_ref().map(log_id_from_wire);
    match reply.kind() {
        wire::append_reply::Kind::Matched => Ok(Ok(log_id)),
        wire::append_reply::Kind::Conflict => Ok(Err(AppendError::Conflict {
            log_id: log_id.ok_or_else(incomplete_reply)?,
            hint: None,
        })),
        wire::append_reply::Kind::HigherVote => {
            let vote = reply.vote.as_ref().map(vote_from_wire).ok_or_else(incomplete_reply)?;
            Ok(Err(AppendError::HigherVote(vote)))
        }
        wire::append_reply::Kind::Unknown => Err(incomplete_reply()),
    }
}

/// The error for a reply that lacks a field. It is treated like a silent peer, so that openraft
/// waits: an immediate retry would get the same reply.
fn incomplete_reply() -> RPCError<TypeConfig> {
    unreachable_peer("the answer lacks a part that this version needs".to_owned())
}

fn unreachable_peer(why: String) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(why)))
}

/// Treats every refusal like a silent peer, so that openraft waits before it tries again.
fn refused(status: &tonic::Status) -> RPCError<TypeConfig> {
    unreachable_peer(format!("{}: {}", status.code(), status.message()))
}

/// Adds to a leader's request what a follower needs to compare their histories.
///
/// `terms` lists the index at which each recent term began. The checksum is needed as well, because
/// a leader whose disk was rolled back may reuse a term and index for a different entry.
async fn add_history(store: &Store, request: &mut wire::AppendRequest) {
    request.terms = history::to_wire(&history::lineage(store.log(), store.group()));
    if let Some(previous) = request.previous {
        request.previous_checksum = store.checksum(previous).await;
    }
}
