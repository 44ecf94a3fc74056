//! Runs attempts so that their bugs harm only their own message: defers a message after a panic,
//! and holds it if it causes crashes.
//!
//! A *panic* is caught here. The message is deferred with exponential backoff, and held after
//! [`PANICS_MAX`] panics in a row. A *crash* ends the process. The messages that were in flight
//! become suspects. A completed trial clears the suspicion. [`Suspects`] keeps that evidence, and
//! decides which message must be held.

use std::{
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use metrics::counter;
use ppsw_base::{Cache, MessageId, Quarantine, Reason, Status, UnixMs, lru_cache};
use ppsw_interface::Verb;
use ppsw_observe::maillog::{AddressEvent, OperatorEvent};
use ppsw_spool::queue::{
    AddressOutcome, AddressStatus, MessageState, QueuedMessage, RecordError, Replica,
};
use ppsw_sys::{
    blocking,
    contain::{Panicked, Task, faults},
    limits::{FENCE_POLL, OPERATE_TIMEOUT},
};
use tokio::time::sleep;
use tracing::{error, warn};

use super::{attempt, running::Running};
use crate::{
    context::{AttemptEnd, DeliveryContext},
    operations::actions::into_result,
    suspects::{Reasons, Suspects, Work},
};

/// Delay after the first panic. It doubles with each further one.
const PANIC_DELAY: Duration = Duration::from_secs(60);

/// A message is held after this number of panics in a row. Each attempt may have delivered it
/// without recording that, so it must not be repeated for ever.
const PANICS_MAX: u32 = 5;

/// Messages whose panics are counted. Beyond this number, the oldest counts are forgotten.
const COUNTED_MESSAGES_MAX: u64 = 100_000;

/// How long the check of a suspect waits for its turn. Otherwise it is left to the next round.
const RECHECK_WAIT: Duration = Duration::from_secs(5);

/// The last error of a recipient after a panic.
const PANIC_TEXT: &str = "4.3.0 internal error: the delivery attempt has panicked";

/// Reasons for which a message is held.
const CRASH_HOLD_REASON: &str =
    "a node crashed while working on this message, and two further crashes point to it";
const PANIC_HOLD_REASON: &str = "the work on this message crashed with a panic five times";

/// The name under which the mail log shows these holds.
const ACTOR_IN_LOG: &str = "ppswd";

/// A deliverer's record of messages that trigger bugs.
pub(crate) struct Containment {
    pub(crate) suspects: Suspects,
    /// Panics in a row, by message.
    panic_counts: Cache<MessageId, u32>,
}

impl Containment {
    pub(crate) fn new(suspects: Suspects) -> Self {
        Self { suspects, panic_counts: lru_cache(COUNTED_MESSAGES_MAX) }
    }

    /// Makes one delivery attempt, and defers or holds the message if the attempt panics.
    pub(crate) async fn attempt(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        message: &Arc<QueuedMessage>,
        work: Work,
        running: &Running,
    ) -> AttemptEnd {
        let attempt = pin!(async {
            // Tests inject bugs here. Release builds have none.
            let sender = message.envelope.sender.as_bytes();
            faults::provoke("delivery", sender);
            if let Some(bug) = faults::bug("computation", sender) {
                blocking::run(bug).await;
            }
            attempt(context, replica, message, running).await
        });

        match work.scope(Task::Delivery).catch(attempt).await {
            Ok(AttemptEnd::Done) => {
                // A trial clears the suspect, unless the attempt may have been given up early.
                if work.is_trial()
                    && !running.cancellation().is_cancelled()
                    && replica.may_deliver()
                    && !context.is_stopping.load(Ordering::Acquire)
                {
                    self.suspects.settle(message.id);
                }
                if self.panic_counts.contains_key(&message.id) {
                    self.panic_counts.invalidate(&message.id);
                }
                AttemptEnd::Done
            }
            Ok(ended) => ended,
            Err(Panicked) => {
                drop(work);
                context.logged_deliveries.forget(message.id);
                let deferred = match self.count_panic(context, replica, message.id).await {
                    Some(delay) => defer(context, replica, message.id, delay).await,
                    None => Ok(()),
                };
                let Err(why) = deferred else { return AttemptEnd::Done };
                warn!(id = %message.id, "cannot defer a message after a panic: {why}");
                AttemptEnd::Postponed
            }
        }
    }

    /// Runs a check of a held message. Returns `None` if the check panics, or if the message is a
    /// suspect that does not get its turn in time.
    pub(crate) async fn recheck<F: Future>(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        id: MessageId,
        check: Pin<&mut F>,
    ) -> Option<F::Output> {
        let clock = &context.deps.clock;
        let deadline = clock.instant() + RECHECK_WAIT;
        let work = loop {
            match self.suspects.begin(id, clock.instant()) {
                Some(work) => break work,
                None if clock.instant() >= deadline => return None,
                None => sleep(FENCE_POLL).await,
            }
        };

        // The journal of messages in flight must name the message before the check runs, in case
        // that crashes the node.
        self.suspects.write_journal().await;
        let checked = work.scope(Task::Recheck).catch(check).await;
        drop(work);
        match checked {
            Ok(_) => self.clear_crash_record(id),
            // No deferral is needed, because the next check only comes with the next round.
            Err(Panicked) => _ = self.count_panic(context, replica, id).await,
        }
        checked.ok()
    }

    /// Counts a panic. Returns how long the message should wait, or `None` if it is held now.
    async fn count_panic(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        id: MessageId,
    ) -> Option<Duration> {
        let earlier_panics = self.panic_counts.get(&id).unwrap_or(0);
        let count = (earlier_panics + 1).min(PANICS_MAX);
        self.panic_counts.insert(id, count);
        if count == PANICS_MAX && self.hold(context, replica, id, PANIC_HOLD_REASON).await {
            return None;
        }
        Some(PANIC_DELAY * (1 << (count - 1)))
    }

    /// Holds a message that two crashes point to. Returns false if that has failed.
    pub(crate) async fn hold_poison_message(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        id: MessageId,
    ) -> bool {
        self.hold(context, replica, id, CRASH_HOLD_REASON).await
    }

    /// Holds a message and logs why. Returns whether it is now held or has left the queue.
    async fn hold(
        &self,
        context: &DeliveryContext,
        replica: &Arc<Replica>,
        id: MessageId,
        why: &str,
    ) -> bool {
        let Some(message) = replica.get(id) else { return true };
        let earlier_hold = message.envelope.quarantine.clone().unwrap_or_default();
        // The reason of an earlier hold is kept. It may say that filters have not checked the
        // message, which an operator must know, because a release does not run them again.
        let reason = match earlier_hold.reason.as_str() {
            earlier_reason if earlier_reason.is_empty() || message.state != MessageState::Held => {
                why.to_owned()
            }
            earlier_reason if earlier_reason.starts_with(why) => earlier_reason.to_owned(),
            earlier_reason => format!("{why}; it was already held: {earlier_reason}"),
        };
        let quarantine = Quarantine { reason, score: earlier_hold.score, ..Quarantine::default() };

        // The reason is stored with the hold only if the cluster supports that.
        let held = match self.suspects.reasons() {
            Reasons::Stored => replica.judge(id, &quarantine, OPERATE_TIMEOUT).await,
            Reasons::Unsupported => replica.hold(id, OPERATE_TIMEOUT).await,
            // The caller tries again.
            Reasons::Unknown => return false,
        };
        if let Err(error) = into_result(held) {
            warn!(%id, "cannot hold a message although {why}: {error}");
            return false;
        }

        self.clear_crash_record(id);
        error!(%id, "message held: {why}; see PpswMessageHeldForCrashes in the runbook");
        counter!("ppsw_crash_holds_total").increment(1);
        let verb = Verb::Hold.past();
        let reason = quarantine.reason.as_str();
        let event = OperatorEvent { id, verb, by: ACTOR_IN_LOG, reason, addresses: &[], to: None };
        context.deps.log.operated(&event);
        true
    }

    /// Forgets the crashes and panics that a message is suspected of.
    pub(crate) fn clear_crash_record(&self, id: MessageId) {
        self.suspects.settle(id);
        self.panic_counts.invalidate(&id);
    }
}

/// Defers the recipients that are due within `delay`, without any of the code that has just failed.
async fn defer(
    context: &DeliveryContext,
    replica: &Arc<Replica>,
    id: MessageId,
    delay: Duration,
) -> Result<(), RecordError> {
    // The attempt may have recorded a part of its results.
    let Some(message) = replica.get(id) else { return Ok(()) };
    let now = context.deps.clock.now();
    let next_due = now.plus(delay);
    let due = message.members().filter(|member| member.schedule.is_due(next_due));
    let reason = Reason::Local { status: Status::SYSTEM.in_class(4) };
    let outcome =
        message.outcome_for(due, &AddressStatus::Deferred { next_due }, PANIC_TEXT, reason);
    replica.record(&outcome, OPERATE_TIMEOUT).await?;
    log_deferrals(context, &message, &outcome.results, next_due);
    Ok(())
}

fn log_deferrals(
    context: &DeliveryContext,
    message: &QueuedMessage,
    results: &[AddressOutcome],
    next_due: UnixMs,
) {
    let sender = message.envelope.sender.as_str();
    for result in results {
        let event = AddressEvent {
            id: message.id,
            address: &result.address,
            parents: &[],
            sender,
            return_path: sender,
            router: "",
            transport: "",
            host: None,
            cipher: "",
            verified: "",
            text: PANIC_TEXT,
            discarded: false,
        };
        context.deps.log.deferred(&event, next_due);
    }
}
