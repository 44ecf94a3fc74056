//! The exclusive right on this node to attempt a message, or to end it.
//!
//! The spool *lends* due messages to the scheduler. An attempt or an operator's command takes a
//! [`Claim`] before it works on one. When the claim is dropped, the message either stays in the
//! scheduler, to wait for a slot or the end of a backoff, or is given back to the spool.
//! An [`OperatorLock`] keeps new attempts away while a command waits for its claim.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use ppsw_base::{MessageId, MutexExt as _, PartitionId};
use ppsw_client::down::MessageKey;
use ppsw_spool::queue::{Replica, Turn};
use tokio::sync::Notify;

use super::scheduler::{Event, Scheduler};
use crate::{
    attempt::{running::Running, waiting::REVIEW},
    context::{AttemptEnd, DeliveryContext},
};

/// How long a message is left alone after an attempt that has gone wrong.
const BACKOFF: Duration = Duration::from_secs(60);

/// The scheduler, as tasks share it.
pub(crate) struct Claims {
    context: Arc<DeliveryContext>,
    scheduler: Mutex<Scheduler>,
    /// The running messages. Changed only while `scheduler` is locked.
    running: Mutex<HashMap<MessageKey, Arc<Running>>>,
    /// Wakes the deliverer: a message may be ready, or delivery must stop.
    pub(crate) wakeup: Notify,
}

/// Keeps a message in the state `Running`. When it is dropped, `ended` decides whether the message
/// waits in the scheduler or returns to the spool.
pub(crate) struct Claim {
    claims: Arc<Claims>,
    pub(crate) replica: Arc<Replica>,
    pub(crate) id: MessageId,
    pub(crate) ended: AttemptEnd,
    pub(crate) running: Arc<Running>,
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
        Arc::new(Self { context, scheduler, running: Mutex::default(), wakeup: Notify::new() })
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

    /// Claims a message while the scheduler is locked. Dropping the claim takes that lock, so the
    /// caller must release it first.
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
        let running = Arc::new(Running::default());
        self.running.locked().insert(key, Arc::clone(&running));
        Some(Claim {
            claims: Arc::clone(self),
            replica: Arc::clone(replica),
            id,
            ended: AttemptEnd::Done,
            running,
            route_generation: self.context.route_generation(),
        })
    }

    /// Begins the command of an operator. With `stops_attempt`, a running attempt sends no further
    /// final dot.
    pub(crate) fn lock_for_operator(
        &self,
        key: MessageKey,
        stops_attempt: bool,
    ) -> OperatorLock<'_> {
        let mut scheduler = self.scheduler();
        scheduler.begin_command(key);
        if let Some(running) = self.running(key) {
            running.set_has_command(true);
            if stops_attempt {
                running.cancel(self.context.deps.clock.now());
            }
        }
        OperatorLock { claims: self, key }
    }

    pub(crate) fn running(&self, key: MessageKey) -> Option<Arc<Running>> {
        self.running.locked().get(&key).cloned()
    }

    pub(crate) fn all_running(&self) -> Vec<(MessageKey, Arc<Running>)> {
        self.running.locked().iter().map(|(key, running)| (*key, Arc::clone(running))).collect()
    }

    /// Returns the number of attempts that another leader of a partition might repeat. Parked
    /// attempts do not count, because they have deferred the addresses that may have the message
    /// already.
    pub(crate) fn unparked_in(&self, partition: PartitionId) -> usize {
        let running = self.running.locked();
        running.iter().filter(|(key, running)| key.0 == partition && !running.is_parked()).count()
    }

    /// Notes that addresses of a message may have been made due. The spool reports this itself only
    /// if no other address was due before.
    pub(crate) fn note_wake(&self, key: MessageKey) {
        let clock = &self.context.deps.clock;
        let mut scheduler = self.scheduler();
        match self.running(key) {
            Some(running) => running.note_wake(clock.now()),
            None => scheduler.review(key, clock.instant()),
        }
    }

    /// Has all waiting mail routed again. It keeps its place if it still goes the same way.
    pub(crate) fn review_all(&self) {
        let mut scheduler = self.scheduler();
        self.context.advance_route_generation();
        scheduler.review_all();
        self.wakeup.notify_one();
    }
}

impl Drop for OperatorLock<'_> {
    fn drop(&mut self) {
        let mut scheduler = self.claims.scheduler();
        scheduler.end_command(self.key);
        if let Some(running) = self.claims.running(self.key) {
            running.set_has_command(scheduler.has_command(self.key));
        }
        drop(scheduler);
        self.claims.note_wake(self.key);
        self.claims.wakeup.notify_one();
    }
}

impl Claim {
    /// Ends the loan of the message, so that the spool lends it again when it is due.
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

    /// Returns what the message has to wait for, if anything. The scheduler must be locked, so that
    /// no slot can become free between this and the start of the wait.
    fn end_attempt_and_choose_wait(&self) -> Option<Event> {
        let context = &self.claims.context;
        let wants_slot = self.ended == AttemptEnd::Waiting;
        let is_queued_for_slot = context.destinations.end_attempt(self.id, wants_slot);
        let has_current_route = self.route_generation == context.route_generation();
        match self.ended {
            AttemptEnd::Postponed => {
                Some(Event::Backoff { until: context.deps.clock.instant() + BACKOFF })
            }
            AttemptEnd::Waiting if is_queued_for_slot && has_current_route => {
                let now = context.deps.clock.now();
                let delay = self.running.review_at().map_or(REVIEW, |at| at.since(now).min(REVIEW));
                Some(Event::Slot { review: context.deps.clock.instant() + delay })
            }
            AttemptEnd::Waiting | AttemptEnd::Done => None,
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let key = (self.replica.id(), self.id);
        let mut scheduler = self.claims.scheduler();
        self.claims.running.locked().remove(&key);
        match self.end_attempt_and_choose_wait() {
            Some(event) => {
                let turn = self.replica.renew_loan(self.id).unwrap_or(Turn::First);
                scheduler.wait(key, turn, event);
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
