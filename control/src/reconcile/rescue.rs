//! Keeps the entries of replicas that have diverged from their leaders, and gets their mail
//! delivered (docs/internals/consensus.md, "Diverged replicas").
//!
//! Before a replica that has diverged is reset or removed, its log is copied. The background task
//! [`run`] reads these copies, and imports the messages that the cluster does not have.

use std::{fmt::Display, io, path::PathBuf, sync::Arc, time::Duration};

use ppsw_base::{MutexExt as _, PartitionId};
use ppsw_proto::control as pb;
use ppsw_spool::{env::SystemDisk, group::Group, log::LogError, queue::Salvage};
use tokio::{
    task::{JoinError, spawn_blocking},
    time::timeout,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{
    context::Context,
    import, kept,
    requeue::{Destination, History, Tally},
    state::CONTROL_GROUP,
};

/// How often the node lists its copies, which operators may delete, and retries queueing them.
const INTERVAL: Duration = Duration::from_secs(5);

/// Why the mail in a copy has not been queued completely.
#[derive(Debug, thiserror::Error)]
enum RequeueError {
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error("{}", .0.message())]
    Cluster(#[from] Status),
    #[error("the cluster has refused {0} messages")]
    Refused(usize),
}

/// Replaces a diverged replica by an empty one, and keeps a copy of it. A partition is then opened
/// again like any other. The control group is used everywhere, so the process ends instead.
pub(super) async fn start_afresh(context: Arc<Context>, group: Group) {
    let id = group.id();
    let extension = kept::extension(id, context.now());
    let copy_result = match id {
        CONTROL_GROUP => context.groups.start_afresh(&group, extension).await,
        _ => context.spool.start_afresh(&group, extension).await,
    };
    let copy = report_copy(&context, id, copy_result);
    if id == CONTROL_GROUP {
        let what =
            copy.map_or_else(String::new, |it| format!(", and kept them in {}", it.display()));
        context.groups.fail(format!(
            "it had committed entries that the control group lacks{what}. Start it again"
        ));
    }
}

/// Keeps a copy of a replica that is about to be removed, if its partition was rebuilt without its
/// last entries. Returns whether the replica may be removed.
pub(super) async fn keep_if_lost(context: &Context, id: PartitionId) -> bool {
    let last_entry = context.groups.log().state(id).last;
    // No copy is needed if the replica is empty, or the cluster has not lost any of its entries.
    if last_entry.is_none_or(|last_entry| context.state().had(id, last_entry)) {
        return true;
    }
    let copy = context.groups.keep_copy(id, kept::extension(id, context.now()));
    report_copy(context, id, context.spool.while_stopped(id, copy).await).is_some()
}

/// Logs the result of making a copy, and wakes [`run`]. Returns the path of the copy.
fn report_copy(
    context: &Context,
    group: u32,
    copy_result: Result<PathBuf, LogError>,
) -> Option<PathBuf> {
    context.kept_changed.notify_one();
    match &copy_result {
        Ok(copy) => {
            tracing::error!(group, copy = %copy.display(), "kept entries that the leader lacks")
        }
        Err(error) => tracing::error!(group, %error, "cannot copy entries that the leader lacks"),
    }
    copy_result.ok()
}

/// Reports the copies on this node and queues their mail, until the control plane stops.
pub(crate) async fn run(context: Arc<Context>) {
    let watch = async {
        loop {
            for copy in list_copies(&context).await.iter().filter(|copy| copy.has_mail) {
                match requeue(&context, PathBuf::from(&copy.path)).await {
                    Ok(()) => context.kept_changed.notify_one(),
                    Err(error) => {
                        let why = error.to_string();
                        tracing::warn!(copy.path, why, "cannot queue kept mail yet");
                    }
                }
            }
            // Either a change or the timeout is a reason to look again.
            let _ = timeout(INTERVAL, context.kept_changed.notified()).await;
        }
    };
    context.stop.run_until_cancelled(watch).await;
}

/// Lists the copies, for the node's report and its metric.
async fn list_copies(context: &Context) -> Vec<pb::KeptCopy> {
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

/// Queues the mail in a copy, and marks the copy as done.
async fn requeue(context: &Context, copy: PathBuf) -> Result<(), RequeueError> {
    let dirs = [copy.clone()];
    let salvage = spawn_blocking(move || Salvage::read(&SystemDisk, &dirs)).await??;
    for damage in salvage.damage() {
        log_not_queued(damage);
    }

    let cluster = context.identity().cluster.clone();
    let history = History { salvage: Arc::new(salvage), cluster, diverged: true };
    let mut tally = Tally::default();
    tally.add(&history, context, log_not_queued).await?;
    if tally.refused > 0 {
        return Err(RequeueError::Refused(tally.refused));
    }

    let added = tally.added();
    let known = tally.known();
    tracing::warn!(copy = %copy.display(), added, known, "queued kept mail again");
    spawn_blocking(move || kept::mark_queued(&copy)).await??;
    Ok(())
}

fn log_not_queued(what: &dyn Display) {
    tracing::error!(%what, "kept mail was not queued");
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
