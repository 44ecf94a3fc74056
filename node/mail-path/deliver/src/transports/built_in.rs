//! Delivery to the programs for mailing lists and for applications, which are part of this node and
//! take one address at a time.

use std::sync::Arc;

use ppsw_base::MessageId;
use ppsw_client::{
    envelope::{DeliveryAnswer, RecipientResult},
    traits::Fence,
};
use ppsw_mail::message::Status;
use ppsw_policy::route::Protocol;
use ppsw_spool::queue::{
    AddressStatus, AttemptOutcome, Created, QueuedMessage, RecordError, Replica,
};
use tracing::error;

use crate::{
    attempt::{
        commit::record_here,
        lease::Lease,
        outcome::outcome_of,
        plan::Delivery,
        result::{AddressResult, AttemptContext, success_report_kind},
    },
    context::DeliveryContext,
    traits::{ListResult, Routing},
};

/// Gives a message to its program for the only address of a delivery, and queues what that makes.
pub(crate) async fn deliver_to_built_in(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    routing: &dyn Routing,
    delivery: &Delivery,
    fence: &Lease<'_>,
) -> Vec<DeliveryAnswer> {
    let Some(address) = delivery.addresses.first() else { return Vec::new() };
    let clock = &context.deps.clock;
    let started_at = clock.instant();

    // As before a final dot, wait for the attempt mark, and check that this node may still deliver.
    // An event needs no mark, because its id lets the application recognise a repetition.
    let has_mark = message.envelope.event_for().is_some()
        || tokio::select! {
            has_mark = fence.begun() => has_mark,
            () = fence.broken() => false,
        };
    if !has_mark || !fence.is_open() || !fence.holds() {
        return vec![DeliveryAnswer::new(RecipientResult::Fenced)];
    }

    // Run the program. Unless it has made new messages, there is nothing to queue.
    let to = &address.rcpt.address;
    let ListResult { answer, new_messages } = match delivery.destination.protocol {
        Protocol::Application => tokio::select! {
            result = context.deps.applications.process(replica, message, to) => result,
            () = fence.broken() => RecipientResult::Fenced.into(),
        },
        _ => context.deps.list_processor.process(replica, message, to).await,
    };
    let duration = clock.instant().saturating_duration_since(started_at);
    let text = match answer {
        RecipientResult::Delivered(diagnostic) if !new_messages.is_empty() => diagnostic.text,
        // The webhook has the event, whoever leads by now.
        answer @ RecipientResult::Delivered(_) if message.envelope.event_for().is_some() => {
            return vec![DeliveryAnswer { duration, ..DeliveryAnswer::new(answer) }];
        }
        // A failure to read or write may only mean that another node leads by now.
        _ if !fence.holds() => return vec![DeliveryAnswer::new(RecipientResult::Fenced)],
        answer => return vec![DeliveryAnswer { duration, ..DeliveryAnswer::new(answer) }],
    };

    // Queue the new messages together with the result. This includes any success report, so
    // `sends_dsn` keeps the end of the attempt from making another one.
    let result = AddressResult {
        router: delivery.destination.router.clone(),
        transport: delivery.destination.transport.clone(),
        duration,
        status: Status::SUCCESS,
        success_report: Some(success_report_kind(delivery.destination.protocol)),
        ..AddressResult::without_host(address.clone(), AddressStatus::Delivered, text)
    };
    let attempt = context.attempt_context(message, routing);
    let answer = tokio::select! {
        answer = queue_new_messages(context, replica, &attempt, result, new_messages) => answer,
        () = fence.broken() => RecipientResult::Fenced,
    };
    vec![DeliveryAnswer { duration, sends_dsn: true, ..DeliveryAnswer::new(answer) }]
}

/// Queues the messages that a program has made, in the same log entry that marks its address as done.
/// They do not wait for the other recipients, and the end of the attempt only finishes the
/// recipient.
///
/// The outcome is never forwarded to a new leader: nothing has left the cluster yet, so that node
/// can simply start again.
async fn queue_new_messages(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    attempt: &AttemptContext<'_>,
    result: AddressResult,
    new_messages: Vec<Created>,
) -> RecipientResult {
    let id = attempt.message.id;
    let results = [result];
    let outcome = outcome_of(id, &results);
    let mut outcome = AttemptOutcome { creates: new_messages, partial: true, ..outcome };
    if let Err(why) = context.add_reports(replica, attempt, &results, &mut outcome).await {
        return cannot_queue(id, why.to_string());
    }
    match record_here(replica, &outcome).await {
        Ok(()) => {}
        Err(RecordError::Propose(_)) => return RecipientResult::Fenced,
        Err(why @ RecordError::Refused(_)) => return cannot_queue(id, why.to_string()),
    }

    context.log(attempt, &results);
    context.log_created(id, &outcome.creates);
    let [AddressResult { address, text, .. }] = results;
    // Keep the end of the attempt from logging this delivery again.
    context.logged_deliveries.lock().insert((id, address.key));
    RecipientResult::Delivered(text.into())
}

/// Logs a local failure, and returns the answer that defers the address.
fn cannot_queue(id: MessageId, why: String) -> RecipientResult {
    error!(%id, "cannot queue the messages that a list generated: {why}");
    RecipientResult::Unread(why)
}
