//! The gRPC service that nodes offer each other.
//!
//! The access control has already checked that the caller is a member. Most methods return only
//! this node's share of an answer, and the node that an operator has asked combines the shares.
//!
//! By convention, a function with `here` in its name computes that share, and its counterpart with
//! `everywhere` asks all nodes. The calls are defined in `proto/proto/control.proto`.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::BoxStream};
use ppsw_interface::{DestinationAction, QueueAction};
use ppsw_proto::control::{self as pb, command::Change, node_server::Node};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status, Streaming};

use super::{
    admission, destination, join, log, membership, operate, quarantine, queue, standing, watch,
};
use crate::{
    context::{Context, ask::Question as _},
    identity, import, limits, outcome, peers,
    pki::{
        self, Peer,
        issue::{self, Caller},
    },
    secrets,
    state::BlobHash,
    tunnel,
    versions::{edit, impact, prepare, transfer},
};

pub(crate) struct Service(pub(crate) Arc<Context>);

#[tonic::async_trait]
impl Node for Service {
    /// Submits another node's command to the control group, if this node leads it.
    async fn propose(
        &self,
        request: Request<pb::ProposeRequest>,
    ) -> Result<Response<pb::ProposeReply>, Status> {
        let level = join::stated_level(&request);
        let request = request.into_inner();
        let command = request.command.ok_or_else(|| Status::invalid_argument("no command"))?;
        if let Some(Change::Announce(announce)) = &command.change {
            admission::check_announcement(&self.0, announce.node, level).await?;
        }
        let deadline = deadline(request.deadline_ms);
        Ok(Response::new(self.0.propose_if_leader(command, deadline).await))
    }

    /// Records the outcome of a delivery attempt, if this node leads its partition.
    async fn record(
        &self,
        request: Request<pb::RecordRequest>,
    ) -> Result<Response<pb::RecordReply>, Status> {
        let request = request.into_inner();
        let deadline = deadline(request.deadline_ms);
        let recorded = outcome::record(&self.0, request, deadline).await;
        recorded.map(Response::new).map_err(|error| Status::invalid_argument(error.to_string()))
    }

    async fn report(
        &self,
        _: Request<pb::ReportRequest>,
    ) -> Result<Response<pb::NodeReport>, Status> {
        Ok(Response::new(self.0.report()))
    }

    async fn introduce(
        &self,
        request: Request<pb::IntroduceRequest>,
    ) -> Result<Response<pb::IntroduceReply>, Status> {
        let control = request.get_ref().control.parse().ok();
        let Some((node, control)) = calling_node(&request).zip(control) else {
            return Err(Status::invalid_argument("expected a node's control address as IP:PORT"));
        };
        Ok(Response::new(peers::welcome(&self.0.dialer, node, control).await))
    }

    /// Tests this node's disk, replicas and links now.
    async fn probe(
        &self,
        request: Request<pb::ProbeRequest>,
    ) -> Result<Response<pb::ProbeReply>, Status> {
        Ok(Response::new(self.0.probe(request.get_ref()).await))
    }

    /// Returns the results of this node's last checks of itself.
    async fn checkup(
        &self,
        request: Request<pb::CheckupRequest>,
    ) -> Result<Response<pb::CheckupReply>, Status> {
        Ok(Response::new(self.0.checkup(request.into_inner())))
    }

    /// Makes this node stop standing aside after failed health checks, for `ppswctl undrain`.
    async fn return_to_service(
        &self,
        _: Request<pb::ReturnToServiceRequest>,
    ) -> Result<Response<pb::ReturnToServiceReply>, Status> {
        self.0.return_to_service();
        Ok(Response::new(pb::ReturnToServiceReply {}))
    }

    /// Asks this node's name servers on behalf of the caller.
    async fn resolve(
        &self,
        request: Request<pb::ResolveRequest>,
    ) -> Result<Response<pb::ResolveReply>, Status> {
        let response = self.0.hooks.resolve(request.into_inner()).await;
        let response =
            response.ok_or_else(|| Status::unavailable("no reliable answer from the DNS"))?;
        Ok(Response::new(pb::ResolveReply { response }))
    }

    /// Makes this node the only voter of a partition that a forced removal has left without a
    /// majority.
    async fn rebuild(
        &self,
        request: Request<pb::RebuildRequest>,
    ) -> Result<Response<pb::RebuildReply>, Status> {
        membership::rebuild(Arc::clone(&self.0), request.get_ref().partition).await?;
        Ok(Response::new(pb::RebuildReply {}))
    }

    async fn show_destination(
        &self,
        request: Request<pb::DestinationRequest>,
    ) -> Result<Response<pb::DestinationReply>, Status> {
        Ok(Response::new(destination::here(
            &self.0,
            &request.get_ref().name,
            DestinationAction::Show,
        )))
    }

    async fn forget_destination(
        &self,
        request: Request<pb::DestinationRequest>,
    ) -> Result<Response<pb::DestinationReply>, Status> {
        Ok(Response::new(destination::here(
            &self.0,
            &request.get_ref().name,
            DestinationAction::Forget,
        )))
    }

    /// Returns how this node appears to other mail servers.
    async fn appearance(
        &self,
        _: Request<pb::ReportRequest>,
    ) -> Result<Response<pb::NodeAppearance>, Status> {
        Ok(Response::new(self.0.parts.dns_checks.appearance()?))
    }

    type QueueStream = BoxStream<'static, Result<pb::QueuePage, Status>>;

    async fn queue(
        &self,
        request: Request<pb::QueueRequest>,
    ) -> Result<Response<Self::QueueStream>, Status> {
        let pages = queue::pages_here(&self.0, request.into_inner()).await?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    async fn summarise(
        &self,
        request: Request<pb::QueueRequest>,
    ) -> Result<Response<pb::QueueSummary>, Status> {
        queue::summary_here(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn browse(
        &self,
        request: Request<pb::BrowseRequest>,
    ) -> Result<Response<pb::BrowseReply>, Status> {
        request.into_inner().answer(&self.0).await.map(Response::new)
    }

    /// Finds held spam by its recipients.
    async fn quarantine(
        &self,
        request: Request<pb::QuarantineRequest>,
    ) -> Result<Response<pb::QuarantineReply>, Status> {
        Ok(Response::new(quarantine::here(&self.0, request.get_ref()).await))
    }

    type OperateStream = BoxStream<'static, Result<pb::OperatePage, Status>>;

    async fn operate(
        &self,
        request: Request<pb::OperateRequest>,
    ) -> Result<Response<Self::OperateStream>, Status> {
        let request = request.into_inner();
        let filter = self.0.filter(request.filter.clone())?;
        let action = QueueAction::new(&request)?;
        let pages = operate::here(Arc::clone(&self.0), filter, action, request.counts_members);
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    type CatStream = BoxStream<'static, Result<pb::CatChunk, Status>>;

    async fn cat(
        &self,
        request: Request<pb::CatRequest>,
    ) -> Result<Response<Self::CatStream>, Status> {
        standing::cat_here(&self.0, request.get_ref()).await.map(Response::new)
    }

    /// Signs a member's certificate, if this node has the CA's key.
    async fn sign(
        &self,
        request: Request<pb::SignRequest>,
    ) -> Result<Response<pb::SignReply>, Status> {
        let caller = caller_with_key(&request);
        issue::here(&self.0, request.get_ref(), caller).map(Response::new)
    }

    type ReachStream = BoxStream<'static, Result<pb::ReachPiece, Status>>;

    /// Opens a tunnel to a server that only this machine can reach.
    async fn reach(
        &self,
        request: Request<Streaming<pb::ReachPiece>>,
    ) -> Result<Response<Self::ReachStream>, Status> {
        tunnel::serve(&self.0, request.into_inner()).await.map(Response::new)
    }

    async fn run_program(
        &self,
        request: Request<Streaming<pb::ProgramPiece>>,
    ) -> Result<Response<pb::ProgramEnd>, Status> {
        tunnel::serve_program(&self.0, request.into_inner()).await.map(Response::new)
    }

    /// Decrypts the mail secrets for a node that lacks the CA's key.
    async fn open_secrets(
        &self,
        _: Request<pb::OpenSecretsRequest>,
    ) -> Result<Response<pb::OpenSecretsReply>, Status> {
        secrets::open(&self.0).map(Response::new).map_err(Status::failed_precondition)
    }

    /// Like `open_secrets`, but returns only the TLS certificates, with their keys decrypted.
    async fn open_certificates(
        &self,
        _: Request<pb::OpenSecretsRequest>,
    ) -> Result<Response<pb::StoredSecrets>, Status> {
        secrets::certificates::open(&self.0).map(Response::new).map_err(Status::failed_precondition)
    }

    /// Claims an OAuth refresh token for a node that lacks the CA's key.
    async fn open_grant(
        &self,
        request: Request<pb::OpenGrantRequest>,
    ) -> Result<Response<pb::OpenGrantReply>, Status> {
        secrets::grants::open(&self.0, request.into_inner()).await.map(Response::new)
    }

    /// Releases the claim that `open_grant` has made.
    async fn close_grant(
        &self,
        request: Request<pb::CloseGrantRequest>,
    ) -> Result<Response<pb::CloseGrantReply>, Status> {
        secrets::grants::close(&self.0, request.into_inner()).await.map(Response::new)
    }

    /// Gives a new node number to a member that has lost its log.
    async fn rejoin(
        &self,
        request: Request<pb::RejoinRequest>,
    ) -> Result<Response<pb::EnrolReply>, Status> {
        let caller = calling_node(&request);
        let old_number = caller.ok_or_else(|| Status::unauthenticated("only a node can rejoin"))?;
        let level = join::stated_level(&request);
        join::readmit(&self.0, old_number, level, request.into_inner()).await.map(Response::new)
    }

    async fn stores_ca_key(
        &self,
        _: Request<pb::StoresCaKeyRequest>,
    ) -> Result<Response<pb::StoresCaKeyReply>, Status> {
        let data = self.0.options.data.clone();
        let is_stored = spawn_blocking(move || identity::stores_ca_key(&data)).await;
        Ok(Response::new(pb::StoresCaKeyReply { is_stored: is_stored.unwrap_or(false) }))
    }

    async fn state(
        &self,
        request: Request<pb::StateRequest>,
    ) -> Result<Response<pb::StateReply>, Status> {
        let state = self.0.state();
        // The request's `known` is the caller's revision. A node that has not learned the state yet
        // sends its empty one, which makes the caller go on to another node.
        let should_send = state.revision > request.get_ref().known || !state.known();
        let state = if should_send { Some(state.to_proto()) } else { None };
        Ok(Response::new(pb::StateReply { state }))
    }

    async fn time(&self, _: Request<pb::TimeRequest>) -> Result<Response<pb::TimeReply>, Status> {
        Ok(Response::new(pb::TimeReply { now_ms: self.0.now().0 }))
    }

    /// Answers once this node obeys a new standing rule, and counts the deliveries that were too
    /// far advanced for the rule to stop them.
    async fn await_rule(
        &self,
        request: Request<pb::AwaitRuleRequest>,
    ) -> Result<Response<pb::AwaitRuleReply>, Status> {
        request.into_inner().answer(&self.0).await.map(Response::new)
    }

    /// Answers once this node uses an edit of tables. It also answers if that takes too long, so
    /// the reply does not prove that the edit is in use.
    async fn await_edit(
        &self,
        request: Request<pb::AwaitEditRequest>,
    ) -> Result<Response<pb::AwaitEditReply>, Status> {
        edit::until_used(&self.0, request.get_ref().number).await;
        Ok(Response::new(pb::AwaitEditReply {}))
    }

    async fn refresh_on_miss(
        &self,
        request: Request<pb::MissRequest>,
    ) -> Result<Response<pb::MissReply>, Status> {
        request.into_inner().answer(&self.0).await.map(Response::new)
    }

    async fn run_sources(
        &self,
        request: Request<pb::RefreshTablesRequest>,
    ) -> Result<Response<pb::RefreshTablesReply>, Status> {
        request.into_inner().answer(&self.0).await.map(Response::new)
    }

    /// Gets a version of the policy and tables ready for activation.
    async fn prepare(
        &self,
        request: Request<pb::PrepareRequest>,
    ) -> Result<Response<pb::PrepareReply>, Status> {
        let result = Some(prepare::answer(&self.0, request.into_inner()).await);
        Ok(Response::new(pb::PrepareReply { result }))
    }

    /// Tries a prepared version on the mail of this node.
    async fn assess(
        &self,
        request: Request<pb::PrepareRequest>,
    ) -> Result<Response<pb::PushImpact>, Status> {
        impact::here(&self.0, request.get_ref()).await.map(Response::new)
    }

    type FetchStream = BoxStream<'static, Result<pb::BlobChunk, Status>>;

    /// Streams the requested policy and table files, as far as this node has them.
    async fn fetch(
        &self,
        request: Request<pb::FetchRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        let store = &self.0.store;
        let wait = Arc::clone(&store.fetches).acquire_owned();
        let permit = tokio::time::timeout(limits::CHUNK_TIMEOUT, wait).await;
        let Ok(Ok(permit)) = permit else {
            return Err(Status::resource_exhausted("too many nodes fetch from this one"));
        };
        let hashes = request.into_inner().sha256;
        let hashes = hashes.iter().filter_map(|hash| BlobHash::from_bytes(hash));
        Ok(Response::new(transfer::send(store.blobs.chunks(hashes), permit)))
    }

    type TraceStream = BoxStream<'static, Result<pb::TracePage, Status>>;

    async fn trace(
        &self,
        request: Request<pb::TraceRequest>,
    ) -> Result<Response<Self::TraceStream>, Status> {
        let pages = watch::trace_here(&self.0, request.get_ref())?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    type EventsStream = BoxStream<'static, Result<pb::EventsPage, Status>>;

    async fn events(
        &self,
        request: Request<pb::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let pages = watch::events_here(&self.0, request.get_ref())?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    type SearchMailLogStream = BoxStream<'static, Result<pb::MailLogPage, Status>>;

    async fn search_mail_log(
        &self,
        request: Request<pb::MailLogQuery>,
    ) -> Result<Response<Self::SearchMailLogStream>, Status> {
        let pages = self.0.hooks.search_mail_log(request.get_ref())?;
        Ok(Response::new(pages.map(Ok).boxed()))
    }

    /// Lends the caller part of this node's allowance under cluster-wide rate limits.
    async fn borrow(
        &self,
        request: Request<pb::BorrowRequest>,
    ) -> Result<Response<pb::BorrowReply>, Status> {
        Ok(Response::new(self.0.parts.sessions.lend(&request.into_inner().shares)))
    }

    /// Takes note of what mail clients have done at the calling node.
    async fn learn_clients(
        &self,
        request: Request<pb::ClientNews>,
    ) -> Result<Response<pb::ClientNewsReply>, Status> {
        let mut update = request.into_inner();
        if let Some(crashes) = update.crashes.take() {
            self.0.hooks.learn_crashes(&crashes);
        }
        self.0.parts.soft_state.receive(update);
        Ok(Response::new(pb::ClientNewsReply {}))
    }

    type SnapshotStream = BoxStream<'static, Result<pb::ClientNews, Status>>;

    /// Streams one topic of the state that nodes share outside the replicated logs.
    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let pages = self.0.parts.soft_state.snapshot(&request.get_ref().topic).await;
        let pages = pages.ok_or_else(|| Status::unavailable("the topic is not shared yet"))?;
        Ok(Response::new(futures::stream::iter(pages).map(Ok).boxed()))
    }

    /// Reports how long this node's replicated log is, and what keeps it from being trimmed.
    async fn log(&self, _: Request<pb::LogRequest>) -> Result<Response<pb::NodeLog>, Status> {
        Ok(Response::new(log::here(&self.0)))
    }

    async fn find_imported(
        &self,
        request: Request<pb::FindImportedRequest>,
    ) -> Result<Response<pb::FindImportedReply>, Status> {
        import::find_here(&self.0, request.get_ref()).await.map(Response::new)
    }

    async fn import(
        &self,
        request: Request<Streaming<pb::ImportPiece>>,
    ) -> Result<Response<pb::ImportReply>, Status> {
        let mut chunks = request.into_inner();
        let head = import::head(&mut chunks).await?;
        import::here(&self.0, head, chunks).await.map(Response::new)
    }

    async fn find_keys(
        &self,
        request: Request<pb::FindKeysRequest>,
    ) -> Result<Response<pb::FindKeysReply>, Status> {
        crate::keys::find_here(&self.0, request.get_ref()).await.map(Response::new)
    }

    async fn accept_keyed(
        &self,
        request: Request<Streaming<pb::KeyedPiece>>,
    ) -> Result<Response<pb::KeyUse>, Status> {
        crate::keys::accept_here(&self.0, request.into_inner()).await.map(Response::new)
    }
}

/// Returns the node number in the caller's certificate.
fn calling_node<T>(request: &Request<T>) -> Option<ppsw_base::NodeId> {
    request.extensions().get::<Peer>().and_then(|peer| peer.node)
}

/// Returns the calling node and the hash of the key in its certificate.
fn caller_with_key<T>(request: &Request<T>) -> Option<Caller> {
    let node = calling_node(request)?;
    let chain = request.peer_certs()?;
    let key_hash = pki::key_hash(chain.first()?).ok()?;
    Some(Caller { node, key_hash })
}

/// Returns the time that the caller allows, capped at [`limits::COMMAND_TIMEOUT`].
fn deadline(requested_ms: u32) -> Duration {
    Duration::from_millis(u64::from(requested_ms)).min(limits::COMMAND_TIMEOUT)
}
