//! Background task in which a node that is being removed erases its copies of the CA's key.
//!
//! The leader of the control group completes the removal only after the node has reported the
//! result, so that the operator learns whether the CA has to be replaced.

use std::{io, sync::Arc, time::Duration};

use futures::future::join_all;
use ppsw_proto::control::{self as pb, drain_progress::Phase};
use tokio::task::spawn_blocking;

use crate::{context::Context, identity};

/// Time for another node to say whether it has the key.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the node has decided on the key, or the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let depart = async {
        until_drained_for_removal(&context).await;
        let is_erased = erase_ca_key(&context).await;
        context.has_erased_ca_key.get_or_init(|| is_erased);
    };
    context.stop.run_until_cancelled(depart).await;
}

/// Waits until the node is being removed and has no work left. A node that was declared lost keeps
/// its disk as it is, because that may be needed for a recovery.
async fn until_drained_for_removal(context: &Context) {
    let node = context.node;
    // The senders live in `context`, so the waits cannot fail.
    let mut states = context.state.subscribe();
    let _ = states.wait_for(|it| it.removals.contains_key(&node) && !it.is_lost(node)).await;
    let mut progress = context.drain_progress.subscribe();
    let _ = progress.wait_for(|progress| progress.phase() == Phase::Safe).await;
}

/// Returns whether the key is gone from this node's disk.
async fn erase_ca_key(context: &Context) -> bool {
    // The secrets of the cluster would be lost with the last copy.
    if !is_stored_elsewhere(context).await {
        tracing::warn!("keeping the CA's key, because no other node has confirmed that it has one");
        return false;
    }
    let data = context.options.data.clone();
    let erased = spawn_blocking(move || identity::erase_ca_key(&data)).await;
    match erased.map_err(io::Error::other).flatten() {
        Ok(()) => {
            tracing::info!("erased the CA's key, because this node is being removed");
            true
        }
        Err(error) => {
            tracing::error!(%error, "cannot erase the CA's key");
            false
        }
    }
}

/// Whether a member that stays has the key on its disk.
async fn is_stored_elsewhere(context: &Context) -> bool {
    let staying: Vec<_> = context.state().staying().collect();
    let calls = staying.into_iter().map(|node| {
        context.dialer.call(node, ANSWER_TIMEOUT, |mut client| async move {
            client.stores_ca_key(pb::StoresCaKeyRequest {}).await
        })
    });
    join_all(calls).await.into_iter().flatten().any(|reply| reply.is_stored)
}
