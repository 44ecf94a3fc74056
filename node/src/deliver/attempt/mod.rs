//! One attempt to deliver one message: route, transmit, judge, record.
//!
//! The attempt routes the recipients and makes a `plan`, with one `transaction` for each destination. `progress` runs
//! them, `result` makes one outcome of their answers, and `record` writes that to the log. If a destination needs several
//! transactions, `partial` records what one of them has delivered before the next begins.

pub(crate) mod containment;
pub(crate) mod dsn_options;
pub(crate) mod duplicates;
pub(crate) mod grace;
pub(crate) mod lease;
pub(crate) mod loops;
pub(crate) mod partial;
pub(crate) mod plan;
pub(crate) mod progress;
pub(crate) mod record;
pub(crate) mod result;
pub(crate) mod transaction;
pub(crate) mod transaction_order;
pub(crate) mod waiting;

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use futures::{FutureExt as _, future::BoxFuture};
use metrics::counter;
use ppsw_policy::limits::ROUTE_DEPTH_MAX;
use ppsw_spool::{
    group::{ProposeError, Reply},
    queue::{QueuedMessage, Replica},
};
use tokio::{sync::OnceCell, time::sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::{
    lease::Lease,
    plan::{Plan, due, partial_plan, plan},
    progress::{Known, transmit},
    record::{Unrecorded, record},
};
use super::{
    context::{DeliveryContext, Ended},
    operations::{
        actions::done,
        standing_rules::{obey, suspend, wait_for_unlock},
    },
    reports::incoming,
    traits::Routing,
};
use crate::{client::traits::Fence, sys::limits::RECORD_DEADLINE};

/// How long the other addresses of a message wait for a slow lookup, so that they can share its
/// transactions. Routing them again may take as long.
const LOOKUP_PATIENCE: Duration = Duration::from_millis(500);

/// A message with more recipients is slow to route anyway, so it is not routed twice.
const PARTIAL_RECIPIENTS_MAX: usize = 5_000;

/// Makes one attempt. The caller ensures that a message has only one at a time. Once `ended` is
/// cancelled, no further final dot is sent.
pub(crate) async fn attempt(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    ended: &CancellationToken,
) -> Ended {
    replica.note_tried(message.id);
    if let Some(ended) = obey(context, replica, message).await {
        return ended;
    }
    if let Some(ended) = wait_for_unlock(context, replica, message).await {
        return ended;
    }
    let routing = context.parts.router.current();
    if incoming::is_expected(message, &*routing) {
        // Boxed, so that the future of every attempt does not grow.
        Box::pin(incoming::read(context, replica, message, &*routing)).await;
    }
    let begun = OnceCell::new();
    let is_final = AtomicBool::new(false);
    let fence = Lease {
        replica,
        context,
        message: message.id,
        user: &message.envelope.origin.authenticated,
        begun: &begun,
        is_final: &is_final,
        ended,
        addresses: &[],
    };
    tokio::select! {
        ended = work(context, replica, message, &*routing, fence) => ended,
        () = fence.watch() => Ended::Done,
    }
}

/// Plans, transmits and records.
async fn work(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    fence: Lease<'_>,
) -> Ended {
    let planned = tokio::select! {
        planned = planned(context, replica, message, routing) => planned,
        () = fence.broken() => return Ended::Done,
    };
    let (message, first, rest) = match planned {
        Ok(planned) => planned,
        Err(ended) => return ended,
    };
    let message = &message;
    if !fence.holds() {
        return Ended::Done;
    }
    let (mut known, planned) = match rest {
        None => (transmit(context, replica, message, routing, &first, fence).await, first),
        // Boxed, so that the future of every attempt does not grow.
        Some(rest) => {
            Box::pin(transmit_in_two(context, replica, message, routing, first, rest, fence)).await
        }
    };
    let review = known.age(context, &context.attempted(message, routing), &planned);
    let ended = conclude(context, replica, message, routing, &planned, known).await;
    context.logged.forget(message.id);
    if let Some(spared) = &planned.spared {
        // If the grace period has ended during this attempt, the retry of its mail has missed this
        // message.
        context.suspended_by().insert(spared.grace.suspension.rule);
    }
    let Some(review) = review.filter(|_| ended == Ended::Done) else { return ended };
    let Some(left) = replica.get(message.id) else { return ended };
    // The other recipients keep their retry times.
    let now = context.parts.clock.now();
    let later = left.recipients.iter().zip(0..).filter(|(it, number)| {
        it.is_open() && (it.next_due > now || !planned.targets.contains_key(number))
    });
    let later = later.map(|(attempt, _)| attempt.next_due.since(now)).min();
    Ended::Waiting(later.map_or(review, |later| later.min(review)))
}

/// Transmits a partial plan at once, and the rest as soon as the whole plan is known. Returns the
/// progress of both, and a plan with the deliveries of both.
async fn transmit_in_two(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    partial: Plan,
    whole: BoxFuture<'_, Plan>,
    fence: Lease<'_>,
) -> (Known, Plan) {
    let first = async {
        let mut known = transmit(context, replica, message, routing, &partial, fence).await;
        known
            .record_deliveries(context, replica, &context.attempted(message, routing), &partial)
            .await;
        known
    };
    let second = async {
        let mut rest = tokio::select! {
            whole = whole => whole,
            () = fence.broken() => return (Known::default(), Plan::default()),
        };
        // Recipients that have to be expanded stay due, so the next attempt follows at once.
        rest.subtract(&partial);
        restrict(context, replica, message, &mut rest).await;
        let mut known = transmit(context, replica, message, routing, &rest, fence).await;
        known
            .record_deliveries(context, replica, &context.attempted(message, routing), &rest)
            .await;
        (known, rest)
    };
    let (first, (mut known, mut plan)) = tokio::join!(first, second);
    // The second plan may have found further recipients that lead to these addresses.
    plan.done.extend(first.finished_keys().map(str::to_owned));
    known.merge(first, plan.deliveries.len());
    plan.deliveries.extend(partial.deliveries);
    (known, plan)
}

/// Takes out of a plan the deliveries that would close a loop, and those that are suspended.
async fn restrict(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &QueuedMessage,
    plan: &mut Plan,
) {
    context.parts.loops.end(replica, message, plan).await;
    suspend(context, plan);
}

/// Returns the whole plan. If a lookup holds it up, returns a partial plan for the other addresses
/// instead, together with the whole plan that is still to come.
async fn first_plan<'a>(
    context: &DeliveryContext,
    message: &Arc<QueuedMessage>,
    routing: &'a dyn Routing,
) -> (Plan, Option<BoxFuture<'a, Plan>>) {
    let now = context.parts.clock.now();
    let owned = Arc::clone(message);
    let mut whole = async move { plan(&owned, routing, now).await }.boxed();
    let partial = async {
        sleep(LOOKUP_PATIENCE).await;
        let due = due(message, now);
        if due.len() > PARTIAL_RECIPIENTS_MAX {
            return None;
        }
        let plan = Box::pin(partial_plan(message, routing, due, LOOKUP_PATIENCE)).await;
        (!plan.deliveries.is_empty() || !plan.expansions.is_empty()).then_some(plan)
    };
    tokio::select! {
        biased;
        whole = &mut whole => (whole, None),
        Some(partial) = partial => (partial, Some(whole)),
    }
}

/// Plans the attempt as [`first_plan`] does, after recording all expansions that it needs. Also returns
/// the message as it is then.
async fn planned<'a>(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &'a dyn Routing,
) -> Result<(Arc<QueuedMessage>, Plan, Option<BoxFuture<'a, Plan>>), Ended> {
    let mut message = Arc::clone(message);
    // A list may contain lists: each round expands one level, and routing bounds the number of
    // levels.
    for _ in 0..=ROUTE_DEPTH_MAX {
        let (mut planned, rest) = first_plan(context, &message, routing).await;
        if planned.expansions.is_empty() {
            restrict(context, replica, &message, &mut planned).await;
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
                    return Err(Ended::Postponed);
                }
                Ok(_) => info!(id = %message.id, address, into, "expanded"),
                // The new leader continues.
                Err(ProposeError::NotLeader { .. }) => return Err(Ended::Done),
                Err(error) => {
                    warn!(id = %message.id, address, "cannot record an address expansion: {error}");
                    return Err(Ended::Postponed);
                }
            }
        }
        message = replica.get(message.id).ok_or(Ended::Done)?;
    }
    warn!(id = %message.id, "address expansions are nested too deeply");
    Err(Ended::Postponed)
}

/// Judges the answers, logs them and records the outcome.
async fn conclude(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    plan: &Plan,
    known: Known,
) -> Ended {
    let (results, early) = known.end();
    let attempted = context.attempted(message, routing);
    context.log(&attempted, &results);
    let mut outcome = attempted.outcome(plan, &results, &early);
    if outcome.results.is_empty() && outcome.finished.is_empty() {
        return Ended::Done;
    }
    if let Err(why) = context.add_reports(replica, &attempted, &results, &mut outcome).await {
        return unrecorded(context, replica, message, &Unrecorded::Refused(why.to_string())).await;
    }
    let completes = attempted.completes(&outcome, &early);
    let created = outcome.creates.clone();
    if let Err(why) = record(replica, &*context.parts.forward, outcome).await {
        return unrecorded(context, replica, message, &why).await;
    }
    context.log_created(message.id, &created);
    if completes {
        let now = context.parts.clock.now();
        context.parts.log.completed(message.id, now.since(message.envelope.received));
    }
    Ended::Done
}

/// Reports an outcome that is not in the log. If no repetition can help, holds the message, because
/// every further attempt would deliver it again.
async fn unrecorded(
    context: &DeliveryContext,
    replica: &Replica,
    message: &QueuedMessage,
    why: &Unrecorded,
) -> Ended {
    let id = message.id;
    counter!("ppsw_outcomes_lost_total").increment(1);
    context.parts.log.outcome_lost(id, &why.to_string());
    if let Unrecorded::Unknown(_) = why {
        warn!(%id, "cannot record the result of a delivery: {why}");
        return Ended::Done;
    }
    error!(%id, "cannot record the result of a delivery, so the message is held: {why}");
    match done(replica.hold(id, RECORD_DEADLINE).await) {
        Ok(()) => Ended::Done,
        Err(why) => {
            error!(%id, "cannot hold the message either: {why}");
            Ended::Postponed
        }
    }
}
