//! Applies verbs such as hold and bounce to queued messages, on the leader of each partition.
//!
//! The node that receives the request runs [`everywhere`], which passes it to each node in turn.
//! Each runs [`here`], and streams back pages with one result per message. Its final page lists
//! the partitions that it has searched, so that the caller can tell whether any were missed.

use std::{future::ready, sync::Arc, time::Duration};

use futures::{Stream, StreamExt, stream, stream::BoxStream};
use ppsw_base::NodeId;
use ppsw_interface::{
    DestinationAction, QueueAction, Verb,
    filter::{self, Filter},
};
use ppsw_proto::control as pb;
use ppsw_spool::{
    limits::LEADER_SILENT_MAX,
    queue::{Member, MessageState, Partition, QueuedMessage, Selected},
};

use super::pages;
use crate::{context::Context, scan::scan, state::unknown::are_down};

/// How many messages are changed at once. Each change is a log entry, and they can share a sync.
const CONCURRENT_MAX: usize = 64;

/// Messages in one page of results.
const PAGE_MESSAGES_MAX: usize = 1_000;

/// A message that a filter has selected, with the selected members.
struct Target {
    partition: Partition,
    message: Arc<QueuedMessage>,
    selected: Vec<Selected>,
}

/// Asks the nodes one after the other. If one does not answer, or stops, its last page names it.
pub(super) fn everywhere(
    context: &Arc<Context>,
    nodes: Vec<NodeId>,
    request: pb::OperateRequest,
) -> BoxStream<'static, pb::OperatePage> {
    // The conditions are parsed once, here, because older nodes take them literally.
    let Ok(filter) = filter::read(request.filter.clone()) else {
        let silent = pb::OperatePage { silent: nodes, ..pb::OperatePage::default() };
        return stream::once(async move { silent }).boxed();
    };
    let request = pb::OperateRequest { filter: Some(filter), ..request };
    let context = Arc::clone(context);
    let parts =
        nodes.into_iter().map(move |node| on_node(Arc::clone(&context), node, request.clone()));
    stream::iter(parts).flatten().boxed()
}

/// Applies the request on one node, which may be this one. A failure reports the node as silent.
fn on_node(
    context: Arc<Context>,
    node: NodeId,
    request: pb::OperateRequest,
) -> BoxStream<'static, pb::OperatePage> {
    let silent = pb::OperatePage { silent: vec![node], ..pb::OperatePage::default() };
    if node == context.node {
        if let Ok(filter) = context.filter(request.filter.clone())
            && let Ok(action) = QueueAction::new(&request)
        {
            return here(context, filter, action, request.counts_members).boxed();
        }
        return stream::once(async move { silent }).boxed();
    }
    let client = context.dialer.node(node);
    pages::of_node(client.map(|mut client| async move { client.operate(request).await }), silent)
}

/// Applies the verb to all matching messages of the partitions that this node leads.
///
/// An older `ppswctl` does not count the addresses behind aliases in its preview, so nothing that
/// cannot be undone may happen to them. Its request may have come through an older node.
pub(super) fn here(
    context: Arc<Context>,
    filter: Filter,
    action: QueueAction,
    counts_members: bool,
) -> impl Stream<Item = pb::OperatePage> + Send + 'static {
    let QueueAction { verb, by, reason } = &action;
    tracing::info!(?verb, by, reason, "operator changes messages");
    if verb.makes_due() {
        // Hosts that were unreachable are to be tried again.
        context.parts.deliveries.list_or_clear_hints("", DestinationAction::Forget);
    }

    let led = context.led();
    // Without the lease, a newer leader may have messages that this node has not seen.
    let searched =
        led.iter().filter(|partition| partition.may_deliver() && filter.can_search(partition.id()));
    let searched = searched.map(|partition| partition.id()).collect();
    let final_page = pb::OperatePage { searched, ..pb::OperatePage::default() };

    let filter = if *verb == Verb::ReleaseOneHold { filter.with_held_spam() } else { filter };
    let is_uncounted = verb.is_about_recipients() && !counts_members;
    let filter = if is_uncounted { filter.with_only_recipients() } else { filter };
    let targets = select(led, filter, verb.clone());
    let action = Arc::new(action);
    let results = targets
        // Each change is a task, so that it is completed and logged if the operator disconnects.
        .map(move |target| tokio::spawn(apply(Arc::clone(&context), target, Arc::clone(&action))))
        .buffered(CONCURRENT_MAX)
        // A panic ends the process, so there are no errors to handle.
        .filter_map(async |joined| joined.ok().flatten())
        .ready_chunks(PAGE_MESSAGES_MAX)
        .map(|items| pb::OperatePage { items, ..pb::OperatePage::default() })
        .chain(stream::once(ready(final_page)));
    pages::with_heartbeats(results.boxed())
}

/// Streams the messages that match a filter. If it names ids, only those messages are read.
fn select(
    partitions: Vec<Partition>,
    filter: Filter,
    verb: Verb,
) -> impl Stream<Item = Target> + Send {
    let ids = filter.ids();
    let candidates = stream::iter(partitions).flat_map(move |partition| {
        let messages = if ids.is_empty() {
            scan(partition.messages()).boxed()
        } else {
            let named: Vec<_> = ids.iter().filter_map(|id| partition.get(*id)).collect();
            stream::iter(named).boxed()
        };
        messages.map(move |message| (partition.clone(), message))
    });
    candidates.filter_map(move |(partition, message)| {
        // A release concerns only the held members, and a retry only the others. If there are none,
        // all are selected, so that the operator is told why nothing was done.
        let concerns = |member: &Member<'_>| match verb {
            _ if message.state == MessageState::Held => true,
            Verb::Release | Verb::ReleaseOneHold => member.schedule.is_held,
            Verb::Retry => !member.schedule.is_held,
            _ => true,
        };
        let concerns_any = filter.members(&message).any(|member| concerns(&member));
        let selected = filter.select(&message, |member| !concerns_any || concerns(member));
        ready((!selected.is_empty()).then_some(Target { partition, message, selected }))
    })
}

/// Explains why a partition that this node leads cannot be changed now.
fn explain_missing_majority(partition: &Partition) -> Option<String> {
    let group = partition.group();
    if group.is_led() {
        return None;
    }

    let mut down = Vec::new();
    for (node, heard_ms) in group.status().heard_ms {
        if heard_ms.is_none_or(|ms| Duration::from_millis(ms) >= LEADER_SILENT_MAX) {
            down.push(node);
        }
    }
    Some(format!("partition {} has no majority: {}", partition.id(), are_down(&down)))
}

/// Applies the verb to one message, and counts the deliveries that it came too late for. Returns
/// `None` if nothing is left to retry, as if the message had left before the command began.
async fn apply(
    context: Arc<Context>,
    target: Target,
    action: Arc<QueueAction>,
) -> Option<pb::Operated> {
    let Target { partition, message, selected } = target;
    let key = (partition.id(), message.id);
    let outcome = match explain_missing_majority(&partition) {
        // The change would wait in vain.
        Some(why) => Err(why),
        None => context.parts.deliveries.apply(&partition, message.id, &selected, &action).await,
    };
    // Other verbs report this, because the mail has escaped the operator.
    if action.verb == Verb::Retry
        && outcome.is_err()
        && partition.get(message.id).is_none_or(|now| now.selected(&selected).next().is_none())
    {
        return None;
    }

    // A verb that is meant to stop delivery cannot stop transactions that await the server's reply.
    let stops_delivery = action.verb == Verb::Hold || action.verb.is_about_recipients();
    let mut under_way = 0;
    if stops_delivery {
        // An address is parked while a former leader awaits such a reply. Several addresses may
        // share a transaction, so together they count as one.
        let parked = message.selected(&selected).any(|it| it.schedule.is_parked(context.now()));
        under_way = context.parts.deliveries.unanswered(Some(key)).len().max(parked.into());
    }
    Some(pb::Operated {
        under_way: u32::try_from(under_way).unwrap_or(u32::MAX),
        id: message.id.to_string(),
        node: context.node,
        recipients: u32::try_from(message.selected(&selected).count()).unwrap_or(u32::MAX),
        refused: outcome.err().unwrap_or_default(),
    })
}
