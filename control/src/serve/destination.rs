//! Shows or clears what the nodes have learned about a destination.

use std::time::Duration;

use ppsw_interface::DestinationAction;
use ppsw_proto::control as pb;
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
};

/// The most entries that one node reports.
const ENTRIES_MAX: usize = 1_000;

/// Returns what this node has learned. With [`DestinationAction::Forget`], it also forgets that.
pub(super) fn here(
    context: &Context,
    name: &str,
    action: DestinationAction,
) -> pb::DestinationReply {
    let name = &*ppsw_mail::canonical_address(name.trim_end_matches('.'));
    let parts = &context.parts;
    let mut remembered = parts.deliveries.list_or_clear_hints(name, action);
    remembered.extend(parts.callouts.list_or_clear_hints(name, action));
    if let Some(flow) = &parts.flow {
        remembered.extend(flow.bouncing(name, action == DestinationAction::Forget, context.now()));
    }
    let omitted = remembered.len().saturating_sub(ENTRIES_MAX) as u64;
    remembered.truncate(ENTRIES_MAX);
    for entry in &mut remembered {
        entry.node = context.node;
    }
    pb::DestinationReply { remembered, omitted, silent: Vec::new() }
}

impl Question for (pb::DestinationRequest, DestinationAction) {
    type Answer = pb::DestinationReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        let (request, action) = self;
        Ok(here(context, &request.name, action))
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        match self {
            (request, DestinationAction::Show) => client.show_destination(request).await,
            (request, DestinationAction::Forget) => client.forget_destination(request).await,
        }
    }
}

/// Does [`here`] on all nodes. The reply names those that have not answered within `max_wait`.
pub(super) async fn everywhere(
    context: &Context,
    request: pb::DestinationRequest,
    action: DestinationAction,
    max_wait: Duration,
) -> pb::DestinationReply {
    let answers = context.ask_all(&context.started_members(), &(request, action), max_wait).await;
    let mut merged = pb::DestinationReply { silent: answers.silent, ..Default::default() };
    for answer in answers.by_node.into_values() {
        merged.remembered.extend(answer.remembered);
        merged.omitted += answer.omitted;
    }
    merged
}
