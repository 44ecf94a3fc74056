//! Delivery to the addresses of mailing lists, which this node handles itself, one address at a
//! time.

use std::{sync::Arc, time::Duration};

use ppsw_mail::message::Status;
use ppsw_spool::queue::{Created, Outcome, QueuedMessage, RecordError, Replica, Verdict};
use tracing::error;

use crate::{
    client::{
        envelope::{RecipientResult, Sent},
        tls::Encryption,
        traits::Fence,
    },
    deliver::{
        attempt::{
            lease::Lease,
            plan::{Delivery, Plan},
            record::record_here,
            result::{Attempted, Early, Result, success_of},
        },
        context::DeliveryContext,
        traits::{Processed, Routing},
    },
};

/// Gives a message to the list program for the only address of a delivery, and queues what it
/// makes.
pub(crate) async fn list(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    routing: &dyn Routing,
    delivery: &Delivery,
    fence: &Lease<'_>,
) -> Vec<Sent> {
    let Some(address) = delivery.addresses.first() else { return Vec::new() };
    let clock = &context.parts.clock;
    let begin = clock.instant();
    let begun = tokio::select! {
        begun = fence.begun() => begun,
        () = fence.broken() => false,
    };
    if !begun || !fence.is_open() || !fence.holds() {
        return vec![Sent::new(RecipientResult::Fenced)];
    }
    let Processed { answer, made } =
        context.parts.lists.process(replica, message, &address.rcpt.address).await;
    let time = clock.instant().saturating_duration_since(begin);
    let text = match answer {
        RecipientResult::Delivered(what) if !made.is_empty() => what.text,
        // A failure to read or write may only mean that another node leads by now.
        _ if !fence.holds() => return vec![Sent::new(RecipientResult::Fenced)],
        answer => return vec![Sent { time, ..Sent::new(answer) }],
    };
    let result = Result {
        router: delivery.destination.router.clone(),
        transport: delivery.destination.transport.clone(),
        time,
        status: Status::SUCCESS,
        success: Some(success_of(delivery.destination.protocol)),
        ..Result::without_host(address.clone(), Verdict::Delivered, text)
    };
    let attempted = context.attempted(message, routing);
    let answer = tokio::select! {
        answer = queue(context, replica, &attempted, result, made) => answer,
        () = fence.broken() => RecipientResult::Fenced,
    };
    vec![Sent { time, notifies: true, ..Sent::new(answer) }]
}

/// Queues the messages that a list has made, in the same log entry that marks its address as done.
/// They do not wait for the other recipients, and the end of the attempt only finishes the
/// recipient.
///
/// The outcome is never forwarded to a new leader: nothing has left the cluster yet, so that node
/// can simply start again.
async fn queue(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    attempted: &Attempted<'_>,
    result: Result,
    made: Vec<Created>,
) -> RecipientResult {
    let id = attempted.message.id;
    let results = [result];
    let outcome = attempted.outcome(&Plan::default(), &results, &Early::default());
    let mut outcome = Outcome { creates: made, partial: true, ..outcome };
    let refused = |why: String| {
        error!(%id, "cannot queue the messages that a list generated: {why}");
        RecipientResult::Unread(why)
    };
    if let Err(why) = context.add_reports(replica, attempted, &results, &mut outcome).await {
        return refused(why.to_string());
    }
    match record_here(replica, &outcome).await {
        Ok(()) => {}
        Err(RecordError::Propose(_)) => return RecipientResult::Fenced,
        Err(why @ RecordError::Refused(_)) => return refused(why.to_string()),
    }
    context.log(attempted, &results);
    context.log_created(id, &outcome.creates);
    let [Result { address, text, .. }] = results;
    context.logged.lock().insert((id, address.key));
    RecipientResult::Delivered(text.into())
}

impl Sent {
    /// An answer that came from no host.
    pub(crate) fn new(answer: RecipientResult) -> Self {
        Self {
            answer,
            host: None,
            mx: None,
            is_unreached: false,
            time: Duration::ZERO,
            notifies: false,
            encryption: Encryption::default(),
            output: String::new(),
            others: Vec::new(),
        }
    }
}
