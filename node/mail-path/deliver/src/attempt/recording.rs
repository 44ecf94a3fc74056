//! Records the results of a round, while it runs and at its end.
//!
//! Results go into the partition's log as an outcome, together with the reports that they cause.
//! All outcomes but the last of an attempt are partial. The last removes the attempt mark. Rounds
//! can overlap, so each holds the lock of the [`Ledger`] while it records.

use std::sync::{Arc, atomic::Ordering};

use metrics::counter;
use ppsw_base::{MutexExt as _, Reason};
use ppsw_spool::queue::{AddressStatus, AttemptOutcome, QueuedMessage};
use ppsw_sys::limits::RECORD_DEADLINE;
use tracing::{error, warn};

use super::{
    Attempt, OpenRound,
    commit::{OutcomeNotRecorded, record},
    outcome::{Ledger, completes, outcome_of},
    plan::{Address, Delivery},
    progress::Progress,
    result::AddressResult,
    round::Round,
    waiting::add_warnings_and_expiries,
};
use crate::{context::AttemptEnd, operations::actions::into_result, traits::Routing};

/// The moment at which an outcome is recorded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Moment {
    DuringRound,
    EndOfRound,
    EndOfAttempt,
}

impl Attempt<'_> {
    /// Records results while other transactions of their round go on. Returns false if that has
    /// failed.
    pub(super) async fn record_early(
        &self,
        round: &Round,
        routing: &dyn Routing,
        results: &[AddressResult],
    ) -> bool {
        let mut ledger = self.ledger.lock().await;
        let recorded = self.record(&mut ledger, routing, results, Moment::DuringRound).await;
        match &recorded {
            Ok(()) => round.free(results.iter().map(|result| &result.address)),
            Err(why) => warn!(id = %self.first.id, "cannot record an early result: {why}"),
        }
        recorded.is_ok()
    }

    /// Records the remaining results of a round whose transactions have all ended. The guard
    /// `_open_round` keeps the round counted in `open_rounds` until this returns.
    pub(super) async fn end_round(
        &self,
        _open_round: OpenRound<'_>,
        round: &Arc<Round>,
        routing: &dyn Routing,
        progress: Progress,
    ) -> AttemptEnd {
        let mut ledger = self.ledger.lock().await;
        let moment = self.close_if_last_round();
        let (mut results, waiting_indexes) = progress.into_results();
        let waiting =
            waiting_indexes.iter().filter_map(|number| round.plan.deliveries.get(*number));
        let attempt_end = self.warn_or_expire_waiting(&mut ledger, routing, waiting, &mut results);
        let recorded = self.record(&mut ledger, routing, &results, moment).await;
        if recorded.is_ok() && attempt_end == AttemptEnd::Waiting {
            // Boxed, so that the future of every attempt does not grow.
            Box::pin(self.name_waiting(&mut ledger, round, &waiting_indexes)).await;
        }
        if recorded.is_err() {
            // A further round would deliver to these addresses again.
            self.is_closing.store(true, Ordering::Relaxed);
            self.running.cancel(self.now());
        }
        self.running.remove_round(round);
        match recorded {
            Ok(()) => attempt_end,
            Err(why) => self.report_unrecorded(&why).await,
        }
    }

    /// Lets the queue show the addresses of these deliveries, which wait for a slot.
    async fn name_waiting(&self, ledger: &mut Ledger, round: &Round, indexes: &[usize]) {
        let waiting = indexes.iter().filter_map(|index| round.plan.deliveries.get(*index));
        let addresses = Vec::from_iter(waiting.flat_map(|delivery| &delivery.addresses));
        if let Some(message) = self.reread() {
            self.name_members(ledger, &message, &addresses).await;
        }
    }

    /// Forbids further rounds if no other is open, and returns whether the attempt ends with this
    /// round.
    fn close_if_last_round(&self) -> Moment {
        if self.open_rounds.load(Ordering::Relaxed) != 1 {
            return Moment::EndOfRound;
        }
        // The last outcome removes the attempt mark, on which a further round would rely.
        self.is_closing.store(true, Ordering::Relaxed);
        Moment::EndOfAttempt
    }

    /// Returns the message with all outcomes of this attempt.
    fn up_to_date_message(&self, ledger: &mut Ledger) -> Arc<QueuedMessage> {
        if std::mem::take(&mut ledger.is_message_stale) {
            // This updates `latest`, unless the message has left the queue.
            self.reread();
        }
        self.latest()
    }

    /// Adds delay warnings and expiries to `results` for the deliveries that still wait for a slot
    /// at their destination, and schedules the next look at the message.
    fn warn_or_expire_waiting<'d>(
        &self,
        ledger: &mut Ledger,
        routing: &dyn Routing,
        waiting: impl Iterator<Item = &'d Delivery>,
        results: &mut Vec<AddressResult>,
    ) -> AttemptEnd {
        let mut waiting = waiting.peekable();
        if waiting.peek().is_none() {
            return AttemptEnd::Done;
        }
        let Some(wait_reason) = self.context.destinations.wait_reason(self.first.id) else {
            // The message no longer waits at any destination, so it can be tried at once.
            self.running.review_by(self.now());
            return AttemptEnd::Done;
        };
        let message = self.up_to_date_message(ledger);
        let attempted = self.context.attempt_context(&message, routing);
        let mut addresses: Vec<(&Delivery, &Address)> = Vec::new();
        for delivery in waiting {
            addresses.extend(delivery.addresses.iter().map(|address| (delivery, address)));
        }
        if ledger.rounds > 1 {
            // Another round may have taken them.
            let busy = self.busy_keys();
            addresses.retain(|(_, address)| {
                !busy.contains(&address.normalised_key()) && attempted.is_due(address)
            });
        }
        let review_delay = add_warnings_and_expiries(&attempted, &addresses, &wait_reason, results);
        self.running.review_by(attempted.now.plus(review_delay));
        AttemptEnd::Waiting
    }

    /// Logs results, and records them with their reports.
    async fn record(
        &self,
        ledger: &mut Ledger,
        routing: &dyn Routing,
        results: &[AddressResult],
        moment: Moment,
    ) -> Result<(), OutcomeNotRecorded> {
        let Self { context, replica, .. } = *self;
        let message = self.up_to_date_message(ledger);
        let attempted = context.attempt_context(&message, routing);
        // Early results that cannot be recorded come again at the end of their round.
        if moment != Moment::DuringRound {
            context.log(&attempted, results);
        }

        let Some(mut outcome) = self.outcome_to_record(ledger, &message, results, moment) else {
            return Ok(());
        };
        let reported = context.add_reports(replica, &attempted, results, &mut outcome).await;
        reported.map_err(|why| OutcomeNotRecorded::Refused(why.to_string()))?;
        let is_complete = completes(&message, &outcome);
        let mut created = outcome.creates.clone();
        // `drop` does not wait for the answer to a former leader, which still follows the queue.
        if !created.is_empty() && replica.is_too_late(&outcome) {
            created.clear();
        }
        record(replica, &*context.deps.forward, outcome).await?;

        if moment == Moment::DuringRound {
            context.log(&attempted, results);
        }
        context.log_created(message.id, &created);
        if is_complete && !ledger.is_complete {
            ledger.is_complete = true;
            let age = self.now().since(message.envelope.received);
            context.deps.log.completed(message.id, age);
        }
        if moment != Moment::EndOfAttempt {
            ledger.note_recorded(results);
        }
        results.iter().for_each(|result| self.schedule_retry(result));
        Ok(())
    }

    /// Builds the outcome, without its reports. Returns `None` if it would change nothing.
    fn outcome_to_record(
        &self,
        ledger: &Ledger,
        message: &QueuedMessage,
        results: &[AddressResult],
        moment: Moment,
    ) -> Option<AttemptOutcome> {
        let mut outcome = outcome_of(message.id, results);
        ledger.conclude(message, &mut outcome);
        // After a handover, the mark belongs to the attempts of the new leader.
        let was_handed_over = self.running.is_parked() && self.replica.leading_term().is_none();
        outcome.partial = moment != Moment::EndOfAttempt || was_handed_over;
        let is_empty =
            results.is_empty() && outcome.finished.is_empty() && outcome.obsolete.is_empty();
        let has_mark_to_remove = !outcome.partial
            && ledger.has_partial_outcome
            && !ledger.is_complete
            && self.replica.may_deliver();
        if is_empty && !has_mark_to_remove {
            return None;
        }
        Some(outcome)
    }

    /// Makes sure that a recorded deferral is followed by a retry, even if its reason has ended
    /// meanwhile.
    fn schedule_retry(&self, result: &AddressResult) {
        let AddressStatus::Deferred { next_due } = result.verdict else { return };
        if let Some(began) = result.began {
            self.running.note_deferral(began, next_due);
        }
        if let Some(revision) = result.grace_revision {
            self.context.grace_revisions.locked().insert(revision);
        } else if let Reason::Suspended { rule } = result.reason {
            self.context.suspending_rules().insert(rule);
        }
    }

    /// Reports an outcome that is not in the log. If no repetition can help, holds the message,
    /// because every further attempt would deliver it again.
    async fn report_unrecorded(&self, why: &OutcomeNotRecorded) -> AttemptEnd {
        let id = self.first.id;
        counter!("ppsw_outcomes_lost_total").increment(1);
        self.context.deps.log.outcome_lost(id, &why.to_string());
        if let OutcomeNotRecorded::Unknown(_) = why {
            warn!(%id, "cannot record the result of a delivery: {why}");
            return AttemptEnd::Done;
        }
        error!(%id, "cannot record the result of a delivery, so the message is held: {why}");
        match into_result(self.replica.hold(id, RECORD_DEADLINE).await) {
            Ok(()) => AttemptEnd::Done,
            Err(why) => {
                error!(%id, "cannot hold the message either: {why}");
                AttemptEnd::Postponed
            }
        }
    }
}
