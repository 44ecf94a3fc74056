//! The gRPC service for joining machines. It is the only one without a client certificate, so it
//! accepts only small requests and checks the token first.
//!
//! A machine sends the secret of a join token and a certificate signing request (CSR). The control
//! group admits the machine and assigns its node number. A node with the CA's key then signs the
//! certificate for that number.

use std::sync::Arc;

use bytes::Bytes;
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, command::Change, join_server::Join};
use prost::Message;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::admission;
use crate::{
    access,
    context::Context,
    error::copy_of_running,
    levels::{self, StatedLevel},
    limits,
    pki::{self, issue},
    reach,
    state::{Refusal, State, overview, safety},
    token,
};

pub(crate) struct Service(pub(crate) Arc<Context>);

#[tonic::async_trait]
impl Join for Service {
    async fn ping(&self, _: Request<pb::PingRequest>) -> Result<Response<pb::PingReply>, Status> {
        Ok(Response::new(pb::PingReply {}))
    }

    async fn enrol(
        &self,
        request: Request<pb::EnrolRequest>,
    ) -> Result<Response<pb::EnrolReply>, Status> {
        let context = &self.0;
        let level = stated_level(&request);
        let pb::EnrolRequest { secret, csr, control, machine, host_name } = request.into_inner();
        let now_ms = context.now().0;
        let token_hash = token::hash(&secret);
        let state = context.state();
        if !state.known() {
            return Err(Status::unavailable(
                "this node does not know the state of the cluster yet",
            ));
        }
        // The control group checks the token again. This check keeps strangers out of its log.
        if !knows_token(context, &state, &token_hash, now_ms).await {
            metrics::counter!("ppsw_control_refused_joins_total").increment(1);
            return Err(Status::permission_denied(Refusal::InvalidToken));
        }

        // This comes first, because the checks below may remove a node to make room for this one.
        if level.is_below(state.settings.feature_level) {
            return Err(levels::refusal(state.settings.feature_level));
        }

        let key_hash: Bytes = pki::request_key_hash(&csr).map_err(invalid_csr)?.into();
        let mut silent_namesakes = Vec::new();
        if let Some(machine) = &machine {
            admission::check(context, machine, &control, &key_hash).await?;
        } else {
            silent_namesakes =
                admission::check_name(context, &host_name, &control, &key_hash).await?;
        }
        let admit = pb::Admit {
            token_hash: token_hash.into(),
            now_ms,
            key_hash,
            control,
            feature_level: level.0.unwrap_or(0),
            host_name: machine.map_or(host_name, |machine| machine.host_name),
            silent_namesakes,
        };
        let admitted = context.command(Change::Admit(admit)).await?;
        let reply = complete_enrolment(context, admitted, csr).await?;
        tracing::info!(node = reply.node, "a node joined");
        Ok(Response::new(reply))
    }
}

/// Returns the level that the access check has read from a request.
pub(super) fn stated_level<T>(request: &Request<T>) -> StatedLevel {
    request.extensions().get().copied().unwrap_or(StatedLevel(None))
}

/// Whether this node knows a valid token with this hash, or learns of one in a moment.
async fn knows_token(context: &Context, state: &State, hash: &[u8], now_ms: u64) -> bool {
    // `state` may lag a moment behind this node's replica of the control group.
    let replica_state = context.machine.watch().borrow().clone();
    if state.token(hash, now_ms).is_some() || replica_state.token(hash, now_ms).is_some() {
        return true;
    }
    if context.has_control_vote() {
        return false;
    }

    // Without a vote, it learns of a new token only when it next asks for the state.
    let mut states = context.state.subscribe();
    let token_arrives =
        async { states.wait_for(|state| state.token(hash, now_ms).is_some()).await.is_ok() };
    timeout(limits::STATE_TIMEOUT, token_arrives).await.unwrap_or(false)
}

/// Gives a new number to a member that has lost its log. This is refused while the old number is in
/// use, and if a group has no majority without it.
pub(crate) async fn readmit(
    context: &Context,
    old: NodeId,
    level: StatedLevel,
    request: pb::RejoinRequest,
) -> Result<pb::EnrolReply, Status> {
    let pb::RejoinRequest { csr, control } = request;
    let key_hash: Bytes = pki::request_key_hash(&csr).map_err(invalid_csr)?.into();
    let state = context.state();
    if !state.known() {
        return Err(Status::unavailable("this node does not know the state of the cluster yet"));
    }

    // If a member has this key, the request is repeated and has passed these checks before.
    if !state.members.values().any(|member| member.key_hash == key_hash) {
        if state.has_left(old) {
            return Err(access::has_left(old, &state));
        }
        let running = reach::is_running(&context.dialer, old);
        let (is_running, reports) = tokio::join!(running, context.reports(&state));
        if is_running {
            let address = state.members.get(&old).map_or("its address", |member| &member.control);
            return Err(Status::already_exists(copy_of_running(old, address)));
        }
        let status = overview::status(&state, &reports, &overview::Probes::new());
        safety::rejoin_is_safe(old, &status)
            .map_err(|why| Status::failed_precondition(why.to_string()))?;
    }

    let feature_level = level.0.unwrap_or(0);
    let readmit = pb::Readmit { old, now_ms: context.now().0, key_hash, control, feature_level };
    let admitted = context.command(Change::Readmit(readmit)).await?;
    let reply = complete_enrolment(context, admitted, csr).await?;
    tracing::warn!(old, new = reply.node, "a node without its log rejoined");
    Ok(reply)
}

/// Has the certificate of a new member signed, and builds the reply. `admitted` is the control
/// group's encoded answer, which contains the node number.
async fn complete_enrolment(
    context: &Context,
    admitted: Bytes,
    csr: String,
) -> Result<pb::EnrolReply, Status> {
    let node = pb::Admitted::decode(admitted)
        .map_err(|error| Status::internal(format!("a damaged answer: {error}")))?
        .node;
    let request = pb::SignRequest { node, csr, credential: None };
    let signed = issue::anywhere(context, request).await?;
    let identity = context.identity();
    Ok(pb::EnrolReply {
        node,
        cluster: identity.cluster.clone(),
        certificate: signed.certificate,
        ca_key: signed.ca_key,
        ca: identity.ca.clone(),
        members: context.state().members.values().cloned().collect(),
        feature_level: context.dialer.levels.needed(),
    })
}

fn invalid_csr(error: pki::PkiError) -> Status {
    Status::invalid_argument(error.to_string())
}
