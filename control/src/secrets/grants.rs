//! Gives a node the newest refresh token of an OAuth grant, and stores its successor for all nodes.
//!
//! A provider may replace a refresh token whenever it is used, so only one node may use it at a
//! time. That node *claims* the grant in the control group, asks the provider, and *releases* the
//! grant together with the new token. A claim that is not released lapses after `CLAIM_MS`.
//!
//! Tokens are stored encrypted. So `open` and `close`, which submit the claim and the release,
//! run on a node with the CA's key. Other nodes call them over gRPC.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::FutureExt as _;
use ppsw_base::levels::GRANT_LEVEL;
use ppsw_interface::{ClusterError, RefreshToken, SharedGrants};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::Opaque;
use prost::Message as _;
use tokio::time::sleep;
use tonic::Status;
use zeroize::Zeroizing;

use super::vault::Purpose;
use crate::{context::Context, pki::issue, state::grants::CLAIM_MS};

/// First pause while another node uses the token. Each further one is twice as long.
const PAUSE_MIN: Duration = Duration::from_millis(100);

const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The refresh tokens of the cluster.
#[derive(Clone)]
pub struct Grants(pub(crate) Opaque<Arc<Context>>);

impl std::fmt::Debug for Grants {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Grants").finish_non_exhaustive()
    }
}

#[async_trait]
impl SharedGrants for Grants {
    /// Waits until no other node uses the token of a grant, and reserves it. A cluster with older
    /// nodes stores no tokens, so the result is empty there.
    ///
    /// # Errors
    /// If there is no majority, no node with the CA's key answers, or the token stays in use.
    async fn claim(&self, id: &str) -> Result<RefreshToken, ClusterError> {
        let context: &Context = &self.0;
        if context.state().require_level(GRANT_LEVEL).is_err() {
            return Ok(RefreshToken::default());
        }

        let request = pb::OpenGrantRequest { id: id.to_owned(), node: context.node };
        let mut pause = PAUSE_MIN;
        let mut waited = Duration::ZERO;
        // This waits long enough for the claim of a stopped node to lapse.
        while waited < Duration::from_millis(CLAIM_MS) + 2 * PAUSE_MAX {
            let opened = if context.identity().ca_key.is_some() {
                open(context, request.clone()).await
            } else {
                let call = issue::ask(context, |mut client| {
                    let request = request.clone();
                    async move { client.open_grant(request).await }.boxed()
                });
                call.await
            };
            let pb::OpenGrantReply { busy, refresh_token, serial } = opened.map_err(peer_error)?;
            if !busy {
                return Ok(RefreshToken { text: Zeroizing::new(refresh_token), serial });
            }
            sleep(pause).await;
            waited += pause;
            pause = PAUSE_MAX.min(2 * pause);
        }
        Err(ClusterError("other nodes keep the refresh token in use".to_owned()))
    }

    /// Ends a claim. A nonempty `next_token` replaces the token whose serial is `replaces`.
    ///
    /// # Errors
    /// If the token may not have been stored. The call can be repeated.
    async fn release(&self, id: &str, next_token: &str, replaces: u64) -> Result<(), ClusterError> {
        let context: &Context = &self.0;
        if let Err(why) = context.state().require_level(GRANT_LEVEL) {
            return if next_token.is_empty() { Ok(()) } else { Err(ClusterError(why.into())) };
        }

        let request = pb::CloseGrantRequest {
            id: id.to_owned(),
            node: context.node,
            refresh_token: next_token.to_owned(),
            replaces,
        };
        let closed = if context.identity().ca_key.is_some() {
            close(context, request).await
        } else {
            let call = issue::ask(context, |mut client| {
                let request = request.clone();
                async move { client.close_grant(request).await }.boxed()
            });
            call.await
        };
        closed.map(|_| ()).map_err(peer_error)
    }
}

fn peer_error(status: Status) -> ClusterError {
    ClusterError(status.message().to_owned())
}

/// Claims a grant for a node, and decrypts its token.
pub(crate) async fn open(
    context: &Context,
    request: pb::OpenGrantRequest,
) -> Result<pb::OpenGrantReply, Status> {
    let pb::OpenGrantRequest { id, node } = request;
    let vault = context.vault().map_err(Status::failed_precondition)?;
    let claim = pb::ClaimGrant { id, node, at_ms: context.now().0 };
    let grant = context.command_and_wait(Change::ClaimGrant(claim)).await?;
    let grant = pb::OauthGrant::decode(grant).map_err(|e| Status::internal(e.to_string()))?;

    let busy = grant.claimed_by != node;
    let refresh_token = if busy || grant.sealed.is_empty() {
        String::new()
    } else {
        let purpose = Purpose::RefreshToken(&grant.id);
        vault.decrypt_text(purpose, &grant.sealed).map_err(Status::internal)?
    };
    Ok(pb::OpenGrantReply { busy, refresh_token, serial: grant.serial })
}

/// Encrypts and stores the next token of a grant, and ends the claim of a node.
pub(crate) async fn close(
    context: &Context,
    request: pb::CloseGrantRequest,
) -> Result<pb::CloseGrantReply, Status> {
    let pb::CloseGrantRequest { id, node, refresh_token, replaces } = request;
    let token = Zeroizing::new(refresh_token);
    let sealed = if token.is_empty() {
        Vec::new()
    } else {
        let vault = context.vault().map_err(Status::failed_precondition)?;
        vault.encrypt(Purpose::RefreshToken(&id), token.as_bytes()).map_err(Status::internal)?
    };

    let at_ms = context.now().0;
    let release = pb::ReleaseGrant { id, node, at_ms, sealed: sealed.into(), replaces };
    context.command_and_wait(Change::ReleaseGrant(release)).await?;
    Ok(pb::CloseGrantReply {})
}
