//! Shows or clears what the nodes have learned about a destination.

use futures::future::join_all;
use ppsw_proto::control as pb;
use tokio::time::timeout;

use crate::{context::Context, hooks::Recall, limits};

/// Entries that one node reports.
const ENTRIES_MAX: usize = 1_000;

pub(super) fn here(context: &Context, name: &str, recall: Recall) -> pb::DestinationReply {
    let mut remembered = context.hooks.destination(name, recall);
    let omitted = remembered.len().saturating_sub(ENTRIES_MAX) as u64;
    remembered.truncate(ENTRIES_MAX);
    remembered.iter_mut().for_each(|entry| entry.node = context.node);
    pb::DestinationReply { remembered, omitted, silent: Vec::new() }
}

pub(super) async fn everywhere(
    context: &Context,
    request: &pb::DestinationRequest,
    recall: Recall,
) -> pb::DestinationReply {
    let ask = |node| async move {
        if node == context.node {
            return Some(here(context, &request.name, recall));
        }
        let mut client = context.dialer.node(node)?;
        let call = async {
            match recall {
                Recall::Show => client.show_destination(request.clone()).await,
                Recall::Forget => client.forget_destination(request.clone()).await,
            }
        };
        Some(timeout(limits::QUEUE_TIMEOUT, call).await.ok()?.ok()?.into_inner())
    };
    let state = context.last_state();
    let nodes: Vec<_> = state.members.values().filter(|it| it.started).map(|it| it.id).collect();
    let answers = join_all(nodes.iter().copied().map(ask)).await;
    let mut all = pb::DestinationReply::default();
    for (node, answer) in nodes.into_iter().zip(answers) {
        match answer {
            Some(answer) => {
                all.remembered.extend(answer.remembered);
                all.omitted += answer.omitted;
            }
            None => all.silent.push(node),
        }
    }
    all
}
