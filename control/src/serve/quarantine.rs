//! Lists held spam by its recipients. An index keeps the cost independent of other people's mail.
//!
//! Each partition indexes its held spam by [`quarantine_key`]. That is normally the main address of
//! the person who owns the recipient's address. It is empty for recipients without an owner.

use std::{cmp::Reverse, collections::BTreeSet};

use ppsw_base::{MessageId, Recipient};
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Partition, QueuedMessage, quarantine_key};
use tokio::task::yield_now;
use tonic::{Response, Status};

use crate::{
    context::{Context, ask::Question},
    dial::Client,
    limits::{self, QUARANTINE_LISTED_MAX as LISTED_MAX},
};

/// The most recipients without an owner that are listed for one message.
const OWNERLESS_RECIPIENTS_MAX: usize = 3;

/// Recipients that are decoded before other tasks may run.
const RECIPIENTS_PER_YIELD: usize = 1_000;

/// A message that the index has for one of the requested addresses.
struct Hit<'a> {
    id: MessageId,
    partition: &'a Partition,
    address: &'a str,
}

/// Asks all nodes at once. Also returns whether every partition was searched.
pub(crate) async fn everywhere(
    context: &Context,
    request: &pb::QuarantineRequest,
) -> (pb::QuarantineReply, bool) {
    let asking = context.ask_leaders(request, limits::QUEUE_TIMEOUT, |reply| &reply.searched);
    let (replies, unsearched_partitions) = asking.await;
    let is_complete = unsearched_partitions.is_empty() && !replies.is_empty();
    let mut merged = pb::QuarantineReply::default();
    for reply in replies {
        merged.addresses.extend(reply.addresses);
        merged.messages.extend(reply.messages);
        merged.searched.extend(reply.searched);
        merged.more |= reply.more;
    }
    (merged, is_complete)
}

impl Question for pb::QuarantineRequest {
    type Answer = pb::QuarantineReply;

    async fn answer(self, context: &Context) -> Result<Self::Answer, Status> {
        Ok(here(context, &self).await)
    }

    async fn send(self, mut client: Client) -> Result<Response<Self::Answer>, Status> {
        client.quarantine(self).await
    }
}

/// Searches the partitions that this node leads.
pub(super) async fn here(
    context: &Context,
    request: &pb::QuarantineRequest,
) -> pb::QuarantineReply {
    let mut led = context.led();
    // Without the lease, a newer leader may have messages that this node has not seen.
    led.retain(|partition| partition.may_deliver());
    search(&led, request).await
}

/// Searches the replicas on this node, in place of [`everywhere`] while older nodes cannot be
/// asked. Also returns whether every partition was searched.
pub(crate) async fn in_replicas(
    context: &Context,
    request: &pb::QuarantineRequest,
) -> (pb::QuarantineReply, bool) {
    let mut replicas = context.spool.partitions();
    replicas.retain(|partition| partition.group().is_led());
    let reply = search(&replicas, request).await;
    let is_complete = context.last_state().partitions.keys().all(|id| reply.searched.contains(id));
    (reply, is_complete)
}

/// Answers a request from these partitions. It can ask for messages (by `id` or by `addresses`),
/// and for the addresses that have held spam (by `prefixes`, or page by page with `after`).
async fn search(partitions: &[Partition], request: &pb::QuarantineRequest) -> pb::QuarantineReply {
    let mut reply = pb::QuarantineReply::default();

    // Find the requested messages. Hits in the index are only collected here, and read below.
    let id: Option<MessageId> = request.id.as_ref().and_then(|id| id.parse().ok());
    let mut hits = Vec::new();
    for partition in partitions {
        reply.searched.push(partition.id());
        if let Some(message) = id.and_then(|id| partition.get(id)) {
            reply.messages.extend(describe_recipients(&message, None));
        }
        for address in &request.addresses {
            for id in partition.spam_for(address, LISTED_MAX) {
                hits.push(Hit { id, partition, address });
            }
        }
    }

    // List the requested addresses.
    for prefix in &request.prefixes {
        for partition in partitions {
            let room = LISTED_MAX - reply.addresses.len();
            reply.addresses.extend(partition.spam_recipients(prefix, room));
        }
    }
    if let Some(last) = &request.after {
        let later = partitions.iter().flat_map(|it| it.spam_recipients_after(last, LISTED_MAX));
        reply.addresses.extend(BTreeSet::from_iter(later).into_iter().take(LISTED_MAX));
    }
    reply.more = hits.len().max(reply.addresses.len()) >= LISTED_MAX;

    // Only the newest messages are read.
    hits.sort_unstable_by_key(|hit| Reverse(hit.id));
    hits.truncate(LISTED_MAX);
    let mut recipients_since_yield = 0;
    for Hit { id, partition, address } in hits {
        let Some(message) = partition.get(id) else { continue };
        reply.messages.extend(describe_recipients(&message, Some(address)));
        recipients_since_yield += message.recipients.len();
        if recipients_since_yield >= RECIPIENTS_PER_YIELD {
            recipients_since_yield = 0;
            yield_now().await;
        }
    }
    reply
}

/// Describes a held message for each open recipient, or for those with the quarantine key `only`.
fn describe_recipients(message: &QueuedMessage, only: Option<&str>) -> Vec<pb::HeldSpam> {
    let Some(hold) = &message.envelope.quarantine else { return Vec::new() };
    let limit = match only {
        None => usize::MAX,
        Some("") => OWNERLESS_RECIPIENTS_MAX,
        // A person gets one copy, however many of their addresses the sender has used.
        Some(_) => 1,
    };
    message
        .quarantined()
        .map(|entry| &entry.recipient)
        .filter(|recipient| only.is_none_or(|only| quarantine_key(recipient) == only))
        .take(limit)
        .map(|recipient| describe_recipient(message, recipient, &hold.reason))
        .collect()
}

fn describe_recipient(
    message: &QueuedMessage,
    recipient: &Recipient,
    reason: &str,
) -> pb::HeldSpam {
    let envelope = &message.envelope;
    pb::HeldSpam {
        id: message.id.to_string(),
        recipient: recipient.address.clone(),
        owner: recipient.owner.stored(),
        received_ms: envelope.received.0,
        sender: envelope.sender.clone(),
        author: envelope.provenance.as_ref().map(|it| it.author.clone()).unwrap_or_default(),
        reason: reason.to_owned(),
    }
}
