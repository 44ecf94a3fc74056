//! Takes due messages from the queue, and limits how many are in flight.

use std::{
    cell::RefCell,
    collections::{BTreeMap, HashMap, hash_map::Entry},
    pin::Pin,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};
use ppsw_base::{MessageId, MutexExt as _, PartitionId};
use ppsw_spool::queue::{MessageState, QueueChange, Replica, Scan, Turn};
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    calls,
    contained::Containment,
    context::{DeliveryContext, DeliveryDeps, Ended, LoggedDeliveries},
    destinations::DestinationQueues,
    grace::Outages,
    scans::{SCAN_INTERVAL, Scans},
    standing,
    transmit::Transmitter,
};
use crate::{
    client::{down::Waiter, session::quit_all},
    sys::{
        contain::{Suspects, Work},
        limits::MESSAGES_TAKEN_MAX,
    },
};

/// Messages in flight that were tried before. New mail always has the other half, even if no
/// destination answers.
pub(crate) const RETRIES_TAKEN_MAX: usize = MESSAGES_TAKEN_MAX / 2;

/// How long a message is left alone after an attempt that has gone wrong.
const POSTPONED_DELAY: Duration = Duration::from_secs(60);

/// Postponed messages that are taken again in a second, so that fresh mail is not delayed when all
/// must be routed again.
const REVIEWS_MAX: usize = 1_000;

/// Postponed messages to remember, 50 bytes each. At this number no message is taken until some of
/// the delays are over.
const POSTPONED_MAX: usize = 1_000_000;

/// Messages requested from a partition at once: the queue's lock is held meanwhile.
const DUE_BATCH: usize = 500;

/// Longest pause between two scans while suspects wait, because a turn ends without an event.
const SUSPECTS_INTERVAL: Duration = Duration::from_millis(50);

/// Delivers the messages of the partitions that this node leads. Clones share it.
#[derive(Clone)]
pub struct Deliverer {
    pub(super) shared: Arc<Shared>,
}

pub(super) struct Shared {
    context: DeliveryContext,
    containment: Containment,
    taken: Mutex<Taken>,
    /// Wakes the scheduler: an attempt has ended, or delivery must stop.
    changed: Notify,
    attempts: TaskTracker,
    /// True when nothing runs any more.
    ended: watch::Sender<bool>,
}

/// A message whose attempt may start as soon as the journal has it.
struct Ready {
    replica: Arc<Replica>,
    token: Token,
    work: Work,
}

/// Messages that must not be taken now.
#[derive(Default)]
struct Taken {
    /// Each with what stops its attempt.
    in_flight: BTreeMap<PartitionId, HashMap<MessageId, CancellationToken>>,
    /// Messages that operators are changing, with the number of commands.
    operated: HashMap<MessageId, usize>,
    count: usize,
    /// How many of these messages were tried before.
    retries: usize,
    postponed: HashMap<MessageId, Instant>,
    /// When `postponed` was last searched for delays that are over.
    swept: Option<Instant>,
}

impl Deliverer {
    /// Starts to deliver; [`Self::finish`] ends it.
    #[must_use]
    pub fn start(parts: DeliveryDeps, suspects: Suspects) -> Self {
        let deliverer = Self::new(parts, suspects);
        let running = deliverer.clone();
        tokio::spawn(async move { running.run_all().await });
        deliverer
    }

    /// Does all work of the deliverer until [`Self::stop`]. Call it once.
    pub(super) async fn run_all(&self) {
        tokio::select! {
            () = self.run() => {}
            () = calls::follow(&self.shared) => {}
            () = standing::follow_suspensions(&self.shared.context) => {}
        }
    }

    /// Creates a deliverer that does nothing until it runs.
    #[must_use]
    pub fn new(parts: DeliveryDeps, suspects: Suspects) -> Self {
        let transmitter = Transmitter::new(
            Arc::clone(&parts.connector),
            Arc::clone(&parts.clock),
            parts.name.clone(),
            parts.sources.clone(),
        )
        .counted(parts.tls_sessions.clone())
        .with_tokens(parts.tokens.clone())
        .avoiding(parts.loops.greeting_tag())
        .watched(parts.tracer.clone());
        let stopped = AtomicBool::new(false);
        describe_metrics();
        let suspended_by = Mutex::default();
        let locked = Mutex::default();
        let destinations = Arc::new(DestinationQueues::new(Arc::clone(&parts.clock)));
        let logged = LoggedDeliveries::default();
        let context = DeliveryContext {
            outages: Outages::new(parts.clock.now()),
            parts,
            transmitter,
            destinations,
            suspended_by,
            locked,
            stopped,
            logged,
            generation: AtomicU64::new(0),
        };
        let shared = Shared {
            context,
            containment: Containment::new(suspects),
            taken: Mutex::default(),
            changed: Notify::new(),
            attempts: TaskTracker::new(),
            ended: watch::Sender::new(false),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Delivers until [`Self::stop`], then waits until the attempts in flight are recorded. Call it
    /// once.
    pub async fn run(&self) {
        let shared = &self.shared;
        let mut changes: BTreeMap<PartitionId, watch::Receiver<QueueChange>> = BTreeMap::new();
        let mut scans = Scans::default();
        while !shared.context.stopped.load(Ordering::Acquire) {
            let replicas = shared.context.parts.queues.partitions();
            changes.retain(|id, _| replicas.iter().any(|replica| replica.id() == *id));
            for replica in &replicas {
                // Before the queue is read, so that no change is missed.
                changes.entry(replica.id()).or_insert_with(|| replica.watch()).mark_unchanged();
            }
            let begin = shared.context.parts.clock.instant();
            shared.forget_postponed(begin);
            let scan = scans.choose(begin);
            let (ready, suspects_wait) = shared.take(&replicas, scan);
            let end = shared.context.parts.clock.instant();
            let took = end.saturating_duration_since(begin);
            // Only a full scan finds the suspects again.
            let waiting = if suspects_wait { 0 } else { shared.taken.locked().postponed.len() };
            let (pause, longest) = scans.note(scan, took, waiting, end);
            if !ready.is_empty() {
                shared.containment.suspects.write_journal().await;
                ready.into_iter().for_each(|ready| shared.start(ready));
            }
            let longest = if suspects_wait { SUSPECTS_INTERVAL } else { longest };
            shared.wait(&replicas, &mut changes, longest).await;
            tokio::time::sleep(pause).await;
            shared.tidy();
        }
        shared.attempts.close();
        shared.attempts.wait().await;
        quit_all(shared.context.transmitter.idle()).await;
        shared.ended.send_replace(true);
    }

    /// Takes no more messages, and gives up transactions that have not reached their final dot.
    pub fn stop(&self) {
        self.shared.context.stopped.store(true, Ordering::Release);
        self.shared.changed.notify_one();
    }

    /// Stops, and waits up to `max_wait` until everything that was sent is recorded. Returns false
    /// if something is left.
    pub async fn finish(&self, max_wait: Duration) -> bool {
        self.stop();
        let mut ended = self.shared.ended.subscribe();
        // The sender lives in `shared`, so the wait ends by the value alone.
        tokio::time::timeout(max_wait, ended.wait_for(|ended| *ended)).await.is_ok()
    }

    /// Checks a held message, contained like an attempt. Returns `None` if the check has panicked,
    /// or the message is a suspect whose turn has not come.
    pub(crate) async fn contain<F: Future>(
        &self,
        replica: &Arc<Replica>,
        id: MessageId,
        check: Pin<&mut F>,
    ) -> Option<F::Output> {
        self.shared.containment.recheck(&self.shared.context, replica, id, check).await
    }

    /// Describes the hosts that this node reaches only through others.
    pub(crate) fn faults(&self) -> Vec<ppsw_proto::control::NodeFault> {
        self.shared.context.transmitter.faults()
    }

    pub(crate) fn detours(&self) -> Vec<ppsw_proto::control::Detour> {
        self.shared.context.transmitter.detours()
    }

    pub(crate) fn destinations(&self) -> &Arc<DestinationQueues> {
        &self.shared.context.destinations
    }

    /// Number of a partition's attempts that have begun and are not recorded yet. A drain waits
    /// until there are none.
    #[must_use]
    pub fn attempts_in_flight(&self, partition: PartitionId) -> usize {
        self.shared.taken.locked().in_flight.get(&partition).map_or(0, HashMap::len)
    }
}

impl std::fmt::Debug for Deliverer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Deliverer").field("in_flight", &self.shared.taken.locked().count).finish()
    }
}

impl Shared {
    pub(super) fn context(&self) -> &DeliveryContext {
        &self.context
    }

    pub(super) fn containment(&self) -> &Containment {
        &self.containment
    }

    /// Takes due messages. Those that were not tried yet come first. Also returns whether suspects
    /// are waiting for their turn.
    fn take(self: &Arc<Self>, replicas: &[Arc<Replica>], scan: Scan) -> (Vec<Ready>, bool) {
        let suspects = &self.containment.suspects;
        let clock = &*self.context.parts.clock;
        let led: Vec<_> = replicas.iter().filter(|it| self.context.may_deliver(it)).collect();
        for replica in &led {
            suspects.inherit(replica.take_inherited(), clock);
        }
        self.hold_convicted(&led);
        let mut ready = Vec::new();
        let mut suspects_wait = false;
        for turn in self.turns() {
            for replica in &led {
                let room = self.taken.locked().room(turn);
                if room == 0 {
                    continue;
                }
                // Suspects take no room while they wait, so that other mail goes past them.
                let waiting = RefCell::new(Vec::new());
                let skip = |id| {
                    self.taken.locked().holds(replica.id(), id)
                        || (suspects.is_suspect(id) && {
                            waiting.borrow_mut().push(id);
                            true
                        })
                };
                let due = replica.due_ids(clock.now(), turn, scan, room, &skip);
                if due.len() == room {
                    // There may be more.
                    self.changed.notify_one();
                }
                let waiting = waiting.into_inner();
                let now = clock.instant();
                suspects_wait |= !waiting.is_empty();
                // They were tried before the crash, so they are no load while they wait.
                waiting.iter().for_each(|id| replica.note_tried(*id));
                ready.extend(due.into_iter().chain(waiting).filter_map(|id| {
                    let work = suspects.begin(id, now)?;
                    let token = Token::take_unless_operated(self, replica.id(), turn, id)?;
                    Some(Ready { replica: Arc::clone(replica), token, work })
                }));
            }
        }
        (ready, suspects_wait)
    }

    /// Holds the messages that have caused crashes, whether they are due or not.
    fn hold_convicted(self: &Arc<Self>, led: &[&Arc<Replica>]) {
        for id in self.containment.suspects.convicted() {
            let is_free = |replica: &Replica| !self.taken.locked().holds(replica.id(), id);
            let found = led.iter().find(|replica| is_free(replica) && replica.get(id).is_some());
            let Some(replica) = found.map(|replica| Arc::clone(replica)) else { continue };
            let Some(mut token) = Token::take(self, replica.id(), Turn::First, id) else {
                continue;
            };
            self.attempts.spawn(async move {
                let Self { containment, context, .. } = &*token.shared;
                if !containment.hold_convicted(context, &replica, id).await {
                    token.ended = Ended::Postponed;
                }
                drop(token);
            });
        }
    }

    /// Which messages may be taken at the current load of the machine (`queue_only_load`,
    /// `deliver_queue_load_max`).
    fn turns(&self) -> Vec<Turn> {
        let routing = self.context.parts.router.current();
        let options = routing.options();
        let limits =
            [(Turn::First, options.queue_only_load), (Turn::Again, options.deliver_queue_load_max)];
        let parts = &self.context.parts;
        let load = || parts.load.hundredths(parts.clock.instant());
        // An unknown load is below every limit.
        let below = |most: Option<u32>| most.is_none_or(|most| load().is_none_or(|is| is <= most));
        limits.into_iter().filter(|(_, most)| below(*most)).map(|(turn, _)| turn).collect()
    }

    fn start(&self, Ready { replica, mut token, work }: Ready) {
        // Read again while the token is held: an attempt that ended during the scan has changed it.
        let Some(message) = replica.get(token.message) else { return };
        let now = self.context.parts.clock.now();
        if message.state != MessageState::Queued || message.not_before > now {
            return;
        }
        self.attempts.spawn(async move {
            // The token is released when the outcome is recorded, not before.
            let Self { containment, context, .. } = &*token.shared;
            token.ended = containment.attempt(context, &replica, &message, work, &token.stop).await;
            drop(token);
        });
    }

    /// Starts the messages whose turn has come, without a scan of the queue.
    pub(super) async fn start_called(self: &Arc<Self>, led: &[Arc<Replica>], called: Vec<Waiter>) {
        if called.is_empty() || self.context.stopped.load(Ordering::Acquire) {
            return;
        }
        let ready = self.take_called(led, called);
        self.containment.suspects.write_journal().await;
        for ready in ready {
            self.start(ready);
        }
    }

    fn take_called(self: &Arc<Self>, led: &[Arc<Replica>], called: Vec<Waiter>) -> Vec<Ready> {
        let turns = self.turns();
        let now = self.context.parts.clock.instant();
        let ready = called.into_iter().filter_map(|(partition, id)| {
            // If it cannot start now, a scan finds it.
            self.taken.locked().postponed.remove(&id);
            let replica = led.iter().find(|replica| replica.id() == partition);
            let Some((replica, message)) =
                replica.and_then(|replica| Some((replica, replica.get(id)?)))
            else {
                self.context.destinations.end_attempt(id, false);
                return None;
            };
            let was_tried = message.recipients.iter().any(|attempt| attempt.attempts > 0);
            let turn = Some(if was_tried { Turn::Again } else { Turn::First })
                .filter(|it| turns.contains(it))?;
            let token = Token::take_unless_operated(self, partition, turn, id)?;
            let work = self.containment.suspects.begin(id, now)?;
            Some(Ready { replica: Arc::clone(replica), token, work })
        });
        ready.collect()
    }

    /// Has all mail that waits for its turn routed again. It keeps its place if it still goes the
    /// same way.
    pub(super) fn review_waiting(&self) {
        let mut taken = self.taken.locked();
        let now = self.context.parts.clock.instant();
        self.context.generation.fetch_add(1, Ordering::Relaxed);
        taken.postponed.values_mut().for_each(|until| *until = now);
        taken.swept = None;
        self.changed.notify_one();
    }

    /// Keeps attempts away from a message until the result is dropped. With `stops`, a running one
    /// sends no further final dot.
    pub(super) fn operate_on(
        &self,
        partition: PartitionId,
        message: MessageId,
        stops: bool,
    ) -> Operated<'_> {
        let mut taken = self.taken.locked();
        *taken.operated.entry(message).or_default() += 1;
        if let Some(stop) =
            taken.in_flight.get(&partition).and_then(|ids| ids.get(&message)).filter(|_| stops)
        {
            stop.cancel();
        }
        Operated { shared: self, message }
    }

    /// Allows postponed messages to be taken again if their delay is over.
    fn forget_postponed(&self, now: Instant) {
        let mut taken = self.taken.locked();
        let swept = taken.swept.is_some_and(|at| now < at + SCAN_INTERVAL);
        if !swept {
            taken.swept = Some(now);
            taken.postponed.extract_if(|_, until| *until <= now).take(REVIEWS_MAX).for_each(drop);
        }
    }

    /// Ends idle connections in the background.
    fn tidy(self: &Arc<Self>) {
        let expired = self.context.transmitter.expired();
        if !expired.is_empty() {
            self.attempts.spawn(quit_all(expired));
        }
    }

    /// Waits until there may be something to take.
    async fn wait(
        &self,
        replicas: &[Arc<Replica>],
        changes: &mut BTreeMap<PartitionId, watch::Receiver<QueueChange>>,
        longest: Duration,
    ) {
        let now = self.context.parts.clock.now();
        let due = replicas.iter().filter(|replica| replica.may_deliver());
        // Messages that are already due are in flight: the end of their attempt wakes us.
        let due = due.filter_map(|replica| replica.next_due()).filter(|due| *due > now).min();
        let pause = due.map_or(longest, |due| due.since(now)).min(longest);
        let change = async {
            if changes.is_empty() {
                std::future::pending::<()>().await;
            }
            futures::future::select_all(changes.values_mut().map(|p| Box::pin(changed(p)))).await;
        };
        tokio::select! {
            () = self.changed.notified() => {}
            () = change => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

fn describe_metrics() {
    describe_counter!(
        "ppsw_delivery_attempts_total",
        "Delivery attempts, counted for each address."
    );
    describe_histogram!(
        "ppsw_delivery_seconds",
        Unit::Seconds,
        "Time from the first connection for an address to its final answer."
    );
    describe_counter!(
        "ppsw_delivery_throttled_total",
        "Transactions that a destination refused with a request to slow down."
    );
    describe_gauge!("ppsw_deliveries_in_flight", "Delivery transactions in progress.");
    describe_counter!(
        "ppsw_delivery_connections_total",
        "Connections opened to other mail servers, for deliveries and callouts."
    );
    describe_counter!(
        "ppsw_owner_changed_deferrals_total",
        "Deferrals of mail whose address has passed to another person since it was accepted."
    );
    describe_counter!(
        "ppsw_bounces_total",
        "Bounces, delay warnings and success reports that this node generated."
    );
    describe_counter!(
        "ppsw_outcomes_forwarded_total",
        "Delivery results that another node recorded because it had become the leader of the partition."
    );
    describe_counter!(
        "ppsw_operated_messages_total",
        "Queued messages that an operator or a standing rule changed."
    );
    describe_counter!(
        "ppsw_crash_holds_total",
        "Messages that this node held because the work on them crashed again and again."
    );
    describe_counter!(
        "ppsw_outcomes_lost_total",
        "Delivery results that no node could record, so that the message may be delivered twice."
    );
}

/// Waits for a queue change. A queue that is gone never changes.
async fn changed(change: &mut watch::Receiver<QueueChange>) {
    if change.changed().await.is_err() {
        std::future::pending::<()>().await;
    }
}

impl Taken {
    /// How many messages of a turn may be taken from one partition.
    fn room(&self, turn: Turn) -> usize {
        if self.postponed.len() >= POSTPONED_MAX {
            return 0;
        }
        let room = MESSAGES_TAKEN_MAX.saturating_sub(self.count);
        let room = match turn {
            Turn::First => room,
            Turn::Again => room.min(RETRIES_TAKEN_MAX.saturating_sub(self.retries)),
        };
        room.min(DUE_BATCH)
    }

    fn holds(&self, partition: PartitionId, message: MessageId) -> bool {
        self.postponed.contains_key(&message)
            || self.operated.contains_key(&message)
            || self.in_flight.get(&partition).is_some_and(|ids| ids.contains_key(&message))
    }
}

/// See [`Shared::operate_on`].
pub(super) struct Operated<'a> {
    shared: &'a Shared,
    message: MessageId,
}

impl Drop for Operated<'_> {
    fn drop(&mut self) {
        let operated = &mut self.shared.taken.locked().operated;
        match operated.get_mut(&self.message) {
            Some(commands) if *commands > 1 => *commands -= 1,
            _ => _ = operated.remove(&self.message),
        }
        self.shared.changed.notify_one();
    }
}

/// The exclusive right on this node to attempt a message, or to end it.
pub(super) struct Token {
    shared: Arc<Shared>,
    partition: PartitionId,
    message: MessageId,
    turn: Turn,
    ended: Ended,
    stop: CancellationToken,
    /// See [`DeliveryContext::generation`].
    generation: u64,
}

impl Token {
    pub(super) fn take(
        shared: &Arc<Shared>,
        partition: PartitionId,
        turn: Turn,
        message: MessageId,
    ) -> Option<Self> {
        Self::take_from(shared, &mut shared.taken.locked(), (partition, message), turn)
    }

    /// Like [`Self::take`], but gives way to operators.
    pub(super) fn take_unless_operated(
        shared: &Arc<Shared>,
        partition: PartitionId,
        turn: Turn,
        message: MessageId,
    ) -> Option<Self> {
        let mut taken = shared.taken.locked();
        if taken.operated.contains_key(&message) {
            return None;
        }
        Self::take_from(shared, &mut taken, (partition, message), turn)
    }

    fn take_from(
        shared: &Arc<Shared>,
        taken: &mut Taken,
        (partition, message): Waiter,
        turn: Turn,
    ) -> Option<Self> {
        let Entry::Vacant(entry) = taken.in_flight.entry(partition).or_default().entry(message)
        else {
            return None;
        };
        let stop = entry.insert(CancellationToken::new()).clone();
        taken.count += 1;
        taken.retries += usize::from(turn == Turn::Again);
        let generation = shared.context.generation.load(Ordering::Relaxed);
        Some(Self {
            shared: Arc::clone(shared),
            partition,
            message,
            turn,
            ended: Ended::Done,
            stop,
            generation,
        })
    }
}

impl Drop for Token {
    fn drop(&mut self) {
        let context = &self.shared.context;
        let mut taken = self.shared.taken.locked();
        let empty = taken.in_flight.get_mut(&self.partition).is_some_and(|ids| {
            ids.remove(&self.message);
            ids.is_empty()
        });
        if empty {
            taken.in_flight.remove(&self.partition);
        }
        taken.count -= 1;
        taken.retries -= usize::from(self.turn == Turn::Again);
        // Under the lock, so that a call cannot come between this and the postponement.
        let waits =
            context.destinations.end_attempt(self.message, matches!(self.ended, Ended::Waiting(_)));
        let is_current = self.generation == context.generation.load(Ordering::Relaxed);
        let delay = match self.ended {
            Ended::Postponed => Some(POSTPONED_DELAY),
            Ended::Waiting(review) if waits && is_current => Some(review),
            Ended::Waiting(_) | Ended::Done => None,
        };
        match delay {
            Some(delay) => {
                taken.postponed.insert(self.message, context.parts.clock.instant() + delay)
            }
            None => taken.postponed.remove(&self.message),
        };
        drop(taken);
        self.shared.changed.notify_one();
    }
}
