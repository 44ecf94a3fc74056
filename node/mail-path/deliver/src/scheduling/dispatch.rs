//! Borrows due messages from the spool, and starts an attempt for each one that the scheduler
//! allows.
//!
//! The dispatcher works in *rounds*. Each takes a [`Claim`] on every message that may start, writes
//! them all to the crash journal, and then spawns their attempts. A [`Turn`] says whether a message
//! is tried for the first time or again, and the scheduler says how much *room* each kind has.
//!
//! The spool does not offer a borrowed message again until it is given back or the leader changes.
//! The message stays in the replicated queue all the while.
//!
//! A suspect waits for a trial, which shows whether it caused a crash. If so, it is a *poison
//! message*, and is held.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use ppsw_base::{MessageId, PartitionId};
use ppsw_client::{down::MessageKey, session::quit_all};
use ppsw_spool::queue::{MessageState, QueueChange, Replica, Turn};
use tokio::{sync::watch, time::sleep};
use tokio_util::task::TaskTracker;

use super::{
    claim::{Claim, Claims},
    scheduler::{Event, Scheduler, State, TIMER_INTERVAL},
};
use crate::{
    attempt::containment::Containment,
    context::{AttemptEnd, DeliveryContext},
    suspects::{Suspects, Work},
};

/// Messages that are borrowed from a partition at once: the queue's lock is held meanwhile.
const BORROW_MAX: usize = 500;

/// Batches that a round borrows from a partition while none of their messages can start.
const BATCHES_MAX: usize = 20;

/// Shortest pause between two rounds. Each writes the crash journal, and messages may arrive every
/// millisecond, so one round serves several wake-ups.
const ROUND_PAUSE: Duration = Duration::from_millis(2);

/// Longest pause between two rounds while suspects wait, because a trial ends without an event.
const SUSPECTS_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Dispatcher {
    pub(crate) context: Arc<DeliveryContext>,
    pub(crate) containment: Containment,
    pub(crate) claims: Arc<Claims>,
    attempts: TaskTracker,
}

/// An attempt that may begin as soon as the crash journal has it.
struct PendingAttempt {
    claim: Claim,
    /// Its entry in the crash journal.
    journal_entry: Work,
}

/// The receivers of queue changes, by partition.
type Watchers = BTreeMap<PartitionId, watch::Receiver<QueueChange>>;

impl Dispatcher {
    pub(crate) fn new(context: DeliveryContext, suspects: Suspects) -> Arc<Self> {
        let context = Arc::new(context);
        Arc::new(Self {
            claims: Claims::new(Arc::clone(&context)),
            context,
            containment: Containment::new(suspects),
            attempts: TaskTracker::new(),
        })
    }

    /// Starts attempts until the node stops, and then waits until all of them are recorded.
    pub(crate) async fn run(self: &Arc<Self>) {
        let mut watchers = Watchers::new();
        while !self.context.is_stopping.load(Ordering::Acquire) {
            let replicas = self.context.deps.queues.partitions();
            watchers.retain(|id, _| replica_of_partition(&replicas, *id).is_some());
            for replica in &replicas {
                // Mark the changes as seen before the queue is read, so that no change is missed.
                watchers.entry(replica.id()).or_insert_with(|| replica.watch()).mark_unchanged();
            }
            let pending = self.claim_startable_messages(&replicas);
            self.journal_and_spawn(pending).await;
            self.wait_for_work(&replicas, &mut watchers).await;
            sleep(ROUND_PAUSE).await;
            self.close_idle_connections();
        }
        self.attempts.close();
        self.attempts.wait().await;
        quit_all(self.context.transmitter.take_idle_sessions()).await;
    }

    /// Claims all messages that may start now. Those that were not tried yet come first.
    fn claim_startable_messages(
        self: &Arc<Self>,
        replicas: &[Arc<Replica>],
    ) -> Vec<PendingAttempt> {
        let clock = &*self.context.deps.clock;
        let mut led_replicas = replicas.to_vec();
        led_replicas.retain(|replica| self.context.may_deliver(replica));
        // After an unplanned change of leader, any message that was due may have crashed the former
        // leader. Containment must hear of these messages before one of them starts here.
        for replica in &led_replicas {
            self.containment.suspects.inherit(replica.take_inherited(), clock);
        }
        self.hold_poison_messages(&led_replicas);
        let turns = self.turns_allowed_by_load();

        let mut round =
            Round { dispatcher: self, replicas, led_replicas: &led_replicas, pending: Vec::new() };
        let mut scheduler = self.claims.scheduler();
        // A borrowed message may have been rescheduled or removed in the spool. If it is waiting
        // for a slot, it is looked at again soon, rather than when its turn comes.
        for replica in &led_replicas {
            for id in replica.take_changed_loans() {
                scheduler.review((replica.id(), id), clock.instant());
            }
        }
        scheduler.run_timers(clock.instant());
        round.start_all(&mut scheduler, &turns);
        round.pending
    }

    /// Holds the messages that have caused crashes, whether they are due or not.
    fn hold_poison_messages(self: &Arc<Self>, led_replicas: &[Arc<Replica>]) {
        for id in self.containment.suspects.convicted() {
            let Some(mut claim) = self.claim_poison_message(led_replicas, id) else { continue };
            let dispatcher = Arc::clone(self);
            self.attempts.spawn(async move {
                let Self { containment, context, .. } = &*dispatcher;
                if !containment.hold_poison_message(context, &claim.replica, id).await {
                    claim.ended = AttemptEnd::Postponed;
                }
                drop(claim);
            });
        }
    }

    /// Claims a poison message, unless it is not in these partitions or is waiting out a backoff.
    fn claim_poison_message(&self, led_replicas: &[Arc<Replica>], id: MessageId) -> Option<Claim> {
        let replica = led_replicas.iter().find(|replica| replica.get(id).is_some())?;
        let state = self.claims.scheduler().state((replica.id(), id));
        if matches!(state, Some(State::Waiting(Event::Backoff { .. }))) {
            return None;
        }
        self.claims.claim_for_delivery(replica, id, Turn::First)
    }

    /// Returns the turns that may start at the current load of the machine (`queue_only_load`,
    /// `deliver_queue_load_max`).
    fn turns_allowed_by_load(&self) -> Vec<Turn> {
        let routing = self.context.deps.router.current();
        let options = routing.options();
        let mut turns = Vec::new();
        if self.is_load_within(options.queue_only_load) {
            turns.push(Turn::First);
        }
        if self.is_load_within(options.deliver_queue_load_max) {
            turns.push(Turn::Again);
        }
        turns
    }

    fn is_load_within(&self, limit: Option<u32>) -> bool {
        let Some(limit) = limit else { return true };
        let deps = &self.context.deps;
        // An unknown load is below every limit.
        deps.load.hundredths(deps.clock.instant()).is_none_or(|load| load <= limit)
    }

    /// Starts the messages for which a destination keeps a slot. They need not wait for room, nor
    /// for the next round.
    pub(crate) async fn start_with_slots(
        self: &Arc<Self>,
        led_replicas: &[Arc<Replica>],
        keys: Vec<MessageKey>,
    ) {
        if keys.is_empty() || self.context.is_stopping.load(Ordering::Acquire) {
            return;
        }
        let turns = self.turns_allowed_by_load();
        let mut pending = Vec::new();
        for key in keys {
            if let Some(running) = self.claims.running(key) {
                // The attempt no longer waits for this slot, but its other work may take long. Ask
                // it to look at its waiting addresses now.
                running.review_by(self.context.deps.clock.now());
            }
            self.claims.scheduler().slot_is_free(key);
            match self.claim_with_slot(led_replicas, key, &turns) {
                Some(attempt) => pending.push(attempt),
                None => self.claims.wakeup.notify_one(),
            }
        }
        self.journal_and_spawn(pending).await;
    }

    /// Claims a message for which a slot is reserved. Frees the slot if the message is gone.
    ///
    /// Also returns `None` if the load is too high, an attempt or an operator has the message, or
    /// it must wait for a trial. The message is then left to a later round.
    fn claim_with_slot(
        &self,
        led_replicas: &[Arc<Replica>],
        (partition, id): MessageKey,
        turns: &[Turn],
    ) -> Option<PendingAttempt> {
        let replica = replica_of_partition(led_replicas, partition);
        let Some(message) = replica.and_then(|replica| replica.get(id)) else {
            self.context.destinations.end_attempt(id, false);
            return None;
        };
        let was_tried = message.recipients.iter().any(|recipient| recipient.attempts > 0);
        let turn = if was_tried { Turn::Again } else { Turn::First };
        if !turns.contains(&turn) {
            return None;
        }
        let claim = self.claims.claim_for_delivery(replica?, id, turn)?;
        let journal_entry =
            self.containment.suspects.begin(id, self.context.deps.clock.instant())?;
        Some(PendingAttempt { claim, journal_entry })
    }

    /// Writes the crash journal, and then spawns the attempts whose messages are still due.
    async fn journal_and_spawn(self: &Arc<Self>, pending: Vec<PendingAttempt>) {
        if pending.is_empty() {
            return;
        }
        self.containment.suspects.write_journal().await;
        for PendingAttempt { mut claim, journal_entry } in pending {
            // Only now can no other attempt or command change the message.
            let Some(message) = claim.replica.get(claim.id) else { continue };
            let now = self.context.deps.clock.now();
            // The outcome of a former leader may have deferred it since it was borrowed.
            let is_due = message.recipients.iter().any(|it| it.is_due(now));
            if message.state != MessageState::Queued || message.not_before > now || !is_due {
                continue;
            }
            let dispatcher = Arc::clone(self);
            // The future has several KiB, and spawning it without a box would copy it many times.
            self.attempts.spawn(Box::pin(async move {
                let Self { containment, context, .. } = &*dispatcher;
                let Claim { replica, running, ended, .. } = &mut claim;
                *ended =
                    containment.attempt(context, replica, &message, journal_entry, running).await;
                // The claim ends when the outcome is recorded, not before.
                drop(claim);
            }));
        }
    }

    fn close_idle_connections(&self) {
        let expired = self.context.transmitter.take_expired_sessions();
        if !expired.is_empty() {
            self.attempts.spawn(quit_all(expired));
        }
    }

    /// Returns the time until the next round, if no event comes first.
    fn longest_pause(&self, replicas: &[Arc<Replica>]) -> Duration {
        let has_suspects = self.claims.scheduler().has_suspects();
        let mut pause = if has_suspects { SUSPECTS_INTERVAL } else { TIMER_INTERVAL };
        let now = self.context.deps.clock.now();
        for replica in replicas {
            // A message that is already due waits for room, and the end of an attempt wakes us.
            if replica.may_deliver()
                && let Some(due) = replica.next_due()
                && due > now
            {
                pause = pause.min(due.since(now));
            }
        }
        pause
    }

    /// Waits until there may be something to start.
    async fn wait_for_work(&self, replicas: &[Arc<Replica>], watchers: &mut Watchers) {
        let pause = self.longest_pause(replicas);
        tokio::select! {
            () = self.claims.wakeup.notified() => {}
            () = any_change(watchers) => {}
            () = sleep(pause) => {}
        }
    }
}

/// The attempts that one round has claimed so far.
struct Round<'a> {
    dispatcher: &'a Dispatcher,
    replicas: &'a [Arc<Replica>],
    /// The replicas whose mail this node may deliver.
    led_replicas: &'a [Arc<Replica>],
    pending: Vec<PendingAttempt>,
}

impl Round<'_> {
    /// Fills the room of the allowed `turns`. Messages that are borrowed already precede new ones.
    fn start_all(&mut self, scheduler: &mut Scheduler, turns: &[Turn]) {
        // Suspects come first, or a busy node would never have room for them.
        self.start_suspects(scheduler, turns);
        for &turn in turns {
            self.start_ready(scheduler, turn);
            for replica in self.led_replicas {
                self.borrow_and_start(scheduler, replica, turn);
            }
        }
    }

    /// Starts the suspects that have room in one of the allowed `turns`. The others wait again.
    fn start_suspects(&mut self, scheduler: &mut Scheduler, turns: &[Turn]) {
        for (key, turn) in scheduler.take_suspects() {
            if turns.contains(&turn) && scheduler.room(turn) > 0 {
                self.start(scheduler, key, turn);
            } else {
                scheduler.wait(key, turn, Event::Trial);
            }
        }
    }

    /// Borrows as many due messages as may start, and starts them.
    fn borrow_and_start(&mut self, scheduler: &mut Scheduler, replica: &Replica, turn: Turn) {
        let room = scheduler.room(turn);
        if room == 0 || !scheduler.has_capacity() {
            return;
        }
        let now = self.dispatcher.context.deps.clock.now();
        let mut limit = room.min(BORROW_MAX);
        for _ in 0..BATCHES_MAX {
            let due = replica.lend(now, turn, limit);
            for id in &due {
                scheduler.add((replica.id(), *id), turn);
            }
            self.start_ready(scheduler, turn);
            if due.len() < limit {
                return;
            }
            let has_started_any = scheduler.room(turn) < room;
            if has_started_any {
                break;
            }
            // A full batch has started nothing. This happens after a change of leader, when the
            // spool lends again all the messages that already wait in the scheduler. Fresh mail
            // comes behind those, so get past them in batches of the largest size.
            limit = BORROW_MAX;
        }
        // More messages may be due, so ask for another round.
        self.dispatcher.claims.wakeup.notify_one();
    }

    fn start_ready(&mut self, scheduler: &mut Scheduler, turn: Turn) {
        while scheduler.room(turn) > 0
            && let Some(key) = scheduler.next_ready(turn)
        {
            // Suspects take no room while they wait, so that other mail goes past them.
            if self.dispatcher.containment.suspects.is_suspect(key.1) {
                scheduler.wait(key, turn, Event::Trial);
            } else {
                self.start(scheduler, key, turn);
            }
        }
    }

    /// Starts a ready message, unless it must wait for a trial. If this node may no longer deliver
    /// it, gives it back to the spool.
    fn start(&mut self, scheduler: &mut Scheduler, key: MessageKey, turn: Turn) {
        let Dispatcher { context, containment, claims, .. } = self.dispatcher;
        let (partition, id) = key;
        let Some(replica) = replica_of_partition(self.led_replicas, partition) else {
            scheduler.remove(key);
            if let Some(replica) = replica_of_partition(self.replicas, partition) {
                replica.give_back(id);
            }
            return;
        };
        let Some(journal_entry) = containment.suspects.begin(id, context.deps.clock.instant())
        else {
            scheduler.wait(key, turn, Event::Trial);
            return;
        };
        if let Some(claim) = claims.start(scheduler, replica, id, turn) {
            self.pending.push(PendingAttempt { claim, journal_entry });
        }
    }
}

fn replica_of_partition(
    replicas: &[Arc<Replica>],
    partition: PartitionId,
) -> Option<&Arc<Replica>> {
    replicas.iter().find(|replica| replica.id() == partition)
}

async fn any_change(watchers: &mut Watchers) {
    // `select_all` panics if it is given no futures.
    if watchers.is_empty() {
        std::future::pending::<()>().await;
    }
    let changes = watchers.values_mut().map(|watcher| Box::pin(next_change(watcher)));
    futures::future::select_all(changes).await;
}

/// Waits for a queue change. A queue that is gone never changes.
async fn next_change(watcher: &mut watch::Receiver<QueueChange>) {
    if watcher.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}
