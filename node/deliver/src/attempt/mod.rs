//! One attempt to deliver one message: route, transmit, judge, record.
//!
//! The attempt routes the recipients and makes a `plan`, with one `transaction` for each destination. `progress` runs
//! them, `result` makes one outcome of their answers, and `record` writes that to the log. If a destination needs several
//! transactions, `partial` records what one of them has delivered before the next begins.

pub(crate) mod containment;
pub(crate) mod dsn_options;
pub(crate) mod duplicates;
mod flow;
pub(crate) mod grace;
pub(crate) mod lease;
pub mod loops;
pub(crate) mod partial;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod record;
pub(crate) mod result;
pub(crate) mod saved_plan;
pub(crate) mod transaction;
pub(crate) mod transaction_order;
pub(crate) mod waiting;

use std::{
    pin::pin,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use metrics::counter;
use ppsw_client::traits::Fence;
use ppsw_dns::expiry::with_expiry;
use ppsw_policy::limits::ROUTE_DEPTH_MAX;
use ppsw_spool::{
    group::{ProposeError, Reply},
    queue::{QueuedMessage, Replica},
};
use ppsw_sys::limits::RECORD_DEADLINE;
use tokio::{sync::OnceCell, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::{
    flow::FlowRecorder,
    lease::Lease,
    plan::{Plan, due_recipients, partial_plan, plan},
    progress::{Progress, transmit},
    record::{OutcomeNotRecorded, record},
    saved_plan::{PLAN_LIFETIME, RoutingStamp, SavedPlan},
};
use super::{
    context::{AttemptEnd, DeliveryContext},
    operations::{
        actions::into_result,
        standing_rules::{apply_standing_rule, defer_suspended, wait_for_unlock},
    },
    reports::incoming,
    traits::Routing,
};

/// How long the other addresses of a message wait for a slow lookup, so that they can share its
/// transactions. Routing them again may take as long.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(500);

/// A message with more recipients is slow to route anyway, so it is not routed twice.
const PARTIAL_RECIPIENTS_MAX: usize = 5_000;

/// Makes one attempt. The caller ensures that a message has only one at a time. Once `cancellation` is
/// cancelled, no further final dot is sent. `saved_plan` brings the plan of the last attempt, and takes that for the next.
pub async fn attempt(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    cancellation: &CancellationToken,
    saved_plan: &mut Option<Box<SavedPlan>>,
) -> AttemptEnd {
    replica.note_tried(message.id);
    if let Some(ended) = apply_standing_rule(context, replica, message).await {
        return ended;
    }
    if let Some(ended) = wait_for_unlock(context, replica, message).await {
        return ended;
    }
    // The version is read first, so that a plan never seems newer than it is.
    let stamp = RoutingStamp {
        at: context.deps.clock.instant(),
        policy_version: context.deps.router.version(),
    };
    let routing = context.deps.router.current();
    if incoming::may_contain_new_report(message, &*routing) {
        // Boxed, so that the future of every attempt does not grow.
        Box::pin(incoming::import_dmarc_and_tls_reports(context, replica, message, &*routing))
            .await;
    }
    let is_marked = OnceCell::new();
    let has_sent_final_dot = AtomicBool::new(false);
    let fence = Lease {
        replica,
        context,
        message: message.id,
        authenticated_user: &message.envelope.origin.authenticated,
        is_marked: &is_marked,
        has_sent_final_dot: &has_sent_final_dot,
        cancellation,
        addresses: &[],
    };
    tokio::select! {
        // An attempt that only finds that it has to wait then needs no timer.
        biased;
        ended = plan_transmit_and_record(context, replica, message, &*routing, stamp, fence, saved_plan) => ended,
        () = fence.cancel_when_lost() => AttemptEnd::Done,
    }
}

/// Plans, transmits and records.
async fn plan_transmit_and_record(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    stamp: RoutingStamp,
    fence: Lease<'_>,
    saved_plan: &mut Option<Box<SavedPlan>>,
) -> AttemptEnd {
    // A grace period can begin and end without a new version of the policy.
    let is_in_grace_period = routing.grace_rule().is_some();
    if is_in_grace_period {
        *saved_plan = None;
    }
    let (planned, expires) = match saved_plan.take() {
        Some(mut saved) if saved.is_valid(message, stamp, context.deps.clock.now()) => {
            defer_suspended(context, &mut saved.plan);
            (Ok((saved.message, saved.plan, None)), saved.expires)
        }
        _ => {
            // Pinned here, so that the future of the attempt holds it only once.
            let planning = pin!(plan_with_expansions(context, replica, message, routing));
            tokio::select! {
                biased;
                planned = with_expiry(stamp.at + PLAN_LIFETIME, planning) => planned,
                () = fence.broken() => return AttemptEnd::Done,
            }
        }
    };
    let (message, first, rest) = match planned {
        Ok(planned) => planned,
        Err(ended) => return ended,
    };
    if !fence.holds() {
        return AttemptEnd::Done;
    }
    let may_save_plan = rest.is_none() && first.unsent.is_empty() && !is_in_grace_period;
    let (mut progress, plan) = match rest {
        None => (transmit(context, replica, &message, routing, &first, fence).await, first),
        // Boxed, so that the future of every attempt does not grow.
        Some(rest) => {
            Box::pin(transmit_partial_then_rest(
                context, replica, &message, routing, first, rest, fence,
            ))
            .await
        }
    };
    FlowRecorder { context, replica, message: &message }.routing(&plan, routing);
    let review =
        progress.add_waiting_results(context, &context.attempt_context(&message, routing), &plan);
    let ended = record_results(context, replica, &message, routing, &plan, progress).await;
    context.logged_deliveries.forget(message.id);
    if let Some(protected) = &plan.protected {
        // If the grace period has ended during this attempt, the retry of its mail has missed this
        // message.
        context.suspending_rules().insert(protected.grace.suspension.rule);
    }
    if ended != AttemptEnd::Done {
        return ended;
    }
    let Some(mut review) = review else { return ended };
    let Some(remaining) = replica.get(message.id) else { return ended };

    // The other recipients keep their retry times.
    let now = context.deps.clock.now();
    for (number, recipient) in (0..).zip(&remaining.recipients) {
        let is_waiting = recipient.next_due <= now && plan.keys_by_recipient.contains_key(&number);
        if recipient.is_open() && !is_waiting {
            review = review.min(recipient.next_due.since(now));
        }
    }
    if may_save_plan && remaining == message {
        let policy_version = stamp.policy_version;
        *saved_plan = Some(Box::new(SavedPlan { plan, message, policy_version, expires }));
    }
    AttemptEnd::Waiting(review)
}

/// Transmits a partial plan at once, and the rest as soon as the whole plan is known. Returns the
/// progress of both, and a plan with the deliveries of both.
async fn transmit_partial_then_rest(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    partial: Plan,
    whole: BoxFuture<'_, Plan>,
    fence: Lease<'_>,
) -> (Progress, Plan) {
    let first = async {
        let mut progress = transmit(context, replica, message, routing, &partial, fence).await;
        progress
            .record_deliveries(
                context,
                replica,
                &context.attempt_context(message, routing),
                &partial,
            )
            .await;
        progress
    };
    let second = async {
        let mut rest = tokio::select! {
            whole = whole => whole,
            () = fence.broken() => return (Progress::default(), Plan::default()),
        };
        // Recipients that have to be expanded stay due, so the next attempt follows at once.
        rest.subtract(&partial);
        remove_loops_and_suspended(context, replica, message, &mut rest).await;
        let mut progress = transmit(context, replica, message, routing, &rest, fence).await;
        progress
            .record_deliveries(context, replica, &context.attempt_context(message, routing), &rest)
            .await;
        (progress, rest)
    };
    let (first, (mut progress, mut plan)) = tokio::join!(first, second);
    // The second plan may have found further recipients that lead to these addresses.
    plan.finished_keys.extend(first.finished_keys().map(str::to_owned));
    progress.merge(first, plan.deliveries.len());
    plan.deliveries.extend(partial.deliveries);
    (progress, plan)
}

/// Takes out of a plan the deliveries that would close a loop, and those that are suspended.
async fn remove_loops_and_suspended(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    plan: &mut Plan,
) {
    context.deps.loops.fail_looping_addresses(replica, message, plan).await;
    defer_suspended(context, plan);
}

/// Returns the whole plan. If a lookup holds it up, returns a partial plan for the other addresses
/// instead, together with the whole plan that is still to come.
async fn whole_or_partial_plan<'a>(
    context: &DeliveryContext,
    message: &Arc<QueuedMessage>,
    routing: &'a dyn Routing,
) -> (Plan, Option<BoxFuture<'a, Plan>>) {
    let now = context.deps.clock.now();
    let owned = Arc::clone(message);
    let mut whole = async move { plan(&owned, routing, now).await }.boxed();
    let partial = async {
        sleep(LOOKUP_PATIENCE).await;
        let due = due_recipients(message, now);
        if due.len() > PARTIAL_RECIPIENTS_MAX {
            return None;
        }
        let plan = Box::pin(partial_plan(message, routing, due, LOOKUP_PATIENCE)).await;
        if plan.deliveries.is_empty() && plan.expansions.is_empty() {
            return None;
        }
        Some(plan)
    };
    tokio::select! {
        biased;
        whole = &mut whole => (whole, None),
        Some(partial) = partial => (partial, Some(whole)),
    }
}

/// Plans the attempt as [`whole_or_partial_plan`] does, after recording all expansions that it needs. Also returns
/// the message as it is then.
async fn plan_with_expansions<'a>(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &'a dyn Routing,
) -> Result<(Arc<QueuedMessage>, Plan, Option<BoxFuture<'a, Plan>>), AttemptEnd> {
    let mut message = Arc::clone(message);
    // A list may contain lists: each round expands one level, and routing bounds the number of
    // levels.
    for _ in 0..=ROUTE_DEPTH_MAX {
        let (mut planned, rest) = whole_or_partial_plan(context, &message, routing).await;
        if planned.expansions.is_empty() {
            remove_loops_and_suspended(context, replica, &message, &mut planned).await;
            return Ok((message, planned, rest));
        }
        for expand in planned.expansions {
            let address = expand.from.address.clone();
            let into = expand.into.len();
            match replica.expand(expand, RECORD_DEADLINE).await {
                // An earlier proposal was committed after all, so the plan is out of date.
                Ok(Reply::Refused(_)) if replica.get(message.id).as_ref() != Some(&message) => {
                    break;
                }
                Ok(Reply::Refused(why)) => {
                    warn!(id = %message.id, address, "address expansion refused: {why}");
                    return Err(AttemptEnd::Postponed);
                }
                Ok(_) => info!(id = %message.id, address, into, "expanded"),
                // The new leader continues.
                Err(ProposeError::NotLeader { .. }) => return Err(AttemptEnd::Done),
                Err(error) => {
                    warn!(id = %message.id, address, "cannot record an address expansion: {error}");
                    return Err(AttemptEnd::Postponed);
                }
            }
        }
        message = replica.get(message.id).ok_or(AttemptEnd::Done)?;
    }
    warn!(id = %message.id, "address expansions are nested too deeply");
    Err(AttemptEnd::Postponed)
}

/// Judges the answers, logs them and records the outcome.
async fn record_results(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    plan: &Plan,
    progress: Progress,
) -> AttemptEnd {
    let (results, early) = progress.into_results();
    let attempted = context.attempt_context(message, routing);
    context.log(&attempted, &results);
    let mut outcome = attempted.outcome(plan, &results, &early);
    if outcome.results.is_empty() && outcome.finished.is_empty() {
        return AttemptEnd::Done;
    }
    if let Err(why) = context.add_reports(replica, &attempted, &results, &mut outcome).await {
        return handle_unrecorded_outcome(
            context,
            replica,
            message,
            &OutcomeNotRecorded::Refused(why.to_string()),
        )
        .await;
    }
    let completes = attempted.completes_message(&outcome, &early);
    let created = outcome.creates.clone();
    if let Err(why) = record(replica, &*context.deps.forward, outcome).await {
        return handle_unrecorded_outcome(context, replica, message, &why).await;
    }
    context.log_created(message.id, &created);
    if completes {
        let now = context.deps.clock.now();
        context.deps.log.completed(message.id, now.since(message.envelope.received));
    }
    AttemptEnd::Done
}

/// Reports an outcome that is not in the log. If no repetition can help, holds the message, because
/// every further attempt would deliver it again.
async fn handle_unrecorded_outcome(
    context: &DeliveryContext,
    replica: &Replica,
    message: &QueuedMessage,
    why: &OutcomeNotRecorded,
) -> AttemptEnd {
    let id = message.id;
    counter!("ppsw_outcomes_lost_total").increment(1);
    context.deps.log.outcome_lost(id, &why.to_string());
    if let OutcomeNotRecorded::Unknown(_) = why {
        warn!(%id, "cannot record the result of a delivery: {why}");
        return AttemptEnd::Done;
    }
    error!(%id, "cannot record the result of a delivery, so the message is held: {why}");
    match into_result(replica.hold(id, RECORD_DEADLINE).await) {
        Ok(()) => AttemptEnd::Done,
        Err(why) => {
            error!(%id, "cannot hold the message either: {why}");
            AttemptEnd::Postponed
        }
    }
}
