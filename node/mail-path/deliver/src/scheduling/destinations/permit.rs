//! The right to run one transaction, and what its answers teach the queue.
//!
//! The answers adjust the *window* of the destination, which is the number of transactions that it
//! gets at once. Silence or a limit on connections halves it, and ordinary answers widen it. They
//! also go to the throttles, which learn from successes and deferrals what mail to slow down.

use std::{sync::Arc, time::Instant};

use metrics::counter;
use ppsw_base::MutexExt as _;
use ppsw_client::{
    connections::ConnectionCounter,
    envelope::{DeliveryAnswer, RecipientResult},
};
use ppsw_policy::retry::Cause;
use ppsw_spool::queue::Schedule;

use super::{
    DestinationQueues, PermitRequest,
    deferrals::{Deferral, ReplyCodes},
    pools::Slot,
    queue::DestinationQueue,
};
use crate::attempt::plan::Address;

/// A message that has been tried this often is no longer retried early when other mail succeeds.
const EARLY_RETRY_ATTEMPTS_MAX: u32 = 5;

/// The right to run one transaction. Dropping it frees its slot.
pub(crate) struct Permit<'a> {
    queues: &'a DestinationQueues,
    request: PermitRequest<'a>,
    queue: Arc<str>,
    slot: Slot,
    started_at: Instant,
}

/// A deferral that may concern other mail too.
struct DeferredAnswer<'a> {
    deferral: Deferral,
    /// The address got the same codes in its last attempt.
    is_repeated: bool,
    reply: &'a str,
}

/// How the destination has treated a transaction as a whole.
#[derive(Clone, Copy)]
enum Response {
    Silence,
    ConnectionLimit,
    /// No address has a final answer, and a deferral may concern other mail too.
    Deferral,
    Ordinary,
}

impl Response {
    fn adjust_window(self, queue: &mut DestinationQueue) {
        match self {
            Self::Silence => {
                queue.is_answering = false;
                queue.halve_window();
            }
            Self::ConnectionLimit => queue.halve_window(),
            Self::Deferral => {}
            Self::Ordinary => queue.widen_window(),
        }
    }
}

impl<'a> Permit<'a> {
    pub(super) fn new(
        queues: &'a DestinationQueues,
        request: PermitRequest<'a>,
        queue: Arc<str>,
        slot: Slot,
    ) -> Self {
        Self { queues, request, queue, slot, started_at: queues.clock.instant() }
    }

    /// Returns a share in the count of the destination's connections, which a new connection must
    /// hold.
    pub(crate) fn connection_counter(&self) -> Option<ConnectionCounter> {
        Some(self.queues.allocator.locked().queues.get(&self.queue)?.connections.clone())
    }

    /// Marks a deferral as throttled if its reply has no known meaning, but the queue has learned
    /// that these codes indicate a rate limit.
    fn mark_known_rate_limits(&self, answers: &mut [DeliveryAnswer]) {
        for sent in answers {
            let RecipientResult::Deferred { why, cause, .. } = &mut sent.answer else { continue };
            let Cause::Reply { to, code, full: false } = *cause else { continue };
            let Some(codes) = ReplyCodes::from_reason(why.reason()) else { continue };
            // Greylisting may have the same codes.
            let is_unknown = why.reply.as_ref().is_some_and(|reply| !reply.meaning().is_known);
            let allocator = self.queues.allocator.locked();
            let now = self.queues.clock.instant();
            if is_unknown
                && let Some(queue) = allocator.queues.get(&self.queue)
                && queue.throttles.is_rate_limit(codes, now)
            {
                *cause = Cause::Throttled { to: Some(to), code, is_of_rate: true };
            }
        }
    }

    /// Tells the queue how the destination has answered for each address.
    pub(crate) fn report_answers(&self, answers: &mut [DeliveryAnswer]) {
        self.mark_known_rate_limits(answers);
        let request = &self.request;
        let answers = &*answers;
        // The first address with a final answer, and the first deferral, speak for the transaction.
        let first_finished = first_finished(&request.delivery.addresses, answers);
        let deferred = self.first_deferral(answers);

        let response = if answers.iter().all(DeliveryAnswer::is_unanswered) {
            Response::Silence
        } else if let Some(DeferredAnswer { deferral, .. }) = &deferred
            && deferral.is_connection_refusal
            && deferral.is_limit
        {
            Response::ConnectionLimit
        } else if deferred.is_some() && first_finished.is_none() {
            Response::Deferral
        } else {
            Response::Ordinary
        };
        let is_throttled = answers.iter().any(DeliveryAnswer::is_throttled);
        if is_throttled {
            counter!("ppsw_delivery_throttled_total").increment(1);
        }

        self.queues.with_allocator(|allocator, now| {
            let Some(queue) = allocator.queues.get_mut(&self.queue) else { return };
            response.adjust_window(queue);
            if let Some(address) = first_finished {
                let mail = request.pattern(std::slice::from_ref(address));
                let message = (request.partition, request.message.id);
                queue.limiter.note_delivery(now);
                queue.throttles.note_success(
                    (&mail, message),
                    (self.started_at, now),
                    &mut allocator.early_retries,
                );
            }
            if let Some(deferred) = deferred {
                self.note_deferral(queue, deferred);
            }
        });
    }

    fn note_deferral(&self, queue: &mut DestinationQueue, deferred: DeferredAnswer<'_>) {
        let DeferredAnswer { deferral, is_repeated, reply } = deferred;
        let open_connections = u32::try_from(queue.connections.count()).unwrap_or(0);
        if let Some(mail) = queue.throttles.note_deferral(
            deferral,
            is_repeated,
            reply,
            (&queue.limiter, open_connections),
        ) {
            let destination = mail.describe(&self.queue);
            tracing::info!(
                destination,
                reply,
                "slowing down, because the destination throttles us"
            );
        }
    }

    /// Returns the first deferral that may concern other mail. It lists all addresses that got the
    /// same codes, so that they can be retried together.
    fn first_deferral<'s>(&self, answers: &'s [DeliveryAnswer]) -> Option<DeferredAnswer<'s>> {
        let addresses = &self.request.delivery.addresses;
        let mut answered = addresses.iter().zip(answers);
        let mut first = answered.find_map(|(address, sent)| self.deferral_of(address, sent))?;
        for (address, sent) in addresses.iter().zip(answers) {
            if let Some(why) = sent.answer.diagnostic()
                && ReplyCodes::from_reason(why.reason()) == Some(first.deferral.codes)
            {
                first.deferral.addresses.extend(address.in_queue());
            }
        }
        Some(first)
    }

    /// Returns `None` unless a host has deferred the address in a way that may concern other mail.
    fn deferral_of<'s>(
        &self,
        address: &'a Address,
        sent: &'s DeliveryAnswer,
    ) -> Option<DeferredAnswer<'s>> {
        let RecipientResult::Deferred { why, cause, .. } = &sent.answer else { return None };
        if !matches!(cause, Cause::Reply { .. } | Cause::Throttled { .. }) {
            return None;
        }
        let request = &self.request;
        let host = sent.host.as_ref()?;
        let reply = why.reply.as_ref()?;
        let mail = request.pattern(std::slice::from_ref(address));
        let message = (request.partition, request.message.id);
        let mut deferral = Deferral::new(&mail, message, reply, self.queues.clock.instant())?;
        if !request.limits.speaks_for_queue(&request.delivery.destination, &host.name) {
            deferral.confine_to_domain(&mail);
        }
        let Schedule { attempts, reason: previous_reason, .. } = address.schedule;
        deferral.awaits_retry =
            attempts < EARLY_RETRY_ATTEMPTS_MAX && !matches!(cause, Cause::Throttled { .. });
        let is_repeated = ReplyCodes::from_reason(previous_reason) == Some(deferral.codes);
        Some(DeferredAnswer { deferral, is_repeated, reply: &why.text })
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.queues
            .with_allocator(|allocator, now| allocator.release_slot(&self.queue, self.slot, now));
    }
}

/// Returns the first address that was delivered or has failed.
fn first_finished<'a>(addresses: &'a [Address], answers: &[DeliveryAnswer]) -> Option<&'a Address> {
    for (address, sent) in addresses.iter().zip(answers) {
        if matches!(sent.answer, RecipientResult::Delivered(_) | RecipientResult::Failed(_)) {
            return Some(address);
        }
    }
    None
}
