//! Requests to the other members during an activation.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt, future::join_all, stream::FuturesUnordered};
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, prepare_reply::Result as Wire};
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

/// Answer of a member.
enum Answer {
    Ready,
    Refused(String),
    Unable(String),
}

/// Prepares a file set on all other members, and stores further blobs there. A majority has to succeed, and one that finds errors in the files stops
/// the activation. Slow members get some more time, and have to catch up later.
pub(crate) async fn prepare(
    context: &Arc<Context>,
    state: &State,
    file_set: Option<&FileSet>,
    blobs: &[BlobHash],
) -> Result<Prepared, VersionError> {
    let request = &request(context, file_set, blobs);
    let members: Vec<NodeId> = state.staying().filter(|node| state.has_started(*node)).collect();
    let needed = members.len() / 2 + 1;
    let others: Vec<NodeId> = members.iter().copied().filter(|n| *n != context.node).collect();
    let mut asked: FuturesUnordered<_> = others
        .iter()
        .map(|node| async move { (*node, ask(context, *node, request.clone()).await) })
        .collect();
    let mut prepared = Prepared { ready: vec![context.node], behind: Vec::new() };
    let begun = context.clock.instant();
    let mut max_wait = limits::PREPARE_TIMEOUT;
    loop {
        if prepared.ready.len() >= needed {
            let more = elapsed(context, begun) + STRAGGLER_TIMEOUT;
            max_wait = max_wait.min(more);
        }
        let left = max_wait.saturating_sub(elapsed(context, begun));
        match timeout(left, asked.next()).await {
            Ok(Some((node, Answer::Ready))) => prepared.ready.push(node),
            Ok(Some((node, Answer::Refused(why)))) => {
                return Err(VersionError::refused(format!("node {node} refuses it: {why}")));
            }
            Ok(Some((node, Answer::Unable(why)))) => {
                tracing::warn!(node, why, "node was not prepared");
                prepared.behind.push(pb::LeftBehind { node, why });
            }
            Ok(None) => break,
            Err(_) => {
                let silent = others.iter().filter(|node| {
                    !prepared.ready.contains(node)
                        && !prepared.behind.iter().any(|left| left.node == **node)
                });
                let why = format!("was not prepared within {max_wait:?}");
                let silent: Vec<_> =
                    silent.map(|node| pb::LeftBehind { node: *node, why: why.clone() }).collect();
                prepared.behind.extend(silent);
                break;
            }
        }
    }
    if prepared.ready.len() >= needed {
        return Ok(prepared);
    }
    let why: Vec<String> =
        prepared.behind.iter().map(|left| format!("node {} {}", left.node, left.why)).collect();
    Err(VersionError::Unable(format!(
        "{} of {} members are prepared, and {needed} have to be; nothing has changed: {}",
        prepared.ready.len(),
        members.len(),
        why.join("; ")
    )))
}

pub(super) fn request(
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
    let begun = context.clock.instant();
    let (mut running, mut waiting) = (Vec::new(), members);
    while !waiting.is_empty() && elapsed(context, begun) < limits::ACTIVATION_TIMEOUT {
        let asked = waiting.iter().map(|node| async move {
            let report = context.report_of(*node).await.and_then(|report| report.tables);
            report.is_some_and(|tables| tables.generation >= generation).then_some(*node)
        });
        running.extend(join_all(asked).await.into_iter().flatten());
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

async fn ask(context: &Arc<Context>, node: NodeId, request: pb::PrepareRequest) -> Answer {
    let Some(mut client) = context.dialer.transfer(node) else {
        return Answer::Unable("has no known address".to_owned());
    };
    let deadline = limits::PREPARE_TIMEOUT;
    match timeout(deadline, client.prepare(request)).await {
        Err(_) => Answer::Unable(format!("was not prepared within {deadline:?}")),
        Ok(Err(status)) if status.code() == tonic::Code::Unimplemented => {
            Answer::Unable("runs a version without this feature: update it".to_owned())
        }
        Ok(Err(status)) if status.code() == tonic::Code::Unavailable => {
            Answer::Unable("does not answer".to_owned())
        }
        Ok(Err(status)) => Answer::Unable(format!("says: {}", status.message())),
        Ok(Ok(reply)) => match reply.into_inner().result {
            Some(Wire::Prepared(_)) => Answer::Ready,
            Some(Wire::Refused(why)) => Answer::Refused(why),
            Some(Wire::Unable(why)) => Answer::Unable(format!("cannot: {why}")),
            None => Answer::Unable("gave an answer that this version does not know".to_owned()),
        },
    }
}

fn elapsed(context: &Context, begun: Instant) -> Duration {
    context.clock.instant().saturating_duration_since(begun)
}
