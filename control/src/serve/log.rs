//! Reports the size of each node's Raft log, and why its old segments cannot be deleted yet.

use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, kept_log::Reason};
use ppsw_spool::queue::{PinReason, PinnedRange};
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits,
};

/// Reports the log of this node.
pub(super) fn here(context: &Context) -> pb::NodeLog {
    let report = context.spool.log_report();
    let now_ms = context.now().0;
    pb::NodeLog {
        node: context.node,
        segments: report.usage.segments,
        bytes: report.usage.bytes,
        free_bytes: report.usage.free_bytes,
        live_bytes: report.live_bytes,
        bound_bytes: report.bound_bytes,
        kept: report.kept.into_iter().map(|kept| pinned_range_to_proto(kept, now_ms)).collect(),
    }
}

impl Question for pb::LogRequest {
    type Answer = pb::NodeLog;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        Ok(here(context))
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.log(self).await
    }
}

/// Reports the logs of all members.
pub(super) async fn everywhere(context: &Context) -> pb::LogReply {
    let nodes: Vec<NodeId> = context.last_state().members.keys().copied().collect();
    let answers = context.ask_all(&nodes, &pb::LogRequest {}, limits::REPORT_TIMEOUT).await;
    pb::LogReply { nodes: answers.by_node.into_values().collect(), silent: answers.silent }
}

/// Describes the part of the log that one Raft group still needs, and the reason for that.
fn pinned_range_to_proto(range: PinnedRange, now_ms: u64) -> pb::KeptLog {
    let reason = match range.reason {
        PinReason::Message { id, received } => Some(Reason::Message(pb::KeptMessage {
            id: id.to_string(),
            received_ms: received.0,
            age_ms: now_ms.saturating_sub(received.0),
        })),
        PinReason::Upload { id } => Some(Reason::Upload(id.to_string())),
        PinReason::History => Some(Reason::History(true)),
        PinReason::Checkpoint { entries } => Some(Reason::Checkpoint(entries)),
        PinReason::Voter { node, silent_ms } => {
            Some(Reason::Voter(pb::KeptVoter { node, silent_ms }))
        }
        PinReason::Other => None,
    };
    pb::KeptLog {
        group: range.group,
        first_index: range.first,
        segments: range.segments,
        bytes: range.bytes,
        reason,
    }
}
