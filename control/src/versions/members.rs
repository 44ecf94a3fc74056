//! Requests to the other members during an activation.
//!
//! One command of the control group activates a new set of policy and table files. Before that
//! command, [`prepare`] has the members fetch and compile the files, so that a majority can run
//! them. After it, [`wait_until_running`] polls their reports. A member that misses either step is
//! *left behind*: the operator is told, and the member catches up by itself.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, prepare_reply::Result as PrepareResult};
use tokio::time::{sleep, timeout};

use super::VersionError;
use crate::{
    context::Context,
    limits,
    state::{BlobHash, FileSet, State},
};

/// Once a majority is prepared, the other members get this much more time.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(20);

/// The members that are ready to activate a version, and those that are not.
#[derive(Debug)]
pub(crate) struct Prepared {
    pub(crate) ready: Vec<NodeId>,
    pub(crate) behind: Vec<pb::LeftBehind>,
}

impl Prepared {
    /// Counts those of the `asked` nodes as behind that have not answered within `max_wait`.
    fn give_up_on_silent(&mut self, asked: &[NodeId], max_wait: Duration) {
        for &node in asked {
            let has_answered =
                self.ready.contains(&node) || self.behind.iter().any(|member| member.node == node);
            if !has_answered {
                let why = format!("was not prepared within {max_wait:?}");
                self.behind.push(pb::LeftBehind { node, why });
            }
        }
    }
}

/// The answer of a member that was asked to prepare.
enum Readiness {
    Ready,
    /// It has found errors in the files.
    Refused(String),
    /// It cannot prepare now, for a reason of its own.
    Unable(String),
}

/// Prepares a file set on all other members, and stores further blobs there.
///
/// A majority has to succeed, and any member that finds errors in the files stops the activation.
/// Slow members get some more time, and otherwise have to catch up later.
pub(crate) async fn prepare(
    context: &Arc<Context>,
    state: &State,
    file_set: Option<&FileSet>,
    blobs: &[BlobHash],
) -> Result<Prepared, VersionError> {
    let request = &prepare_request(context, file_set, blobs);
    // Members that are leaving or have never started do not count towards the majority.
    let members: Vec<NodeId> = state.staying().filter(|node| state.has_started(*node)).collect();
    let needed = members.len() / 2 + 1;
    let others: Vec<NodeId> = members.iter().copied().filter(|n| *n != context.node).collect();
    let mut replies: FuturesUnordered<_> = others
        .iter()
        .map(|node| async move { (*node, ask_to_prepare(context, *node, request.clone()).await) })
        .collect();

    let mut prepared = Prepared { ready: vec![context.node], behind: Vec::new() };
    let started_at = context.clock.instant();
    let mut max_wait = limits::PREPARE_TIMEOUT;
    loop {
        if prepared.ready.len() >= needed {
            let straggler_limit = context.elapsed(started_at) + STRAGGLER_TIMEOUT;
            max_wait = max_wait.min(straggler_limit);
        }
        let time_left = max_wait.saturating_sub(context.elapsed(started_at));
        match timeout(time_left, replies.next()).await {
            Ok(Some((node, Readiness::Ready))) => prepared.ready.push(node),
            Ok(Some((node, Readiness::Refused(why)))) => {
                return Err(VersionError::refused(format!("node {node} refuses it: {why}")));
            }
            Ok(Some((node, Readiness::Unable(why)))) => {
                tracing::warn!(node, why, "node was not prepared");
                prepared.behind.push(pb::LeftBehind { node, why });
            }
            Ok(None) => break,
            Err(_) => {
                prepared.give_up_on_silent(&others, max_wait);
                break;
            }
        }
    }

    if prepared.ready.len() >= needed {
        return Ok(prepared);
    }
    let why: Vec<String> = prepared
        .behind
        .iter()
        .map(|member| format!("node {} {}", member.node, member.why))
        .collect();
    Err(VersionError::Unable(format!(
        "{} of {} members are prepared, and {needed} have to be; nothing has changed: {}",
        prepared.ready.len(),
        members.len(),
        why.join("; ")
    )))
}

/// Builds the request to prepare. Without a file set, the members only fetch the `blobs`.
pub(super) fn prepare_request(
    context: &Context,
    file_set: Option<&FileSet>,
    blobs: &[BlobHash],
) -> pb::PrepareRequest {
    let changes = file_set.into_iter().flat_map(|file_set| &file_set.changes);
    let changes = changes.map(|(path, hash)| pb::FileRef {
        path: path.clone(),
        sha256: hash.to_bytes(),
        bytes: 0,
    });
    pb::PrepareRequest {
        manifest: file_set.map(|file_set| file_set.manifest.to_bytes()).unwrap_or_default(),
        changes: changes.collect(),
        from: context.node,
        blobs: blobs.iter().map(|hash| hash.to_bytes()).collect(),
    }
}

/// Waits until members run a generation. Returns those that do, and those that do not in time.
pub(crate) async fn wait_until_running(
    context: &Arc<Context>,
    members: Vec<NodeId>,
    generation: u64,
) -> (Vec<NodeId>, Vec<pb::LeftBehind>) {
    let started_at = context.clock.instant();
    let mut running = Vec::new();
    let mut waiting = members;
    while !waiting.is_empty() && context.elapsed(started_at) < limits::ACTIVATION_TIMEOUT {
        let polls = waiting.iter().map(|node| async move {
            let tables = context.report_of(*node).await?.tables?;
            if tables.generation >= generation { Some(*node) } else { None }
        });
        running.extend(join_all(polls).await.into_iter().flatten());
        waiting.retain(|node| !running.contains(node));
        if !waiting.is_empty() {
            sleep(limits::ACTIVATION_POLL).await;
        }
    }

    running.sort_unstable();
    let why = format!("was prepared, but did not switch within {:?}", limits::ACTIVATION_TIMEOUT);
    let behind = waiting.into_iter().map(|node| pb::LeftBehind { node, why: why.clone() });
    (running, behind.collect())
}

async fn ask_to_prepare(
    context: &Arc<Context>,
    node: NodeId,
    request: pb::PrepareRequest,
) -> Readiness {
    let Some(mut client) = context.dialer.transfer(node) else {
        return Readiness::Unable("has no known address".to_owned());
    };
    let deadline = limits::PREPARE_TIMEOUT;
    match timeout(deadline, client.prepare(request)).await {
        Err(_) => Readiness::Unable(format!("was not prepared within {deadline:?}")),
        Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
            Readiness::Unable("runs a version without this feature: update it".to_owned())
        }
        Ok(Err(status)) if status.code() == tonic::Code::Unavailable => {
            Readiness::Unable("does not answer".to_owned())
        }
        Ok(Err(status)) => Readiness::Unable(format!("says: {}", status.message())),
        Ok(Ok(reply)) => match reply.into_inner().result {
            Some(PrepareResult::Prepared(_)) => Readiness::Ready,
            Some(PrepareResult::Refused(why)) => Readiness::Refused(why),
            Some(PrepareResult::Unable(why)) => Readiness::Unable(format!("cannot: {why}")),
            None => Readiness::Unable("gave an answer that this version does not know".to_owned()),
        },
    }
}
