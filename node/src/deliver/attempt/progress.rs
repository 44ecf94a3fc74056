//! Runs the transactions of an attempt and collects their answers. Deliveries are recorded while
//! other destinations of the message keep the attempt waiting, so that a crash repeats only what
//! was in progress.

use std::{
    future::pending,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use metrics::{counter, histogram};
use ppsw_mail::message::Status;
use ppsw_policy::route::Protocol;
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Outcome, QueuedMessage, Replica, Verdict};
use tokio::time::{Sleep, sleep};
use tracing::warn;

use super::{
    lease::Lease,
    plan::{Decision, Delivery, Plan},
    record::record,
    result::{Attempted, Early, FoundBy, Result, label, success_of},
    transaction::{self, DeliveryResult},
    transaction_order::Turns,
    waiting::{self, Patience},
};
use crate::{
    client::{
        diagnostic::Diagnostic,
        envelope::{RecipientResult, Sent},
    },
    deliver::{
        content::{short_domains::Widened, signing::Signatures},
        context::DeliveryContext,
        scheduling::destinations::Position,
        traits::Routing,
    },
};

/// How long a delivery waits for other destinations of its message before a partial outcome records
/// it. This is long enough that most messages get one outcome, and short enough that a crash
/// repeats little.
const OUTCOME_GATHER: Duration = Duration::from_millis(100);

/// Wait this multiple of the time that the last partial outcome took before recording the next one:
/// a list of tens of thousands spends a tenth of its time on records, however long they are.
const OUTCOME_PAUSE_FACTOR: u32 = 9;

/// Longest wait before a partial outcome: a crash repeats at most what a list sends in this time.
const OUTCOME_GATHER_MAX: Duration = Duration::from_secs(2);

/// Progress of an attempt.
#[derive(Default)]
pub(crate) struct Known {
    /// Results that are not recorded yet.
    results: Vec<Result>,
    /// Indexes of deliveries that wait for their turn.
    waiting: Vec<usize>,
    /// Number of deliveries in progress.
    running: usize,
    early: Early,
}

/// Event that an attempt waits for.
enum Step {
    /// A delivery has ended.
    Ended(usize, DeliveryResult),
    /// These results were recorded by this partial outcome. Without an outcome, recording them
    /// failed, and they wait for the end of the attempt.
    Recorded(Vec<Result>, Option<Outcome>),
}

impl Known {
    /// Adds the results of deliveries that wait for their turn. If there are such deliveries, returns when the message
    /// must be looked at again.
    pub(crate) fn age(
        &mut self,
        context: &DeliveryContext,
        attempted: &Attempted<'_>,
        plan: &Plan,
    ) -> Option<Duration> {
        self.waiting.first()?;
        let wait = context.destinations.wait_of(attempted.message.id)?;
        let waiting = self.waiting.iter().filter_map(|number| plan.deliveries.get(*number));
        Some(waiting::age(attempted, waiting, &wait, &mut self.results))
    }

    /// Returns the results that are still to be recorded, and what was recorded before.
    pub(crate) fn end(self) -> (Vec<Result>, Early) {
        (self.results, self.early)
    }

    /// Returns the keys of the addresses that were delivered or have failed.
    pub(crate) fn finished_keys(&self) -> impl Iterator<Item = &str> {
        let finished =
            self.results.iter().filter(|it| !matches!(it.verdict, Verdict::Deferred { .. }));
        let keys =
            finished.map(|result| &result.address.key).chain(self.early.done.values().flatten());
        keys.map(String::as_str)
    }

    /// Adds the progress of another plan, whose deliveries are numbered from `first` on.
    pub(crate) fn merge(&mut self, other: Self, first: usize) {
        self.results.extend(other.results);
        self.waiting.extend(other.waiting.into_iter().map(|number| first + number));
        for (recipient, keys) in other.early.done {
            self.early.done.entry(recipient).or_default().extend(keys);
        }
        self.early.finished.extend(other.early.finished);
    }

    /// Records the deliveries now, because the end of the attempt has to wait for another plan.
    pub(crate) async fn record_deliveries(
        &mut self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        attempted: &Attempted<'_>,
        plan: &Plan,
    ) {
        let results = self.take_early(attempted);
        if results.is_empty() {
            return;
        }
        let outcome = attempted.outcome(plan, &results, &self.early);
        // Only the last outcome finishes recipients, so that it can tell whether the message is complete.
        let outcome = Outcome { finished: Vec::new(), ..outcome };
        let outcome = record_early(context, replica, outcome).await;
        self.recorded(context, attempted, results, outcome);
    }

    /// Notes the end of [`record_early`]. Results that it could not record wait for the end of the attempt.
    fn recorded(
        &mut self,
        context: &DeliveryContext,
        attempted: &Attempted<'_>,
        results: Vec<Result>,
        outcome: Option<Outcome>,
    ) {
        match outcome {
            Some(outcome) => {
                context.log(attempted, &results);
                self.early.add(outcome);
            }
            None => self.results.extend(results),
        }
    }

    fn ended(&mut self, attempted: &Attempted<'_>, plan: &Plan, number: usize, is: DeliveryResult) {
        self.running -= 1;
        match (is, plan.deliveries.get(number)) {
            (DeliveryResult::Sent(sent), Some(delivery)) => {
                sent_results(attempted, plan, delivery, sent, &mut self.results);
            }
            _ => self.waiting.push(number),
        }
    }

    /// Whether there are results for a partial outcome: only deliveries that need no report.
    /// Failures wait for each other, so that one bounce reports them all.
    fn has_early(&self, attempted: &Attempted<'_>) -> bool {
        self.running > 0 && self.results.iter().any(|result| is_early(attempted, result))
    }

    fn take_early(&mut self, attempted: &Attempted<'_>) -> Vec<Result> {
        let results = std::mem::take(&mut self.results);
        let (early, rest) = results.into_iter().partition(|result| is_early(attempted, result));
        self.results = rest;
        early
    }
}

impl Early {
    fn add(&mut self, outcome: Outcome) {
        for result in outcome.results {
            self.done.entry(result.recipient).or_default().insert(result.address);
        }
        self.finished.extend(outcome.finished);
    }
}

fn is_early(attempted: &Attempted<'_>, result: &Result) -> bool {
    result.verdict == Verdict::Delivered
        && attempted.reports(std::slice::from_ref(result)).is_empty()
}

/// Runs all deliveries of an attempt in parallel.
pub(crate) async fn transmit(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    routing: &dyn Routing,
    plan: &Plan,
    fence: Lease<'_>,
) -> Known {
    let decided = decided_results(&context.attempted(message, routing), plan);
    let running = plan.deliveries.len();
    let mut known = Known { results: decided, running, ..Known::default() };
    let signatures = Signatures::new(Widened::of(&message.envelope, plan, routing));
    let patience = Patience::new(context, running);
    let start = |(number, position): (usize, Position)| {
        let delivery = (&plan.deliveries[number], position);
        let delivery = transaction::run(
            context,
            replica,
            message,
            routing,
            delivery,
            fence,
            (&signatures, &patience),
        );
        delivery.map(move |result| Step::Ended(number, result)).boxed()
    };
    let mut turns = Turns::new(&plan.deliveries);
    let mut steps: FuturesUnordered<BoxFuture<'_, Step>> =
        std::iter::from_fn(|| turns.next_with_position()).map(start).collect();
    let mut gather: Option<Pin<Box<Sleep>>> = None;
    // Recording progress costs time in proportion to the message's recipients: a long list must not
    // spend all its time on that.
    let mut pause = OUTCOME_GATHER;
    let mut recording = None;
    loop {
        let gathered = async {
            match &mut gather {
                Some(gather) => gather.await,
                None => pending().await,
            }
        };
        let step = tokio::select! {
                    step = steps.next() => step,
                    () = gathered => {
                        gather = None;
                        let attempted = context.attempted(message, routing);
                        if known.has_early(&attempted) {
                            recording = Some(context.parts.clock.instant());
                            let results = known.take_early(&attempted);
                            let outcome = attempted.outcome(plan, &results, &known.early);
                            let recorded = record_early(context, replica, outcome);
        steps.push(recorded.map(|outcome| Step::Recorded(results, outcome)).boxed());
                        }
                        continue;
                    }
                };
        match step {
            None => return known,
            Some(Step::Ended(number, result)) => {
                if matches!(result, DeliveryResult::Waiting) {
                    turns.waits(number);
                }
                turns.ended(number);
                steps.extend(std::iter::from_fn(|| turns.next_with_position()).map(start));
                let attempted = context.attempted(message, routing);
                let before = known.results.len();
                known.ended(&attempted, plan, number, result);
                context.trace(message, &known.results[before..]);
            }
            Some(Step::Recorded(results, outcome)) => {
                if let Some(since) = recording.take() {
                    let took = context.parts.clock.instant().saturating_duration_since(since);
                    pause = (took * OUTCOME_PAUSE_FACTOR).clamp(OUTCOME_GATHER, OUTCOME_GATHER_MAX);
                }
                known.recorded(context, &context.attempted(message, routing), results, outcome);
            }
        }
        if gather.is_none() && recording.is_none() {
            let attempted = context.attempted(message, routing);
            if known.has_early(&attempted) {
                gather = Some(Box::pin(sleep(pause)));
            }
        }
    }
}

/// Records a partial outcome, and returns it unless that has failed.
async fn record_early(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    outcome: Outcome,
) -> Option<Outcome> {
    let outcome = Outcome { partial: true, ..outcome };
    let recorded = record(replica, &*context.parts.forward, outcome.clone()).await;
    if let Err(why) = &recorded {
        warn!(id = %outcome.message, "cannot record an early result: {why}");
    }
    recorded.is_ok().then_some(outcome)
}

/// Results of the addresses that routing itself decided.
fn decided_results(attempted: &Attempted<'_>, plan: &Plan) -> Vec<Result> {
    let mut out = Vec::new();
    for decided in &plan.decided {
        let text = decided.text.clone();
        let (answer, status) = match decided.decision {
            Decision::Failed(status) => (RecipientResult::Failed(Diagnostic::coded(text)), status),
            Decision::Deferred(status) => (RecipientResult::later(Diagnostic::coded(text)), status),
            Decision::Suspended { rule, until } => {
                (RecipientResult::Suspended { text, rule: Some(rule), until }, None)
            }
        };
        let to = &decided.address.rcpt.address;
        if status == Some(Status::OWNER_CHANGED) {
            counter!("ppsw_owner_changed_deferrals_total").increment(1);
        }
        let Some(judgement) = attempted.judge(to, answer, None, status) else { continue };
        let judgement = attempted.spare(plan, &decided.address, judgement, FoundBy::Routing);
        count(&judgement.verdict, "none");
        out.push(Result::judged(decided.address.clone(), judgement));
    }
    out
}

fn sent_results(
    attempted: &Attempted<'_>,
    plan: &Plan,
    delivery: &Delivery,
    sent: Vec<Sent>,
    out: &mut Vec<Result>,
) {
    let mut further = false;
    for (address, sent) in delivery.addresses.iter().zip(sent) {
        let transport = match delivery.destination.protocol {
            Protocol::Smtp => "smtp",
            Protocol::Lmtp => "lmtp",
            Protocol::Pipe => "pipe",
            Protocol::List => "list",
            Protocol::Discard => "discard",
        };
        let is_local = matches!(delivery.destination.protocol, Protocol::Pipe | Protocol::List);
        let status = match &sent.answer {
            RecipientResult::Failed(why) if is_local => Some(why.status.unwrap_or(Status::SYSTEM)),
            RecipientResult::Deferred { why, .. } if is_local => {
                Some(why.status.unwrap_or(Status::SYSTEM).in_class(4))
            }
            _ => None,
        };
        let judgement = attempted.judge(&address.rcpt.address, sent.answer, sent.mx, status);
        let judgement =
            judgement.map(|judged| attempted.spare(plan, address, judged, FoundBy::Delivery));
        let Some(judgement) = judgement else { continue };
        count(&judgement.verdict, transport);
        if sent.host.is_some() || is_local {
            histogram!("ppsw_delivery_seconds", "transport" => transport)
                .record(sent.time.as_secs_f64());
        }
        let delivered = judgement.verdict == Verdict::Delivered;
        out.push(Result {
            router: delivery.destination.router.clone(),
            transport: delivery.destination.transport.clone(),
            is_discarded: delivery.destination.protocol == Protocol::Discard,
            host: sent.host,
            time: sent.time,
            further: delivered && further,
            success: (!sent.notifies).then(|| success_of(delivery.destination.protocol)),
            encryption: sent.encryption,
            output: sent.output,
            others: sent.others,
            ..Result::judged(address.clone(), judgement)
        });
        further |= delivered;
    }
}

/// Number of attempts by result since the start of this process: the same as the counter below, for
/// the node's own status.
static TOTALS: [AtomicU64; 3] = [const { AtomicU64::new(0) }; 3];

/// Returns the results of all attempts since this process started.
pub(crate) fn totals() -> pb::Totals {
    let [delivered, deferred, failed] =
        TOTALS.each_ref().map(|total| total.load(Ordering::Relaxed));
    pb::Totals { delivered, deferred, failed, ..pb::Totals::default() }
}

fn count(verdict: &Verdict, transport: &'static str) {
    let place = match verdict {
        Verdict::Delivered => 0,
        Verdict::Deferred { .. } => 1,
        Verdict::Failed => 2,
    };
    TOTALS[place].fetch_add(1, Ordering::Relaxed);
    counter!(
        "ppsw_delivery_attempts_total",
        "result" => label(verdict),
        "transport" => transport
    )
    .increment(1);
}

#[cfg(test)]
#[path = "progress_tests.rs"]
mod tests;
