//! Keeps the entries of replicas that have diverged from their leaders, and gets their mail delivered
//! (docs/internals/consensus.md, "Diverged replicas").

use std::{path::PathBuf, sync::Arc, time::Duration};

use ppsw_base::{MutexExt as _, PartitionId};
use ppsw_proto::control as pb;
use ppsw_spool::{env::SystemDisk, group::Group, log::LogError, queue::Salvage};
use tokio::{task::spawn_blocking, time::timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    context::Context,
    import, kept,
    requeue::{Destination, History, Tally},
    state::CONTROL_GROUP,
};

/// How often the node looks whether an operator has deleted a copy, and tries again to queue the mail of one.
const INTERVAL: Duration = Duration::from_secs(5);

/// Replaces a replica that has diverged by an empty one, and keeps a copy of it. A partition is then opened again like
/// any other. The control group is used everywhere, so the process ends instead.
pub(super) async fn start_afresh(context: Arc<Context>, group: Group) {
    let id = group.id();
    let extension = kept::extension(id, context.now());
    let kept = match id {
        CONTROL_GROUP => context.groups.start_afresh(&group, extension).await,
        _ => context.spool.start_afresh(&group, extension).await,
    };
    let copy = announce(&context, id, kept);
    if id == CONTROL_GROUP {
        let what =
            copy.map_or_else(String::new, |it| format!(", and kept them in {}", it.display()));
        context.groups.fail(format!(
            "it had committed entries that the control group lacks{what}. Start it again"
        ));
    }
}

/// Keeps a copy of a replica that is about to be removed, if its partition was rebuilt without its last entries.
/// Returns whether the replica may be removed.
pub(super) async fn keep_if_lost(context: &Context, id: PartitionId) -> bool {
    let last = context.groups.log().state(id).last;
    if last.is_none_or(|last| context.state().had(id, last)) {
        return true;
    }
    let copy = context.groups.keep_copy(id, kept::extension(id, context.now()));
    announce(context, id, context.spool.while_stopped(id, copy).await).is_some()
}

fn announce(context: &Context, group: u32, kept: Result<PathBuf, LogError>) -> Option<PathBuf> {
    context.kept_changed.notify_one();
    match &kept {
        Ok(copy) => {
            tracing::error!(group, copy = %copy.display(), "kept entries that the leader lacks")
        }
        Err(error) => tracing::error!(group, %error, "cannot copy entries that the leader lacks"),
    }
    kept.ok()
}

/// Reports the copies on this node and queues their mail, until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let watch = async {
        loop {
            for copy in look(&context).await.iter().filter(|copy| copy.has_mail) {
                match requeue(&context, PathBuf::from(&copy.path)).await {
                    Ok(()) => context.kept_changed.notify_one(),
                    Err(why) => tracing::warn!(copy.path, why, "cannot queue kept mail yet"),
                }
            }
            // Either a change or the timeout is a reason to look again.
            let _ = timeout(INTERVAL, context.kept_changed.notified()).await;
        }
    };
    context.stop.run_until_cancelled(watch).await;
}

/// Lists the copies, for the node's report and its metric.
async fn look(context: &Context) -> Vec<pb::KeptCopy> {
    let data = context.options.data.clone();
    match spawn_blocking(move || kept::list(&data)).await {
        Ok(Ok(copies)) => *context.kept.locked() = copies,
        Ok(Err(error)) => tracing::warn!(%error, "cannot look for kept logs"),
        // This only happens when the runtime stops.
        Err(_) => {}
    }
    let copies = context.kept.locked().clone();
    metrics::gauge!("ppsw_kept_logs").set(copies.len() as f64);
    copies
}

async fn requeue(context: &Context, copy: PathBuf) -> Result<(), String> {
    let dirs = [copy.clone()];
    let read = spawn_blocking(move || Salvage::read(&SystemDisk, &dirs)).await;
    let salvage = read.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let report = |what: &dyn std::fmt::Display| tracing::error!(%what, "kept mail was not queued");
    salvage.damage().iter().for_each(|damage| report(damage));
    let cluster = context.identity().cluster.clone();
    let history = History { salvage: Arc::new(salvage), cluster, diverged: true };
    let mut tally = Tally::default();
    tally.add(&history, context, report).await.map_err(|status| status.message().to_owned())?;
    let (added, known, refused) = (tally.added(), tally.known(), tally.refused);
    if refused > 0 {
        return Err(format!("the cluster has refused {refused} messages"));
    }
    tracing::warn!(copy = %copy.display(), added, known, "queued kept mail again");
    let marked = spawn_blocking(move || kept::mark_queued(&copy)).await;
    marked.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

#[tonic::async_trait]
impl Destination for Context {
    async fn find(
        &self,
        request: pb::FindImportedRequest,
    ) -> Result<pb::FindImportedReply, Status> {
        import::find(self, request).await
    }

    async fn import(
        &self,
        partition: PartitionId,
        pieces: ReceiverStream<pb::ImportPiece>,
    ) -> Result<pb::ImportReply, Status> {
        import::send(self, partition, pieces).await
    }
}
