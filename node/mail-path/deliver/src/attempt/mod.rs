//! One attempt to deliver one message: route, transmit, judge, record.
//!
//! An attempt works in rounds. `planning` routes the addresses that are due and makes a `plan`,
//! with one `transaction` for each destination. `progress` runs the transactions, `result` judges
//! their answers, and `recording` writes the results to the log as the transactions end. If further
//! addresses become due meanwhile, `watch` begins another round beside the first.
//!
//! For example, one destination may take ten minutes to answer, while another has deferred its
//! address for one minute. A message has only one attempt at a time, so without a further round,
//! that retry would have to wait for the slow destination.
//!
//! The *final dot* is the end of the data in SMTP. A transaction can be cancelled safely until
//! then. Afterwards the destination may have the message, so its answer must be awaited.

pub(crate) mod containment;
pub(crate) mod dsn_options;
pub(crate) mod duplicates;
mod flow;
mod grace;
pub(crate) mod hop_memory;
mod inquiry;
pub(crate) mod lease;
pub(crate) mod ledger;
pub mod loops;
mod meeting;
mod named_hop;
mod naming;
mod next_sender;
mod not_before;
pub(crate) mod outages;
pub(crate) mod partial;
pub(crate) mod plan;
mod planning;
pub(crate) mod progress;
pub(crate) mod record;
mod recording;
pub(crate) mod result;
pub(crate) mod round;
pub(crate) mod running;
pub(crate) mod transaction;
pub(crate) mod transaction_order;
pub(crate) mod waiting;
mod watch;

use std::{
    pin::{Pin, pin},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use ppsw_base::{MutexExt as _, UnixMs};
use ppsw_interface::ActiveRules;
use ppsw_spool::queue::{QueuedMessage, Replica};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::{
    ledger::Ledger,
    meeting::Meeting,
    planning::{Admitted, SlowRouting},
    progress::transmit,
    running::Running,
    waiting::Activity,
};
use super::{
    context::{AttemptEnd, DeliveryContext},
    operations::standing_rules::{apply_standing_rule, wait_for_unlock},
    reports::incoming,
    traits::Routing,
};

/// The state that the rounds of an attempt share.
pub(crate) struct Attempt<'a> {
    context: &'a DeliveryContext,
    replica: &'a Arc<Replica>,
    /// The handle through which this attempt is cancelled, or asked for a further round.
    running: &'a Running,
    /// The message as it was at the start.
    first: &'a QueuedMessage,
    latest: Mutex<Latest>,
    /// The facts that the rounds share. The lock lets only one round at a time claim its addresses
    /// or record an outcome.
    ledger: tokio::sync::Mutex<Ledger>,
    /// Whether a transaction has reached its final dot.
    ///
    /// Until then, the attempt survives a short gap in the *lease*, which is this node's
    /// time-limited right to deliver from the partition. If the nodes are far apart, such gaps
    /// would otherwise keep slow deliveries from ever finishing.
    has_sent_final_dot: AtomicBool,
    activity: Activity,
    open_rounds: AtomicUsize,
    /// No further round may begin.
    is_closing: AtomicBool,
    /// Lets [`Self::watch`] ask [`Self::run_rounds`] for a further round.
    review: Notify,
}

/// The message as it was last read from the queue.
struct Latest {
    message: Arc<QueuedMessage>,
    /// The standing rules (lasting orders of operators) that were last found not to apply to
    /// `message`. They need no new check.
    checked_rules: Option<Arc<ActiveRules>>,
}

/// Counts a round, from its routing until it is dropped.
struct OpenRound<'a>(&'a AtomicUsize);

impl Drop for OpenRound<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Makes one attempt. The caller ensures that a message has only one at a time.
pub(crate) async fn attempt(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    running: &Running,
) -> AttemptEnd {
    // The message no longer counts as backlog, which is the mail that awaits its first attempt.
    replica.note_tried(message.id);
    // Two things take the place of a delivery. An operator's standing rule may, for example, hold
    // or bounce the message, and the mail of a locked user is deferred. Despite its name,
    // `wait_for_unlock` only records that deferral and returns.
    if let Some(ended) = apply_standing_rule(context, replica, message).await {
        return ended;
    }
    if let Some(ended) = wait_for_unlock(context, replica, message).await {
        return ended;
    }

    let routing = context.deps.router.current();
    if incoming::may_contain_new_report(message, &*routing) {
        // Boxed, so that the future of every attempt does not grow.
        Box::pin(incoming::import_dmarc_and_tls_reports(context, replica, message, &*routing))
            .await;
    }

    let attempt = Attempt {
        context,
        replica,
        running,
        first: message,
        latest: Mutex::new(Latest { message: Arc::clone(message), checked_rules: None }),
        ledger: tokio::sync::Mutex::default(),
        has_sent_final_dot: AtomicBool::new(false),
        activity: Activity::new(context),
        open_rounds: AtomicUsize::new(0),
        is_closing: AtomicBool::new(false),
        review: Notify::new(),
    };
    let first_round =
        pin!(attempt.run_round(attempt.open_round(), routing, running.cancellation()));
    tokio::select! {
        // The rounds are polled first, so an attempt that ends at once never starts the timer of
        // `watch`.
        biased;
        ended = attempt.run_rounds(first_round) => ended,
        // `watch` never returns. It is here to run beside the rounds, and is dropped with them.
        () = attempt.watch() => AttemptEnd::Done,
    }
}

impl Attempt<'_> {
    fn now(&self) -> UnixMs {
        self.context.deps.clock.now()
    }

    fn latest(&self) -> Arc<QueuedMessage> {
        Arc::clone(&self.latest.locked().message)
    }

    /// Reads the message again. Returns `None` if it has left the queue.
    fn reread(&self) -> Option<Arc<QueuedMessage>> {
        let message = self.replica.get(self.first.id)?;
        *self.latest.locked() = Latest { message: Arc::clone(&message), checked_rules: None };
        Some(message)
    }

    fn open_round(&self) -> OpenRound<'_> {
        self.open_rounds.fetch_add(1, Ordering::Relaxed);
        OpenRound(&self.open_rounds)
    }

    /// Runs the first round, and further ones for as long as any is running.
    async fn run_rounds(
        &self,
        first_round: Pin<&mut impl Future<Output = AttemptEnd>>,
    ) -> AttemptEnd {
        let mut first_round = Some(first_round);
        // Most attempts have no further round, and so allocate nothing.
        let mut further_rounds: Option<FuturesUnordered<_>> = None;
        let mut ended = AttemptEnd::Done;
        // If the rounds end differently, `Postponed` outranks `Waiting`, which outranks `Done`. A
        // branch whose future yields `None` has no round to wait for, so `select!` disables it.
        while first_round.is_some()
            || further_rounds.as_ref().is_some_and(|rounds| !rounds.is_empty())
        {
            tokio::select! {
                biased;
                Some(round_end) = async { Some(first_round.as_mut()?.await) } => {
                    first_round = None;
                    ended = ended.max(round_end);
                }
                Some(round_end) = async { further_rounds.as_mut()?.next().await } => {
                    ended = ended.max(round_end);
                }
                () = self.review.notified() => {
                    if let Some(cancellation) = self.begin_further_round() {
                        let routing = self.context.deps.router.current();
                        let round = self.run_round(self.open_round(), routing, cancellation);
                        further_rounds.get_or_insert_default().push(round);
                    }
                }
            }
            // `Postponed` means a fault that an immediate repetition would not cure, such as an
            // expansion that could not be recorded. The running rounds finish, but no new one
            // begins.
            if ended == AttemptEnd::Postponed {
                self.is_closing.store(true, Ordering::Relaxed);
            }
        }
        self.context.logged_deliveries.forget(self.first.id);
        ended
    }

    /// Plans, transmits and records what is due now.
    async fn run_round(
        &self,
        open_round: OpenRound<'_>,
        routing: Arc<dyn Routing>,
        cancellation: CancellationToken,
    ) -> AttemptEnd {
        let routing = &*routing;
        let planned = tokio::select! {
            biased;
            () = cancellation.cancelled() => Err(AttemptEnd::Done),
            planned = self.plan_round(routing) => planned,
        };
        let (admitted, slow_routing) = match planned {
            Ok(planned) => planned,
            Err(ended) => return ended,
        };
        let Some(slow_routing) = slow_routing else {
            return self
                .transmit_and_record(open_round, admitted, routing, &cancellation, None)
                .await;
        };

        // Some lookups are slow. Their addresses get a second round, so that the others need not
        // wait. At the `Meeting`, the round that finishes first offers the other its results that
        // need a report, so that the sender gets one bounce instead of two. Each round signals its
        // end by a drop guard, so the other stops waiting for it even after an early return.
        let meeting = &Meeting::default();
        let cancellation = &cancellation;
        let slow_open_round = self.open_round();
        // Boxed, so that the future of every attempt does not grow.
        let fast_round = Box::pin(async {
            let _signals_end_on_drop = meeting.ended.drop_guard_ref();
            self.transmit_and_record(open_round, admitted, routing, cancellation, Some(meeting))
                .await
        });
        let slow_round = Box::pin(self.run_slow_round(
            slow_open_round,
            slow_routing,
            routing,
            cancellation,
            meeting,
        ));
        let (fast_end, slow_end) = tokio::join!(fast_round, slow_round);
        fast_end.max(slow_end)
    }

    /// Runs the round for the addresses whose lookups have taken too long for the first one.
    async fn run_slow_round(
        &self,
        open_round: OpenRound<'_>,
        slow_routing: SlowRouting<'_>,
        routing: &dyn Routing,
        cancellation: &CancellationToken,
        meeting: &Meeting,
    ) -> AttemptEnd {
        let _signals_end_on_drop = meeting.ended.drop_guard_ref();
        let admitted = tokio::select! {
            biased;
            () = cancellation.cancelled() => Err(AttemptEnd::Done),
            admitted = async { self.admit(routing, slow_routing.await).await } => admitted,
        };
        match admitted {
            Ok(Some(admitted)) => {
                self.transmit_and_record(open_round, admitted, routing, cancellation, Some(meeting))
                    .await
            }
            Ok(None) => {
                // Members of a list or alias were added as recipients instead, so the message must
                // be routed again.
                self.running.review_by(self.now());
                AttemptEnd::Done
            }
            Err(ended) => ended,
        }
    }

    async fn transmit_and_record(
        &self,
        open_round: OpenRound<'_>,
        Admitted { message, round }: Admitted,
        routing: &dyn Routing,
        cancellation: &CancellationToken,
        meeting: Option<&Meeting>,
    ) -> AttemptEnd {
        let mut progress = transmit(self, &message, routing, &round, cancellation).await;
        if let Some(meeting) = meeting {
            Box::pin(self.meet(meeting, &round, routing, &mut progress, cancellation)).await;
        }
        self.end_round(open_round, &round, routing, progress).await
    }
}
