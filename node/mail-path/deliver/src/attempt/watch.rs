//! Watches a running attempt: stops it when it may not go on, and begins further rounds.
//!
//! The handover of a partition waits for its attempts, but a destination may take minutes to answer
//! the final dot. The attempt is then *parked*: it records a short deferral for the unanswered
//! addresses and keeps renewing it. The partition can move, and its new leader leaves them alone.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use ppsw_base::{MutexExt as _, Reason};
use ppsw_spool::queue::{AddressStatus, AttemptOutcome, Member, MessageState, QueuedMessage};
use ppsw_sys::limits::FENCE_POLL;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{Attempt, commit::record, outcome::outcome_of, plan::Address, result::AddressResult};

/// The shortest time between the starts of two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(800);
/// Each address lengthens [`ROUND_PAUSE`] by this much. A round has to go through all recipients,
/// and a long list must not spend most of its time on that.
const ROUND_PAUSE_PER_ADDRESS: Duration = Duration::from_micros(200);

/// How long an attempt may delay a handover. The partition delivers no other mail meanwhile.
const PARK_AFTER: Duration = Duration::from_secs(10);

/// How long the next leader leaves a parked address alone. The attempt renews the deferral every
/// [`PARK_AFTER`], so it runs out soon if this node is stopped.
const PARKING_DEFERRAL: Duration = Duration::from_secs(30);

const PARKING_TEXT: &str = "the message was sent, and the answer is still to come";

impl Attempt<'_> {
    /// Whether this node has the partition's lease and is not stopping, the user who sent the
    /// message is not locked, and no standing rule applies to it.
    pub(super) fn may_go_on(&self) -> bool {
        // A short gap in the lease is tolerated until a transaction has sent its final dot.
        let has_lease = if self.has_sent_final_dot.load(Ordering::Acquire) {
            self.replica.may_deliver()
        } else {
            self.replica.may_prepare()
        };
        if !has_lease || self.context.is_stopping.load(Ordering::Acquire) {
            return false;
        }
        if self.context.user_lock(&self.first.envelope.origin.authenticated).is_some() {
            return false;
        }
        let is_cancelled = self.cancel_if_standing_rule_applies();
        !is_cancelled
    }

    /// Cancels the current rounds and returns true if a standing rule, which is a lasting order of
    /// an operator, applies to the message.
    fn cancel_if_standing_rule_applies(&self) -> bool {
        let rules = (self.context.deps.active_rules)();
        let mut latest = self.latest.locked();
        // These very rules have already been found not to apply.
        if latest.checked_rules.as_ref().is_some_and(|checked| Arc::ptr_eq(checked, &rules)) {
            return false;
        }
        let rounds = self.running.rounds();
        let deliveries = rounds.iter().flat_map(|round| &round.plan.deliveries);
        let unsent = deliveries.filter(|it| !it.final_dot.was_sent()).flat_map(|it| &it.addresses);
        if rules.about(&latest.message, self.now()).is_some()
            || !self.ordered_addresses(&latest.message, unsent).is_empty()
        {
            // Otherwise each remaining transaction of a long list would repeat this search.
            self.running.cancel(self.now());
            return true;
        }
        latest.checked_rules = Some(rules);
        false
    }

    /// Returns those routed addresses to which a standing rule applies. While some node is too old to
    /// record them, rules see only the members that the queue knows.
    pub(super) fn ordered_addresses<'p>(
        &self,
        message: &QueuedMessage,
        addresses: impl Iterator<Item = &'p Address>,
    ) -> Vec<&'p Address> {
        let rules = (self.context.deps.active_rules)();
        let now = self.now();
        if rules.ordering(now).is_empty() || !self.replica.knows_members() {
            return Vec::new();
        }
        let is_ordered = |address: &&Address| {
            address.recipients.iter().any(|&recipient| {
                let Some(entry) = message.recipients.get(recipient as usize) else { return false };
                let Address { key, schedule, .. } = address;
                let member = Member {
                    recipient,
                    entry,
                    key,
                    state: entry.state,
                    schedule: *schedule,
                    error: "",
                };
                rules.would_apply(message, &member, now)
            })
        };
        addresses.filter(is_ordered).collect()
    }

    /// Polls whether the attempt may go on, because a lease expires without an event. One poll
    /// serves all transactions, of which there can be thousands. Never returns.
    pub(super) async fn watch(&self) {
        let clock = &self.context.deps.clock;
        let mut last_round_at = clock.instant();
        let mut park_at = None;
        loop {
            sleep(FENCE_POLL).await;
            let instant = clock.instant();
            if !self.may_go_on() {
                self.running.cancel(self.now());
            } else if self.is_further_round_due(last_round_at, instant) {
                last_round_at = instant;
                self.review.notify_one();
            }

            // Park once a handover has waited long enough, and then renew the parking regularly.
            if !self.replica.is_quiesced() && !self.running.is_parked() {
                park_at = None;
                continue;
            }
            let deadline = *park_at.get_or_insert(instant + PARK_AFTER);
            if instant >= deadline {
                // Boxed, so that the future of every attempt does not grow.
                Box::pin(self.park()).await;
                park_at = Some(instant + PARK_AFTER);
            }
        }
    }

    /// Whether a further round has been asked for by now, and the pause after the last one is over.
    fn is_further_round_due(&self, last_round_at: Instant, now: Instant) -> bool {
        let Some(review_at) = self.running.review_at() else { return false };
        review_at <= self.now() && now >= last_round_at + self.round_pause()
    }

    fn round_pause(&self) -> Duration {
        let message = self.latest();
        let address_count: usize = message.recipients.iter().map(|it| it.waits.len().max(1)).sum();
        ROUND_PAUSE + ROUND_PAUSE_PER_ADDRESS * u32::try_from(address_count).unwrap_or(u32::MAX)
    }

    /// Returns the cancellation for a further round, if one may begin.
    pub(super) fn begin_further_round(&self) -> Option<CancellationToken> {
        if self.is_closing.load(Ordering::Relaxed) || !self.context.may_deliver(self.replica) {
            return None;
        }
        // Take the token before reading the message. An operator's concurrent hold then either
        // cancels this token or is visible in the message.
        let cancellation = self.running.begin_further_round()?;
        let message = self.reread()?;
        if message.not_before > self.now() {
            self.running.review_by(message.not_before);
            return None;
        }
        if message.state == MessageState::Queued { Some(cancellation) } else { None }
    }

    /// Defers the addresses that may have the message already, so that the next leader does not
    /// send it again. When their answers arrive, the results are forwarded to that leader.
    async fn park(&self) {
        let mut ledger = self.ledger.lock().await;
        let results = self.parking_deferrals();
        if results.is_empty() {
            return;
        }
        let outcome = AttemptOutcome { partial: true, ..outcome_of(self.first.id, &results) };
        ledger.is_message_stale = true;
        if let Err(why) = record(self.replica, &*self.context.deps.forward, outcome).await {
            warn!(id = %self.first.id, "cannot record that an answer is still to come: {why}");
            return;
        }
        self.running.note_parked();
    }

    /// Returns a deferral for each address that has had its final dot, but has no recorded result.
    fn parking_deferrals(&self) -> Vec<AddressResult> {
        let verdict = AddressStatus::Deferred { next_due: self.now().plus(PARKING_DEFERRAL) };
        let mut results = Vec::new();
        for round in self.running.rounds() {
            for address in round.unrecorded_after_final_dot() {
                let text = PARKING_TEXT.to_owned();
                let result = AddressResult::without_host(address.clone(), verdict.clone(), text);
                results.push(AddressResult { reason: Reason::Unanswered, ..result });
            }
        }
        results
    }
}
