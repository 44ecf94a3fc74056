//! Serves the commands that add and cancel standing rules, and `ppswctl queue cat`.
//!
//! A standing rule stays in force for a limited time. An operator can add four kinds:
//!
//! * an *order* applies a queue verb, such as hold, to present and future messages that match a filter;
//! * a *suspension* pauses deliveries to a destination;
//! * a shed refuses a share of the sessions of a personality;
//! * soft bounce turns permanent failures into temporary ones.
//!
//! `cat` does not know where a message is. It looks on this node, then on each other member, and
//! on request also in the replicas of partitions without a leader.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream, stream::BoxStream};
use ppsw_base::{MessageId, NodeId, levels::REHEARSAL_LEVEL, units::millis};
use ppsw_interface::{
    QueueAction,
    filter::{self, Filter, Pattern, comparable},
};
use ppsw_proto::control::{self as pb, command::Change};
use ppsw_spool::queue::BodyReader;
use prost::Message;
use tokio::time::timeout;
use tonic::Status;

use super::{obeying, queue};
use crate::{context::Context, limits, versions::grace};

/// Longest duration of a standing rule: nobody remembers it after a month.
const LIFETIME_MAX: Duration = Duration::from_secs(31 * 24 * 3600);

/// Largest chunk of a message that `ppswctl queue cat` receives.
const CAT_CHUNK_BYTES: usize = 256 << 10;

/// Creates a rule. If it stops deliveries, this waits until the leaders of all partitions obey it.
pub(super) async fn add(
    context: &Arc<Context>,
    by: String,
    request: pb::AddStandingRequest,
) -> Result<pb::StandingRule, Status> {
    let rule = checked_rule(context, by, request)?;
    let added =
        context.command_and_wait(Change::AddStanding(pb::AddStanding { rule: Some(rule) })).await?;
    let mut rule = pb::StandingRule::decode(added)
        .map_err(|error| Status::internal(format!("the answer is not a valid rule: {error}")))?;
    tracing::info!(rule = rule.id, by = rule.by, reason = rule.reason, "standing rule created");
    let stops_deliveries = rule.order.is_some() || !rule.destination.is_empty();
    if stops_deliveries {
        // This adds two facts to the reply: how many deliveries were too far advanced to be
        // stopped, and which partitions have not confirmed the rule in time.
        obeying::confirm(context, &mut rule).await;
    }
    Ok(rule)
}

/// Validates a request, and builds the rule that it asks for.
fn checked_rule(
    context: &Context,
    by: String,
    request: pb::AddStandingRequest,
) -> Result<pb::StandingRule, Status> {
    let pb::AddStandingRequest { order, destination, reason, duration_ms, shed, soft_bounce } =
        request;
    if soft_bounce {
        context.state().require_level(REHEARSAL_LEVEL).map_err(Status::failed_precondition)?;
    }
    check_duration(duration_ms)?;

    let order = match order {
        Some(order) => {
            Some(checked_order(pb::OperateRequest { by: by.clone(), ..order }, context)?)
        }
        None => None,
    };
    // The request has no field for the kind of rule. One that is none of the other kinds is a
    // suspension, and must have a valid destination.
    let is_suspension = order.is_none() && shed.is_none() && !soft_bounce;
    let destination = if is_suspension { parse_destination(&destination)? } else { destination };
    if let Some(shed) = &shed {
        check_shed(shed, context)?;
    }
    let reason = order.as_ref().map_or(reason, |order| order.reason.clone()).trim().to_owned();
    check_reason(&reason)?;

    let since_ms = context.now().0;
    Ok(pb::StandingRule {
        // The state machine assigns the number.
        id: 0,
        order,
        destination,
        shed,
        soft_bounce,
        // A grace period is a fifth kind of rule, which only the activation of a version creates.
        grace: None,
        by,
        reason,
        since_ms,
        until_ms: since_ms.saturating_add(duration_ms),
        // The nonce lets the state machine recognise a repeated command.
        nonce: rand::random::<[u8; 16]>().to_vec().into(),
        ..pb::StandingRule::default()
    })
}

fn check_duration(duration_ms: u64) -> Result<(), Status> {
    let max_ms = millis(LIFETIME_MAX);
    if duration_ms == 0 || duration_ms > max_ms {
        return Err(Status::invalid_argument(format!(
            "expected a duration of up to {} days",
            LIFETIME_MAX.as_secs() / 86_400
        )));
    }
    Ok(())
}

fn parse_destination(destination: &str) -> Result<String, Status> {
    match Pattern::destination(destination) {
        Ok(pattern) => Ok(pattern.text().to_lowercase()),
        Err(why) => Err(Status::invalid_argument(format!("`{destination}`: {why}"))),
    }
}

fn check_shed(shed: &pb::Shed, context: &Context) -> Result<(), Status> {
    let pb::Shed { personality, percent } = shed;
    if !(1..=100).contains(percent) {
        return Err(Status::invalid_argument("expected a share from 1% to 100%"));
    }
    let personalities = context.hooks.personalities();
    if !personalities.contains(personality) {
        return Err(Status::invalid_argument(format!(
            "no personality `{personality}`; there are {}",
            personalities.join(", ")
        )));
    }
    Ok(())
}

fn check_reason(reason: &str) -> Result<(), Status> {
    if reason.is_empty() || reason.len() > limits::REASON_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "expected a --reason of up to {} bytes, for the audit trail",
            limits::REASON_BYTES_MAX
        )));
    }
    if reason.chars().any(char::is_control) {
        return Err(Status::invalid_argument("expected a --reason in one line"));
    }
    Ok(())
}

/// Checks a rule that applies a verb to future messages, and parses its conditions.
fn checked_order(
    order: pb::OperateRequest,
    context: &Context,
) -> Result<pb::OperateRequest, Status> {
    let filter = filter::read(order.filter.clone())?;
    context
        .state()
        .require_level(filter::level_for(&filter))
        .map_err(Status::failed_precondition)?;
    // The filter is compiled only to find errors in it before it is stored.
    Filter::from_normalised(filter.clone(), context.now())?;
    let order = pb::OperateRequest { filter: Some(filter.clone()), ..order };
    let action = QueueAction::new(&order)?;
    if action.verb.makes_due() {
        return Err(Status::invalid_argument(
            "expected hold, bounce, drop or redirect: a standing rule cannot use other verbs",
        ));
    }
    if needs_queued_mail(&filter) {
        return Err(Status::invalid_argument(
            "expected --sender, --recipient, --domain, --user or --client: a standing rule applies to future messages",
        ));
    }
    Ok(order)
}

/// Whether a filter has a condition that makes sense only for mail that is already queued.
const fn needs_queued_mail(filter: &pb::QueueFilter) -> bool {
    !filter.ids.is_empty()
        || !filter.members.is_empty()
        || filter.final_domain.is_some()
        || filter.node != 0
        || filter.state.is_some()
        || filter.cause.is_some()
        || filter.received_until_ms.is_some()
        || filter.older_than_ms.is_some()
        || filter.younger_than_ms.is_some()
}

/// Returns the rule for soft bounce, if that is in force.
pub(crate) fn soft_bounce(context: &Context) -> Option<pb::StandingRule> {
    context.standing_rules().into_iter().find(|rule| rule.soft_bounce)
}

/// Ends all grace periods. This node may not have heard of the last change yet, so it asks first.
pub(super) async fn confirm(context: &Arc<Context>, by: &str) -> Result<pb::ConfirmReply, Status> {
    context.catch_up().await.map_err(Status::unavailable)?;
    Ok(grace::confirm(context, by).await?)
}

/// Cancels the rules that a request names, and returns them.
pub(super) async fn cancel(
    context: &Arc<Context>,
    by: &str,
    request: pb::CancelStandingRequest,
) -> Result<Vec<pb::StandingRule>, Status> {
    // A ppswctl before 0.7.0 takes each grace period for a rule, and advises to cancel number 0.
    if request.ids == [0] {
        return Ok(confirm(context, by).await?.ended);
    }
    let destination = request.destination.trim().to_lowercase();
    let names_none =
        request.ids.is_empty() && destination.is_empty() && request.personality.is_empty();
    if names_none && !request.soft_bounce {
        return Err(Status::invalid_argument(
            "expected the numbers of rules, a destination or a personality: `ppswctl queue rules` shows them",
        ));
    }

    let mut rules = context.standing_rules();
    rules.retain(|rule| is_named(rule, &request) || suspends(rule, &destination));
    if let Some(missing) = request.ids.iter().find(|id| rules.iter().all(|rule| rule.id != **id)) {
        return Err(Status::not_found(format!(
            "there is no standing rule {missing}: `ppswctl queue rules` shows all"
        )));
    }
    // Soft bounce can be turned on by a rule or by the policy. Cancelling only the rule would
    // report success, although nothing would change for the mail.
    if request.soft_bounce && context.hooks.has_soft_bounce_option() {
        return Err(Status::failed_precondition(
            "soft bounce stays on, because the policy has the option `soft_bounce`: remove it \
             and push the policy first",
        ));
    }
    if rules.is_empty() {
        return Err(nothing_to_cancel(&request, &destination));
    }

    let ids: Vec<u64> = rules.iter().map(|rule| rule.id).collect();
    tracing::info!(?ids, by, "standing rules cancelled");
    context.command_and_wait(Change::CancelStanding(pb::CancelStanding { ids })).await?;
    Ok(rules)
}

/// Says that no rule matches, in the terms of the command that the operator has used.
fn nothing_to_cancel(request: &pb::CancelStandingRequest, destination: &str) -> Status {
    if request.soft_bounce {
        Status::not_found("soft bounce is not on, so there is nothing to end")
    } else if !request.personality.is_empty() {
        Status::not_found("there is nothing to clear: `ppswctl shed list` shows what is shed")
    } else {
        Status::not_found(format!(
            "{destination} is not suspended: `ppswctl queue rules` shows what is"
        ))
    }
}

/// Whether a request names a rule by its number, by its personality, or as soft bounce.
fn is_named(rule: &pb::StandingRule, request: &pb::CancelStandingRequest) -> bool {
    let matches_personality = rule
        .shed
        .as_ref()
        .is_some_and(|shed| request.personality == "*" || request.personality == shed.personality);
    request.ids.contains(&rule.id)
        || matches_personality
        || (request.soft_bounce && rule.soft_bounce)
}

/// Whether a rule suspends a destination, in any spelling.
fn suspends(rule: &pb::StandingRule, destination: &str) -> bool {
    if destination.is_empty() || rule.destination.is_empty() {
        return false;
    }
    // Older versions stored the destination as the operator typed it.
    rule.destination == destination
        || Pattern::destination(destination)
            .is_ok_and(|pattern| comparable(pattern.text()) == comparable(&rule.destination))
}

type Chunks = BoxStream<'static, Result<pb::CatChunk, Status>>;

/// Streams a message from a partition that this node leads, or from the request's `replicas`.
///
/// `replicas` names partitions without a leader. Content from them, or from a leader that has lost
/// its majority, is marked `unconfirmed`, because this node's copy may be out of date.
pub(super) async fn cat_here(
    context: &Context,
    request: &pb::CatRequest,
) -> Result<Chunks, Status> {
    let id: MessageId = request.id.parse().map_err(|_| {
        let text = &request.id;
        Status::invalid_argument(format!(
            "expected a message id like 1vN3kq-000001-02, not `{text}`"
        ))
    })?;
    if request.replicas.is_empty() {
        for partition in context.led() {
            if let Some(message) = partition.get(id) {
                let unconfirmed = !partition.group().is_led();
                return Ok(stream_body(partition.body(&message), unconfirmed).boxed());
            }
        }
    }
    for partition in request.replicas.iter().filter_map(|id| context.spool.get(*id)) {
        let queue = partition.unconfirmed().await;
        let queue = queue.map_err(|error| Status::internal(error.to_string()))?;
        if let Some(body) = partition.unconfirmed_body(&queue, id) {
            return Ok(stream_body(body, true).boxed());
        }
    }
    Err(Status::not_found(format!("no message {id} in the queue")))
}

/// Streams the content of a message from whichever node has it.
pub(super) async fn cat_anywhere(
    context: &Arc<Context>,
    request: pb::CatRequest,
) -> Result<Chunks, Status> {
    let mut not_found = match cat_here(context, &request).await {
        Err(status) if status.code() == tonic::Code::NotFound => status,
        result => return result,
    };
    let mut silent = Vec::new();
    for node in context.last_state().members.keys().copied().filter(|node| *node != context.node) {
        match cat_on_node(context, node, request.clone()).await {
            Ok(chunks) => return Ok(chunks),
            Err(status) if status.code() == tonic::Code::NotFound => not_found = status,
            _ => silent.push(node),
        }
    }
    if request.unconfirmed
        && let Some(chunks) = cat_unconfirmed(context, &request).await
    {
        return Ok(chunks);
    }
    // A node that has not answered may have the message, so a plain "not found" could be wrong. The
    // error then reads "no message 1vN3kq-000001-02 in the queue, but nodes 2, 3 do not answer".
    if silent.is_empty() {
        return Err(not_found);
    }
    let silent: Vec<String> = silent.iter().map(NodeId::to_string).collect();
    Err(Status::unavailable(format!(
        "{}, but nodes {} do not answer",
        not_found.message(),
        silent.join(", ")
    )))
}

/// Looks for a message in the partitions that no node leads.
async fn cat_unconfirmed(context: &Arc<Context>, request: &pb::CatRequest) -> Option<Chunks> {
    let reports = context.reports(&context.last_state()).await;
    // The node number 0 selects the partitions of all nodes.
    for (node, replicas) in queue::replicas_to_ask(context, &reports, 0) {
        let request = pb::CatRequest { replicas, ..request.clone() };
        let answer = if node == context.node {
            cat_here(context, &request).await
        } else {
            cat_on_node(context, node, request).await
        };
        if let Ok(chunks) = answer {
            return Some(chunks);
        }
    }
    None
}

/// Asks another node to run [`cat_here`].
async fn cat_on_node(
    context: &Context,
    node: NodeId,
    request: pb::CatRequest,
) -> Result<Chunks, Status> {
    let call = context
        .dialer
        .call(node, limits::QUEUE_TIMEOUT, |mut client| async move { client.cat(request).await });
    let chunks = call.await?;
    Ok(with_timeout(chunks).boxed())
}

/// Streams a message in chunks of at most [`CAT_CHUNK_BYTES`], which all carry `unconfirmed`.
fn stream_body(
    body: BodyReader,
    unconfirmed: bool,
) -> impl Stream<Item = Result<pb::CatChunk, Status>> + Send {
    stream::try_unfold((body, Bytes::new()), move |(mut body, mut unsent)| async move {
        while unsent.is_empty() {
            match body.next().await {
                Ok(Some(bytes)) => unsent = bytes,
                Ok(None) => return Ok(None),
                Err(error) => {
                    return Err(Status::internal(format!("the message cannot be read: {error}")));
                }
            }
        }
        let content = unsent.split_to(unsent.len().min(CAT_CHUNK_BYTES));
        Ok(Some((pb::CatChunk { content, unconfirmed }, (body, unsent))))
    })
}

/// Passes on the chunks of another node, with a timeout for each.
fn with_timeout(
    chunks: tonic::Streaming<pb::CatChunk>,
) -> impl Stream<Item = Result<pb::CatChunk, Status>> + Send {
    const TIMEOUT: Duration = limits::QUEUE_TIMEOUT;
    stream::try_unfold(chunks, |mut chunks| async move {
        match timeout(TIMEOUT, chunks.message()).await {
            Ok(Ok(Some(chunk))) => Ok(Some((chunk, chunks))),
            Ok(Ok(None)) => Ok(None),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Status::unavailable("its node stopped answering")),
        }
    })
}
