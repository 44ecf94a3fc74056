//! Shows or clears what the nodes have learned about a destination.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use futures::future::join_all;
use ppsw_interface::DestinationAction;
use ppsw_proto::control as pb;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
};

/// The most entries that one node reports.
const ENTRIES_MAX: usize = 1_000;

/// The most hosts and queues that are looked up for one domain or address.
const NEXT_HOPS_MAX: usize = 32;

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
///
/// The slowdowns of a domain's mail servers are shown too. They are not forgotten with it, because
/// they also protect the mail for other domains.
pub(super) async fn everywhere(
    context: &Context,
    request: pb::DestinationRequest,
    action: DestinationAction,
    max_wait: Duration,
) -> pb::DestinationReply {
    let name = request.name;
    if action == DestinationAction::Forget {
        return ask_all(context, name, action, max_wait).await;
    }
    let of_servers = async {
        let names = next_hop_names(context, &name, max_wait).await.into_iter().take(NEXT_HOPS_MAX);
        join_all(names.map(|name| ask_all(context, name, action, max_wait))).await
    };
    let (mut merged, of_servers) =
        tokio::join!(ask_all(context, name.clone(), action, max_wait), of_servers);
    for reply in of_servers {
        for entry in reply.remembered.into_iter().filter(|entry| entry.kind == "slowed") {
            let is_same = |it: &pb::Remembered| {
                (it.node, &it.kind, &it.subject) == (entry.node, &entry.kind, &entry.subject)
            };
            if !merged.remembered.iter().any(is_same) {
                merged.remembered.push(entry);
            }
        }
        merged.silent.extend(reply.silent);
    }
    merged.silent.sort_unstable();
    merged.silent.dedup();
    merged
}

/// Returns the names of the servers that get the mail for `name`, if it can be a domain or an address.
async fn next_hop_names(context: &Context, name: &str, max_wait: Duration) -> BTreeSet<String> {
    let name = name.trim_end_matches('.');
    if !name.contains('.') || name.parse::<IpAddr>().is_ok() {
        return BTreeSet::new();
    }
    let name = if name.contains('@') {
        ppsw_mail::canonical_address(name)
    } else {
        ppsw_mail::canonical(name)
    };
    let names = timeout(max_wait, context.parts.deliveries.next_hop_names(&name)).await;
    names.unwrap_or_default().into_iter().collect()
}

async fn ask_all(
    context: &Context,
    name: String,
    action: DestinationAction,
    max_wait: Duration,
) -> pb::DestinationReply {
    let question = (pb::DestinationRequest { name }, action);
    let answers = context.ask_all(&context.started_members(), &question, max_wait).await;
    let mut merged = pb::DestinationReply { silent: answers.silent, ..Default::default() };
    for answer in answers.by_node.into_values() {
        merged.remembered.extend(answer.remembered);
        merged.omitted += answer.omitted;
    }
    merged
}
