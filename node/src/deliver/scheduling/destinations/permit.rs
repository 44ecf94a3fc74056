//! The right to run one transaction, and what its answers teach the queue.

use std::{sync::Arc, time::Instant};

use metrics::counter;
use ppsw_base::MutexExt as _;
use ppsw_policy::retry::Cause;

use super::{
    DestinationQueues, Request,
    evidence::{Signature, Witness},
    pools::Slot,
    queue::Queue,
};
use crate::{
    client::{
        connections::Connections,
        envelope::{RecipientResult, Sent},
    },
    deliver::attempt::plan::Address,
};

/// A message that has been tried this often is no longer woken when other mail succeeds.
const WOKEN_ATTEMPTS_MAX: u32 = 5;

/// Dropping it frees its slot.
pub(crate) struct Permit<'a> {
    queues: &'a DestinationQueues,
    request: Request<'a>,
    queue: Arc<str>,
    slot: Slot,
    begun: Instant,
}

impl<'a> Permit<'a> {
    pub(super) fn new(
        queues: &'a DestinationQueues,
        request: Request<'a>,
        queue: Arc<str>,
        slot: Slot,
    ) -> Self {
        Self { queues, request, queue, slot, begun: queues.clock.instant() }
    }

    /// Returns a share in the count of the destination's connections, which a new connection must hold.
    pub(crate) fn connections(&self) -> Option<Connections> {
        Some(self.queues.board.locked().queues.get(&self.queue)?.connections.clone())
    }

    /// Treats the replies that have turned out to be about the rate like those that say so.
    fn apply_learned(&self, sent: &mut [Sent]) {
        for sent in sent {
            let RecipientResult::Deferred { why, cause, .. } = &mut sent.answer else { continue };
            let Cause::Reply { to, code, full: false } = *cause else { continue };
            let Some(signature) = Signature::of(why.reason()) else { continue };
            // Greylisting may have the same codes.
            let is_open = why.reply.as_ref().is_some_and(|reply| !reply.meaning().is_known);
            let board = self.queues.board.locked();
            let now = self.queues.clock.instant();
            if is_open
                && board
                    .queues
                    .get(&self.queue)
                    .is_some_and(|it| it.troubles.is_of_rate(signature, now))
            {
                *cause = Cause::Throttled { to: Some(to), code, is_of_rate: true };
            }
        }
    }

    /// Tells the queue how the destination has answered for each address.
    pub(crate) fn teach(&self, sent: &mut [Sent]) {
        self.apply_learned(sent);
        let request = &self.request;
        let sent = &*sent;
        let answers = || request.delivery.addresses.iter().zip(sent);
        let judged = answers().find(|(_, sent)| {
            matches!(sent.answer, RecipientResult::Delivered(_) | RecipientResult::Failed(_))
        });
        let refused = answers().find_map(|(address, sent)| self.witness(address, sent));
        let is_silent = sent.iter().all(Sent::is_unanswered);
        let is_throttled = sent.iter().any(Sent::is_throttled);
        if is_throttled {
            counter!("ppsw_delivery_throttled_total").increment(1);
        }
        self.queues.change(|board, now| {
            let Some(queue) = board.queues.get_mut(&self.queue) else { return };
            if is_silent {
                queue.is_answering = false;
                queue.halve_window();
            } else if refused.as_ref().is_some_and(|(it, ..)| it.is_of_connection && it.is_limit) {
                queue.halve_window();
            } else if refused.is_none() || judged.is_some() {
                queue.answered();
            }
            if let Some((address, _)) = judged {
                let mail = request.pattern(std::slice::from_ref(address));
                let message = (request.partition, request.message.id);
                queue.pace.delivered(now);
                queue.troubles.success((&mail, message), (self.begun, now), &mut board.woken);
            }
            if let Some((witness, is_repeated, reply)) = refused {
                self.refused(queue, witness, is_repeated, reply);
            }
        });
    }

    fn refused(&self, queue: &mut Queue, witness: Witness, is_repeated: bool, reply: &str) {
        let open = u32::try_from(queue.connections.count()).unwrap_or(0);
        if let Some(mail) = queue.troubles.refusal(witness, is_repeated, reply, (&queue.pace, open))
        {
            let destination = mail.describe(&self.queue);
            tracing::info!(
                destination,
                reply,
                "slowing down, because the destination throttles us"
            );
        }
    }

    /// Returns a refusal that may concern other mail, whether the address has had it before, and its text.
    fn witness<'s>(
        &self,
        address: &'a Address,
        sent: &'s Sent,
    ) -> Option<(Witness, bool, &'s str)> {
        let RecipientResult::Deferred { why, cause, .. } = &sent.answer else { return None };
        if !matches!(cause, Cause::Reply { .. } | Cause::Throttled { .. }) {
            return None;
        }
        let request = &self.request;
        let host = sent.host.as_ref()?;
        let reply = why.reply.as_ref()?;
        let mail = request.pattern(std::slice::from_ref(address));
        let message = (request.partition, request.message.id);
        let mut witness = Witness::new(&mail, message, reply, self.queues.clock.instant())?;
        if !request.limits.speaks_for_queue(&request.delivery.destination, &host.name) {
            witness.confine(&mail);
        }
        let (attempts, last) = request.history(address);
        witness.sleeps = attempts < WOKEN_ATTEMPTS_MAX && !matches!(cause, Cause::Throttled { .. });
        let is_repeated = Signature::of(last) == Some(witness.signature);
        Some((witness, is_repeated, &why.text))
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.queues.change(|board, now| board.finish(&self.queue, self.slot, now));
    }
}
