//! Counts the matching messages, groups them and lists some, in one pass over the queue.

use std::{collections::BTreeSet, pin::pin};

use futures::StreamExt as _;
use ppsw_base::{MessageId, PartitionId, levels::CONSOLE_LEVEL};
use ppsw_mail::AddrSpec;
use ppsw_proto::control::{self as pb, browse_request::Grouping, queue_group::Condition};
use ppsw_spool::queue::{Attempt, QueuedMessage};
use tonic::{Response, Status};

use super::{queue, scan::scan};
use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits,
    state::filter::Filter,
    tally::Tally,
};

/// Groups that a node counts at the same time, in a few megabytes.
const COUNTED_MAX: usize = 20_000;

/// Groups that a node reports. They are more than are shown, because the counts of all nodes are added up.
const REPORTED_MAX: usize = 1_000;
const SHOWN_MAX: usize = 50;

const LISTED_MAX: usize = 100;

/// Recipients that are listed of a message. A post to a list has tens of thousands.
const RECIPIENTS_LISTED_MAX: usize = 5;

/// Bytes of an error that describes a group.
const EXAMPLE_BYTES_MAX: usize = 300;

/// The oldest message of a group.
#[derive(Default)]
struct Oldest {
    received_ms: u64,
    why: String,
}

type Groups = Tally<(Condition, String), Option<Oldest>>;

pub(super) async fn everywhere(
    context: &Context,
    request: pb::BrowseRequest,
) -> Result<pb::BrowseReply, Status> {
    let state = context.state();
    if !state.known() {
        return Err(Status::unavailable(
            "this node has not reached the cluster yet: start the other nodes, or ask one of them",
        ));
    }
    state.require_level(CONSOLE_LEVEL).map_err(Status::failed_precondition)?;
    // Checked here, so that a mistake does not look like nodes that are down.
    context.filter(request.filter.clone())?;
    start(&request)?;
    let asking = context.ask_leaders(&request, limits::QUEUE_TIMEOUT, |reply| &reply.searched);
    let (replies, missing) = asking.await;
    let mut all = pb::BrowseReply { missing, ..<_>::default() };
    let mut groups = Groups::new(usize::MAX);
    for reply in replies {
        all.messages += reply.messages;
        all.recipients += reply.recipients;
        all.items.extend(reply.items);
        for group in reply.groups {
            let key = (group.condition(), group.value);
            groups.add_with(&key, group.messages, |oldest| {
                keep_older(oldest, group.oldest_ms, &group.why)
            });
        }
    }
    all.groups = largest(&groups, SHOWN_MAX);
    keep_first(&mut all.items, &request);
    Ok(all)
}

impl Question for pb::BrowseRequest {
    type Answer = pb::BrowseReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        let filter = context.filter(self.filter.clone())?;
        let after = start(&self)?;
        let only_node = self.filter.as_ref().map_or(0, |filter| filter.node);
        let mut reply = pb::BrowseReply::default();
        let mut groups = Groups::new(COUNTED_MAX);
        for partition in context.led() {
            // Without a majority, a newer leader may have messages that this node has not seen.
            if !partition.group().is_led() {
                continue;
            }
            reply.searched.push(partition.id());
            if only_node != 0 && only_node != context.node {
                continue;
            }
            let mut room = limit(&self);
            let mut messages = pin!(scan(partition.messages()));
            while let Some(message) = messages.next().await {
                let Some(recipients) = filter.open_recipients(&message) else { continue };
                reply.messages += 1;
                reply.recipients += recipients.len() as u64;
                add(&mut groups, self.grouping(), &filter, &message, &recipients);
                if room > 0 && after < Some(message.id) {
                    room -= 1;
                    reply.items.push(listed(context, partition.id(), &message, &recipients));
                }
            }
        }
        reply.groups = largest(&groups, REPORTED_MAX);
        keep_first(&mut reply.items, &self);
        Ok(reply)
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.browse(self).await
    }
}

fn start(request: &pb::BrowseRequest) -> Result<Option<MessageId>, Status> {
    let id = request.after.as_deref().map(str::parse).transpose();
    id.map_err(|_| Status::invalid_argument("expected a message id after which the list begins"))
}

fn limit(request: &pb::BrowseRequest) -> usize {
    LISTED_MAX.min(request.limit as usize)
}

fn keep_first(items: &mut Vec<pb::QueueItem>, request: &pb::BrowseRequest) {
    items.sort_by(|one, other| one.id.cmp(&other.id));
    items.truncate(limit(request));
}

/// Describes a message with only the first of these recipients.
fn listed(
    context: &Context,
    partition: PartitionId,
    message: &QueuedMessage,
    recipients: &[u32],
) -> pb::QueueItem {
    let item = queue::describer(context)(partition, message);
    let shown = recipients.iter().take(RECIPIENTS_LISTED_MAX);
    pb::QueueItem {
        recipients: shown
            .filter_map(|number| item.recipients.get(*number as usize).cloned())
            .collect(),
        omitted_recipients: recipients.len().saturating_sub(RECIPIENTS_LISTED_MAX) as u64,
        ..item
    }
}

/// Counts a message once in each group to which one of its recipients belongs.
fn add(
    groups: &mut Groups,
    grouping: Grouping,
    filter: &Filter,
    message: &QueuedMessage,
    recipients: &[u32],
) {
    let mut counted = BTreeSet::new();
    for recipient in recipients.iter().filter_map(|it| message.recipients.get(*it as usize)) {
        let Some(key) = key(grouping, filter, message, recipient) else { return };
        if counted.contains(&key) {
            continue;
        }
        let why = filter.cause(message, recipient).explanation().unwrap_or(&recipient.last_error);
        groups.add_with(&key, 1, |oldest| keep_older(oldest, message.envelope.received.0, why));
        if recipients.len() > 1 {
            counted.insert(key);
        }
    }
}

fn key(
    grouping: Grouping,
    filter: &Filter,
    message: &QueuedMessage,
    recipient: &Attempt,
) -> Option<(Condition, String)> {
    let envelope = &message.envelope;
    let user = &envelope.origin.authenticated;
    Some(match grouping {
        Grouping::None => return None,
        Grouping::Destination => (
            Condition::Domain,
            AddrSpec::new(&recipient.recipient.address).canonical_domain().into_owned(),
        ),
        // A thief can choose the sender, but not the login.
        Grouping::Sender if !user.is_empty() => (Condition::User, user.to_lowercase()),
        Grouping::Sender if envelope.sender.is_empty() => (Condition::Sender, "<>".to_owned()),
        Grouping::Sender => (Condition::Sender, envelope.sender.to_lowercase()),
        Grouping::Reason => (Condition::Cause, filter.cause(message, recipient).to_string()),
    })
}

fn keep_older(oldest: &mut Option<Oldest>, received_ms: u64, why: &str) {
    if oldest.as_ref().is_none_or(|oldest| received_ms < oldest.received_ms) {
        let why = why[..why.floor_char_boundary(EXAMPLE_BYTES_MAX)].to_owned();
        *oldest = Some(Oldest { received_ms, why });
    }
}

fn largest(groups: &Groups, limit: usize) -> Vec<pb::QueueGroup> {
    let mut largest = Vec::new();
    for ((condition, value), messages, oldest) in groups.top(limit) {
        let Some(Oldest { received_ms, why }) = oldest else { continue };
        largest.push(pb::QueueGroup {
            condition: (*condition).into(),
            value: value.clone(),
            messages,
            oldest_ms: *received_ms,
            why: why.clone(),
        });
    }
    largest
}
