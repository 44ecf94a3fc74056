//! Signs certificates with the CA's key, on this node or on another one that has it.

use std::time::Duration;

use futures::{FutureExt as _, future::BoxFuture};
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, node_client::NodeClient};
use tonic::{Response, Status, transport::Channel};

use crate::{
    context::Context,
    error::PlaneError,
    identity::Identity,
    pki::{self, Authority},
};

/// Time for a node to sign a certificate before the next one is asked.
const SIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// A node that asks for a new certificate, as identified by its present one.
pub(crate) struct Caller {
    pub(crate) node: NodeId,
    /// The [`pki::key_hash`] of its present certificate.
    pub(crate) key_hash: Vec<u8>,
}

/// Returns a new certificate for the key of this node.
///
/// # Errors
/// Why no node could sign it.
pub(crate) async fn renewed(context: &Context, identity: &Identity) -> Result<String, PlaneError> {
    let csr = pki::request(&identity.key)?;
    if let Some(authority) = identity.authority()? {
        return Ok(authority.sign_node(&csr, identity.node, context.now())?);
    }
    let request = pb::SignRequest { node: identity.node, csr, credential: None };
    let signed = anywhere(context, request).await;
    Ok(signed.map_err(|status| PlaneError::Peer(status.message().to_owned()))?.certificate)
}

/// Signs a certificate here if this node has the CA's key, or else on another node.
///
/// # Errors
/// Why no node could sign it.
pub(crate) async fn anywhere(
    context: &Context,
    request: pb::SignRequest,
) -> Result<pb::SignReply, Status> {
    if context.identity().ca_key.is_some() {
        return here(context, &request, None);
    }
    ask(context, |mut client| {
        let request = request.clone();
        async move { client.sign(request).await }.boxed()
    })
    .await
}

/// Asks the nodes that have the CA's key, beginning with the cluster's first, until one answers.
pub(crate) async fn ask<T>(
    context: &Context,
    request: impl Fn(NodeClient<Channel>) -> BoxFuture<'static, Result<Response<T>, Status>>
    + Send
    + Sync,
) -> Result<T, Status> {
    let state = context.state();
    let signers = state.members.values().filter(|member| member.signs).map(|member| member.id);
    let other_signers = signers.filter(|node| *node != state.authority);

    let mut errors = Vec::new();
    for authority in std::iter::once(state.authority).chain(other_signers) {
        match context.dialer.call(authority, SIGN_TIMEOUT, &request).await {
            Ok(reply) => return Ok(reply),
            Err(status) => errors.push(format!("node {authority}: {}", status.message())),
        }
    }
    Err(Status::unavailable(format!(
        "no node that has the CA's key answers ({}): start one, then try again",
        errors.join("; ")
    )))
}

/// Signs the certificate of an operator, or of a member that was admitted with this key. The answer
/// includes the CA's key, so that any node can admit machines if others are lost.
///
/// # Errors
/// If this node does not have the CA's key, or the request is not from this member.
pub(crate) fn here(
    context: &Context,
    request: &pb::SignRequest,
    caller: Option<Caller>,
) -> Result<pb::SignReply, Status> {
    let pb::SignRequest { node, csr, credential } = request;
    let identity = context.identity();
    let authority = identity.authority().map_err(|error| Status::internal(error.to_string()))?;
    let Some(authority) = authority else {
        return Err(Status::failed_precondition("this node does not have the CA's key"));
    };
    let certificate = match credential {
        Some(credential) => authority
            .sign_operator(csr, credential, context.now())
            .map_err(|error| Status::invalid_argument(error.to_string()))?,
        None => sign_node(context, &authority, *node, csr, caller)?,
    };
    Ok(pb::SignReply { certificate, ca_key: identity.ca_key.clone().unwrap_or_default() })
}

/// Signs a node's certificate, if the request is for the key with which the node has joined, or for
/// the key with which it has authenticated this call.
fn sign_node(
    context: &Context,
    authority: &Authority,
    node: NodeId,
    csr: &str,
    caller: Option<Caller>,
) -> Result<String, Status> {
    let key_hash =
        pki::request_key_hash(csr).map_err(|error| Status::invalid_argument(error.to_string()))?;
    // The first node has never joined, so only its present certificate can vouch for its key.
    let is_callers_key =
        caller.is_some_and(|caller| caller.node == node && caller.key_hash == key_hash);

    // Either state may be the newer one: the context lags a moment behind the replica, but the
    // replica of a node without a vote is not updated at all.
    let replica_state = context.machine.watch().borrow().clone();
    let state = std::cmp::max_by_key(context.state(), replica_state, |state| state.revision);
    match state.members.get(&node) {
        Some(member) if member.key_hash == key_hash || is_callers_key => {}
        Some(_) => {
            return Err(Status::permission_denied(format!("node {node} joined with another key")));
        }
        None => {
            return Err(Status::unavailable(format!("node {node} is not known here yet")));
        }
    }

    let signed = authority.sign_node(csr, node, context.now());
    signed.map_err(|error| Status::internal(error.to_string()))
}
