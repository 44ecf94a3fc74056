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
use ppsw_client::{
    diagnostic::Diagnostic,
    envelope::{DeliveryAnswer, RecipientResult},
};
use ppsw_mail::message::Status;
use ppsw_policy::route::Protocol;
use ppsw_proto::control as pb;
use ppsw_spool::queue::{Outcome, QueuedMessage, Replica, Verdict};
use tokio::time::{Sleep, sleep};
use tracing::warn;

use super::{
    lease::Lease,
    plan::{Delivery, Plan, UnsentReason},
    record::record,
    result::{
        AddressResult, AnswerSource, AttemptContext, RecordedEarly, metric_label,
        success_report_kind,
    },
    transaction::{self, TransactionResult},
    transaction_order::TransactionOrder,
    waiting::{self, WaitBudget},
};
use crate::{
    content::{short_domains::ShortDomains, signing::Signatures},
    context::DeliveryContext,
    scheduling::destinations::Position,
    traits::Routing,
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
pub(crate) struct Progress {
    /// Results that are not recorded yet.
    unrecorded_results: Vec<AddressResult>,
    /// Indexes of deliveries that wait for their turn.
    waiting_deliveries: Vec<usize>,
    /// Number of deliveries in progress.
    running_deliveries: usize,
    recorded_early: RecordedEarly,
}

/// Event that an attempt waits for.
enum ProgressEvent {
    /// A delivery has ended.
    Ended(usize, TransactionResult),
    /// The time for gathering the results of a partial outcome is over.
    Gathered,
    /// These results were recorded by this partial outcome. Without an outcome, recording them
    /// failed, and they wait for the end of the attempt.
    Recorded(Vec<AddressResult>, Option<Outcome>),
}

impl Progress {
    /// Adds the results of deliveries that wait for their turn. If there are such deliveries, returns when the message
    /// must be looked at again.
    pub(crate) fn add_waiting_results(
        &mut self,
        context: &DeliveryContext,
        attempted: &AttemptContext<'_>,
        plan: &Plan,
    ) -> Option<Duration> {
        if self.waiting_deliveries.is_empty() {
            return None;
        }
        let wait = context.destinations.wait_reason(attempted.message.id)?;
        let waiting =
            self.waiting_deliveries.iter().filter_map(|number| plan.deliveries.get(*number));
        Some(waiting::add_warnings_and_expiries(
            attempted,
            waiting,
            &wait,
            &mut self.unrecorded_results,
        ))
    }

    /// Returns the results that are still to be recorded, and what was recorded before.
    pub(crate) fn into_results(self) -> (Vec<AddressResult>, RecordedEarly) {
        (self.unrecorded_results, self.recorded_early)
    }

    /// Returns the keys of the addresses that were delivered or have failed.
    pub(crate) fn finished_keys(&self) -> impl Iterator<Item = &str> {
        let finished = self
            .unrecorded_results
            .iter()
            .filter(|it| !matches!(it.verdict, Verdict::Deferred { .. }));
        let keys = finished
            .map(|result| &result.address.key)
            .chain(self.recorded_early.finished_keys.values().flatten());
        keys.map(String::as_str)
    }

    /// Adds the progress of another plan, whose deliveries are numbered from `first` on.
    pub(crate) fn merge(&mut self, other: Self, first: usize) {
        self.unrecorded_results.extend(other.unrecorded_results);
        self.waiting_deliveries
            .extend(other.waiting_deliveries.into_iter().map(|number| first + number));
        for (recipient, keys) in other.recorded_early.finished_keys {
            self.recorded_early.finished_keys.entry(recipient).or_default().extend(keys);
        }
        self.recorded_early.finished_recipients.extend(other.recorded_early.finished_recipients);
    }

    /// Records the deliveries now, because the end of the attempt has to wait for another plan.
    pub(crate) async fn record_deliveries(
        &mut self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        attempted: &AttemptContext<'_>,
        plan: &Plan,
    ) {
        let results = self.take_early_results(attempted);
        if results.is_empty() {
            return;
        }
        let outcome = attempted.outcome(plan, &results, &self.recorded_early);
        // Only the last outcome finishes recipients, so that it can tell whether the message is complete.
        let outcome = Outcome { finished: Vec::new(), ..outcome };
        let outcome = record_early(context, replica, outcome).await;
        self.note_recorded(context, attempted, results, outcome);
    }

    /// Notes the end of [`record_early`]. Results that it could not record wait for the end of the attempt.
    fn note_recorded(
        &mut self,
        context: &DeliveryContext,
        attempted: &AttemptContext<'_>,
        results: Vec<AddressResult>,
        outcome: Option<Outcome>,
    ) {
        match outcome {
            Some(outcome) => {
                context.log(attempted, &results);
                self.recorded_early.add(outcome);
            }
            None => self.unrecorded_results.extend(results),
        }
    }

    fn note_transaction_end(
        &mut self,
        attempted: &AttemptContext<'_>,
        plan: &Plan,
        number: usize,
        result: TransactionResult,
    ) {
        self.running_deliveries -= 1;
        match (result, plan.deliveries.get(number)) {
            (TransactionResult::Sent(sent), Some(delivery)) => {
                sent_results(attempted, plan, delivery, sent, &mut self.unrecorded_results);
            }
            _ => self.waiting_deliveries.push(number),
        }
    }

    /// Whether there are results for a partial outcome: only deliveries that need no report.
    /// Failures wait for each other, so that one bounce reports them all.
    fn has_early_results(&self, attempted: &AttemptContext<'_>) -> bool {
        self.running_deliveries > 0
            && self.unrecorded_results.iter().any(|result| is_early(attempted, result))
    }

    fn take_early_results(&mut self, attempted: &AttemptContext<'_>) -> Vec<AddressResult> {
        let results = std::mem::take(&mut self.unrecorded_results);
        let (early, rest) = results.into_iter().partition(|result| is_early(attempted, result));
        self.unrecorded_results = rest;
        early
    }
}

impl RecordedEarly {
    fn add(&mut self, outcome: Outcome) {
        for result in outcome.results {
            self.finished_keys.entry(result.recipient).or_default().insert(result.address);
        }
        self.finished_recipients.extend(outcome.finished);
    }
}

fn is_early(attempted: &AttemptContext<'_>, result: &AddressResult) -> bool {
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
) -> Progress {
    let decided = decided_results(&context.attempt_context(message, routing), plan);
    let running = plan.deliveries.len();
    let mut progress = Progress {
        unrecorded_results: decided,
        running_deliveries: running,
        ..Progress::default()
    };
    let signatures = Signatures::new(ShortDomains::of(&message.envelope, plan, routing));
    let wait_budget = WaitBudget::new(context, running);
    let start = |(number, position): (usize, Position)| {
        let delivery = (&plan.deliveries[number], position);
        let delivery = transaction::run(
            context,
            replica,
            message,
            routing,
            delivery,
            fence,
            (&signatures, &wait_budget),
        );
        delivery.map(move |result| ProgressEvent::Ended(number, result)).boxed()
    };
    let mut turns = TransactionOrder::new(&plan.deliveries);
    let mut steps: FuturesUnordered<BoxFuture<'_, ProgressEvent>> =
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
            () = gathered => Some(ProgressEvent::Gathered),
        };
        match step {
            None => return progress,
            Some(ProgressEvent::Ended(number, result)) => {
                if matches!(result, TransactionResult::Waiting) {
                    turns.note_waiting(number);
                }
                turns.note_end(number);
                steps.extend(std::iter::from_fn(|| turns.next_with_position()).map(start));
                let attempted = context.attempt_context(message, routing);
                let before = progress.unrecorded_results.len();
                progress.note_transaction_end(&attempted, plan, number, result);
                context.trace(message, &progress.unrecorded_results[before..]);
            }
            Some(ProgressEvent::Gathered) => {
                gather = None;
                let attempted = context.attempt_context(message, routing);
                if progress.has_early_results(&attempted) {
                    recording = Some(context.deps.clock.instant());
                    let results = progress.take_early_results(&attempted);
                    let outcome = attempted.outcome(plan, &results, &progress.recorded_early);
                    steps.push(Box::pin(async move {
                        let outcome = record_early(context, replica, outcome).await;
                        ProgressEvent::Recorded(results, outcome)
                    }));
                }
            }
            Some(ProgressEvent::Recorded(results, outcome)) => {
                if let Some(since) = recording.take() {
                    let took = context.deps.clock.instant().saturating_duration_since(since);
                    pause = (took * OUTCOME_PAUSE_FACTOR).clamp(OUTCOME_GATHER, OUTCOME_GATHER_MAX);
                }
                progress.note_recorded(
                    context,
                    &context.attempt_context(message, routing),
                    results,
                    outcome,
                );
            }
        }
        if gather.is_none() && recording.is_none() {
            let attempted = context.attempt_context(message, routing);
            if progress.has_early_results(&attempted) {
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
    let recorded = record(replica, &*context.deps.forward, outcome.clone()).await;
    if let Err(why) = recorded {
        warn!(id = %outcome.message, "cannot record an early result: {why}");
        return None;
    }
    Some(outcome)
}

/// Results of the addresses that routing itself decided.
fn decided_results(attempted: &AttemptContext<'_>, plan: &Plan) -> Vec<AddressResult> {
    let mut out = Vec::new();
    for decided in &plan.unsent {
        let text = decided.text.clone();
        let (answer, status) = match decided.decision {
            UnsentReason::Failed(status) => {
                (RecipientResult::Failed(Diagnostic::from_coded_text(text)), status)
            }
            UnsentReason::Deferred(status) => {
                (RecipientResult::deferred(Diagnostic::from_coded_text(text)), status)
            }
            UnsentReason::Suspended { rule, until } => {
                (RecipientResult::Suspended { text, rule: Some(rule), until }, None)
            }
        };
        let to = &decided.address.rcpt.address;
        if status == Some(Status::OWNER_CHANGED) {
            counter!("ppsw_owner_changed_deferrals_total").increment(1);
        }
        let Some(judgement) = attempted.apply_retry_rules(to, answer, None, status) else {
            continue;
        };
        let judgement =
            attempted.defer_if_protected(plan, &decided.address, judgement, AnswerSource::Routing);
        count_result(&judgement.verdict, "none");
        out.push(AddressResult::from_decision(decided.address.clone(), judgement));
    }
    out
}

fn sent_results(
    attempted: &AttemptContext<'_>,
    plan: &Plan,
    delivery: &Delivery,
    sent: Vec<DeliveryAnswer>,
    out: &mut Vec<AddressResult>,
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
        let judgement =
            attempted.apply_retry_rules(&address.rcpt.address, sent.answer, sent.is_mx, status);
        let Some(judgement) = judgement else { continue };
        let judgement =
            attempted.defer_if_protected(plan, address, judgement, AnswerSource::Delivery);
        count_result(&judgement.verdict, transport);
        if sent.host.is_some() || is_local {
            histogram!("ppsw_delivery_seconds", "transport" => transport)
                .record(sent.duration.as_secs_f64());
        }
        let delivered = judgement.verdict == Verdict::Delivered;
        let mut success_report = None;
        if !sent.sends_dsn {
            success_report = Some(success_report_kind(delivery.destination.protocol));
        }
        out.push(AddressResult {
            router: delivery.destination.router.clone(),
            transport: delivery.destination.transport.clone(),
            is_discarded: delivery.destination.protocol == Protocol::Discard,
            host: sent.host,
            duration: sent.duration,
            shares_transaction: delivered && further,
            success_report,
            encryption: sent.encryption,
            program_output: sent.program_output,
            other_host_replies: sent.other_host_replies,
            ..AddressResult::from_decision(address.clone(), judgement)
        });
        further |= delivered;
    }
}

/// Number of attempts by result since the start of this process: the same as the counter below, for
/// the node's own status.
static TOTALS: [AtomicU64; 3] = [const { AtomicU64::new(0) }; 3];

/// Returns the results of all attempts since this process started.
pub fn totals() -> pb::Totals {
    let [delivered, deferred, failed] =
        TOTALS.each_ref().map(|total| total.load(Ordering::Relaxed));
    pb::Totals { delivered, deferred, failed, ..pb::Totals::default() }
}

fn count_result(verdict: &Verdict, transport: &'static str) {
    let place = match verdict {
        Verdict::Delivered => 0,
        Verdict::Deferred { .. } => 1,
        Verdict::Failed => 2,
    };
    TOTALS[place].fetch_add(1, Ordering::Relaxed);
    counter!(
        "ppsw_delivery_attempts_total",
        "result" => metric_label(verdict),
        "transport" => transport
    )
    .increment(1);
}

#[cfg(test)]
#[path = "progress_tests.rs"]
mod tests;
