//! Reports about the size of the logs, and what keeps old segments in them.

use futures::future::join_all;
use ppsw_base::NodeId;
use ppsw_proto::control::{self as pb, kept_log::Reason};
use ppsw_spool::queue::{Kept, KeptFor};
use tokio::time::timeout;

use crate::{context::Context, limits};

/// Reports the log of this node.
pub(super) fn here(context: &Context) -> pb::NodeLog {
    let report = context.spool.log_report();
    let now = context.now().0;
    pb::NodeLog {
        node: context.node,
        segments: report.usage.segments,
        bytes: report.usage.bytes,
        free_bytes: report.usage.free_bytes,
        live_bytes: report.live_bytes,
        bound_bytes: report.bound_bytes,
        kept: report.kept.into_iter().map(|kept| kept_to_proto(kept, now)).collect(),
    }
}

/// Reports the logs of all members.
pub(super) async fn everywhere(context: &Context) -> pb::LogReply {
    let state = context.last_state();
    let mut reply = pb::LogReply::default();
    let asked = state.members.keys().map(|node| async { (*node, ask(context, *node).await) });
    for (node, log) in join_all(asked).await {
        match log {
            Some(log) => reply.nodes.push(log),
            None => reply.silent.push(node),
        }
    }
    reply
}

async fn ask(context: &Context, node: NodeId) -> Option<pb::NodeLog> {
    if node == context.node {
        return Some(here(context));
    }
    let mut client = context.dialer.node(node)?;
    let answer = timeout(limits::REPORT_TIMEOUT, client.log(pb::LogRequest {})).await;
    answer.ok()?.ok().map(tonic::Response::into_inner)
}

fn kept_to_proto(kept: Kept, now_ms: u64) -> pb::KeptLog {
    let reason = match kept.reason {
        KeptFor::Message { id, received } => Some(Reason::Message(pb::KeptMessage {
            id: id.to_string(),
            received_ms: received.0,
            age_ms: now_ms.saturating_sub(received.0),
        })),
        KeptFor::Upload { id } => Some(Reason::Upload(id.to_string())),
        KeptFor::History => Some(Reason::History(true)),
        KeptFor::Checkpoint { entries } => Some(Reason::Checkpoint(entries)),
        KeptFor::Voter { node, silent_ms } => {
            Some(Reason::Voter(pb::KeptVoter { node, silent_ms }))
        }
        KeptFor::Other => None,
    };
    pb::KeptLog {
        group: kept.group,
        first_index: kept.first,
        segments: kept.segments,
        bytes: kept.bytes,
        reason,
    }
}
