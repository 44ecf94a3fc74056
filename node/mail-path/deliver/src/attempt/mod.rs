//! One attempt to deliver one message: route, transmit, judge, record.
//!
//! An attempt works in rounds. `route` routes the addresses that are due and makes a `plan`,
//! with one `transaction` for each destination. `progress` runs the transactions, `result` judges
//! their answers, and `recording` writes the results to the log as the transactions end. If further
//! addresses become due meanwhile, `watch` begins another round beside the first.
//!
//! A transaction can be cancelled safely until its final dot. Afterwards the destination may have
//! the message, so its answer must be awaited.

pub(crate) mod commit;
pub(crate) mod containment;
pub(crate) mod dsn_options;
pub(crate) mod duplicates;
mod flow;
mod further_rounds;
mod grace;
pub(crate) mod hop_memory;
mod inquiry;
pub(crate) mod lease;
pub mod loops;
mod named_hop;
mod naming;
mod next_sender;
mod not_before;
pub(crate) mod outages;
pub(crate) mod outcome;
pub(crate) mod partial;
pub(crate) mod plan;
pub(crate) mod progress;
mod recording;
pub(crate) mod result;
pub(crate) mod round;
mod route;
pub(crate) mod running;
mod split_round;
pub(crate) mod transaction;
pub(crate) mod transaction_order;
pub(crate) mod waiting;
mod watch;

use std::{
    pin::pin,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
};

use ppsw_base::{MutexExt as _, UnixMs};
use ppsw_interface::ActiveRules;
use ppsw_sign_and_verify::sign::MissingSecrets;
use ppsw_spool::queue::{QueuedMessage, Replica};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::{
    outcome::Ledger,
    progress::transmit,
    route::{Admitted, SlowRouting},
    running::Running,
    waiting::Activity,
};
use super::{
    context::{AttemptEnd, DeliveryContext},
    operations::standing_rules::{apply_standing_rule, defer_if_locked},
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
    /// Until then, the attempt survives a short gap in the lease. If the nodes are far apart, such
    /// gaps would otherwise keep slow deliveries from ever finishing.
    has_sent_final_dot: AtomicBool,
    activity: Activity,
    open_rounds: AtomicUsize,
    /// No further round may begin.
    is_closing: AtomicBool,
    /// Lets [`Self::watch`] ask [`Self::run_rounds`] for a further round.
    review: Notify,
    /// Set if the node lacked the cluster's secrets when a round was planned. Its senders have no
    /// tags then, even if the secrets have arrived since.
    missing_secrets: OnceLock<MissingSecrets>,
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

/// The life of an attempt. The caller ensures that a message has only one at a time.
pub(crate) async fn attempt(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    message: &Arc<QueuedMessage>,
    running: &Running,
) -> AttemptEnd {
    // The message no longer counts as backlog, which is the mail that awaits its first attempt.
    replica.note_tried(message.id);

    // 1. An operator's standing rule or a user's lock may take the place of a delivery.
    if let Some(ended) = apply_standing_rule(context, replica, message).await {
        return ended;
    }
    if let Some(ended) = defer_if_locked(context, replica, message).await {
        return ended;
    }
    let routing = context.deps.router.current();
    let routing = &*routing;
    if incoming::may_contain_new_report(message, routing) {
        // Rare steps are boxed, so that the future of every attempt does not grow.
        Box::pin(incoming::import_dmarc_and_tls_reports(context, replica, message, routing)).await;
    }

    let attempt = Attempt::new(context, replica, message, running);
    let open_round = attempt.open_round();
    let stop = &running.cancellation();
    let first_round = pin!(async {
        // 2. Route the addresses that are due, and group them by destination.
        let Admitted { message, round } = match attempt.route_unless_cancelled(routing, stop).await
        {
            Ok((all, None)) => all,
            Ok((fast, Some(slow))) => {
                return Box::pin(attempt.run_split_round(open_round, fast, slow, routing, stop))
                    .await;
            }
            Err(ended) => return ended,
        };
        // 3. Send a copy to each destination, and judge its answers by the retry rules.
        let progress = transmit(&attempt, &message, routing, &round, stop).await;
        // 4. Record the outcome in the log, together with any bounces and warnings.
        attempt.end_round(open_round, &round, routing, progress).await
    });

    // `watch` never returns. It stops the attempt if that may not go on, and asks for further rounds.
    tokio::select! {
        // An attempt that ends at once never starts the timer of `watch`.
        biased;
        ended = attempt.run_rounds(first_round) => ended,
        () = attempt.watch() => AttemptEnd::Done,
    }
}

impl<'a> Attempt<'a> {
    fn new(
        context: &'a DeliveryContext,
        replica: &'a Arc<Replica>,
        message: &'a Arc<QueuedMessage>,
        running: &'a Running,
    ) -> Self {
        Self {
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
            missing_secrets: OnceLock::new(),
        }
    }

    async fn route_unless_cancelled<'r>(
        &self,
        routing: &'r dyn Routing,
        cancellation: &CancellationToken,
    ) -> Result<(Admitted, Option<SlowRouting<'r>>), AttemptEnd> {
        let planning = async {
            if let Some(missing) = self.context.deps.dkim_keys.missing().await {
                self.missing_secrets.get_or_init(|| missing);
            }
            self.plan_round(routing).await
        };
        tokio::select! {
            biased;
            () = cancellation.cancelled() => Err(AttemptEnd::Done),
            planned = planning => planned,
        }
    }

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
}
