//! Runs the transactions of a round and collects their answers. Results are recorded while other
//! transactions go on, so that a crash repeats only what was in progress, and a deferred address is
//! retried in its own time.
//!
//! [`transmit`] is an event loop. Each transaction that ends adds its results to a [`Progress`].
//! After a pause for gathering more, they are written to the queue as a partial outcome, one at a
//! time. Results that need a report to the sender are gathered for longer than *plain* ones, so
//! that one bounce names them all. The caller records whatever remains at the end.

use std::{
    future::pending,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use futures::{StreamExt, future::BoxFuture, stream::FuturesUnordered};
use metrics::{counter, histogram};
use ppsw_base::{Blame, Reason, UnixMs};
use ppsw_client::{
    diagnostic::Diagnostic,
    envelope::{DeliveryAnswer, RecipientResult},
};
use ppsw_mail::message::Status;
use ppsw_policy::route::Protocol;
use ppsw_proto::control as pb;
use ppsw_spool::queue::{AddressStatus, QueuedMessage};
use tokio::{sync::OnceCell, time::sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Attempt,
    plan::{Delivery, Plan, UnsentAddress, UnsentReason},
    result::{AddressResult, AttemptContext, metric_label, success_report_kind},
    round::Round,
    transaction::{TransactionResult, Transactions},
    transaction_order::TransactionOrder,
    waiting::WaitBudget,
};
use crate::{
    content::{short_domains::ShortDomains, signing::Signatures},
    scheduling::destinations::Position,
    traits::Routing,
};

/// How long a result waits for other destinations of its message before a partial outcome records
/// it. This is long enough that most messages get one outcome, and short enough that a crash
/// repeats little.
const OUTCOME_GATHER: Duration = Duration::from_millis(100);

/// Wait this multiple of the time that the last partial outcome took before recording the next one:
/// a list of tens of thousands spends a tenth of its time on records, however long they are.
const OUTCOME_PAUSE_FACTOR: u32 = 9;

/// Longest wait before a partial outcome: a crash repeats at most what a list sends in this time.
const OUTCOME_GATHER_MAX: Duration = Duration::from_secs(2);

/// How long a result that needs a report waits for others, so that one bounce names them all.
pub(super) const REPORT_GATHER: Duration = Duration::from_secs(60);

/// Progress of a round.
#[derive(Default)]
pub(crate) struct Progress {
    /// Results that are not recorded yet, in the order in which they became known.
    unrecorded: Vec<AddressResult>,
    /// When the oldest unrecorded result that needs no report became known.
    first_plain_at: Option<Instant>,
    /// When the oldest unrecorded result that needs a report became known.
    first_needing_report_at: Option<Instant>,
    /// The indexes of the deliveries that were not sent, because their destination had no free
    /// slot.
    waiting_deliveries: Vec<usize>,
}

/// Event that a round waits for.
enum ProgressEvent {
    /// The delivery with this index in the plan has ended.
    Ended(usize, TransactionResult),
    /// The time for gathering the results of a partial outcome is over.
    Gathered,
    /// A partial outcome has been recorded, which took this long.
    Recorded(Duration),
    /// These results could not be recorded, and wait for the end of the round.
    NotRecorded(Vec<AddressResult>),
}

impl Progress {
    /// Returns the results that are still to be recorded, and the indexes of the deliveries that
    /// wait.
    pub(crate) fn into_results(self) -> (Vec<AddressResult>, Vec<usize>) {
        (self.unrecorded, self.waiting_deliveries)
    }

    /// Adds results, and starts the time of gathering for their kinds if it is not running yet.
    fn add(&mut self, attempted: &AttemptContext<'_>, results: Vec<AddressResult>, now: Instant) {
        for result in &results {
            let is_reported = attempted.needs_report(result);
            let since = if is_reported {
                &mut self.first_needing_report_at
            } else {
                &mut self.first_plain_at
            };
            since.get_or_insert(now);
        }
        self.keep(results);
    }

    /// Adds results without planning a partial outcome for them.
    pub(super) fn keep(&mut self, results: Vec<AddressResult>) {
        if self.unrecorded.is_empty() {
            self.unrecorded = results;
        } else {
            self.unrecorded.extend(results);
        }
    }

    /// Takes the plain results for a partial outcome. With `includes_reports`, it also takes those
    /// that need a report.
    pub(super) fn take(
        &mut self,
        attempted: &AttemptContext<'_>,
        includes_reports: bool,
    ) -> Vec<AddressResult> {
        let first_plain_at = self.first_plain_at.take();
        let taken =
            self.unrecorded.extract_if(.., |it| includes_reports || !attempted.needs_report(it));
        let taken = taken.collect();
        // Whatever is left needs a report, and must have a deadline. A result that was plain when
        // it was added may need a delay warning by now. If no other result has started the time for
        // reports, that time counts from the oldest plain result.
        let since = self.first_needing_report_at.or(first_plain_at);
        self.first_needing_report_at = since.filter(|_| !self.unrecorded.is_empty());
        taken
    }

    fn reports_are_due(&self, now: Instant) -> bool {
        self.first_needing_report_at.is_some_and(|since| now >= since + REPORT_GATHER)
    }

    /// Waits until a partial outcome is due. Cancelling `stop` ends the gathering for reports at
    /// once, because this node may be about to lose the partition.
    async fn wait_until_outcome_due(
        &self,
        plain_deadline: Option<Instant>,
        now: Instant,
        stop: &CancellationToken,
    ) {
        let report_deadline = self.first_needing_report_at.map(|since| since + REPORT_GATHER);
        let Some(at) = plain_deadline.into_iter().chain(report_deadline).min() else {
            return pending().await;
        };
        tokio::select! {
            () = sleep(at.saturating_duration_since(now)) => {}
            () = stop.cancelled(), if report_deadline.is_some() => {}
        }
    }
}

/// Spaces the partial outcomes of a round. Each costs time in proportion to the message's
/// recipients, and a long list must not spend all its time on that.
struct OutcomePacing {
    pause: Duration,
    last_recorded_at: Option<Instant>,
    recording: Recording,
}

#[derive(PartialEq, Eq)]
enum Recording {
    Idle,
    UnderWay,
    /// A partial outcome could not be recorded, so the round tries no further one.
    Failed,
}

impl OutcomePacing {
    const fn new() -> Self {
        Self { pause: OUTCOME_GATHER, last_recorded_at: None, recording: Recording::Idle }
    }

    /// Returns when the plain results are due. The pause begins with the oldest of them or with the
    /// last record, whichever is later.
    fn deadline(&self, first_plain_at: Instant) -> Instant {
        match self.last_recorded_at {
            Some(recorded_at) => recorded_at.max(first_plain_at) + self.pause,
            None => first_plain_at + self.pause,
        }
    }

    fn note_recorded(&mut self, took: Duration, now: Instant) {
        self.pause = (took * OUTCOME_PAUSE_FACTOR).clamp(OUTCOME_GATHER, OUTCOME_GATHER_MAX);
        self.last_recorded_at = Some(now);
        self.recording = Recording::Idle;
    }
}

/// Runs all deliveries of a round in parallel.
pub(super) async fn transmit(
    attempt: &Attempt<'_>,
    message: &QueuedMessage,
    routing: &dyn Routing,
    round: &Round,
    cancellation: &CancellationToken,
) -> Progress {
    let context = attempt.context;
    let clock = &context.deps.clock;
    let plan = &round.plan;
    let mut progress = Progress::default();
    if !plan.unsent.is_empty() {
        let is_routing_result =
            |it: &UnsentAddress| !matches!(it.decision, UnsentReason::Suspended { .. });
        if plan.unsent.iter().any(is_routing_result) {
            Box::pin(plan.find_protected(message, routing)).await;
        }
        let attempted = context.attempt_context(message, routing);
        progress.add(&attempted, unsent_results(&attempted, plan), clock.instant());
    }

    let mut unfinished_count = plan.deliveries.len();
    let transactions = Transactions {
        attempt,
        message,
        routing,
        round,
        cancellation,
        signatures: Signatures::new(ShortDomains::from_plan(&message.envelope, plan, routing)),
        wait_budget: WaitBudget::new(context, &attempt.activity, unfinished_count),
        is_marked: OnceCell::new(),
    };
    if unfinished_count == 1 && plan.unsent.is_empty() {
        // With a single transaction, there is nothing to record early, so the event loop is
        // skipped. Its `FuturesUnordered` would also wake the task twice for each reply.
        let position = Position { following: 0, follows_waiting: false };
        let result = Box::pin(transactions.run(0, position)).await;
        transactions.find_protected(0, &result).await;
        let results = transactions.conclude(0, result, &mut progress);
        progress.keep(results);
        return progress;
    }

    let mut order = TransactionOrder::new(&plan.deliveries);
    let mut events = PendingEvents::new();
    transactions.start_next(&mut order, &events);
    let mut pacing = OutcomePacing::new();
    loop {
        let plain_deadline = progress.first_plain_at.map(|since| pacing.deadline(since));
        // After the last transaction, a partial outcome would be a wasted write, because the caller
        // is about to record all remaining results. The loop only awaits one that is under way.
        let may_record = pacing.recording == Recording::Idle && unfinished_count > 0;
        let event = tokio::select! {
            biased;
            () = progress.wait_until_outcome_due(plain_deadline, clock.instant(), cancellation), if may_record => {
                Some(ProgressEvent::Gathered)
            }
            event = events.next() => event,
        };
        match event {
            None => return progress,
            Some(ProgressEvent::Ended(index, result)) => {
                unfinished_count -= 1;
                if matches!(result, TransactionResult::Waiting) {
                    order.note_left_waiting(index);
                }
                let results = transactions.conclude(index, result, &mut progress);
                if unfinished_count == 0 || results.is_empty() {
                    progress.keep(results);
                } else {
                    let attempted = context.attempt_context(message, routing);
                    progress.add(&attempted, results, clock.instant());
                }
                order.note_end(index);
                transactions.start_next(&mut order, &events);
            }
            Some(ProgressEvent::Gathered) => {
                transactions.start_partial_outcome(&mut progress, &events);
                pacing.recording = Recording::UnderWay;
            }
            Some(ProgressEvent::Recorded(took)) => {
                pacing.note_recorded(took, clock.instant());
            }
            Some(ProgressEvent::NotRecorded(results)) => {
                pacing.recording = Recording::Failed;
                progress.keep(results);
            }
        }
    }
}

/// The transactions and the partial outcome that are under way.
type PendingEvents<'a> = FuturesUnordered<BoxFuture<'a, ProgressEvent>>;

impl Transactions<'_> {
    /// Starts all transactions whose turn has come.
    fn start_next<'s>(&'s self, order: &mut TransactionOrder, events: &PendingEvents<'s>) {
        while let Some((index, position)) = order.next_with_position() {
            events.push(Box::pin(async move {
                let result = self.run(index, position).await;
                self.find_protected(index, &result).await;
                ProgressEvent::Ended(index, result)
            }));
        }
    }

    /// Takes the results that have been gathered for long enough, and starts to record them.
    fn start_partial_outcome<'s>(&'s self, progress: &mut Progress, events: &PendingEvents<'s>) {
        let Self { attempt, message, routing, round, cancellation, .. } = *self;
        let context = attempt.context;
        let clock = &context.deps.clock;
        let started_at = clock.instant();
        let includes_reports = cancellation.is_cancelled() || progress.reports_are_due(started_at);
        let results = progress.take(&context.attempt_context(message, routing), includes_reports);

        events.push(Box::pin(async move {
            if !attempt.record_early(round, routing, &results).await {
                return ProgressEvent::NotRecorded(results);
            }
            ProgressEvent::Recorded(clock.instant().saturating_duration_since(started_at))
        }));
    }

    /// Finds the addresses that a grace period protects, if the answers would fail any address.
    async fn find_protected(&self, index: usize, result: &TransactionResult) {
        let Self { attempt, message, routing, round, .. } = *self;
        if let TransactionResult::Sent { answers, .. } = result
            && routing.grace().is_some()
        {
            let attempted = attempt.context.attempt_context(message, routing);
            let mut answers = round.plan.deliveries[index].addresses.iter().zip(answers);
            if answers.any(|(to, sent)| attempted.is_final(to, &sent.answer, sent.is_mx)) {
                Box::pin(round.plan.find_protected(message, routing)).await;
            }
        }
    }

    /// Returns the results of a transaction that has ended. One that waits for its turn has none.
    fn conclude(
        &self,
        index: usize,
        result: TransactionResult,
        progress: &mut Progress,
    ) -> Vec<AddressResult> {
        let Self { attempt, message, routing, round, .. } = *self;
        let delivery = &round.plan.deliveries[index];
        let TransactionResult::Sent { answers, began, inquiry } = result else {
            progress.waiting_deliveries.push(index);
            round.free(delivery.addresses.iter());
            // The addresses may now lead to another destination, so ask for a new round.
            if self.wait_budget.have_routes_changed() {
                attempt.running.review_by(attempt.now());
            }
            return Vec::new();
        };
        free_untried_addresses(attempt, round, delivery, &answers);
        let attempted = attempt.context.attempt_context(message, routing);
        let results = sent_results(&attempted, &round.plan, delivery, answers, began, inquiry);
        attempt.context.trace(message, &results);
        results
    }
}

/// Leaves the addresses that a transaction has not tried to another round.
///
/// `Fenced` means that the transaction was stopped before its final dot, so the address has no
/// result and is still due. `free` gives up this round's claim to it, and `review_by` asks for a
/// further round, which begins only if this node may still deliver the message.
fn free_untried_addresses(
    attempt: &Attempt<'_>,
    round: &Round,
    delivery: &Delivery,
    answers: &[DeliveryAnswer],
) {
    for (address, sent) in delivery.addresses.iter().zip(answers) {
        if matches!(sent.answer, RecipientResult::Fenced) {
            round.free(std::iter::once(address));
            attempt.running.review_by(attempt.now());
        }
    }
}

/// Results of the addresses that routing itself decided.
fn unsent_results(attempted: &AttemptContext<'_>, plan: &Plan) -> Vec<AddressResult> {
    let mut results = Vec::new();
    for unsent in &plan.unsent {
        let text = unsent.text.clone();
        let (answer, status) = match unsent.decision {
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
        let to = &unsent.address;
        if status == Some(Status::OWNER_CHANGED) {
            counter!("ppsw_owner_changed_deferrals_total").increment(1);
        }
        let Some(decision) =
            attempted.apply_retry_rules(to, answer, None, status, plan.period_of(to))
        else {
            continue;
        };
        count_result(&decision.verdict, "none");
        let mut result = AddressResult::from_decision(unsent.address.clone(), decision);
        result.grace_revision = attempted.grace_revision_for(result.reason);
        if matches!(unsent.decision, UnsentReason::Deferred(_)) {
            result.obstacle = attempted.routing_obstacle(&result, unsent.missing_hop.as_deref());
        }
        results.push(AddressResult { began: Some(plan.routed_at), ..result });
    }
    results
}

/// Applies the retry rules to the answers of a transaction, and counts the results in the metrics.
fn sent_results(
    attempted: &AttemptContext<'_>,
    plan: &Plan,
    delivery: &Delivery,
    sent: Vec<DeliveryAnswer>,
    began: UnixMs,
    inquiry: Option<Blame>,
) -> Vec<AddressResult> {
    let mut results = Vec::with_capacity(sent.len());
    let mut has_earlier_delivery = false;
    for (address, sent) in delivery.addresses.iter().zip(sent) {
        let transport = transport_label(delivery.destination.protocol);
        let is_local = delivery.destination.protocol == Protocol::Pipe
            || delivery.destination.protocol.is_built_in();
        let status = if is_local { local_error_status(&sent.answer) } else { None };

        // `blame` says how far a failure reaches, for example to the whole next hop or only to this
        // message. It is `None` if the answer says nothing against the next hop.
        let blame = attempted.blame(&delivery.destination, address, &sent, inquiry);
        let period = plan.period_of(address);
        let decision =
            attempted.apply_retry_rules(address, sent.answer, sent.is_mx, status, period);
        // A transaction that was stopped before its final dot leaves nothing to record.
        let Some(mut decision) = decision else { continue };
        // `Reason::Local` is an error without a server's reply, and is unrelated to `is_local`. If
        // no host was reached at all, the queue records that, so that a later leader can probe the
        // host and retry as soon as it is back. After other errors, such as a connection that
        // broke, the host may have the message already, so the address keeps its retry time.
        if let Reason::Local { status } = decision.reason
            && sent.is_unreached
            && !is_local
        {
            decision.reason = Reason::Unreached { status };
        }

        count_result(&decision.verdict, transport);
        if sent.host.is_some() || is_local {
            histogram!("ppsw_delivery_seconds", "transport" => transport)
                .record(sent.duration.as_secs_f64());
        }

        let delivered = decision.verdict == AddressStatus::Delivered;
        let mut success_report = None;
        // We report a success ourselves unless the next hop has taken on that duty.
        if !sent.sends_dsn {
            success_report = Some(success_report_kind(delivery.destination.protocol));
        }
        let mut result = AddressResult {
            router: delivery.destination.router.clone(),
            transport: delivery.destination.transport.clone(),
            is_discarded: delivery.destination.protocol == Protocol::Discard,
            is_at_content_filter: delivery.destination.client.is_content_filter,
            host: sent.host,
            began: Some(began),
            duration: sent.duration,
            shares_transaction: delivered && has_earlier_delivery,
            success_report,
            encryption: sent.encryption,
            program_output: sent.program_output,
            other_host_replies: sent.other_host_replies,
            ..AddressResult::from_decision(address.clone(), decision)
        };
        result.grace_revision = attempted.grace_revision_for(result.reason);
        result.obstacle =
            blame.map(|it| attempted.obstacle(Some(&delivery.destination), &result, it));
        results.push(result);
        has_earlier_delivery |= delivered;
    }
    results
}

/// Returns the status code for an error of a program or a list, which need not have given one.
fn local_error_status(answer: &RecipientResult) -> Option<Status> {
    match answer {
        RecipientResult::Failed(why) => Some(why.status.unwrap_or(Status::SYSTEM)),
        RecipientResult::Deferred { why, .. } => {
            Some(why.status.unwrap_or(Status::SYSTEM).in_class(4))
        }
        _ => None,
    }
}

const fn transport_label(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Smtp => "smtp",
        Protocol::Lmtp => "lmtp",
        Protocol::Pipe => "pipe",
        Protocol::List => "list",
        Protocol::Application => "application",
        Protocol::Discard => "discard",
    }
}

// The numbers of addresses with each result since the start of this process. They mirror the
// counter below, for the node's own status.
static DELIVERED: AtomicU64 = AtomicU64::new(0);
static DEFERRED: AtomicU64 = AtomicU64::new(0);
static FAILED: AtomicU64 = AtomicU64::new(0);

/// Returns the results of all attempts since this process started.
pub fn totals() -> pb::Totals {
    pb::Totals {
        delivered: DELIVERED.load(Ordering::Relaxed),
        deferred: DEFERRED.load(Ordering::Relaxed),
        failed: FAILED.load(Ordering::Relaxed),
        ..pb::Totals::default()
    }
}

fn count_result(verdict: &AddressStatus, transport: &'static str) {
    let total = match verdict {
        AddressStatus::Delivered => &DELIVERED,
        AddressStatus::Deferred { .. } => &DEFERRED,
        AddressStatus::Failed => &FAILED,
    };
    total.fetch_add(1, Ordering::Relaxed);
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
