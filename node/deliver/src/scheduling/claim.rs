//! The exclusive right on this node to attempt a message, or to end it.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use ppsw_base::{MessageId, MutexExt as _};
use ppsw_client::down::MessageKey;
use ppsw_spool::queue::{Replica, Turn};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::scheduler::{Event, Scheduler};
use crate::{
    attempt::saved_plan::SavedPlan,
    context::{AttemptEnd, DeliveryContext},
};

/// How long a message is left alone after an attempt that has gone wrong.
const BACKOFF: Duration = Duration::from_secs(60);

/// The scheduler, as tasks share it.
pub(crate) struct Claims {
    context: Arc<DeliveryContext>,
    scheduler: Mutex<Scheduler>,
    /// Cancels the attempt of each running message. Changed only while `scheduler` is locked.
    cancellations: Mutex<HashMap<MessageKey, CancellationToken>>,
    /// Wakes the deliverer: a message may be ready, or delivery must stop.
    pub(crate) wakeup: Notify,
}

/// Keeps a message in the state `Running`. Dropping it applies `ended`.
pub(crate) struct Claim {
    claims: Arc<Claims>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) id: MessageId,
    pub(crate) ended: AttemptEnd,
    /// Once this is cancelled, the attempt sends no further final dot.
    pub(crate) cancellation: CancellationToken,
    /// The plan of the last attempt, if that has only waited for a slot.
    pub(crate) saved_plan: Option<Box<SavedPlan>>,
    /// The value of [`DeliveryContext::route_generation`] at the start.
    route_generation: u64,
}

/// Keeps attempts from starting for a message until it is dropped.
pub(crate) struct OperatorLock<'a> {
    claims: &'a Claims,
    key: MessageKey,
}

impl Claims {
    pub(crate) fn new(context: Arc<DeliveryContext>) -> Arc<Self> {
        let scheduler = Mutex::default();
        Arc::new(Self {
            context,
            scheduler,
            cancellations: Mutex::default(),
            wakeup: Notify::new(),
        })
    }

    pub(crate) fn scheduler(&self) -> MutexGuard<'_, Scheduler> {
        self.scheduler.locked()
    }

    /// Claims a message for an operator. Returns `None` if it is running.
    pub(crate) fn claim(self: &Arc<Self>, replica: &Arc<Replica>, id: MessageId) -> Option<Claim> {
        self.start(&mut self.scheduler(), replica, id, Turn::First)
    }

    /// Like [`Self::claim`], but gives way to operators.
    pub(crate) fn claim_for_delivery(
        self: &Arc<Self>,
        replica: &Arc<Replica>,
        id: MessageId,
        turn: Turn,
    ) -> Option<Claim> {
        let mut scheduler = self.scheduler();
        if scheduler.has_command((replica.id(), id)) {
            return None;
        }
        self.start(&mut scheduler, replica, id, turn)
    }

    /// Claims a message while the scheduler is locked. The claim must outlive the lock.
    pub(crate) fn start(
        self: &Arc<Self>,
        scheduler: &mut Scheduler,
        replica: &Arc<Replica>,
        id: MessageId,
        turn: Turn,
    ) -> Option<Claim> {
        let key = (replica.id(), id);
        if !scheduler.start(key, turn) {
            return None;
        }
        let stop = CancellationToken::new();
        self.cancellations.locked().insert(key, stop.clone());
        Some(Claim {
            claims: Arc::clone(self),
            replica: Arc::clone(replica),
            id,
            ended: AttemptEnd::Done,
            cancellation: stop,
            saved_plan: scheduler.take_plan(key),
            route_generation: self.context.route_generation(),
        })
    }

    /// Begins the command of an operator. With `stops_attempt`, a running attempt sends no further final dot.
    pub(crate) fn lock_for_operator(
        &self,
        key: MessageKey,
        stops_attempt: bool,
    ) -> OperatorLock<'_> {
        let mut scheduler = self.scheduler();
        scheduler.begin_command(key);
        if stops_attempt && let Some(stop) = self.cancellations.locked().get(&key) {
            stop.cancel();
        }
        OperatorLock { claims: self, key }
    }

    /// Has all waiting mail routed again. It keeps its place if it still goes the same way.
    pub(crate) fn review_all(&self) {
        let mut scheduler = self.scheduler();
        self.context.advance_route_generation();
        scheduler.review_all(self.context.deps.clock.instant());
        self.wakeup.notify_one();
    }
}

impl Drop for OperatorLock<'_> {
    fn drop(&mut self) {
        self.claims.scheduler().end_command(self.key);
        self.claims.wakeup.notify_one();
    }
}

impl Claim {
    fn give_back(&self) {
        self.replica.give_back(self.id);
        if self.replica.may_deliver() {
            return;
        }
        // The partition may have a new replica by now, which has lent the message again.
        for replica in self.claims.context.deps.queues.partitions() {
            if replica.id() == self.replica.id() {
                replica.give_back(self.id);
            }
        }
    }

    /// Returns what the message has to wait for, if anything. The scheduler must be locked, so that no
    /// slot can become free between this and the start of the wait.
    fn next_event(&self) -> Option<Event> {
        let context = &self.claims.context;
        let wants_slot = matches!(self.ended, AttemptEnd::Waiting(_));
        let is_in_line = context.destinations.end_attempt(self.id, wants_slot);
        let has_current_route = self.route_generation == context.route_generation();
        match self.ended {
            AttemptEnd::Postponed => {
                Some(Event::Backoff { until: context.deps.clock.instant() + BACKOFF })
            }
            AttemptEnd::Waiting(delay) if is_in_line && has_current_route => {
                Some(Event::Slot { review: context.deps.clock.instant() + delay })
            }
            AttemptEnd::Waiting(_) | AttemptEnd::Done => None,
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let key = (self.replica.id(), self.id);
        let mut scheduler = self.claims.scheduler();
        self.claims.cancellations.locked().remove(&key);
        match self.next_event() {
            Some(event) => {
                let turn = self.replica.renew_loan(self.id).unwrap_or(Turn::First);
                scheduler.wait(key, turn, event);
                if let Some(plan) = self.saved_plan.take() {
                    scheduler.save_plan(key, plan);
                }
                drop(scheduler);
            }
            None => {
                scheduler.remove(key);
                drop(scheduler);
                self.give_back();
            }
        }
        self.claims.wakeup.notify_one();
    }
}
