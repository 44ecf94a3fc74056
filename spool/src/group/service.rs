//! The receiving side: the gRPC service that other nodes' replicas call.
//!
//! Each request names a node and a group. The service finds that replica, passes the request to
//! openraft, and encodes the result. Entries arrive on a stream; everything else is a single call.
//!
//! Raft assumes that a disk never loses what it has synced. So before openraft sees entries, the
//! service checks that this node's log is not an old copy ([`super::ends`]), and that the leader has
//! all that this replica knows to be committed ([`divergence`]).

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{Stream, StreamExt};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    VoteRequest,
};
use ppsw_base::NodeId;
use ppsw_proto::raft::{self as wire, raft_server};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    Group, GroupId, Groups, ProposeError, Reply, divergence, supply,
    types::{
        self, PROTOCOL_VERSION, Snapshot, TypeConfig, Vote, log_id_from_wire, log_id_to_wire,
        vote_from_wire, vote_to_wire,
    },
};
use crate::limits;

/// The most replies that may be queued on one stream. They are small, and the client reads them as
/// they come.
const REPLIES_WAITING_MAX: usize = 64;

/// Serves the groups of this node.
#[derive(Clone)]
pub(crate) struct Service {
    groups: Groups,
}

impl Service {
    pub(crate) fn new(groups: Groups) -> Self {
        Self { groups }
    }

    /// The group that a request is for, which may not run here.
    fn target_group(&self, target: Option<wire::Target>) -> Result<GroupId, Status> {
        let target = target.ok_or_else(|| Status::invalid_argument("no target"))?;
        if target.version != PROTOCOL_VERSION {
            return Err(Status::failed_precondition(format!(
                "protocol version {} asked, {PROTOCOL_VERSION} spoken here",
                target.version
            )));
        }
        if target.node != self.groups.node() {
            // A node must never answer requests that are meant for another one.
            return Err(Status::failed_precondition(format!(
                "this is node {}, not {}",
                self.groups.node(),
                target.node
            )));
        }
        Ok(target.group)
    }

    /// The replica that a request is for.
    fn replica(&self, target: Option<wire::Target>) -> Result<Group, Status> {
        let id = self.target_group(target)?;
        let Some(group) = self.groups.get(id) else {
            return Err(Status::unavailable(format!("group {id} does not run here")));
        };
        divergence::require_agreement(&group)?;
        Ok(group)
    }

    /// Checks a request of a leader, and decodes it for openraft.
    async fn admit(
        &self,
        group: &Group,
        request: &wire::AppendRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let bytes = request.entries.iter().map(|entry| entry.payload.len()).sum();
        self.groups.note_arrival(caller(request.ends.as_ref()), bytes);
        self.check_ends(request.ends.as_ref())?;
        divergence::check(group, self.groups.ends(), request).await?;
        append_from_wire(request)
            .inspect_err(|error| tracing::warn!(%error, "cannot decode replicated entries"))
    }

    /// Returns a pretended conflict if the leader runs an older release, and has purged a damaged
    /// entry that this replica waits for. Such a leader cannot be asked for its checkpoint, but
    /// sends it to a replica that seems to lack its entries.
    fn provoke_checkpoint(
        &self,
        group: &Group,
        request: &wire::AppendRequest,
    ) -> Option<AppendResult<TypeConfig>> {
        let awaited = self.groups.awaited(group.id())?;
        // `old` lists the nodes of older releases that have answered that they lack the entry. If
        // the sender of this request is among them, it is taken to have purged the entry.
        let has_purged = awaited.holders?.old.contains(&request.vote?.node);
        let has_sent_checkpoint =
            group.store().sources().leader_checkpoint_covering(awaited.index).is_some();
        let log_id = log_id_from_wire(&request.previous?);
        if !has_purged || has_sent_checkpoint {
            return None;
        }
        Some(Err(AppendError::Conflict { log_id, hint: None }))
    }

    /// Whether this node may have applied an entry, and so could offer a checkpoint in its place.
    ///
    /// The asking node gives up an entry when no node can help, so in doubt the answer is yes.
    /// Until a replica has started, it is unknown how far its local checkpoint reaches. The answer
    /// is then no only if the replica is itself stuck on this entry or an earlier one.
    fn may_contain(&self, group: GroupId, index: u64) -> bool {
        match self.groups.get(group) {
            Some(replica) => replica.store().sources().contains(group, index),
            None => self.groups.awaited(group).is_none_or(|awaited| awaited.index > index),
        }
    }

    /// Checks the *log ends* in a request: the positions up to which the caller knows the logs to
    /// be synced. They may reveal that this node's disk was rolled back to an old copy. Call this
    /// before anything is promised to the caller.
    fn check_ends(&self, ends: Option<&wire::LogEnds>) -> Result<(), Status> {
        self.groups.ends().receive(ends).map_err(unavailable)
    }

    /// Adds the state of this node's disk and log to a reply.
    fn add_node_state(&self, to: NodeId, mut reply: wire::AppendReply) -> wire::AppendReply {
        reply.headroom = Some(self.groups.log().space().headroom());
        reply.ends = self.groups.ends().for_reply(to);
        reply
    }

    /// Serves one stream of append requests, until it ends or nobody reads the replies any longer.
    /// A failure to send the last reply is ignored, since it only means that the caller has gone.
    async fn serve_appends(
        self,
        mut requests: Streaming<wire::AppendRequest>,
        replies: mpsc::Sender<Result<wire::AppendReply, Status>>,
    ) {
        let Ok(Some(first)) = requests.message().await else { return };
        let leader = caller(first.ends.as_ref());
        let checked = self.check_ends(first.ends.as_ref());
        let group = match checked.and_then(|()| self.replica(first.target)) {
            Ok(group) => group,
            Err(status) => {
                let _ = replies.send(Err(status)).await;
                return;
            }
        };
        if let Some(conflict) = self.provoke_checkpoint(&group, &first) {
            let _ = replies.send(Ok(self.add_node_state(leader, reply_to_wire(conflict)))).await;
            return;
        }

        // openraft takes a stream of plain requests, so a refusal can only end that stream. This
        // flag carries the reason past openraft, for the last reply to the leader.
        let is_disk_full = Arc::new(AtomicBool::new(false));
        let admitted = self.admit_stream(&group, first, requests, Arc::clone(&is_disk_full));
        let results = group.raft().stream_append(Box::pin(admitted));
        let mut results = Box::pin(results.take_until(group.stopping().clone().begun()));
        while let Some(result) = results.next().await {
            let reply = match result {
                Ok(result) => Ok(self.add_node_state(leader, reply_to_wire(result))),
                Err(fatal) => Err(Status::unavailable(fatal.to_string())),
            };
            let is_fatal = reply.is_err();
            if replies.send(reply).await.is_err() || is_fatal {
                return;
            }
        }

        if let Some(status) = reason_for_end(&group, &is_disk_full) {
            let _ = replies.send(Err(status)).await;
        }
    }

    /// Checks and decodes a stream of requests. The first one that is refused ends the stream, and
    /// the peer begins a new one. Sets `is_disk_full` if the reason is a full disk.
    fn admit_stream(
        &self,
        group: &Group,
        first: wire::AppendRequest,
        rest: Streaming<wire::AppendRequest>,
        is_disk_full: Arc<AtomicBool>,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + use<> {
        let target = first.target;
        let requests = futures::stream::iter([Ok(first)]).chain(rest);

        let log = self.groups.log().clone();
        let storable = requests.take_while(move |request: &Result<wire::AppendRequest, Status>| {
            let has_entries = request.as_ref().is_ok_and(|r| !r.entries.is_empty());
            let refused = has_entries && !log.takes_entries();
            is_disk_full.store(refused, Ordering::Relaxed);
            futures::future::ready(!refused)
        });

        let service_and_group = Arc::new((self.clone(), group.clone()));
        let admitted = storable.then(move |request: Result<wire::AppendRequest, Status>| {
            let service_and_group = Arc::clone(&service_and_group);
            async move {
                let (service, group) = &*service_and_group;
                // The first request has chosen the replica, so all others must be for the same one.
                let request = request.ok().filter(|request| request.target == target)?;
                service.admit(group, &request).await.ok()
            }
        });
        admitted
            .take_while(|request| futures::future::ready(request.is_some()))
            .filter_map(futures::future::ready)
            .take_until(group.stopping().clone().begun())
    }
}

type Replies = Pin<Box<dyn Stream<Item = Result<wire::AppendReply, Status>> + Send>>;

#[tonic::async_trait]
impl raft_server::Raft for Service {
    type AppendStream = Replies;

    async fn append(
        &self,
        request: Request<Streaming<wire::AppendRequest>>,
    ) -> Result<Response<Replies>, Status> {
        // Answer the call at once: the client waits for this before it reads replies.
        let (sender, replies) = mpsc::channel(REPLIES_WAITING_MAX);
        tokio::spawn(self.clone().serve_appends(request.into_inner(), sender));
        Ok(Response::new(Box::pin(ReceiverStream::new(replies))))
    }

    async fn heartbeat(
        &self,
        request: Request<wire::AppendRequest>,
    ) -> Result<Response<wire::AppendReply>, Status> {
        let request = request.into_inner();
        let group = self.replica(request.target)?;
        let raft = group.raft();
        let rpc = self.admit(&group, &request).await?;
        let vote = vote_to_wire(&rpc.vote);
        let mut answer = call_raft(&group, raft.append_entries(rpc)).await?;
        match &answer {
            Err(AppendError::HigherVote(own_vote)) => {
                // If we follow another leader of the same term, the histories have diverged, and
                // `check_rival` may give up this replica. That would be wrong if the caller's log
                // was rolled back: our reply will make it stop, and ours is the better copy.
                if !self.groups.ends().is_suspect(request.ends.as_ref()) {
                    divergence::check_rival(&group, vote, vote_to_wire(own_vote));
                }
            }
            _ => {
                group.hear_leader();
                require_working_disk(&group)?;
                answer = self.provoke_checkpoint(&group, &request).unwrap_or(answer);
            }
        }
        let leader = caller(request.ends.as_ref());
        Ok(Response::new(self.add_node_state(leader, reply_to_wire(answer))))
    }

    async fn vote(
        &self,
        request: Request<wire::VoteRequest>,
    ) -> Result<Response<wire::VoteReply>, Status> {
        let request = request.into_inner();
        self.check_ends(request.ends.as_ref())?;
        let group = self.replica(request.target)?;
        let raft = group.raft();
        let vote = request.vote.as_ref().map(vote_from_wire).ok_or_else(incomplete_request)?;
        let mut rpc = VoteRequest::new(vote, request.last.as_ref().map(log_id_from_wire));
        if request.leadership_transfer {
            rpc.leadership_transfer_from = predecessor(&group, &vote).await?;
        }
        // A replica that has just restarted may have promised its leader to elect nobody else, so
        // it must not vote yet. A transfer is exempt, because that leader has given up its lease.
        if group.is_on_probation() && rpc.leadership_transfer_from.is_none() {
            return Err(Status::unavailable(
                "just started: a leader may still count on this replica",
            ));
        }

        let answer = if request.pre_vote {
            call_raft(&group, raft.pre_vote(rpc)).await?
        } else {
            call_raft(&group, raft.vote(rpc)).await?
        };
        Ok(Response::new(wire::VoteReply {
            vote: Some(vote_to_wire(&answer.vote)),
            granted: answer.vote_granted,
            last: answer.last_log_id.as_ref().map(log_id_to_wire),
            ends: self.groups.ends().for_reply(caller(request.ends.as_ref())),
        }))
    }

    async fn transfer(
        &self,
        request: Request<wire::TransferRequest>,
    ) -> Result<Response<wire::TransferReply>, Status> {
        let request = request.into_inner();
        let group = self.replica(request.target)?;
        let raft = group.raft();
        let from = request.from.as_ref().map(vote_from_wire).ok_or_else(incomplete_request)?;
        let last = request.last.as_ref().map(log_id_from_wire);
        let rpc = TransferLeaderRequest::new(from, request.to, last);
        let answer = call_raft(&group, raft.handle_transfer_leader(rpc)).await?;
        let mut reply = wire::TransferReply::default();
        match answer {
            Ok(()) => reply.set_kind(wire::transfer_reply::Kind::Accepted),
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                reply.set_kind(wire::transfer_reply::Kind::VoteChanged);
                reply.actual_vote = Some(vote_to_wire(&actual));
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                reply.set_kind(wire::transfer_reply::Kind::LogNotFlushed);
                reply.actual_log = actual.as_ref().map(log_id_to_wire);
            }
        }
        Ok(Response::new(reply))
    }

    async fn trim(
        &self,
        request: Request<wire::TrimRequest>,
    ) -> Result<Response<wire::TrimReply>, Status> {
        let request = request.into_inner();
        self.replica(request.target)?.want_trim(request.upto);
        Ok(Response::new(wire::TrimReply {}))
    }

    async fn propose(
        &self,
        request: Request<wire::ProposeRequest>,
    ) -> Result<Response<wire::ProposeReply>, Status> {
        let request = request.into_inner();
        let group = self.replica(request.target)?;
        let deadline =
            Duration::from_millis(request.deadline_ms.into()).min(limits::FORWARDED_PROPOSAL_MAX);
        let mut reply = wire::ProposeReply::default();
        match group.propose(request.payload, deadline).await {
            Ok(Reply::Done) => reply.set_kind(wire::propose_reply::Kind::Done),
            Ok(Reply::Value(value)) => {
                reply.set_kind(wire::propose_reply::Kind::Value);
                reply.value = value;
            }
            Ok(Reply::Refused(why)) => {
                reply.set_kind(wire::propose_reply::Kind::Refused);
                reply.why = why;
            }
            Err(ProposeError::NotLeader { leader }) => {
                reply.set_kind(wire::propose_reply::Kind::NotLeader);
                reply.leader = leader.unwrap_or(0);
            }
            // The reply keeps its default kind, which says that the result is unknown.
            Err(ProposeError::Timeout(_) | ProposeError::Stopped(_)) => {}
        }
        Ok(Response::new(reply))
    }

    async fn checkpoint(
        &self,
        request: Request<wire::CheckpointRequest>,
    ) -> Result<Response<wire::CheckpointReply>, Status> {
        let request = request.into_inner();
        let group = self.replica(request.target)?;
        let vote = request.vote.as_ref().map(vote_from_wire).ok_or_else(incomplete_request)?;
        let stored = request.checkpoint.ok_or_else(incomplete_request)?;

        // The check for divergence takes an append request, so describe the checkpoint as one.
        let history = wire::AppendRequest {
            vote: request.vote,
            previous: stored.last,
            terms: stored.terms.clone(),
            ..wire::AppendRequest::default()
        };
        divergence::check(&group, self.groups.ends(), &history).await?;

        // openraft ignores a checkpoint whose entries it knows to be committed. If this replica is
        // stuck on a damaged one among them, the repair needs the checkpoint, and finds it here.
        group.store().sources().keep_leader_checkpoint(stored.clone());
        let (meta, snapshot) = types::checkpoint_from_wire(stored)
            .map_err(|e| Status::failed_precondition(e.to_string()))?;
        let installed = group.raft().install_full_snapshot(vote, Snapshot { meta, snapshot });
        let vote = call_raft(&group, installed).await?.vote;
        Ok(Response::new(wire::CheckpointReply { vote: Some(vote_to_wire(&vote)) }))
    }

    async fn read(
        &self,
        request: Request<wire::ReadRequest>,
    ) -> Result<Response<wire::ReadReply>, Status> {
        let wire::ReadRequest { target, log_id, feature_level } = request.into_inner();
        // Do not require a running replica: it may be unable to start until a damaged entry of its
        // own is repaired.
        let group = self.target_group(target)?;
        let position = types::position_from_wire(log_id.ok_or_else(incomplete_request)?);
        let reply = supply::entry(self.groups.log(), group, position, feature_level, || {
            self.may_contain(group, position.index)
        })
        .await;
        reply.map(Response::new).map_err(unavailable)
    }

    /// Exchanges log ends with the caller, so that either node can notice a rollback of its disk.
    async fn greet(
        &self,
        request: Request<wire::GreetRequest>,
    ) -> Result<Response<wire::GreetReply>, Status> {
        let wire::GreetRequest { target, ends } = request.into_inner();
        self.target_group(target)?;
        self.check_ends(ends.as_ref())?;
        Ok(Response::new(wire::GreetReply {
            ends: self.groups.ends().for_request(caller(ends.as_ref())),
        }))
    }
}

/// Passes a request on to openraft, unless the replica stops.
async fn call_raft<T, E: std::fmt::Display>(
    group: &Group,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, Status> {
    group.stopping().unless(call).await.ok_or_else(stopping_status)?.map_err(unavailable)
}

/// Returns what to tell the leader if it was this side that ended a stream of append requests.
fn reason_for_end(group: &Group, is_disk_full: &AtomicBool) -> Option<Status> {
    if group.is_stopping() {
        return Some(stopping_status());
    }
    if let Err(status) = divergence::require_agreement(group) {
        return Some(status);
    }
    if is_disk_full.load(Ordering::Relaxed) {
        // The leader waits before it tries again.
        let why = "the disk is full: the remaining space is reserved for votes and purges";
        return Some(Status::resource_exhausted(why));
    }
    None
}

fn stopping_status() -> Status {
    Status::unavailable("the replica stops")
}

/// The leader that has asked a candidate to take over, if this replica still follows it.
///
/// The request does not name that leader. But a successor campaigns in the term after the
/// transfer's, and a term has only one leader.
async fn predecessor(group: &Group, candidate: &Vote) -> Result<Option<Vote>, Status> {
    let own_vote =
        call_raft(group, group.raft().with_raft_state(|state| *state.vote_ref())).await?;
    let is_next_term = own_vote.leader_id.term.checked_add(1) == Some(candidate.leader_id.term);
    Ok(if own_vote.committed && is_next_term { Some(own_vote) } else { None })
}

/// Refuses a heartbeat while entries of the group are overdue at the disk ([`super::unsynced`]).
///
/// openraft would answer even while the disk hangs, and the leader would go on counting on a
/// follower that can store nothing.
fn require_working_disk(group: &Group) -> Result<(), Status> {
    let waited = group.store().unsynced_for();
    if waited < limits::APPEND_IDLE_MAX {
        return Ok(());
    }
    Err(Status::unavailable(format!("entries have waited {} s for the disk", waited.as_secs())))
}

/// The node that sent a request, or 0 if it runs an older release that does not identify itself.
fn caller(ends: Option<&wire::LogEnds>) -> NodeId {
    ends.map_or(0, |ends| ends.node)
}

pub(super) fn append_from_wire(
    request: &wire::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let vote = request.vote.as_ref().map(vote_from_wire).ok_or_else(incomplete_request)?;
    let entries = request
        .entries
        .iter()
        .map(|e| {
            let id = e.log_id.ok_or_else(incomplete_request)?;
            types::entry(types::position_from_wire(id), &e.payload)
                .map_err(|e| Status::failed_precondition(e.to_string()))
        })
        .collect::<Result<Vec<_>, Status>>()?;
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id: request.previous.as_ref().map(log_id_from_wire),
        entries,
        leader_commit: request.leader_commit.as_ref().map(log_id_from_wire),
    })
}

fn reply_to_wire(result: AppendResult<TypeConfig>) -> wire::AppendReply {
    let mut reply = wire::AppendReply::default();
    match result {
        Ok(matched) => {
            reply.set_kind(wire::append_reply::Kind::Matched);
            reply.log_id = matched.as_ref().map(log_id_to_wire);
        }
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            reply.set_kind(wire::append_reply::Kind::Conflict);
            reply.log_id = Some(log_id_to_wire(&log_id));
        }
        Err(AppendError::HigherVote(vote)) => {
            reply.set_kind(wire::append_reply::Kind::HigherVote);
            reply.vote = Some(vote_to_wire(&vote));
        }
    }
    reply
}

fn incomplete_request() -> Status {
    Status::invalid_argument("the request lacks a part that this version needs")
}

fn unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}
