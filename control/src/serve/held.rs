//! Lists, reads and decides on single queued messages, for the web pages and for moderators.

use std::sync::Arc;

use futures::StreamExt;
use ppsw_base::{NodeId, PartitionId, levels::DERIVE_LEVEL};
use ppsw_interface::{QueueAction, Verb};
use ppsw_proto::control as pb;

use super::{admin::queue_of, operate, standing::cat_anywhere};
use crate::{context::Context, state::overview::group_status};

/// Why an action was not applied to a message, or why this is not known.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error("{}", .0.message())]
    InvalidRequest(tonic::Status),
    #[error("{0}")]
    Refused(String),
    #[error("partition {0} has no leader at the moment; try again")]
    NoLeader(PartitionId),
    /// The message may be on one of these nodes.
    #[error("nodes {0:?} do not answer")]
    Silent(Vec<NodeId>),
}

/// Lists the held messages for a recipient, on all nodes that answer. Oldest first on each.
pub(crate) async fn list(
    context: &Arc<Context>,
    recipient: String,
    limit: usize,
) -> Vec<pb::QueueItem> {
    let filter = pb::QueueFilter {
        recipient: Some(recipient),
        state: Some("held".to_owned()),
        ..pb::QueueFilter::default()
    };
    let request =
        pb::QueueRequest { filter: Some(filter), for_review: true, ..pb::QueueRequest::default() };
    let mut found = Vec::new();
    for node in member_ids(context) {
        let mut pages = queue_of(context, node, request.clone());
        while let Some(page) = pages.next().await {
            found.extend(page.items);
            if found.len() >= limit {
                found.truncate(limit);
                return found;
            }
        }
    }
    found
}

/// Whether each partition has a leader that answers. Otherwise, a listing is incomplete.
pub(crate) async fn are_all_led(context: &Context) -> bool {
    let state = context.last_state();
    let reports = context.reports(&state).await;
    state.partitions.keys().all(|id| group_status(*id, &state, &reports).leader != 0)
}

/// Applies an action to one message, if it is held for this recipient. Returns whether it was.
pub(crate) async fn decide(
    context: &Arc<Context>,
    id: String,
    recipient: String,
    action: &QueueAction,
) -> Result<bool, ApplyError> {
    let filter = pb::QueueFilter {
        ids: vec![id],
        recipient: Some(recipient),
        state: Some("held".to_owned()),
        ..pb::QueueFilter::default()
    };
    apply(context, filter, action).await
}

/// Applies an action to the one message that a filter selects. Returns whether there was one.
pub(crate) async fn apply(
    context: &Arc<Context>,
    filter: pb::QueueFilter,
    action: &QueueAction,
) -> Result<bool, ApplyError> {
    let rejection = match &action.verb {
        Verb::Reject { explanation } => Some(explanation.clone()),
        _ => None,
    };
    let (verb, to) = action.verb.to_proto();
    let request = pb::OperateRequest {
        filter: Some(filter),
        verb: verb.into(),
        to,
        by: action.by.clone(),
        reason: action.reason.clone(),
        rejection,
        only_quarantined: action.verb.is_only_for_quarantine(),
        counts_members: true,
        ..pb::OperateRequest::default()
    };
    // This only validates the request before it is sent to the nodes.
    QueueAction::new(&request).map_err(ApplyError::InvalidRequest)?;

    let mut pages = operate::everywhere(context, member_ids(context), request);
    let mut silent = Vec::new();
    let mut searched = Vec::new();
    while let Some(page) = pages.next().await {
        if let Some(outcome) = page.items.into_iter().next() {
            if outcome.refused.is_empty() {
                return Ok(true);
            }
            return Err(ApplyError::Refused(outcome.refused));
        }
        silent.extend(page.silent);
        searched.extend(page.searched);
    }

    // No node has found the message. That proves its absence only if every partition was searched.
    // Older nodes do not report what they have searched, so there it is enough that all answered.
    let state = context.last_state();
    if state.settings.feature_level >= DERIVE_LEVEL {
        // During an election or a handover, all nodes may answer without searching some partition.
        return match state.partitions.keys().find(|partition| !searched.contains(partition)) {
            Some(partition) => Err(ApplyError::NoLeader(*partition)),
            None => Ok(false),
        };
    }
    if silent.is_empty() { Ok(false) } else { Err(ApplyError::Silent(silent)) }
}

/// Reads the beginning of a message. `None` if no node that answers has it.
pub(crate) async fn read(context: &Arc<Context>, id: String, limit: usize) -> Option<Vec<u8>> {
    let request = pb::CatRequest { id, ..pb::CatRequest::default() };
    let mut chunks = cat_anywhere(context, request).await.ok()?;
    let mut content = Vec::new();
    while let Some(chunk) = chunks.next().await {
        content.extend_from_slice(&chunk.ok()?.content);
        if content.len() >= limit {
            content.truncate(limit);
            break;
        }
    }
    Some(content)
}

fn member_ids(context: &Context) -> Vec<NodeId> {
    context.last_state().members.keys().copied().collect()
}
