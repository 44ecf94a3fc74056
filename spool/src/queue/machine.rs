//! The state machine of a partition, as its Raft group sees it: the index, the leadership and the
//! metrics.
//!
//! On every replica, [`QueueMachine`] decodes each committed entry and applies it to the [`Index`].
//! The leader then notifies its watchers, and a follower reports the change to the [`Observer`].
//!
//! There are two kinds of checkpoint:
//!
//! - A Raft [`Checkpoint`] says up to which entry the log may be purged. It contains no messages:
//!   after `restore`, they are rebuilt from the later entries.
//! - A [`LocalCheckpoint`] is a saved copy of the whole index, which saves that replay. At a start,
//!   the spool *offers* it to the machine, and the group *recalls* it if it fits the log.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use metrics::{Gauge, counter, gauge};
use ppsw_base::{Clock, MessageId, MutexExt as _, NodeId, PartitionId};
use tokio::sync::{Notify, watch};
use tracing::{debug, info, warn};

use super::{
    QueueChange,
    entry::{self, Change, EntryError},
    ids::IdGenerator,
    index::{Effects, Index},
    message::Turn,
    observer::{MessageChange, Observer},
};
use crate::{
    faults::{self, Fault},
    group::{Checkpoint, Leadership, Machine, Position, Reply, Stake},
    limits::{STAKE_NAMED_MAX, TAKEOVER_GRACE},
};

/// Limits [`State::inherited`], separately for first attempts and for retries. A leader takes the
/// messages that are due earliest, and no more than this at once.
const INHERITED_MAX: usize = 2_000;

/// The queue of one partition on this node.
pub(super) struct QueueMachine {
    partition: PartitionId,
    node: NodeId,
    clock: Arc<dyn Clock>,
    /// How long a new leader delays the messages that its predecessor may still be delivering.
    takeover_grace: Duration,
    observer: Option<Arc<dyn Observer>>,
    ids: Arc<IdGenerator>,
    state: Mutex<State>,
    local_checkpoint: Mutex<LocalCheckpoint>,
    change: watch::Sender<QueueChange>,
    /// Counts the changes of leadership in all partitions of the node.
    elections: watch::Sender<u64>,
    /// Wakes the partition's upkeep task.
    upkeep: Notify,
    gauges: Gauges,
}

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) index: Index,
    /// The term in which this replica leads, if it does.
    pub(super) leading: Option<u64>,
    /// Messages that were due at an unplanned change of leader, so that the former leader may have
    /// been working on them. One of them may even have crashed it, so the deliverer takes this list
    /// as suspects for its crash containment (docs/internals/containment.md).
    pub(super) inherited: Vec<MessageId>,
    /// The reason why this program is too old for an entry of the log.
    outdated: Option<String>,
}

/// State of the local checkpoint.
#[derive(Default)]
enum LocalCheckpoint {
    /// There is none, so changes are not tracked.
    #[default]
    Off,
    /// The checkpoint is being written, perhaps from scratch.
    Tracking,
    /// A checkpoint was read, and the group has not yet decided whether it fits the log.
    Offered {
        index: Box<Index>,
        /// Opaque bytes that the group has stored with the index, in order to decide that.
        note: Bytes,
    },
    /// The group has accepted the checkpoint.
    Accepted,
}

/// Metrics of the queue. Zero while another node leads, so that the sum over all nodes is that of
/// the cluster.
struct Gauges {
    queued: Gauge,
    held: Gauge,
    bytes: Gauge,
}

impl QueueMachine {
    pub(super) fn new(
        partition: PartitionId,
        node: NodeId,
        clock: Arc<dyn Clock>,
        ids: Arc<IdGenerator>,
        elections: watch::Sender<u64>,
    ) -> Self {
        let label = partition.to_string();
        let gauges = Gauges {
            queued: gauge!("ppsw_queue_messages", "state" => "queued", "partition" => label.clone()),
            held: gauge!("ppsw_queue_messages", "state" => "held", "partition" => label.clone()),
            bytes: gauge!("ppsw_queue_bytes", "partition" => label),
        };
        Self {
            partition,
            node,
            clock,
            takeover_grace: TAKEOVER_GRACE,
            observer: None,
            ids,
            state: Mutex::default(),
            local_checkpoint: Mutex::default(),
            change: watch::Sender::default(),
            elections,
            upkeep: Notify::new(),
            gauges,
        }
    }

    /// Offers a saved index, with the note that the group has stored beside it, to the group that
    /// is about to be opened. With `None`, changes are only tracked for the next checkpoint.
    pub(super) fn offer(&self, checkpoint: Option<(Index, Bytes)>) {
        *self.local_checkpoint() = match checkpoint {
            Some((index, note)) => LocalCheckpoint::Offered { index: Box::new(index), note },
            None => LocalCheckpoint::Tracking,
        };
    }

    /// Whether the group has accepted the offered checkpoint.
    pub(super) fn has_recalled(&self) -> bool {
        matches!(*self.local_checkpoint(), LocalCheckpoint::Accepted)
    }

    fn local_checkpoint(&self) -> MutexGuard<'_, LocalCheckpoint> {
        self.local_checkpoint.locked()
    }

    /// Changes how long messages wait after an unplanned change of leader.
    pub(super) fn with_takeover_grace(self, takeover_grace: Duration) -> Self {
        Self { takeover_grace, ..self }
    }

    /// Reports all changes to an observer.
    pub(super) fn observed_by(self, observer: Option<Arc<dyn Observer>>) -> Self {
        Self { observer, ..self }
    }

    /// Makes the observer write out the changes that it has recorded.
    pub(super) fn write_observed(&self) {
        if let Some(observer) = &self.observer {
            observer.write();
        }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.partition
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        let state = self.state.lock();
        // The node survives a panic in a library that a session or an attempt has called. If the
        // state was locked then, it may be half changed, and this panic ends the process.
        assert!(state.is_ok(), "a panic has interrupted a change of the queue");
        state.unwrap_or_else(PoisonError::into_inner)
    }

    /// The term in which this replica leads, if it does.
    pub(super) fn leading(&self) -> Option<u64> {
        self.lock().leading
    }

    /// Whether this node still leads although it has named a successor in the log.
    ///
    /// This is the case during a transfer of leadership, and after one that has failed. The
    /// successor would rely on the `Handover` entry and deliver without waiting. So this node must
    /// not deliver until it has revoked the entry with a second `Handover` that names itself.
    pub(super) fn handed_over(&self) -> bool {
        let state = self.lock();
        let Some(handover) = state.index.handover() else { return false };
        Some(handover.term) == state.leading && handover.to != self.node
    }

    pub(super) fn watch(&self) -> watch::Receiver<QueueChange> {
        self.change.subscribe()
    }

    /// Requests upkeep now.
    pub(super) fn wake_upkeep(&self) {
        self.upkeep.notify_one();
    }

    /// Resolves when upkeep is requested.
    pub(super) async fn upkeep_wanted(&self) {
        self.upkeep.notified().await;
    }

    /// Sets the metrics to zero, because the replica is closed.
    pub(super) fn retire(&self) {
        let mut state = self.lock();
        state.leading = None;
        self.publish(state);
    }

    /// Unlocks the state, notifies watchers and updates the metrics.
    fn publish(&self, state: MutexGuard<'_, State>) {
        let leading = state.leading.is_some();
        let summary = if leading { state.index.quick_summary() } else { Default::default() };
        drop(state);
        self.change.send_modify(|change| {
            change.changes = change.changes.wrapping_add(1);
            change.leading = leading;
        });
        self.gauges.queued.set(summary.queued as f64);
        self.gauges.held.set(summary.held as f64);
        self.gauges.bytes.set(summary.bytes as f64);
    }

    /// Takes the queue over. Unless the former leader has handed it over, that node may still be
    /// delivering, so messages with an attempt in progress wait for the takeover grace.
    fn begin_leading(&self, state: &mut State, term: u64) {
        // Messages that were taken for delivery in an earlier term become available again.
        state.index.end_loans();
        let was_handed_over = state
            .index
            .handover()
            // Only in the very next term can no other node have led and delivered in between.
            .is_some_and(|handover| handover.to == self.node && handover.term + 1 == term);
        if was_handed_over {
            info!(partition = self.partition, term, "became leader after a handover");
        } else {
            let now = self.clock.now();
            let due =
                [Turn::First, Turn::Again].map(|turn| state.index.due(now, turn, INHERITED_MAX));
            state.inherited = due.into_iter().flatten().collect();
            let waiting = state.index.begin_grace(now.plus(self.takeover_grace));
            counter!("ppsw_possible_duplicates_total").increment(waiting as u64);
            info!(
                partition = self.partition,
                term, waiting, "became leader; delaying messages that may be in flight"
            );
        }
        state.leading = Some(term);
    }

    fn begin_following(&self, state: &mut State, leader: Option<NodeId>) {
        if state.leading.take().is_some() {
            info!(partition = self.partition, ?leader, "following");
        }
        state.index.end_loans();
        state.index.end_grace();
        state.inherited = Vec::new();
    }

    /// Refuses an entry that cannot be decoded.
    ///
    /// An invalid entry is skipped, which is safe because every replica skips it. An entry from a
    /// newer program is applied by the newer replicas, so skipping it would make the queues differ.
    /// In that case the index does not advance, and the group stops when it sees `outdated`.
    fn refuse_undecodable(&self, at: Position, bytes: u64, error: EntryError) -> Reply {
        let mut state = self.lock();
        match error {
            EntryError::Newer(why) => {
                state.outdated = Some(why.clone());
                Reply::Refused(why)
            }
            EntryError::Bad(why) => {
                warn!(partition = self.partition, index = at.index, "entry refused: {why}");
                state.index.refuse(at, bytes);
                Reply::Refused(why)
            }
        }
    }

    /// Unlocks the state and logs a refusal. Followers only repeat the leader, so they are quieter.
    fn log_refusal(&self, state: MutexGuard<'_, State>, at: Position, why: &str) {
        let is_leading = state.leading.is_some();
        drop(state);
        if is_leading {
            info!(partition = self.partition, index = at.index, "entry refused: {why}");
        } else {
            debug!(partition = self.partition, index = at.index, "entry refused: {why}");
        }
    }
}

impl Machine for QueueMachine {
    fn apply(&self, at: Position, payload: &Bytes) -> Reply {
        let bytes = payload.len() as u64;
        let change = match entry::decode(payload) {
            Ok(change) => change,
            Err(error) => return self.refuse_undecodable(at, bytes, error),
        };

        // Only followers report to the observer. A leader has the same events in its mail log.
        let observer = self.observer.as_ref().filter(|_| self.leading().is_none());
        // The description is prepared now, because applying the change consumes it. It is recorded
        // only if the entry is not refused.
        let observed = observer.and_then(|observer| {
            let message_change = MessageChange::of(&change)?;
            Some((observer, observer.describe(self.partition, at.index, message_change)))
        });

        let mut state = self.lock();
        // The id generator learns of the ids that this node issued before a restart, so that it
        // does not repeat them. An id is used up even if its entry is refused.
        introduced_ids(&change).for_each(|id| self.ids.seen(id));
        let effects = match state.index.apply(at, bytes, change) {
            Ok(effects) => effects,
            Err(why) => {
                self.log_refusal(state, at, &why);
                return Reply::Refused(why);
            }
        };

        // The state is still locked here, so a local checkpoint contains no change that the
        // observer has not recorded.
        if let Some((observer, description)) = observed {
            observer.record(description);
        }
        // A follower's queue concerns nobody until it leads.
        if state.leading.is_some() {
            self.publish(state);
            count_effects(effects);
        }
        Reply::Done
    }

    fn checkpoint(&self, applied: Position) -> Checkpoint {
        let mut state = self.lock();
        let upto = state.index.checkpoint(applied.index);
        // This is 0, unless a test has enabled the deliberate bug that purges one entry too many.
        let extra_purged = u64::from(faults::active(Fault::TruncateEarly));
        let upto = upto.map(|upto| upto.saturating_add(extra_purged).min(applied.index));
        Checkpoint { upto, state: state.index.checkpoint_state(upto) }
    }

    fn restore(&self, checkpoint: &Checkpoint) {
        let remembered = entry::read_checkpoint_state(&checkpoint.state).unwrap_or_else(|error| {
            warn!(partition = self.partition, "ids of the checkpoint are lost: {error}");
            if let EntryError::Newer(why) = error {
                self.lock().outdated = Some(why);
            }
            Default::default()
        });

        remembered.highest.iter().for_each(|id| self.ids.seen(*id));
        let mut state = self.lock();
        state.index = Index::restored(remembered);
        // The local checkpoint describes the index that was just replaced. `track` makes its next
        // update write the whole queue instead of only the changes.
        if !matches!(*self.local_checkpoint(), LocalCheckpoint::Off) {
            state.index.track();
        }
        self.publish(state);
    }

    fn recall(&self, fits: &mut dyn FnMut(&Bytes) -> bool) -> bool {
        // `take` leaves `Off` behind, so every path below has to store the proper state again.
        let offered = std::mem::take(&mut *self.local_checkpoint());
        let LocalCheckpoint::Offered { mut index, note } = offered else {
            *self.local_checkpoint() = offered;
            return false;
        };
        if !fits(&note) {
            *self.local_checkpoint() = LocalCheckpoint::Tracking;
            return false;
        }

        *self.local_checkpoint() = LocalCheckpoint::Accepted;
        index.highest().for_each(|id| self.ids.seen(id));
        // The index has just been read from the file, so only later changes need to be appended.
        index.mark_all_saved();
        let mut state = self.lock();
        state.index = *index;
        self.publish(state);
        true
    }

    /// Says which messages are at risk if a damaged entry is given up. An applied entry matters
    /// only to the messages whose bytes it stores. Any other entry could concern any message.
    fn stake(&self, entry: u64, is_applied: bool) -> Stake {
        let state = self.lock();
        let index = &state.index;
        if !is_applied {
            let first = index.ids().take(STAKE_NAMED_MAX).collect();
            return Stake::Next { first, queued: index.len(), newest: index.highest().max() };
        }
        let stored = index.stored_in(entry);
        if stored.is_empty() { Stake::Nothing } else { Stake::Bytes(stored) }
    }

    fn may_delay_notifications(&self) -> bool {
        // Only the leader uses the queue, so followers may apply entries later.
        true
    }

    fn outdated(&self) -> Option<String> {
        self.lock().outdated.clone()
    }

    fn leadership(&self, change: Leadership) {
        let mut state = self.lock();
        match change {
            Leadership::Leading { term } if state.leading == Some(term) => return,
            Leadership::Leading { term } => self.begin_leading(&mut state, term),
            Leadership::Following { leader } => self.begin_following(&mut state, leader),
        }
        self.publish(state);
        self.elections.send_modify(|count| *count = count.wrapping_add(1));
        self.wake_upkeep();
    }
}

/// The value of the counter of accepted messages, for callers in this process.
static ACCEPTED: AtomicU64 = AtomicU64::new(0);

/// Number of messages that this process has accepted or created, in all partitions.
pub fn accepted_total() -> u64 {
    ACCEPTED.load(Ordering::Relaxed)
}

fn count_effects(effects: Effects) {
    if effects.accepted > 0 {
        counter!("ppsw_messages_accepted_total").increment(effects.accepted);
        ACCEPTED.fetch_add(effects.accepted, Ordering::Relaxed);
    }
    if effects.completed > 0 {
        counter!("ppsw_messages_completed_total").increment(effects.completed);
    }
    if effects.aborted > 0 {
        counter!("ppsw_messages_aborted_total").increment(effects.aborted);
    }
}

/// Ids that an entry introduces.
fn introduced_ids(change: &Change) -> impl Iterator<Item = MessageId> {
    let (subject, creates) = match change {
        Change::Chunk { id, .. }
        | Change::Accept { id, .. }
        | Change::Abort { id, .. }
        | Change::Import { id, .. }
        | Change::Carry { id, .. } => (Some(*id), &[][..]),
        Change::Outcome(outcome) => (None, &outcome.creates[..]),
        _ => (None, &[][..]),
    };
    subject.into_iter().chain(creates.iter().map(|created| created.id))
}
